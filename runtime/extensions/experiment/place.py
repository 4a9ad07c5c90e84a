"""A trainer's place in the program: the loops around its call, and its output folder."""

from __future__ import annotations

import dis
import os
import sys
import traceback
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice
from operator import attrgetter
from types import FrameType
from typing import Any

import numpy as np
import xxhash

from ftrain.comms.generated import without_times
from ftrain.runtime.extensions.experiment.records import Identity
from ftrain.runtime.state.loop_variables import local_variables
from ftrain.runtime.state.values.objects import is_outside_site_packages

_OUTPUTS = (
    *("args.output_dir", "checkpoint_callback.dirpath", "default_root_dir"),
    *("config.dump_folder", "output_dir"),
)
_TARGET_OPCODES = ("UNPACK_SEQUENCE", "UNPACK_EX", "EXTENDED_ARG", "NOT_TAKEN", "STORE_")
_ITEMS_MAX, _DEPTH_MAX, _CHARACTERS_MAX = 32, 3, 60


def loop_variables() -> dict[str, str]:
    """The plain values of the ``for`` loops that the script is in, outermost first."""
    found: dict[str, str] = {}
    trial: object = None
    for frame, _ in reversed(list(traceback.walk_stack(sys._getframe()))):
        module = str(frame.f_globals.get("__name__"))
        if not is_outside_site_packages(module) or _is_launcher(frame):
            continue
        variables = local_variables(frame)
        values = {name: variables.get(name, frame.f_globals.get(name)) for name in _targets(frame)}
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
    return str(frame.f_globals.get("__package__")).startswith("ftrain.launch")


def _targets(frame: FrameType) -> Iterator[str]:
    """The names that the loops around the frame's current instruction assign."""
    instructions = list(dis.get_instructions(frame.f_code))
    for index, loop in enumerate(instructions):
        if loop.opname != "FOR_ITER" or not loop.offset < frame.f_lasti < loop.argval:
            continue
        for one in instructions[index + 1 :]:
            if not one.opname.startswith(_TARGET_OPCODES):
                break
            if one.opname.startswith("STORE_"):
                names = one.argval if isinstance(one.argval, tuple) else (one.argval,)
                yield from names[: one.opname.count("STORE_")]
                if "LOAD" in one.opname:  # fused with the first instruction of the loop's body
                    break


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
                folder = os.fsdecode(folder)
                folder = folder if "://" in folder else os.path.abspath(folder)
                return folder.encode(errors="replace").decode()
    return ""


def is_same_output(saved: Identity, now: Identity) -> bool:
    """Whether the output folder is the same, even if moved, or copied with the run directory."""
    pairs = [(saved.output, now.output), (saved.output_from_run, now.output_from_run)]
    if saved.directory and now.directory and saved.output and now.output:
        old, new = (os.path.relpath(one.output, one.directory) for one in (saved, now))
        pairs.append((old, new))  # the same relative path, from another working directory
    if not (saved.output and now.output) or any(
        without_times(old) == without_times(new) for old, new in pairs
    ):
        return True
    moved = "://" not in saved.output and not os.path.exists(os.path.dirname(saved.output))
    return moved and os.path.basename(saved.output) == os.path.basename(now.output)
