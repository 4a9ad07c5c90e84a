"""What ``accelerator.prepare()`` returns, as a Session and a one-process script need it."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import torch

from ftrain.comms.errors import SessionError
from ftrain.comms.files import strict_path
from ftrain.runtime.adapters import Adapter, register
from ftrain.runtime.base.patching.catalog import ACCELERATE_NAMING, WITHOUT_DDP
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.extensions.experiment.outputs import CLOCK_SKEW_S
from ftrain.runtime.integrations.versions import require_version
from ftrain.runtime.state.data.parts import has_state
from ftrain.runtime.state.data.workers import replaced
from ftrain.runtime.state.data.wrapped import WrappedPosition

_DISTRIBUTED_TYPES = ("NO", "MULTI_CPU", "MULTI_GPU", "FSDP", "DEEPSPEED")
_naming = Patches(ACCELERATE_NAMING)


def unwrapped(optimizer: Any) -> Any:
    """The optimizer behind a prepared one; any other as it is."""
    while _is_instance(optimizer, "optimizer", "AcceleratedOptimizer"):
        require_supported(optimizer.accelerator_state)
        optimizer = optimizer.optimizer
    return optimizer


def scaler_of(optimizers: Iterable[Any]) -> Any:
    """The GradScaler that prepared optimizers step through under fp16, or None."""
    prepared = (one for one in optimizers if _is_instance(one, "optimizer", "AcceleratedOptimizer"))
    return next((one.scaler for one in prepared if one.scaler is not None), None)


def require_supported(state: Any) -> None:
    """Raise SessionError unless snapshots can hold what this ``AcceleratorState`` trains."""
    require_version("accelerate")
    kind = state.distributed_type.name
    if kind not in _DISTRIBUTED_TYPES:
        raise SessionError(
            f"Accelerate's distributed type {kind} is not supported: use one of "
            f"{', '.join(_DISTRIBUTED_TYPES)}"
        )


def leave_out_ddp() -> Patches:
    """Have Accelerate prepare models as under plain ``python``, until the result is closed.

    It takes a rank's variables for a distributed job, and may wrap the model of a single rank in
    DDP, which hides the model's attributes from the script.
    """
    patches = Patches(WITHOUT_DDP)
    patches.when_imported(
        "accelerate.accelerator",
        lambda module: patches.wrap(module.Accelerator, "prepare_model", _prepare_model),
    )
    return patches


def _prepare_model(
    prepare: Callable[..., Any],
    accelerator: Any,
    /,
    model: Any,
    device_placement: bool | None = None,
    evaluation_mode: bool = False,
    **named: Any,
) -> Any:
    # This mode only omits the wrapper.  It keeps the device, mixed precision and torch.compile.
    evaluation_mode = evaluation_mode or _has_idle_ddp(accelerator)
    return prepare(accelerator, model, device_placement, evaluation_mode, **named)


def _has_idle_ddp(accelerator: Any) -> bool:
    """Whether it would use DDP to no effect.  A communication hook changes even one rank's sums."""
    hook = getattr(accelerator.ddp_handler, "comm_hook", None)
    has_hook = getattr(hook, "name", "NO") != "NO"
    is_ddp = accelerator.distributed_type.name.startswith("MULTI_")
    return is_ddp and accelerator.num_processes == 1 and not has_hook


def open_prepared(
    data: Any, seed: int | None, rank: int, world_size: int
) -> WrappedPosition | None:
    """The position in a prepared DataLoader; None for other data."""
    if not _is_instance(data, "data_loader", "DataLoaderAdapter"):
        return None
    require_version("accelerate")
    dispatched = _is_instance(data, "data_loader", "DataLoaderDispatcher")
    # A dispatcher reads several batches on rank 0 for each one that it yields.
    own = not dispatched and not getattr(data, "skip_batches", 0)
    loader = data.base_dataloader if own else None
    return _PreparedPosition(data, loader, seed, rank, world_size, _batch_size(data, world_size))


class _PreparedPosition(WrappedPosition):
    def __init__(self, data: Any, *arguments: Any) -> None:
        collective = _is_instance(data, "data_loader", "DataLoaderDispatcher")
        super().__init__(data, *arguments, collective=collective)
        self.prefetches = True
        # They hold neither the order of later epochs nor, at an epoch's end, the prefetched batch.
        self._parts.ignore_loader_states()

    def set_up_digests(self) -> dict[str, int]:
        """Accelerate gives some generators rank 0's state in each epoch, however they began."""
        digests = super().set_up_digests()
        if "generator" in (getattr(self.data, "rng_types", None) or ()):
            digests |= dict.fromkeys(self._parts.names_of(self.data.synchronized_generator), 0)
        return digests

    def global_batch(self, groups: int) -> int:
        if groups == self._world_size:
            return super().global_batch(groups)
        # Accelerate's own total counts a tensor-parallel group once.
        return _batch_size(self.data, groups) * groups

    def _open(self) -> None:
        data = self.data
        # Done before the epoch is recorded, so that a replay needs no collective.
        if self._to_replay is None and getattr(data, "rng_types", None) is not None:
            synchronize = sys.modules["accelerate.data_loader"].synchronize_rng_states
            synchronize(data.rng_types, data.synchronized_generator)
        if self.epoch and has_state(data):  # the iterator that prepare() made is epoch 0's
            vars(data.base_dataloader)["_initial_iter_for_state_dict"] = False
        super()._open()

    @contextmanager
    def _intercepting(self, entries: Callable[[], Iterator[Any]]) -> Iterator[None]:
        with replaced(self.data, rng_types=None), super()._intercepting(entries):
            yield


def _batch_size(data: Any, world_size: int) -> int:
    if has_state(data):
        return 1  # as in the runs that are stored
    try:
        return max(1, int(data.total_batch_size) // world_size)
    except AttributeError, TypeError:  # a batch sampler need not have a batch size
        return 1


def continue_numbering(began_s: float) -> None:
    """Have ``save_state`` number its folders on from those of the run that began at ``began_s``.

    A new process counts from 0.  It would fail at a folder that exists, or under ``total_limit``
    delete its newest checkpoints first.
    """

    def save_state(save: Callable[..., Any], accelerator: Any, /, *given: Any, **named: Any) -> Any:
        project = accelerator.project_configuration
        if project.automatic_checkpoint_naming:
            folder = Path(accelerator.project_dir, "checkpoints")
            number = _next_number(folder, project.iteration, began_s)
            # The main process deletes folders as soon as it goes on, and nodes may see other ones.
            numbers = accelerator.gather(torch.tensor([number], device=accelerator.device))
            project.iteration = int(numbers.max())
            _naming.close()
        return save(accelerator, *given, **named)

    _naming.close()
    if (module := sys.modules.get("accelerate.accelerator")) is not None:
        _naming.wrap(module.Accelerator, "save_state", save_state)


def _next_number(folder: Path, first: int, began_s: float) -> int:
    """The number after this run's checkpoints; ``first`` if an earlier run's are in the way."""
    written_s = {}
    for path in strict_path.glob(folder, "checkpoint_*"):
        if (found := re.fullmatch(r"checkpoint_(\d+)", path.name)) and int(found[1]) >= first:
            with suppress(FileNotFoundError):
                written_s[int(found[1])] = path.stat().st_mtime
    if not written_s or min(written_s.values()) < began_s - CLOCK_SKEW_S:
        return first
    return max(written_s) + 1


def _is_instance(value: Any, module: str, name: str) -> bool:
    kind = getattr(sys.modules.get(f"accelerate.{module}"), name, None)
    return kind is not None and issubclass(type(value), kind)  # a prepared loader fakes __class__


register(
    Adapter(
        scaler_of=scaler_of,
        unwrap_optimizer=unwrapped,
        open_data=open_prepared,
        resumed=continue_numbering,
    )
)
