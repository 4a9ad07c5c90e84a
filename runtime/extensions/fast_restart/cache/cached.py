"""``ftrain.cached``: decides whether a stored result stands for a call, and stores new ones."""

from __future__ import annotations

import functools
import secrets
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from types import ModuleType
from typing import Any

import torch

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.comms.environment import rank_environment
from ftrain.comms.errors import ConfigError, StateError, UsageError
from ftrain.comms.files.atomic_file import write_atomically
from ftrain.comms.files.run_files import make_run_directory
from ftrain.runtime.base.notices import notice
from ftrain.runtime.base.patching.catalog import CACHED
from ftrain.runtime.base.patching.switches import contained, is_on
from ftrain.runtime.extensions.fast_restart.cache import dependencies
from ftrain.runtime.extensions.fast_restart.cache.fingerprint import Fingerprint
from ftrain.runtime.extensions.fast_restart.cache.places import announce_result, results_directory
from ftrain.runtime.extensions.fast_restart.cache.results import (
    load_result,
    save_result,
    stored_copy,
)
from ftrain.runtime.state.random_state import random_state, set_random_state
from ftrain.runtime.step.monitor.collective_count import collectives_enqueued

_FORMAT = 2  # part of each key, so that a later release computes again what it can't read


def cached[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Keep a slow set-up function's results in the run directory, for restarts and relaunches.

    A call runs again if its arguments, the code or values that it uses, or the files and
    environment variables that it read have changed.  A stored result also advances the global
    random generators as the call did.  If ftrain can't follow what a call reads, as with child
    processes or the network, it warns, and only restarts of the same launch reuse the result.
    What can't be cached safely runs each time, with a warning.
    """
    if not callable(function):
        raise UsageError(
            f"ftrain.cached takes a function, not a {type(function).__name__}: write "
            "ftrain.cached(tokenize)(path), or put @ftrain.cached above the function"
        )

    @functools.wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        if dependencies.is_watching() or not is_on(CACHED):  # an outer call must see all reads
            return function(*args, **kwargs)
        result: R = _Call(function, args, kwargs).result()
        return result

    return call


class _Call:
    """One call.  Its entry names the result's file, and what the result depends on."""

    def __init__(self, function: Callable[..., Any], args: Any, kwargs: Any) -> None:
        self._call = function, args, kwargs
        self._run = functools.partial(function, *args, **kwargs)
        self._name = getattr(function, "__qualname__", type(function).__qualname__)

    def result(self) -> Any:
        """The stored result, or else a new one.  Only the function's own errors are raised."""
        watching, is_watched = ExitStack(), False
        try:
            self._identify()
            if found := self._look_up():
                return found[0]
            self._variables, self._generators = dependencies.variable_stamps(), _generator_digests()
            self._collectives = collectives_enqueued(exact=False)
            accesses = watching.enter_context(dependencies.watch_accesses())
            is_watched = True
        except Exception as error:  # the script must not fail because of its cache
            self._warn(error)
        if not is_watched:
            return self._run()
        with watching:
            result = self._run()
            try:
                watching.close()
                return self._store(result, accesses)
            except Exception as error:  # as above
                self._warn(error)
        return result

    def _identify(self) -> None:
        self._place = place = rank_environment()
        self._launch = place.context.formation.launch if place.context else ""
        self._directory = results_directory(place.config, place.run_dir)
        ranks = place.rank, place.world_size, place.local_rank  # a function may ask for them
        defaults = str(torch.get_default_dtype()), torch.get_default_device().type
        self._inputs = _FORMAT, sys.version_info[:3], ranks, defaults, self._call
        self._key = Fingerprint(self._inputs)
        self._path = self._directory / f"{self._key.digest}.call"

    def _look_up(self) -> tuple[Any] | None:
        try:
            entry = decode_tree(self._path.read_bytes())
            if entry["launch"] not in (None, self._launch):
                return None
            if changed := _what_changed(entry, self._stamps(self._key.files)):
                if self._place.rank == 0:
                    sys.stderr.write(f"ftrain: {self._name}() runs again: {changed} has changed\n")
                return None
            result = load_result(self._directory, entry["result"])
        except Exception:  # a missing or damaged entry is computed again
            return None
        announce_result(self._place, entry["result"])
        set_random_state(random_state() | entry["random_after"])
        return (result,)

    def _store(self, result: Any, accesses: dependencies.Accesses) -> Any:
        self._require_no_effects(accesses)
        accesses.note_code(self._key)
        if accesses.unfollowed:
            reason, advice = accesses.unfollowed
            when = "in each launch" if self._launch else "each time"
            _notice(
                f"{self._name}() runs again {when}, because ftrain can't tell whether its input "
                f"has changed: {reason}. To keep its result, {advice}"
            )
            if not self._launch:  # a restart can't be told from a later launch
                return result
        entry = self._entry(accesses)
        copy = stored_copy(result)
        if not self._launch:
            make_run_directory(Path(self._place.run_dir))
        self._directory.mkdir(parents=True, exist_ok=True)
        entry["result"] = save_result(self._directory, result)
        temporary = self._directory / f"{secrets.token_hex(8)}.new"
        # It names all that the call has tried as a path, which may be a URL with a password.
        write_atomically(self._path, encode_tree(entry), temporary, private=True)
        announce_result(self._place, entry["result"])
        return copy

    def _require_no_effects(self, accesses: dependencies.Accesses) -> None:
        if accesses.error:
            raise accesses.error
        if collectives_enqueued(exact=False) != self._collectives:
            raise StateError("it calls a collective, which other ranks would wait for")
        if Fingerprint(self._inputs).digest != self._key.digest:
            raise StateError("it changes an argument or a variable outside itself")
        for (module, name), before in accesses.attributes.items():
            now = dependencies.attribute_stamp(module, name)
            value = vars(sys.modules[module]).get(name)
            is_imported = not before and (callable(value) or isinstance(value, ModuleType))
            if now != (before.digest if before else "") and not is_imported:
                raise StateError(f"it changes {module}.{name}")

    def _entry(self, accesses: dependencies.Accesses) -> dict[str, Any]:
        before = self._generators
        used = [name for name, now in _generator_digests().items() if now != before.get(name)]
        named = [path for one in accesses.attributes.values() if one for path in one.files]
        files = self._stamps({*self._key.files, *named, *dependencies.module_files()})
        return {
            "launch": self._launch if accesses.unfollowed else None,  # the only one that may use it
            "files": files | accesses.contents,
            "statuses": accesses.statuses,
            "variables": {name: self._variables.get(name) for name in sorted(accesses.variables)},
            "attributes": [
                (*at, one.digest if one else "") for at, one in accesses.attributes.items()
            ],
            "imported": sorted(accesses.imported),
            "not_imported": {
                name: dependencies.import_stamp(name)
                for name in sorted(accesses.tried_imports - sys.modules.keys())
            },
            "random_before": {name: before.get(name) for name in used},
            "random_after": {name: state for name, state in random_state().items() if name in used},
        }

    def _stamps(self, paths: set[str]) -> dict[str, str]:
        return dependencies.file_stamps(paths, ignored=str(self._directory))

    def _warn(self, error: Exception) -> None:
        if isinstance(error, StateError | ConfigError | OSError):
            _notice(f"{self._name}() is not cached, and runs again at each restart: {error}")
            return
        with contained(CACHED):
            raise error


def _notice(text: str) -> None:
    try:
        notice(text)
    except ConfigError:  # the rank is unknown
        sys.stderr.write(f"ftrain: {text}\n")


def _what_changed(entry: dict[str, Any], named_files: dict[str, str]) -> str:
    if new := named_files.keys() - entry["files"].keys():
        return str(min(new))
    for kind, stamp_of in (
        ("files", dependencies.file_stamp),
        ("statuses", dependencies.status_stamp),
        ("not_imported", dependencies.import_stamp),
    ):
        for name, stamp in entry[kind].items():
            if stamp_of(name) != stamp:
                return str(name)
    for module, name, stamp in entry["attributes"]:
        if dependencies.attribute_stamp(module, name) != stamp:
            return f"{module}.{name}"
    if early := sys.modules.keys() & entry["imported"]:  # the script may have changed its values
        return f"the place where {min(early)} is first imported"
    variables, generators = dependencies.variable_stamps(), _generator_digests()
    for name, stamp in entry["variables"].items():
        if variables.get(name) != stamp:
            return str(name) if "." in name else f"the environment variable {name}"
    for name, stamp in entry["random_before"].items():
        if generators.get(name) != stamp:
            return f"the state of the {name} random generator"
    return ""


def _generator_digests() -> dict[str, str]:
    return {name: Fingerprint(state).digest for name, state in random_state().items()}
