"""TensorBoard: default folders keep their first name, and get only the values that they lack.

``purge_step`` would not do: it drops all later values of every tag, whatever a tag's steps count.
"""

from __future__ import annotations

import os
from types import ModuleType
from typing import Any

from ftrain.runtime.extensions.trackers.history import History, Pending
from ftrain.runtime.extensions.trackers.wrapping import around


def wrap_event_files(history: History, module: ModuleType) -> None:
    """A value counts as logged once TensorBoard's thread has written it."""
    queued: dict[bytes, Pending] = {}

    @around(module.EventFileWriter, "add_event")
    def add_event(original: Any, writer: Any, event: Any) -> None:
        tags = [value.tag for value in getattr(getattr(event, "summary", None), "value", ())]
        if tags:
            folder = os.path.abspath(writer.get_logdir())
            pending = history.unlogged("TensorBoard", folder, tags)
            if not pending.keys:
                return
            queued[event.SerializeToString()] = pending
        original(writer, event)

    @around(module.RecordWriter, "write")
    def write(original: Any, writer: Any, data: bytes) -> None:
        original(writer, data)
        if (pending := queued.pop(data, None)) is not None:
            pending.logged()


def wrap_summary_writer(history: History, module: ModuleType) -> None:
    """Reuse the first attempt's default ``log_dir``, which torch names after the time and host."""

    @around(module.SummaryWriter, "__init__")
    def init(original: Any, writer: Any, log_dir: Any = None, *args: Any, **kwargs: Any) -> None:
        if log_dir or not history.in_rank:
            original(writer, log_dir, *args, **kwargs)
            return
        name = history.next_name("SummaryWriter")
        history.reuses(os.path.basename(earlier := history.recall(name)))
        original(writer, earlier or None, *args, **kwargs)
        history.remember(name, writer.log_dir)


def wrap_trainer(history: History, module: ModuleType) -> None:
    """Reuse the first attempt's default folder, which Trainer names after the time and host."""

    @around(module, "default_logdir")
    def default_logdir(original: Any) -> str:
        name = history.next_name("Trainer")
        history.reuses(earlier := history.recall(name))
        return earlier or history.remember(name, original())


def wrap_lightning(history: History, module: ModuleType) -> None:
    """Reuse the first attempt's default ``version_N``; Lightning would take the next free one."""

    @around(module.TensorBoardLogger, "_get_next_version")
    def next_version(original: Any, logger: Any) -> int:
        name = history.next_name(f"Lightning {logger.root_dir}")
        if not (version := history.recall(name)).isdecimal():
            version = history.remember(name, str(original(logger)))
        history.reuses(f"/version_{version}/")
        return int(version)
