"""``ftrain.cached``: decides whether a stored result stands for a call, and stores new ones."""

from __future__ import annotations

import functools
import secrets
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, ParamSpec, TypeVar

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.comms.atomic_file import write_atomically
from ftrain.comms.environment import rank_environment
from ftrain.comms.errors import CorruptionError, StateError, UsageError
from ftrain.runtime.cache import dependencies
from ftrain.runtime.cache.fingerprint import Fingerprint
from ftrain.runtime.cache.places import announce_result, results_directory
from ftrain.runtime.cache.results import load_result, save_result
from ftrain.runtime.integrations.notices import notice
from ftrain.runtime.monitor.heartbeat import collectives_enqueued
from ftrain.runtime.state.random_state import random_state, set_random_state

_P = ParamSpec("_P")
_R = TypeVar("_R")
_FORMAT = 1  # part of each key, so that a later release computes again what it can't read


def cached(function: Callable[_P, _R]) -> Callable[_P, _R]:
    """Keep a slow set-up function's results in the run directory, for restarts and relaunches.

    A call runs again if its arguments, the code or values that it uses, or the files and
    environment variables that it read have changed.  A stored result also advances the global
    random generators as the call did.  What can't be cached safely runs each time, with a warning.
    """
    if not callable(function):
        raise UsageError(
            f"ftrain.cached takes a function, not a {type(function).__name__}: write "
            "ftrain.cached(tokenize)(path), or put @ftrain.cached above the function"
        )

    @functools.wraps(function)
    def call(*args: _P.args, **kwargs: _P.kwargs) -> _R:
        if dependencies.is_watching():  # the outer call must see all that this one uses
            return function(*args, **kwargs)
        result: _R = _Call(function, args, kwargs).result()
        return result

    return call


class _Call:
    """One call.  Its entry names the result's file, and what the result depends on."""

    def __init__(self, function: Callable[..., Any], args: Any, kwargs: Any) -> None:
        self._run = functools.partial(function, *args, **kwargs)
        self._name = getattr(function, "__qualname__", type(function).__qualname__)
        self._place = rank_environment()
        self._directory = results_directory(self._place.config, self._place.run_dir)
        # A function may ask for its rank.
        self._inputs = _FORMAT, self._place.rank, self._place.world_size, function, args, kwargs

    def result(self) -> Any:
        """The stored result, or else a new one."""
        try:
            key = Fingerprint(self._inputs)
        except StateError as error:
            self._warn(error)
            return self._run()
        path = self._directory / f"{key.digest}.call"
        with suppress(OSError, CorruptionError, StateError, LookupError, TypeError):  # runs again
            entry = decode_tree(path.read_bytes())
            changed = _what_changed(entry, self._stamps(key.files))
            if not changed:
                result = load_result(self._directory, entry["result"])
                set_random_state(random_state() | entry["random_after"])
                announce_result(self._place, entry["result"])
                return result
            if self._place.rank == 0:
                sys.stderr.write(f"ftrain: {self._name}() runs again: {changed} has changed\n")
        return self._compute(key, path)

    def _compute(self, key: Fingerprint, path: Path) -> Any:
        variables, collectives = dependencies.variable_stamps(), collectives_enqueued()
        before = _generator_digests()
        with dependencies.watch_accesses() as accesses:
            result = self._run()
        used = [name for name, now in _generator_digests().items() if now != before.get(name)]
        paths = {*accesses.paths, *key.files, *dependencies.module_files()}
        entry = {
            "files": self._stamps(paths),
            "variables": {name: variables.get(name) for name in sorted(accesses.variables)},
            "random_before": {name: before.get(name) for name in used},
            "random_after": {name: state for name, state in random_state().items() if name in used},
        }
        try:
            if collectives_enqueued() != collectives:
                raise StateError("it calls a collective, which other ranks would wait for")
            if Fingerprint(self._inputs).digest != key.digest:
                raise StateError("it changes an argument or a variable outside itself")
            self._directory.mkdir(parents=True, exist_ok=True)
            digest = save_result(self._directory, result)
            result = load_result(self._directory, digest)  # as a restart will get it
            temporary = self._directory / f"{secrets.token_hex(8)}.new"
            write_atomically(path, encode_tree(entry | {"result": digest}), temporary)
            announce_result(self._place, digest)
        except (OSError, StateError, CorruptionError) as error:
            self._warn(error)
        return result

    def _stamps(self, paths: set[str]) -> dict[str, str]:
        return dependencies.file_stamps(paths, ignored=str(self._directory))

    def _warn(self, error: Exception) -> None:
        notice(f"{self._name}() is not cached, and runs again at each restart: {error}")


def _what_changed(entry: dict[str, Any], named_files: dict[str, str]) -> str:
    if new := named_files.keys() - entry["files"].keys():
        return str(min(new))
    for path, stamp in entry["files"].items():
        if dependencies.file_stamp(path) != stamp:
            return str(path)
    variables, generators = dependencies.variable_stamps(), _generator_digests()
    for name, stamp in entry["variables"].items():
        if variables.get(name) != stamp:
            return "the command line" if name == "sys.argv" else f"the environment variable {name}"
    for name, stamp in entry["random_before"].items():
        if generators.get(name) != stamp:
            return f"the state of the {name} random generator"
    return ""


def _generator_digests() -> dict[str, str]:
    return {name: Fingerprint(state).digest for name, state in random_state().items()}
