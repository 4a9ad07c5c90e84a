"""Reads and writes files for ``faults.replay``. Users edit them, so mistakes are reported."""

from __future__ import annotations

import dataclasses
import difflib
import json
import os
import re
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec

from ftrain.comms.errors import ConfigError
from ftrain.comms.protocol.phases import Phase
from ftrain.configs.schema import FaultConfig, public_name
from ftrain.recovery.injection.faults import KINDS, PHASES

FILE_BYTES_MAX = 64 * 1024 * 1024

_KINDS = ("fault_begin", "fault_end")
_FIELDS = {"id": str, "step": int, "reached": int, "elapsed_s": float, "phase": str}
_FIELDS |= {"struck_ns": int, "ended_ns": int, "step_offset": int}


def read_faults(path: Path) -> list[tuple[str, dict[str, Any]]]:
    """``file:line`` and the merged events of each fault; a missing file has none."""
    faults: dict[str, tuple[str, dict[str, Any]]] = {}
    for where, line in _lines(path):
        try:
            event = json.loads(line, object_pairs_hook=_without_duplicates)
            if _is_fault(event):
                faults.setdefault(event["id"], (where, {}))[1].update(event)
        except json.JSONDecodeError as error:
            torn_by_kill = line.startswith("{") and line.count("{") > line.count("}")
            if not torn_by_kill:
                raise ConfigError(
                    f"{where}: invalid JSON in column {error.colno} ({error.msg}): write one"
                    " object per line, in UTF-8"
                ) from None
        except RecursionError:
            raise ConfigError(f"{where}: the line is nested too deeply for a fault") from None
        except (ValueError, msgspec.ValidationError) as error:
            raise ConfigError(f"{where}: {error}") from None
    return list(faults.values())


def replay_text(faults: Sequence[FaultConfig], comment: str) -> str:
    """A file that replays ``faults``, each at its ``at_step`` or ``at_s``."""
    lines = [f"# {' '.join(comment.split())}"]
    for number, fault in enumerate(faults, 1):
        default = dataclasses.asdict(FaultConfig(kind=""))
        config = {k: v for k, v in dataclasses.asdict(fault).items() if v != default[k]}
        when = {key: config.pop(key, -1) for key in ("at_step", "at_s")}
        event = {"kind": "fault_begin", "id": str(number), "config": config, "phase": ""}
        event |= {"step": when["at_step"], "reached": when["at_step"], "elapsed_s": when["at_s"]}
        lines.append(json.dumps(event))
    return "".join(f"{line}\n" for line in lines)


def _lines(path: Path) -> Iterator[tuple[str, str]]:
    if not os.path.exists(path):
        return
    try:
        with path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise ConfigError(f"{path} can't be read: {error.strerror}") from None
    if len(data) > FILE_BYTES_MAX:
        raise ConfigError(f"{path} is over {FILE_BYTES_MAX >> 20} MiB, the limit for faults.replay")
    # A kill can tear a line within a character. In a whole line, the escape is invalid JSON.
    text = data.decode("utf-8-sig", errors="backslashreplace")
    for number, line in enumerate(re.split(r"\r\n?|\n", text), 1):
        line = line.strip("\0").strip()  # a power cut can leave zeros
        if line and not line.startswith(("#", "//")):
            yield f"{path}:{number}", line


def _without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found = {}
    for key, value in pairs:
        if key in found:
            raise ValueError(f"duplicate key '{key}': keep one")
        found[key] = value
    return found


def _is_fault(event: Any) -> bool:
    """Whether the event is about an injected fault; raises ValueError if it is an invalid one."""
    if not isinstance(event, dict) or "kind" not in event:
        raise ValueError("each line must be an object with the key 'kind'")
    if not difflib.get_close_matches(str(event["kind"]).lower(), _KINDS, cutoff=0.85):
        return False
    _check_choice("event", event["kind"], _KINDS)
    if "id" not in event:
        raise ValueError("the key 'id' is missing")
    for key in event.keys() & _FIELDS:
        try:
            msgspec.convert(event[key], _FIELDS[key])
        except msgspec.ValidationError as error:
            raise ValueError(f"'{key}': {error}") from None
    if event.get("phase"):
        _check_choice("phase", event["phase"].lower(), [phase.name.lower() for phase in Phase])
    if "config" in event:
        for key in msgspec.convert(event["config"], dict):
            _check_choice("key", key, [field.name for field in dataclasses.fields(FaultConfig)])
        fault = msgspec.convert(event["config"], FaultConfig)
        _check_choice("fault", public_name(fault.kind), KINDS)
        _check_choice("phase", fault.phase, PHASES)
    return True


def _check_choice(what: str, word: Any, choices: Collection[str]) -> None:
    if word not in choices:
        (near,) = difflib.get_close_matches(str(word).lower(), choices, n=1, cutoff=0)
        raise ValueError(f"there is no {what} '{word}'; did you mean '{near}'?")
