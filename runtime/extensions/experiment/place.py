"""Finds the loops around a Session or trainer in the script, and the folder that it writes to.

Both help to decide which saved run a launch continues.  For example, the loops' variables tell the
trials of a sweep apart.  An ``Identity`` (``records.py``) stores them for one run.
"""

from __future__ import annotations

import os
from argparse import Namespace
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from functools import reduce
from itertools import islice
from pathlib import PurePath
from types import FrameType, SimpleNamespace
from typing import Any

import numpy as np
import xxhash

from ftrain.runtime.extensions.experiment.facts import Folder
from ftrain.runtime.extensions.experiment.program import TrainerCall
from ftrain.runtime.extensions.experiment.records import Identity
from ftrain.runtime.script.budget import Budget
from ftrain.runtime.script.bytecode import loop_targets
from ftrain.runtime.script.frames import (
    callers,
    global_variables,
    local_variables,
    module_name,
    script_frames,
    visible_variables,
)
from ftrain.runtime.script.functions import runs_script_code
from ftrain.runtime.script.generated import differs_by_job_id, without_times
from ftrain.runtime.script.guesses import Rules
from ftrain.runtime.script.modules import is_outside_site_packages, is_scripts
from ftrain.runtime.script.objects import (
    attributes,
    class_members,
    classes,
    defines,
    items,
    keyed_items,
    module_of,
    packages_of,
)
from ftrain.runtime.script.plain_values import NeedsCodeError, attribute_of
from ftrain.runtime.script.walk import Walk

_OUTPUTS = (
    *("args.output_dir", "checkpoint_callback.dirpath", "default_root_dir"),
    *("config.dump_folder", "checkpoint.save", "output_dir"),
)
_RECORDS = (Namespace, SimpleNamespace)
_SETTINGS_BUDGET = Budget(depth=3, width=512, level_width=1 << 14)
_TEXT_BUDGET = Budget(depth=3, width=32)
_CHARACTERS_MAX = 60


def loop_variables() -> dict[str, str]:
    """Returns the name and value, as text, of each variable of the script's running ``for`` loops.

    Inside ``for lr in rates:``, that may be ``{"lr": "0.1"}``.  The outermost loop comes first.  A
    variable that holds an Optuna trial is included too, with the trial's parameters as its value.

    Only numbers, strings, paths and small containers of these are included.  A long text is
    shortened, and ends with a hash of the whole.
    """
    found: dict[str, str] = {}
    trial: object = None
    for frame in reversed(list(callers())):
        if not is_outside_site_packages(module_name(frame)) or _is_launcher(frame):
            continue
        variables = local_variables(frame)
        module = global_variables(frame)
        values = {name: variables.get(name, module.get(name)) for name in loop_targets(frame)}
        # Optuna's loop is not in the script, so a trial's parameters stand for its variables.
        for name, value in variables.items():
            kind = type(value)
            is_trial = module_of(kind).startswith("optuna.") and defines(kind, "suggest_int")
            if is_trial and value is not trial:
                trial, values[name] = value, value.params
        for name, value in values.items():
            if name != "_" and (text := _text(value, 0)):
                digest = xxhash.xxh3_64_hexdigest(ascii(text).encode())[:6]
                long = len(text) > _CHARACTERS_MAX
                found[name] = f"{text[:_CHARACTERS_MAX]}…{digest}" if long else text
    return found


def _is_launcher(frame: FrameType) -> bool:
    """Whether the frame runs the launcher's code, such as the fork server's main module.

    That module is on a rank's stack too, and its loops are not the script's.
    """
    return str(global_variables(frame).get("__package__")).startswith("ftrain.launch")


def _text(value: Any, depth: int) -> str:
    """Returns a number, string or path, or a small container of these, as text.

    Time stamps in strings are masked.  Any other value gives "", because it may be large or differ
    between processes.  ``depth`` counts the containers around ``value``, to limit the nesting.
    """
    kind = type(value)
    if issubclass(kind, int | float | np.number):
        return _plain_str(value)
    if issubclass(kind, str | os.PathLike):
        text = _plain_str(value)
        return without_times(text if text.isprintable() else ascii(text))
    if depth >= _TEXT_BUDGET.depth:
        return ""
    if issubclass(kind, Mapping):
        pairs = ((key, _text(item, depth + 1)) for key, item in _first_items(value))
        inner = ", ".join(f"{key}: {text}" for key, text in pairs if text and type(key) is str)
        return inner and f"{{{inner}}}"
    count, first = items(value, _TEXT_BUDGET.width)
    if issubclass(kind, list | tuple) and count <= _TEXT_BUDGET.width:
        texts = (_text(item, depth + 1) for item in first)
        inner = ", ".join(filter(None, texts))
        return inner and f"({inner})"
    return ""


def _plain_str(value: Any) -> str:
    """Returns ``str(value)``, without running a ``__str__`` or ``__repr__`` of the script.

    If the script defines that method, a subclass of str, int or float gets the text of its built-in
    value, and any other object gets "".
    """
    kind = type(value)
    # The default __str__ calls __repr__.
    uses_repr = not any("__str__" in class_members(base) for base in classes(kind)[:-1])
    if not runs_script_code(kind, "__repr__" if uses_repr else "__str__"):
        return str(value)
    if issubclass(kind, str):
        return str.__str__(value)
    if issubclass(kind, int):
        return int.__repr__(value)
    return float.__repr__(value) if issubclass(kind, float) else ""


def _first_items(mapping: Any) -> Iterator[tuple[Any, Any]]:
    """Yields the first key-value pairs of ``mapping``, at most ``_TEXT_BUDGET.width`` of them.

    It calls no method that the script defines.
    """
    kind = type(mapping)
    width = _TEXT_BUDGET.width
    if runs_script_code(kind, "items", "__iter__", "__getitem__"):
        yield from keyed_items(mapping, width)[1]
    else:
        yield from islice(mapping.items(), width)


def output_of(trainer: object) -> str:
    """Returns the absolute path or the URL of a trainer's output folder; empty if none is known."""
    for path in _OUTPUTS:
        with suppress(AttributeError, LookupError, NeedsCodeError):
            folder: Any = reduce(_trainer_attribute, path.split("."), trainer)
            if _is_path(folder, os.PathLike):
                return _absolute(_path_text(folder) or ".")
    return ""


def _trainer_attribute(owner: Any, name: str) -> Any:
    """Returns the attribute ``name`` of ``owner``, without running any code of the script.

    A property that a framework defines is called as usual.  Raises ``NeedsCodeError`` if only the
    script's own property or ``__getattr__`` could give the value.
    """
    kind = type(owner)
    getter = name if defines(kind, name) else "__getattr__"
    if runs_script_code(kind, getter, "__getattribute__"):
        return attribute_of(owner, name)
    return getattr(owner, name)


def add_outputs(call: TrainerCall, *, files: bool = True) -> None:
    """Finds the script's output paths, and stores them in ``call``.

    It looks for names like ``out_dir`` among the script's variables, and a few levels inside them,
    as in ``args.out_dir``.  If it finds no path, it changes nothing.

    - ``call.output`` gets the first path whose name ends in "dir" or "folder", or else the first.
    - ``call.other_outputs`` gets the other paths, by name.

    With ``files=False``, only names that end in "dir" or "folder" are considered.
    """
    variables = [pair for frame in script_frames() for pair in visible_variables(frame).items()]
    found: dict[str, str] = {}
    walk = Walk(variables, _SETTINGS_BUDGET, identify=None)
    for name, value in walk:
        is_wanted = Rules.OUTPUT_SETTING.search(name) and (files or _is_folder_name(name))
        if is_wanted and (path := _absolute(value)):
            found.setdefault(name, path)
        walk.add(_settings_in(name, value))
    if found:
        call.output = found.pop(next(filter(_is_folder_name, found), next(iter(found))))
        call.other_outputs = found


def _is_folder_name(name: str) -> bool:
    return name.lower().endswith(Rules.FOLDER_ENDINGS)


def _settings_in(name: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Yields the dotted name and the value of each item or attribute of ``value``.

    Only dicts, OmegaConf configs, namespaces, dataclasses and the script's own objects are opened,
    since they may hold settings.  No property is called.  ``name`` is the name of ``value``.
    """
    kind = type(value)
    if name.rpartition(".")[2].startswith("__"):
        return
    width = _SETTINGS_BUDGET.width
    if "omegaconf" in packages_of(kind) and issubclass(kind, Mapping):
        for key in islice(value, width):
            key_text = _plain_str(key)
            # Only the wanted values are resolved, because that may call the script's resolver.
            # Without its result, two experiments' folders would look the same.  A missing value
            # raises an error, and is left out.
            with suppress(Exception):
                is_wanted = Rules.OUTPUT_SETTING.search(key_text)
                part = value[key] if is_wanted else vars(value)["_content"][key]
                yield f"{name}.{key_text}", part
        return
    if issubclass(kind, dict):
        held = keyed_items(value, width)[1]
    elif issubclass(kind, _RECORDS) or defines(kind, "__dataclass_fields__"):
        held = list(attributes(value, width).items())
    else:
        held = list(attributes(value, width).items()) if is_scripts(module_of(kind)) else []
    yield from ((f"{name}.{key}", part) for key, part in held if type(key) is str)


def _is_path(value: Any, path_class: type) -> bool:
    """Whether ``value`` is a string, or an instance of ``path_class`` such as ``PurePath``.

    A path object is refused if converting it to a string would run a method of the script.
    """
    kind = type(value)
    if issubclass(kind, str):
        return True
    return issubclass(kind, path_class) and not runs_script_code(kind, "__fspath__", "__str__")


def _path_text(path: Any) -> str:
    """Returns the string or path object ``path`` as a plain ``str``, never a subclass of it."""
    return str.__str__(os.fsdecode(path))


def _absolute(value: Any) -> str:
    """Returns a path as an absolute path, and a URL as it is; "" for any other value."""
    path = _path_text(value) if _is_path(value, PurePath) else ""
    if not path:
        return ""
    path = path if "://" in path else os.path.abspath(path)
    return path.encode(errors="replace").decode()


def folder_change(saved: Identity, now: Identity, ids: Collection[str] = ()) -> tuple[Folder, str]:
    """Compares the output paths of the ``saved`` run with those of this launch, ``now``.

    Returns the greatest difference of any path, and a phrase about it for the user.  The order is
    ``SAME`` (with the phrase ""), ``TIME`` (a new time stamp), ``JOB`` (a new job id), ``OTHER``.
    ``ids`` are this job's ids from a scheduler such as Slurm.
    """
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
    """Returns how this launch's output folder differs from the saved run's.

    It may be the same, have a new time stamp, have a new job id (``ids`` are this job's), or be
    another folder.  It also counts as the same if:

    - either folder is unknown;
    - the paths are equal relative to the run directory or to the working directory, as after a copy
      of the whole project;
    - it seems to have been moved: it has the same name, and its old parent is gone.  A Session's
      folder inside the working directory never counts as moved, since it may not exist yet.
    """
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
    """Returns ``path`` relative to the working directory that ``identity`` has recorded.

    If none is recorded, or if ``path`` is a URL, it is returned unchanged.
    """
    is_local = identity.directory and "://" not in path
    return os.path.relpath(path, identity.directory) if is_local else path


def _change(old: str, new: str, ids: Collection[str]) -> Folder:
    if old == new:
        return Folder.SAME
    timeless = without_times(old), without_times(new)
    if differs_by_job_id(old, new, ids) or differs_by_job_id(*timeless, ids):
        return Folder.JOB
    return Folder.TIME if timeless[0] == timeless[1] else Folder.OTHER
