"""Lazy, verified checkpoints for DeepSpeed scripts, by one line before ``deepspeed.initialize``::

    ftrain.deepspeed.use()

docs/reference/deepspeed.md describes what changes.  :func:`use` imports DeepSpeed.
"""

from __future__ import annotations

import importlib
import inspect
import sys
from pathlib import Path
from typing import Any

import torch

from ftrain.comms.errors import RestoreError, RunDirectoryError, UsageError
from ftrain.comms.files import strict_path
from ftrain.runtime.base.patching.catalog import DEEPSPEED_PEERS, DEEPSPEED_SAVES, check
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.integrations.deepspeed import tags
from ftrain.runtime.integrations.deepspeed.engine import DurableEngine, Options
from ftrain.runtime.integrations.deepspeed.reading import read_state
from ftrain.runtime.integrations.versions import requirement
from ftrain.runtime.step.monitor.step_counter import report_step

__all__ = ["complete_tags", "export", "use", "verify"]

_SHM = "deepspeed_shm_comm"
_patches = Patches(DEEPSPEED_SAVES)


def use(*, lazy: bool = True, bytes_per_s: float = 0.0, build_operators: bool = False) -> None:
    """Make every engine that ``deepspeed.initialize`` creates from now on save with ftrain.

    Args:
        lazy: overlap the copy of parameters and optimizer state with forward and backward. Pass
            False if the script writes to them between ``save_checkpoint`` and ``step``.
        bytes_per_s: each rank's write rate limit; 0 for none.
        build_operators: on CPUs, let DeepSpeed compile its shared-memory operator at first use.
            That takes minutes, and a killed build leaves a lock that blocks every later process.
            gloo works without the operator.

    Raises:
        UsageError: DeepSpeed is not installed, or its version is not supported.
    """
    try:
        engine: Any = importlib.import_module("deepspeed.runtime.engine")
        engines = importlib.import_module("deepspeed.runtime.checkpoint_engine")
        accelerator = importlib.import_module("deepspeed.accelerator").get_accelerator()
        operators = importlib.import_module("deepspeed.ops").__compatible_ops__
    except ImportError as error:
        raise UsageError(
            f"DeepSpeed can't be imported ({error}): install ftrain[deepspeed]"
        ) from None
    if not hasattr(engine, "create_checkpoint_engine"):
        version = importlib.import_module("deepspeed").__version__
        raise UsageError(
            f"DeepSpeed {version} has no deepspeed.runtime.engine.create_checkpoint_engine, which "
            f"ftrain needs: pip install '{requirement('deepspeed')}'"
        )
    check([DEEPSPEED_SAVES, DEEPSPEED_PEERS])
    if not build_operators and accelerator.device_name() == "cpu":
        operators[_SHM] = False
    options = Options(lazy=lazy, bytes_per_s=bytes_per_s)
    base = engines.checkpoint_engine.CheckpointEngine
    # What DeepSpeed's class has and ours lacks, in versions to come, is inherited.
    kind = type(DurableEngine.name, (DurableEngine, base), {})

    def create(_: Any, config_params: Any = None, *unused: Any, **also_unused: Any) -> Any:
        return kind(config_params, lambda: engines.TorchCheckpointEngine(config_params), options)

    _patches.close()  # of an earlier call
    _patches.wrap(engine, "create_checkpoint_engine", create)
    _patches.wrap(engine.DeepSpeedEngine, "_copy_recovery_script", _copy_script)
    _patches.wrap(engine.DeepSpeedEngine, "load_checkpoint", _load_chosen)
    _patches.wrap(engine.DeepSpeedEngine, "_take_model_step", _update_and_report)


def _copy_script(copy: Any, engine: Any, save_path: str) -> None:
    """Omit zero_to_fp32.py: it can't read our files, and a copy to a full disk ends the run."""
    if not isinstance(engine.checkpoint_engine, DurableEngine):
        copy(engine, save_path)


def _load_chosen(load: Any, engine: Any, *args: Any, **kwargs: Any) -> Any:
    """Load after all ranks have checked the files and agreed on a tag.  A rank that found damage
    while loading would leave the others waiting in a collective."""
    call = inspect.signature(load).bind(engine, *args, **kwargs)
    call.apply_defaults()
    given, own = call.arguments, engine.checkpoint_engine
    if isinstance(own, DurableEngine) and not engine.load_universal_checkpoint():
        tag = own.choose_tag(given["load_dir"], given["tag"])
        given["tag"] = tag
        if tag is not None and _reads_files_itself(engine, given):
            folder = Path(given["load_dir"]) / tag
            if tags.read_manifest(folder) is not None:
                raise UsageError(
                    "this DeepSpeed loads ZeRO-3 without optimizer states from torch files "
                    f"only: install deepspeed>=0.20.3, or convert {folder} with "
                    "ftrain.deepspeed.export"
                )
    path, client_state = load(*call.args, **call.kwargs)
    step = engine.global_steps  # stays 0 if only the weights are loaded
    if path and step and report_step(step, resumed=True) and engine.global_rank == 0:
        sys.stderr.write(f"ftrain: DeepSpeed resumes at step {step} from {Path(path).parent}\n")
    return path, client_state


def _update_and_report(update: Any, engine: Any, *args: Any, **kwargs: Any) -> None:
    """Tell ``ftrain launch`` the engine's step count."""
    update(engine, *args, **kwargs)
    report_step(engine.global_steps)


def _reads_files_itself(engine: Any, given: dict[str, Any]) -> bool:
    """Whether this load would pass the files to zero_to_fp32.py, as DeepSpeed did before 0.20.3."""
    module = sys.modules["deepspeed.runtime.engine"]
    return bool(
        hasattr(module, "get_fp32_state_dict_from_zero_checkpoint")
        and engine.zero_optimization_partition_weights()
        and not given["load_optimizer_states"]
        and not engine.has_moe_layers
    )


def complete_tags(save_dir: str | Path) -> list[str]:
    """Tags of complete checkpoints, newest first. The files are not verified."""
    return tags.complete_tags(Path(save_dir))


def verify(save_dir: str | Path, tag: str) -> int:
    """Compare every byte of a checkpoint with its digest; returns how many bytes it has.

    Raises:
        CorruptionError: something is damaged or missing.
        RestoreError: the checkpoint is not complete.
    """
    total = 0
    for path in _files(Path(save_dir), tag):
        reader = tags.open_file(path)
        assert reader is not None
        try:
            reader.verify()
            total += reader.nbytes
        finally:
            reader.close()
    return total


def export(save_dir: str | Path, tag: str, target: str | Path) -> None:
    """Verify a checkpoint and rewrite it in DeepSpeed's own format, for ``zero_to_fp32.py``,
    ``ds_to_universal.py`` and other tools.

    Raises:
        RunDirectoryError: ``target`` has this tag already; nothing is overwritten.
        CorruptionError, RestoreError: as :func:`verify`.
    """
    files = _files(Path(save_dir), tag)
    folder = Path(target) / tag
    if strict_path.exists(folder):
        raise RunDirectoryError(
            f"{folder} exists already: export into a new directory, nothing is overwritten"
        )
    folder.mkdir(parents=True)
    for path in files:
        reader = tags.open_file(path)
        assert reader is not None
        try:
            torch.save(read_state(reader), folder / path.name)
        finally:
            reader.close()
    (Path(target) / tags.LATEST).write_text(tag)


def _files(save_dir: Path, tag: str) -> list[Path]:
    folder = save_dir.absolute() / tag
    manifest = tags.read_manifest(folder)
    if manifest is None:
        raise RestoreError(f"{folder} is not complete; {tags.advice(folder)}")
    return [folder / name for name in manifest.files]
