"""A Session's or trainer's place in the program: the loops around it, and its output folder."""

from __future__ import annotations

import os
import re
from argparse import Namespace
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from operator import attrgetter
from pathlib import PurePath
from types import FrameType, SimpleNamespace
from typing import Any

import numpy as np
import xxhash

from ftrain._compat import moved_names
from ftrain.comms.generated import differs_by_job_id, without_times
from ftrain.runtime.extensions.experiment.facts import Folder
from ftrain.runtime.extensions.experiment.program import TrainerCall
from ftrain.runtime.extensions.experiment.records import Identity
from ftrain.runtime.script.bytecode import loop_targets
from ftrain.runtime.script.frames import (
    callers,
    global_variables,
    local_variables,
    module_name,
    script_frames,
    visible_variables,
)
from ftrain.runtime.script.modules import is_outside_site_packages, is_scripts
from ftrain.runtime.script.objects import attributes, defines, module_of, packages_of

_OUTPUTS = (
    *("args.output_dir", "checkpoint_callback.dirpath", "default_root_dir"),
    *("config.dump_folder", "output_dir"),
)
_OUTPUT_NAME = re.compile(r"(^|\.)(out|output)_?(dir|folder|path|file)$", re.IGNORECASE)
_RECORDS = (Namespace, SimpleNamespace)
_KEYS_MAX = 512  # of one mapping or object
_SETTINGS_MAX = 1 << 14  # at one depth
_ITEMS_MAX, _DEPTH_MAX, _CHARACTERS_MAX = 32, 3, 60


def loop_variables() -> dict[str, str]:
    """The plain values of the ``for`` loops that the script is in, outermost first."""
    found: dict[str, str] = {}
    trial: object = None
    for frame in reversed(list(callers())):
        if not is_outside_site_packages(module_name(frame)) or _is_launcher(frame):
            continue
        variables = local_variables(frame)
        module = global_variables(frame)
        values = {name: variables.get(name, module.get(name)) for name in loop_targets(frame)}
        for name, value in variables.items():  # Optuna's loop is not the script's
            is_trial = type(value).__module__.startswith("optuna.") and hasattr(
                value, "suggest_int"
            )
            if is_trial and value is not trial:
                trial, values[name] = value, value.params
        for name, value in values.items():
            if name != "_" and (text := _text(value, 0)):
                digest = xxhash.xxh3_64_hexdigest(ascii(text).encode())[:6]
                long = len(text) > _CHARACTERS_MAX
                found[name] = f"{text[:_CHARACTERS_MAX]}…{digest}" if long else text
    return found


def _is_launcher(frame: FrameType) -> bool:
    """The fork server's main module is on a rank's stack too."""
    return str(global_variables(frame).get("__package__")).startswith("ftrain.launch")


def _text(value: Any, depth: int) -> str:
    """``value`` as text; empty if it may be large, or differ between processes."""
    if isinstance(value, int | float | np.number):
        return str(value)
    if isinstance(value, str | os.PathLike):
        return without_times(text if (text := str(value)).isprintable() else ascii(text))
    if depth >= _DEPTH_MAX:
        return ""
    if isinstance(value, Mapping):
        pairs = ((key, _text(one, depth + 1)) for key, one in islice(value.items(), _ITEMS_MAX))
        inner = ", ".join(f"{key}: {text}" for key, text in pairs if text and type(key) is str)
        return inner and f"{{{inner}}}"
    if isinstance(value, list | tuple) and len(value) <= _ITEMS_MAX:
        inner = ", ".join(filter(None, (_text(one, depth + 1) for one in value)))
        return inner and f"({inner})"
    return ""


def output_of(trainer: object) -> str:
    """The absolute path of its output folder, or a URL; empty if none is known."""
    for path in _OUTPUTS:
        with suppress(AttributeError):
            if isinstance(folder := attrgetter(path)(trainer), str | os.PathLike):
                return _absolute(os.fsdecode(folder) or ".")
    return ""


def add_outputs(call: TrainerCall, *, files: bool = True) -> None:
    """Give a Session's ``call`` the script's values that are named like ``out_dir``, as paths.

    They may be variables, or a few levels deep in its arguments and configurations.
    """
    level: list[tuple[str, Any]] = []
    for frame in script_frames():
        level += visible_variables(frame).items()
    found: dict[str, str] = {}
    for _ in range(_DEPTH_MAX + 1):
        named = ((name, value) for name, value in level if _OUTPUT_NAME.search(name))
        for name, value in named:
            if (files or _is_folder_name(name)) and (path := _absolute(value)):
                found.setdefault(name, path)
        parts = (pair for name, value in level for pair in _settings_in(name, value))
        level = list(islice(parts, _SETTINGS_MAX))
    if found:
        call.output = found.pop(next(filter(_is_folder_name, found), next(iter(found))))
        call.other_outputs = found


def _is_folder_name(name: str) -> bool:
    return name.lower().endswith(("dir", "folder"))


def _settings_in(name: str, value: Any) -> Iterator[tuple[str, Any]]:
    """The parts of a value that may hold settings, read without running the script's code."""
    kind = type(value)
    if name.rpartition(".")[2].startswith("__"):
        return
    if "omegaconf" in packages_of(kind) and isinstance(value, Mapping):
        for key in islice(value, _KEYS_MAX):
            # Reading a value resolves it, which may call the script's resolvers.
            is_wanted = _OUTPUT_NAME.search(str(key))
            with suppress(Exception):  # OmegaConf's, for a missing value
                yield f"{name}.{key}", value[key] if is_wanted else vars(value)["_content"][key]
        return
    if issubclass(kind, dict):
        held = dict(islice(dict.items(value), _KEYS_MAX))
    elif issubclass(kind, _RECORDS) or defines(kind, "__dataclass_fields__"):
        held = attributes(value, _KEYS_MAX)
    else:
        held = attributes(value, _KEYS_MAX) if is_scripts(module_of(kind)) else {}
    yield from ((f"{name}.{key}", one) for key, one in held.items() if type(key) is str)


def _absolute(value: Any) -> str:
    """A path or URL in one spelling; empty for any other value."""
    if not issubclass(type(value), str | PurePath) or not str(value):
        return ""
    path = os.fsdecode(value)
    path = path if "://" in path else os.path.abspath(path)
    return path.encode(errors="replace").decode()


def folder_change(saved: Identity, now: Identity, ids: Collection[str] = ()) -> tuple[Folder, str]:
    """How the output folder differs, also in words.  ``ids``: those of this job."""
    changes = [(_main_change(saved, now, ids), saved.output, now.output)]
    for name, new in now.other_outputs.items():
        if old := saved.other_outputs.get(name):
            pairs = (old, new), (_relative(old, saved), _relative(new, now))
            changes.append((min(_change(*pair, ids) for pair in pairs), old, new))
    change, old, new = max(changes, key=lambda one: one[0])
    if change is Folder.OTHER:
        old = min(old, _relative(old, saved), key=len)
        new = min(new, _relative(new, now), key=len)
        return change, f"the output folder is {new}, and was {old}"
    what = {Folder.TIME: "time stamp", Folder.JOB: "job id"}.get(change)
    return change, f"the output folder has a new {what}" if what else ""


def _main_change(saved: Identity, now: Identity, ids: Collection[str]) -> Folder:
    """A folder stays the same if it is moved, or copied with the run directory."""
    if not (saved.output and now.output):
        return Folder.SAME
    relative = _relative(saved.output, saved), _relative(now.output, now)
    pairs = (saved.output, now.output), (saved.output_from_run, now.output_from_run), relative
    change = min(_change(*pair, ids) for pair in pairs)
    # A Session's script may create its folder only at its end.
    may_be_moved = saved.trainer or any(one.startswith(("..", "/")) for one in relative)
    if change is Folder.OTHER and may_be_moved and "://" not in saved.output:
        same_name = os.path.basename(saved.output) == os.path.basename(now.output)
        if same_name and not os.path.exists(os.path.dirname(saved.output)):
            return Folder.SAME
    return change


def _relative(path: str, identity: Identity) -> str:
    """The path from the working directory, if that is known."""
    is_local = identity.directory and "://" not in path
    return os.path.relpath(path, identity.directory) if is_local else path


def _change(old: str, new: str, ids: Collection[str]) -> Folder:
    if old == new:
        return Folder.SAME
    timeless = without_times(old), without_times(new)
    if differs_by_job_id(old, new, ids) or differs_by_job_id(*timeless, ids):
        return Folder.JOB
    return Folder.TIME if timeless[0] == timeless[1] else Folder.OTHER


__getattr__ = moved_names(__name__)
