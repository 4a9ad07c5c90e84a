"""``--resume-from``: finds a script's own checkpoints, and builds the arguments that load one."""

from __future__ import annotations

import glob
import os
import re
import shlex
import sys
import time
from collections import defaultdict
from contextlib import suppress
from itertools import pairwise

import xxhash

from ftrain.checkpoint.storage.unfinished_saves import is_unfinished
from ftrain.comms.errors import UsageError
from ftrain.comms.protocol.messages import OwnCheckpoint
from ftrain.configs.schema import LaunchConfig
from ftrain.runtime.script.guesses import Rules

_TAIL_BYTES = 64 * 1024  # a zip archive ends with the checksums of its entries
_VISIBLE_TIMEOUT_S = 60.0  # NFS caches a directory for that long by default
_POLL_S = 2.0


def find_matches(launch: LaunchConfig) -> list[OwnCheckpoint]:
    """The matches that give different arguments, newest first.

    Raises :class:`UsageError` if none can be passed, and OSError if their folder can't be read.
    """
    root = os.path.dirname(re.split(r"[*?[]", launch.resume_from.rstrip("/"))[0])
    with suppress(FileNotFoundError), os.scandir(root or ".") as entries:
        next(entries, None)  # glob would take any error for an empty folder
    matches = []
    for found in glob.iglob(launch.resume_from, recursive=True):
        path = found.rstrip("/") or found
        if is_unfinished(path):
            continue
        if path.encode(errors="replace").decode() != path:
            raise UsageError(f"--resume-from matches {path!a}, which is not UTF-8: rename it")
        numbers = re.findall("[0-9]+", Rules.SUFFIX_WITH_DIGIT.sub("", path[len(root) :]))
        with suppress(FileNotFoundError):  # a dangling link
            step = str(int(numbers[-1])) if numbers else ""
            matches.append(OwnCheckpoint(path, step, _modified_ns(path, rewritten=not numbers)))
    usable = [one for one in matches if one.step or "{step}" not in (launch.resume_args or "")]
    if matches and not usable:
        raise UsageError(
            f"--resume-args has {{step}}, but {matches[0].path} has no number in its name: use "
            "{path}, or a --resume-from that matches numbered checkpoints"
        )
    distinct: dict[tuple[str, ...], OwnCheckpoint] = {}
    for match in _newest_first(usable):
        distinct.setdefault(resume_arguments(launch, match), match)
    return list(distinct.values())


def resume_arguments(launch: LaunchConfig, match: OwnCheckpoint) -> tuple[str, ...]:
    """``--resume-args`` for ``match``.  It is split first, so a path stays one argument."""
    path = f"./{match.path}" if match.path.startswith("-") else match.path
    values = {"{path}": path, "{step}": match.step}
    words = shlex.split(launch.resume_args or "")
    return tuple(re.sub(r"\{(path|step)\}", lambda found: values[found[0]], w) for w in words)


def content_digest(path: str) -> str:
    """Hash a file's size and end.  "" for a folder, of which each host may have its own shards."""
    if not os.path.isfile(path):
        os.stat(path)
        return ""
    with open(path, "rb") as file:
        size = file.seek(0, os.SEEK_END)
        file.seek(max(0, size - _TAIL_BYTES))
        return xxhash.xxh3_64_hexdigest(file.read(), seed=size)


def require_same_files(launch: LaunchConfig, chosen: OwnCheckpoint | None, before_ns: int) -> None:
    """Raise :class:`UsageError` unless this host sees what the coordinator's has ``chosen`` from.

    That was at Unix time ``before_ns``.  Later files are from ranks that have started already.
    """
    deadline_s = time.monotonic() + _VISIBLE_TIMEOUT_S
    if difference := _difference(launch, chosen, before_ns):
        wait = f"waiting up to {_VISIBLE_TIMEOUT_S:.0f} s for the file system"
        print(f"ftrain: {wait}: {difference}", file=sys.stderr)
    while difference:
        if time.monotonic() >= deadline_s:
            raise UsageError(
                f"the hosts see different files for --resume-from: {difference}. Keep the "
                "checkpoints on a file system that all hosts share, and launch in the same folder"
            )
        time.sleep(_POLL_S)  # a network file system has no event for this
        difference = _difference(launch, chosen, before_ns)


def _difference(launch: LaunchConfig, chosen: OwnCheckpoint | None, before_ns: int) -> str:
    try:
        newest = next(iter(find_matches(launch)), None)
        if chosen is not None and content_digest(chosen.path) != chosen.digest:
            return f"{chosen.path} has other contents here than on the coordinator's host"
    except OSError as error:
        return f"{error.filename} can't be read here ({error.strerror})"
    theirs = chosen.newest if chosen else "no match"
    if newest is not None and newest.path != theirs and newest.modified_ns < before_ns:
        return f"the newest match is {newest.path} here, and the coordinator's host has {theirs}"
    return ""


def _modified_ns(path: str, *, rewritten: bool) -> int:
    """A folder such as ``latest`` keeps its time when its files are ``rewritten``."""
    times = [os.stat(path).st_mtime_ns]
    if rewritten:
        with suppress(OSError), os.scandir(path) as entries:
            times += [entry.stat().st_mtime_ns for entry in entries]
    return max(times)


def _newest_first(matches: list[OwnCheckpoint]) -> list[OwnCheckpoint]:
    """Sort by time, but by number where only numbers differ: a copy or download changes times."""

    def numbers(match: OwnCheckpoint) -> list[int]:
        return [int(text) for text in Rules.WHOLE_NUMBER.findall(match.path)]

    ordered = sorted(matches, key=lambda one: (one.modified_ns, numbers(one), one.path))
    series: dict[str, list[int]] = defaultdict(list)
    for index, match in enumerate(ordered):
        series[Rules.WHOLE_NUMBER.sub("0", match.path)].append(index)
    for indexes in series.values():
        numbered = sorted((ordered[index] for index in indexes), key=numbers)
        pairs = pairwise(map(numbers, numbered))
        if all(a <= b for older, newer in pairs for a, b in zip(older, newer, strict=True)):
            for index, match in zip(indexes, numbered, strict=True):
                ordered[index] = match
    return ordered[::-1]
