"""LLaMA-Factory, ms-swift, axolotl and LightningCLI: a restart continues their folders and logs.

Each takes a process for a new run unless it is given one of its own checkpoints.
"""

from __future__ import annotations

import copy
import os
from functools import partial
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

from ftrain.comms.environment import rank_environment
from ftrain.runtime.base.patching.catalog import TRACKERS
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.extensions.trackers.history import History
from ftrain.runtime.extensions.trackers.wrapping import PATCHES, around

_KEY_LENGTH = 64


def follow(history: History) -> None:
    """Wrap each tool's functions when it is imported."""
    for module, action in (
        ("llamafactory.train.callbacks", _wrap_llamafactory),
        ("swift.utils.utils", _wrap_swift_folder),
        ("swift.utils.io_utils", _wrap_swift_logs),
        ("swift.utils.tb_utils", _wrap_swift_plots),
        ("axolotl.utils.tee", _wrap_axolotl),
    ):
        PATCHES.when_imported(module, partial(action, history))


def _wrap_llamafactory(history: History, module: ModuleType) -> None:
    """With ``overwrite_output_dir``, a new process deletes ``trainer_log.jsonl``."""

    @around(module.LogCallback, "on_init_end")
    def on_init_end(original: Any, callback: Any, args: Any, *more: Any, **named: Any) -> Any:
        if _was_used(history, "LLaMA-Factory", args.output_dir):
            args = copy.copy(args)
            args.overwrite_output_dir = False
        return original(callback, args, *more, **named)

    @around(module.LogCallback, "on_log")
    def on_log(original: Any, callback: Any, args: Any, *more: Any, **named: Any) -> Any:
        if (writer := callback.thread_pool) is None:  # this rank writes no log
            return original(callback, args, *more, **named)
        pending = history.unlogged(module.TRAINER_LOG, os.path.abspath(args.output_dir), ["line"])
        if not pending.keys:
            return None
        control = original(callback, args, *more, **named)
        writer.submit(pending.logged)  # its only thread writes the line first
        return control


def _wrap_swift_folder(history: History, module: ModuleType) -> None:
    """ms-swift trains in ``v<next number>-<time>``.  Rank 0 broadcasts that name, so every rank
    has to call the function that builds it, and only the two parts are replaced."""

    @around(module, "_get_version")
    def get_version(original: Any, folder: str) -> int:
        name = history.next_name(f"ms-swift {folder}")
        if not (version := history.recall(name)).isdecimal():
            version = history.remember(name, str(original(folder)))
        return int(version)

    @around(module, "add_version_to_work_dir")
    def add_version(original: Any, *args: Any, **kwargs: Any) -> Any:
        started = history.first_start()
        with Patches(TRACKERS) as patches:
            clock = SimpleNamespace(now=lambda *_, **__: started)
            patches.replace(module, "dt", SimpleNamespace(datetime=clock))
            return original(*args, **kwargs)


def _wrap_swift_logs(history: History, module: ModuleType) -> None:
    """Drop repeated lines of ``logging.jsonl`` and ``completions.jsonl``, after any gathering."""

    @around(module.JsonlWriter, "_write_buffer")
    def write(original: Any, writer: Any, text: str) -> None:
        folder, name = os.path.split(writer.fpath)
        # A process that fails or stops writes a summary, which must not count as its step's line.
        first_field = text[:_KEY_LENGTH].partition(":")[0]
        if (pending := history.unlogged(name, folder, [first_field])).keys:
            original(writer, text)
            pending.logged()


def _wrap_swift_plots(history: History, module: ModuleType) -> None:
    """ms-swift plots one of TensorBoard's event files, and each attempt has written its own."""

    @around(module, "read_tensorboard_file")
    def read(original: Any, path: str) -> dict[str, list[Any]]:
        scalars: dict[str, list[Any]] = {}
        for file in sorted({Path(path), *Path(path).parent.glob("events.out.tfevents.*")}):
            for tag, values in original(str(file)).items():
                scalars.setdefault(tag, []).extend(values)
        return scalars


def _wrap_axolotl(history: History, module: ModuleType) -> None:
    """A new process deletes ``debug.log``, the copy of the terminal's output, even if rank 0 has
    just opened it."""

    @around(module, "prepare_debug_log")
    def prepare(original: Any, cfg: Any, *args: Any, **kwargs: Any) -> Any:
        if _was_used(history, "axolotl", cfg.output_dir) or rank_environment().rank:
            cfg = type(cfg)({**cfg, "auto_resume_from_checkpoints": True})
        return original(cfg, *args, **kwargs)


def wrap_lightning_cli(history: History, module: ModuleType) -> None:
    """LightningCLI raises if its folder has a ``config.yaml``, as an earlier attempt leaves it."""

    @around(module.SaveConfigCallback, "setup")
    def setup(original: Any, callback: Any, trainer: Any, *args: Any, **kwargs: Any) -> None:
        name = history.next_name(f"LightningCLI {trainer.default_root_dir}")
        with Patches(TRACKERS) as patches:
            if history.recall(name):
                history.reuses(f"/{callback.config_filename}")
                _allow_overwrite(module, callback, patches)
            original(callback, trainer, *args, **kwargs)
        history.remember(name, "saved")  # not before: the file may be another program's


def _allow_overwrite(module: ModuleType, callback: Any, patches: Patches) -> None:
    """The callback's ``overwrite`` would skip a broadcast, and another rank may have no history."""

    def get_filesystem(original: Any, *args: Any, **kwargs: Any) -> Any:
        filesystem = original(*args, **kwargs)
        patches.wrap(filesystem, "isfile", lambda _: False)
        return filesystem

    patches.wrap(module, "get_filesystem", get_filesystem)
    patches.wrap(callback.parser, "save", lambda save, *a, **k: save(*a, **k | {"overwrite": True}))


def _was_used(history: History, tool: str, folder: str) -> bool:
    """Whether an earlier attempt of this run has come here with the same folder."""
    name = history.next_name(f"{tool} {os.path.abspath(folder)}")
    if history.recall(name):
        return True
    history.remember(name, "used")
    return False
