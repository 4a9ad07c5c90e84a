"""What a run records of each of its trainers.  Importing this loads no torch.

The records are part of every snapshot, and those decide what is restored.  ``trainers.json`` in the
checkpoint directory is a copy without the weights' fingerprints, for reports.  Both get shared, so
the user's strings are withheld from them (``comms/files/withheld.py``).
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from ftrain.comms.environment import TypedCommand
from ftrain.comms.files.atomic_file import write_atomically
from ftrain.comms.files.withheld import (
    is_plain_value,
    withhold,
    withhold_credentials,
    withhold_path,
)
from ftrain.runtime.script.arguments import withhold_values

FILE = "trainers.json"
_PLAIN_BYTES_MAX = 1 << 16
_ZLIB_HEADER = b"\x78"  # no MessagePack array begins with it
# Two of the kinds of a PastChange.
OTHER_DATA = "other data"
ANOTHER_LIMIT = "another limit"


class Input(msgspec.Struct, frozen=True, array_like=True):
    """An option's value, a variable's value or a configuration file's content."""

    text: str  # a number, or else a digest
    lasting: str  # a digest without job ids, times, hosts and credentials

    def is_like(self, other: Input) -> bool:
        """Both forms count, because a setting may equal a job id by chance."""
        return self.text == other.text or self.lasting == other.lasting


class Inputs(msgspec.Struct, frozen=True, kw_only=True):
    """What went into a launch, apart from the data and the weights.  See ``inputs.py``."""

    arguments: dict[str, Input] = {}  # by option, in their order
    script: str = ""  # its name among the sources
    sources: dict[str, str] = {}  # digests
    files: dict[str, Input] = {}
    variables: dict[str, Input] = {}
    checkpoints: tuple[str, ...] = ()  # the files of weights that the run's first launch has read
    # Those in the arguments, variables, script and files, for ``Owner.edited_numbers``.
    fractions: tuple[float, ...] = ()
    read_s: float = 0.0  # Unix time


class Identity(msgspec.Struct, frozen=True, kw_only=True):
    """What a Session or a trainer is about to train.  An empty field is not known."""

    trainer: str = ""  # its class or function; empty for the script's own Session
    loop: dict[str, str] = {}  # the variables of the loops around its call
    position: int = 0  # how many trainers the process had before
    output: str = ""  # absolute
    output_from_run: str = ""  # relative to the run directory, in case both are moved
    other_outputs: dict[str, str] = {}  # a Session's further folders and files, by their names
    limits: list[float | None] = []  # the settings that end training
    total_steps: float = 0  # that they come to; 0: not known
    directory: str = ""  # the working directory
    inputs: Inputs | None = None  # None: of a release up to 0.7.0, or of another rank than 0
    settings: dict[str, str] = {}  # a few hyperparameters, of a trainer and of the optimizers
    configuration: dict[str, str] = {}  # see ``settings.py``; up to 0.7.0, all that was set up
    libraries: dict[str, str] = {}  # their versions
    seed: str = ""
    torch_seed: str = ""  # of this rank's generator, if the trainer names no seed
    batch: str = ""
    data: dict[str, Any] = {}  # a summary, from a few samples
    content: str = ""  # a digest of all of it
    uncompared: str = ""  # what that lacks, in words
    topology: str = ""
    world_size: int = 0
    weights: bytes = b""  # before any restore


class PastChange(msgspec.Struct, frozen=True, kw_only=True):
    """A run has trained on from its own ``step`` with something else than before."""

    step: int
    kinds: tuple[str, ...]  # what the earlier steps had, such as "other data"
    details: str = ""  # such as "--lr 0.1 -> --lr 0.2"

    def __str__(self) -> str:
        steps = "step" if self.step == 1 else f"{self.step} steps"
        *others, last = self.kinds
        kinds = f"{', '.join(others)} and {last}" if others else last
        return f"the first {steps} had {kinds}" + f" ({self.details})" * bool(self.details)


class OwnCheckpoint(msgspec.Struct, frozen=True):
    """The checkpoint from which a trainer would resume by itself.  A time of 0 is not known."""

    step: int = -1  # -1: it has none
    written_ns: int = 0  # by the file system's clock
    chosen_ns: int = 0  # when it became the one to resume from
    has_tracker: bool = False  # a file names it; otherwise it is the folder's newest


class Record(msgspec.Struct, frozen=True, kw_only=True):
    """A trainer's steps ``first_step`` to ``last_step`` of the run.

    One that continues after another trainer has a further record with the same number.
    """

    identity: Identity
    number: int = 1
    launch: str = ""  # in which it has trained last
    attach: bool = False  # that launch had --attach
    offset: int = 0  # the run's step minus the trainer's own
    first_step: int = 0
    last_step: int = -1  # -1: it may go on
    ended: bool = False  # this is its final state
    paused: bool = False  # it has left its loop as planned, and trains no more in this launch
    own_checkpoint: OwnCheckpoint | None = None  # as rank 0 has seen it last
    returned: bool = False  # its call has returned, if only after a pause or beyond this state
    checkpoint: tuple[int, int] | None = None  # fence and step of its state, once another follows
    # The saved values that it has trained on with, where the configuration has other ones.
    in_effect: dict[str, str] = {}
    accepted: tuple[str, ...] = ()  # digests of other initial weights that it has resumed over
    command: TypedCommand = TypedCommand()  # with which it has trained last
    began_s: float = 0.0  # Unix time; 0: not known
    run_seed: int = 0  # from which the launcher has seeded its script; 0: not known
    token: str = ""  # names the file that says how its launch has ended; see ``new_runs.py``
    begun_by: tuple[str, ...] = ()  # the command's digests, if it was begun with --new
    changes: tuple[PastChange, ...] = ()  # that it has continued through, oldest first
    withholds: bool = False  # False: it has strings in clear, as releases up to 0.7.0 stored them

    @property
    def is_one_of_several(self) -> bool:
        """Whether its program is known to have other trainers too."""
        return bool(self.identity.loop or self.identity.position)

    @property
    def name(self) -> str:
        """For messages: "run 2 (output out)", or in a program of several trainers "trainer 2
        (Trainer, fold=1, output out1)"."""
        one = self.identity
        parts = [one.trainer] if self.is_one_of_several else []
        parts += [f"{key}={value}" for key, value in one.loop.items()]
        if one.output:
            parts.append(f"output {_distinct_part(one)}")
        text = f"{'trainer' if self.is_one_of_several else 'run'} {self.number}"
        text += f" ({', '.join(parts)})" if parts else ""
        return "".join(character if character.isprintable() else "?" for character in text)

    def covers(self, step: int) -> bool:
        """Whether the run's checkpoint of ``step`` holds its state."""
        return self.first_step < step and (self.last_step < 0 or step <= self.last_step)

    def at(self, step: int) -> str:
        """What the run's ``step`` is to this trainer."""
        return f"step {step - self.offset} of {self.name}"

    def with_change(self, change: PastChange | None) -> Record:
        """A copy whose history has this ``change`` too.  Each step has at most one entry."""
        if change is None:
            return self
        earlier = [one for one in self.changes if one.step < change.step]
        for one in self.changes[len(earlier) :]:
            kinds = tuple(dict.fromkeys((*one.kinds, *change.kinds)))
            details = dict.fromkeys(filter(None, (one.details, change.details)))
            change = replace(change, kinds=kinds, details=", then ".join(details))
        return replace(self, changes=(*earlier, change))

    def up_to(self, step: int) -> Record:
        """A copy with only the changes that the state of the stored ``step`` has gone through."""
        changes = (one for one in self.changes if one.step < step - self.offset)
        return replace(self, changes=tuple(changes))

    def history(self) -> list[str]:
        """A clause for each change, such as "the first 10 steps had other data"."""
        return list(map(str, self.changes))

    def brief_history(self) -> str:
        """The last change and one earlier one, in one line; "" if the run has never changed."""
        # A chain of jobs may raise the limit in each, which must not hide a change of the data.
        earlier = sorted(self.changes[:-1], key=lambda one: one.kinds != (ANOTHER_LIMIT,))
        text = "; ".join(map(str, (*earlier[-1:], *self.changes[-1:])))
        more = len(earlier) - 1
        return text + f"; and {more} more in `ftrain status`" * (more > 0)


def _distinct_part(identity: Identity) -> str:
    """The output path without the folders that it shares with the run directory.

    Its last name is not enough: the jobs of a sweep write to ``0/checkpoints``, ``1/checkpoints``.
    """
    output = identity.output
    if "://" in output:
        return output
    names = [name for name in identity.output_from_run.split("/") if name not in ("", ".", "..")]
    part = "/".join(names) or os.path.basename(output)
    return output if output == f"/{part}" else part


def encode(records: Sequence[Record]) -> bytes:
    """Serialize the records for a snapshot."""
    encoded = msgspec.msgpack.encode(records)
    # A sweep's trainers have nearly the same configuration.
    return zlib.compress(encoded) if len(encoded) > _PLAIN_BYTES_MAX else encoded


def decode(encoded: bytes) -> list[Record]:
    """What :func:`encode` was given, with its strings withheld."""
    if encoded.startswith(_ZLIB_HEADER):
        encoded = zlib.decompress(encoded)
    return list(map(withheld, msgspec.msgpack.decode(encoded, type=list[Record])))


def withheld_setting(text: str) -> str:
    """What is stored for a description's ``text``, in which a string is quoted or begins with /."""
    if text.startswith("/"):
        return withhold_path(text)
    return withhold(text) if "'" in text or '"' in text else text


def withheld_loop(variables: Mapping[str, str]) -> dict[str, str]:
    """What is stored for the variables of the loops around a trainer."""
    return {name: one if is_plain_value(one) else withhold(one) for name, one in variables.items()}


def withheld(record: Record) -> Record:
    """The record of an earlier release as this one would have stored it; any other unchanged."""
    if record.withholds:
        return record

    def settings(texts: Mapping[str, str]) -> dict[str, str]:
        return {name: withheld_setting(text) for name, text in texts.items()}

    old, command = record.identity, record.command
    identity = replace(
        old,
        loop=withheld_loop(old.loop),
        output=withhold_credentials(old.output),
        output_from_run=withhold_credentials(old.output_from_run),
        other_outputs={name: withhold_credentials(one) for name, one in old.other_outputs.items()},
        configuration=settings(old.configuration),
    )
    command = TypedCommand(
        options=withhold_values(command.options, is_program=False),
        program=withhold_values(command.program),
        digests=command.digests,
    )
    changes = (replace(c, details=c.details and withhold(c.details)) for c in record.changes)
    return replace(
        record,
        identity=identity,
        in_effect=settings(record.in_effect),
        command=command,
        changes=tuple(changes),
        withholds=True,
    )


def write_trainers(directory: Path, records: Sequence[Record]) -> None:
    """Replace the copy in a checkpoint directory.  A failed checkpoint reports a full disk."""
    light = [replace(one, identity=replace(one.identity, weights=b"")) for one in records]
    with suppress(OSError):
        write_atomically(directory / FILE, msgspec.json.encode(light))


def read_trainers(directory: str | os.PathLike[str]) -> list[Record]:
    """The copy in a checkpoint directory, oldest first; empty if there is none."""
    try:
        return msgspec.json.decode(Path(directory, FILE).read_bytes(), type=list[Record])
    except OSError, msgspec.DecodeError:
        return []


def several_trainers(directory: str | os.PathLike[str]) -> list[Record]:
    """The result of :func:`read_trainers`; empty for a single trainer, which needs no label."""
    found = read_trainers(directory)
    return found if len(found) > 1 else []
