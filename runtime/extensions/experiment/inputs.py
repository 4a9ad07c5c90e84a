"""Collects what went into a launch, and compares it with a saved run's, without interpreting it.

The data and the loaded weights are inputs too, and have digests of their own.
"""

from __future__ import annotations

import math
import os
import re
import shlex
import sys
import time
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice, product
from pathlib import Path

import xxhash
from msgspec.structs import replace

from ftrain.comms.environment import RankEnvironment, current_environment, is_rank_variable
from ftrain.comms.files.withheld import is_plain_value, reveal
from ftrain.runtime.extensions.experiment.differences import (
    DIGEST,
    FILE,
    SOURCE,
    VARIABLE,
    Difference,
    follows_ranks,
)
from ftrain.runtime.extensions.experiment.reads import (
    FILES_MAX,
    READS,
    digest_file,
    is_configuration,
    read_file,
)
from ftrain.runtime.extensions.experiment.records import Identity, Input, Inputs, Record
from ftrain.runtime.extensions.experiment.sources import Sources
from ftrain.runtime.script.arguments import by_option, stored_name
from ftrain.runtime.script.generated import command_digests, is_same_command, lasting_text
from ftrain.runtime.script.guesses import Rules, is_credential

_UNSET = Input("", "")
_COMMAND = "the command"
_ORDER = "the order of the arguments"
_TEXT_MAX = 1 << 18
_FRACTIONS_MAX = 512
_FRACTION = re.compile(
    rb"(?<![\w.#])(?:\d{0,6}\.\d{1,12}(?:[eE]-\d\d?)?|\d{1,6}[eE]-\d\d?)(?![\w.])"
)
_CONFIGURED_VARIABLE = re.compile(rb"\$\{(?:oc\.env:|env:)?\s*([A-Z_][A-Z0-9_]*)\b")


def script_arguments() -> tuple[str, ...]:
    """The script's arguments, as the launcher has given them if there is one."""
    return tuple(map(str, sys.argv[1:])) if READS.arguments is None else READS.arguments


def script_began_s(environment: RankEnvironment) -> float | None:
    """The Unix time at which the launcher has started the script; None without the launcher."""
    if environment.context is None:
        return None
    return time.time() - (time.monotonic_ns() - environment.context.start_ns) / 1e9


def _input(text: str) -> Input:
    """A number stays as it is, so that messages can show it.  Any other text may be a secret."""

    def digest(text: str) -> str:
        return DIGEST + xxhash.xxh32_hexdigest(ascii(text).encode())

    return Input(
        text if text and is_plain_value(text) else digest(text), digest(lasting_text(text))
    )


def _outputs_of(identity: Identity) -> list[str]:
    return [one for one in (identity.output, *identity.other_outputs.values()) if one]


def _is_inside(path: str, folders: Iterable[str]) -> bool:
    """A folder that has the working directory in it has the user's other files too."""
    return any(path.startswith(f"{one}/") and not Path.cwd().is_relative_to(one) for one in folders)


# ---- arguments


def _options(words: Sequence[str], outputs: Collection[str]) -> dict[str, Input | None]:
    """The options that count, by their names.  None: it names the run's own output."""

    def is_output(value: str) -> bool:
        path = value.rstrip("/") if "://" in value else os.path.abspath(value)
        return path in outputs or (_is_inside(path, outputs) and not is_configuration(path))

    def input_of(name: str, values: list[str]) -> Input | None:
        paths = {*values} - {name}  # an option may be repeated
        return None if paths and all(map(is_output, paths)) else _input("\0".join(values))

    options = by_option(words)
    for name in list(options):
        if is_credential(name) or Rules.ADDRESS_OPTION.fullmatch(f"{name}="):
            # Positional arguments may follow its value, or a flag of that name.
            values = options.pop(name)
            rest = values if values and is_configuration(values[0]) else values[1:]
            if rest and name not in rest:
                options[""] = [*options.get("", ()), *rest]
    return {name: input_of(name, values) for name, values in options.items()}


def _stored(options: Mapping[str, Input | None]) -> dict[str, Input]:
    return {stored_name(name): one for name, one in options.items() if one is not None}


def _saved_options(saved: Record) -> dict[str, Input] | None:
    """None if they are not known.  Releases up to 0.7.0 have only the command, if it was typed."""
    if saved.identity.inputs is not None:
        return saved.identity.inputs.arguments
    with suppress(ValueError):  # a very long command was cut off inside quotes
        if words := shlex.split(reveal(saved.command.program)):
            first = 2 if words[0] == "-m" else 1
            return _stored(_options(words[first:], _outputs_of(saved.identity)))
    return None


@dataclass(frozen=True, slots=True, kw_only=True)
class OtherInputs:
    """The inputs that differ from a saved run's."""

    arguments: tuple[Difference, ...] = ()
    edits: tuple[Difference, ...] = ()  # source files, configuration files and variables
    # Options that had another value, and now name the run's own output, as --load does in a chain.
    own_paths: tuple[Difference, ...] = ()


def other_arguments(saved: Record, now: Identity) -> OtherInputs:
    """Compare the arguments alone, which every rank can."""
    digests = saved.command.digests
    is_same = not digests or is_same_command(digests, command_digests(script_arguments()))
    if saved.identity.inputs is None and is_same:
        return OtherInputs()
    if (before := _saved_options(saved)) is None:
        is_resized = saved.identity.world_size != now.world_size  # they may follow the ranks
        return OtherInputs(arguments=() if is_resized else (Difference(_COMMAND, DIGEST, DIGEST),))
    options = _options(script_arguments(), [*_outputs_of(saved.identity), *_outputs_of(now)])
    names = {stored_name(name): name for name in options}
    growth = now.world_size / saved.identity.world_size if saved.identity.world_size else 1.0
    found, own_paths = [], []
    for key in names | before:
        name = names.get(key, key)
        old, new = before.get(key), options.get(name)
        if old is new or (old and new and old.is_like(new)):
            continue
        one = Difference(name, old.text if old else None, new.text if new else None)
        if name in options and new is None:
            own_paths.append(one)
        elif not follows_ranks(one, growth):
            found.append(one)
    # A later option may override an earlier one.
    is_reordered = [key for key in names if key in before] != [k for k in before if k in names]
    edits = (Difference(_ORDER, DIGEST, DIGEST),) if is_reordered else ()
    return OtherInputs(arguments=tuple(found), edits=edits, own_paths=tuple(own_paths))


# ---- all inputs


def edited_fractions(before: Inputs | None, after: Inputs | None) -> list[tuple[float, float]]:
    """Each number with a fraction that only ``before`` has, with each that only ``after`` has."""
    old, new = (Counter(one.fractions if one else ()) for one in (before, after))
    return list(product(old - new, new - old))


class LaunchInputs:
    """The inputs of the Session or trainer that is being set up, on the rank that chooses."""

    def __init__(self, environment: RankEnvironment) -> None:
        self._read_s = time.time()
        # What the script itself has put there, such as a tracker's run id, is no input.
        self._environment = READS.environment or current_environment()
        self._sources = Sources(script_began_s(environment))
        self._roots = os.path.dirname(self._sources.script_path) or os.getcwd(), os.getcwd()
        READS.watch_files()
        for word in script_arguments():
            if word.startswith("@"):  # argparse's fromfile_prefix_chars
                READS.note_read(os.path.abspath(word[1:]))
        if not READS.sees_set_up:
            READS.files.clear()  # a notebook's next cell reads them again
            for path in filter(is_configuration, self._named_files()):
                READS.note_read(path)

    def _named_files(self) -> Iterator[str]:
        """The files that the set-up has probably read, if ftrain was not there to see it."""
        for values in by_option(script_arguments()).values():
            yield from map(os.path.abspath, values)
        yield from self._sources.named_files()
        hydra = sys.modules.get("hydra.core.hydra_config")
        if hydra is not None and hydra.HydraConfig.initialized():
            for source in hydra.HydraConfig.get().runtime.config_sources:
                if source.schema == "file" and Path(source.path) != Path(self._roots[0]):
                    yield from map(str, sorted(Path(source.path).glob("**/*.yaml")))
                elif source.schema == "file":  # the runs' output is below it
                    yield from map(str, sorted(Path(source.path).glob("*.yaml")))

    def name_of(self, path: str) -> str:
        """A file's name in the records, which lasts through a move of the project and a new job."""
        root = next((one for one in self._roots if Path(path).is_relative_to(one)), None)
        name = lasting_text(os.path.relpath(path, root) if root else path)
        return os.fsencode(name).decode(errors="replace")

    def _files(self) -> dict[str, str]:
        """The paths of the configuration files that were read, by their names."""
        return {self.name_of(one): one for one in list(READS.files) if not self._sources.has(one)}

    def _variable(self, name: str) -> Input:
        return _input(self._environment[name]) if name in self._environment else _UNSET

    def record(self, now: Identity) -> Inputs:
        """What to store of them."""
        self._sources.update()
        files = self._files()
        names = READS.variables | self._sources.variables
        # A large file is a vocabulary or data.
        texts = [text for path in files.values() if len(text := read_file(path) or b"") < _TEXT_MAX]
        names.update(one.decode() for text in texts for one in _CONFIGURED_VARIABLE.findall(text))
        variables = {name: self._variable(name) for name in sorted(filter(_counts, names))}
        typed = " ".join((*script_arguments(), *(one.text for one in variables.values())))
        texts[:0] = typed.encode(errors="replace"), read_file(self._sources.script_path) or b""
        fractions = (float(one) for text in texts for one in _FRACTION.findall(text))
        return Inputs(
            arguments=_stored(_options(script_arguments(), _outputs_of(now))),
            script=self._sources.script,
            sources=dict(self._sources.digests),
            files={name: READS.files[path] for name, path in files.items()},
            variables=variables,
            fractions=tuple(islice(filter(math.isfinite, fractions), _FRACTIONS_MAX)),
            checkpoints=tuple(sorted(map(self.name_of, list(READS.checkpoints)))),
            read_s=self._read_s,
        )

    def with_later_modules(self, stored: Inputs) -> Inputs:
        """``stored``, and the modules that the script has imported since the last look."""
        if not self._sources.update():
            return stored
        names = sorted(filter(_counts, self._sources.variables))
        return replace(
            stored,
            sources=self._sources.digests | stored.sources,
            variables={name: self._variable(name) for name in names} | stored.variables,
        )

    def written(self) -> dict[str, str]:
        """By name, the paths of the files that the script has written, and a set-up may read."""
        folders = self._folders(self._files())
        paths = (path for path in list(READS.written) if os.path.dirname(path) in folders)
        return {self.name_of(path): path for path in paths}

    def rewritten(self, written: Mapping[str, str]) -> dict[str, str]:
        """The present digests of the files that were still as earlier launches had ``written``."""
        return {
            name: found.text
            for name, path in (self._files() | self.written()).items()
            if name in written and (found := digest_file(path))
            if path not in READS.files or written[name] in ("", READS.files[path].text)
        }

    def _folders(self, names: Iterable[str]) -> set[str]:
        """The folders in which a new file may be an optional configuration of the user's."""
        paths = (os.path.join(root, name) for root in self._roots for name in names)
        return {*self._roots, *map(os.path.dirname, paths)}

    def compare(self, saved: Record, now: Identity, written: Mapping[str, str]) -> OtherInputs:
        """``written``: the digests of the files that earlier launches have written, if known."""
        found, before = other_arguments(saved, now), saved.identity.inputs
        if before is None:
            return found
        outputs = [*_outputs_of(saved.identity), *_outputs_of(now)]
        growth = now.world_size / saved.identity.world_size
        variables = (
            Difference(VARIABLE + name, old.text or None, new.text or None)
            for name, old in before.variables.items()
            if not old.is_like(new := self._variable(name))
        )
        edits = (
            *(one for one in variables if not follows_ranks(one, growth)),
            *(Difference(FILE + n, DIGEST, DIGEST) for n in self._edited(before, outputs, written)),
            *(Difference(SOURCE + name, DIGEST, DIGEST) for name in self._edited_sources(before)),
        )
        return OtherInputs(
            arguments=found.arguments, edits=(*edits, *found.edits), own_paths=found.own_paths
        )

    def _edited_sources(self, before: Inputs) -> Iterator[str]:
        """A module that only one launch imports follows from another difference, or a resume."""
        sources = self._sources
        for name, digest in before.sources.items():
            own_name = sources.script if name == before.script and sources.script else name
            if sources.digest_of(own_name) not in (digest, None):
                yield own_name

    def _edited(
        self, before: Inputs, outputs: Collection[str], written: Mapping[str, str]
    ) -> Iterator[str]:
        """The names of the configuration files that somebody else has changed, added or removed."""
        files, folders = self._files(), self._folders(before.files)
        for name in before.files | files:
            old = before.files.get(name)
            new: Input | None
            if name in files:
                path, new = files[name], READS.files[files[name]]
            else:  # it may be read later, or only if a cache is missing
                paths = [os.path.join(root, name) for root in self._roots]
                path = next(filter(os.path.exists, paths), paths[-1])
                if _is_inside(path, outputs) or path in READS.written:
                    continue
                new = digest_file(path)
            if name in written and written[name] in ("", new and new.text):
                continue
            if old and new:
                is_edited = not old.is_like(new)
            elif old:  # another host has other caches
                is_edited = not (os.path.isabs(name) or name in written)
            else:
                is_near = os.path.dirname(path) in folders and not _is_inside(path, outputs)
                is_added = _changed_s(path) > before.read_s and len(before.files) < FILES_MAX
                is_edited = is_near and is_added
            if is_edited:
                yield name

    def loads_own_checkpoint(self, saved: Record, now: Identity, until_s: float) -> bool:
        """Whether the set-up has read weights that the run itself has saved, ``until_s``."""
        before = saved.identity.inputs
        known = {*before.checkpoints} if before else set()
        outputs = [*_outputs_of(saved.identity), *_outputs_of(now)]
        # from_pretrained() reads the weights in native code, and their configuration in Python.
        configurations = (path for path in list(READS.files) if path.endswith("config.json"))
        return any(
            _is_inside(path, outputs) or saved.began_s < _changed_s(path) <= until_s
            for path in (*READS.checkpoints, *configurations)
            if self.name_of(path) not in known
            if path in READS.checkpoints or Path(path).parent.name.startswith("checkpoint-")
        )


def _counts(variable: str) -> bool:
    is_of_job = is_rank_variable(variable) or Rules.JOB_VARIABLE.fullmatch(variable)
    return not (is_of_job or is_credential(variable))


def _changed_s(path: str) -> float:
    """When a file got its content or its name; 0 if it is gone."""
    try:
        status = os.stat(path)
    except OSError:
        return 0.0
    return max(status.st_mtime, status.st_ctime)
