"""Gives a launch a run directory of its own if a launch with other arguments has the default one.

A launch leaves its :class:`Occupant` in the lock file, which every later holder clears.  Launches
choose one at a time, so none finds a lock that is taken but does not name its holder yet.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import os
import re
import shlex
import socket
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, replace
from glob import escape
from pathlib import Path
from typing import Any

import msgspec

from ftrain.checkpoint.storage.lock import InUseError, in_turn
from ftrain.comms.environment import default_run_dir
from ftrain.comms.errors import RunDirectoryError
from ftrain.comms.files import strict_path
from ftrain.comms.files.run_files import make_run_directory
from ftrain.comms.files.withheld import reveal
from ftrain.comms.wire import BAD_INPUT
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.common.run_files.events import (
    EVENTS_FILE,
    EndEvent,
    LaunchEvent,
    PublishedEvent,
    read_log,
)
from ftrain.launch.common.run_files.run_directory import RunDirectory, unusable, write_synced
from ftrain.launch.common.validation.arguments import without_secrets
from ftrain.launch.common.validation.script import Script
from ftrain.launch.supervisor.options import LaunchRequest
from ftrain.runtime.extensions.experiment.new_runs import open_token
from ftrain.runtime.extensions.experiment.records import read_trainers
from ftrain.runtime.script.generated import command_digests, is_same_command, is_same_text

_TURN_FILE = Path("state", "start.lock")  # in the default directory
_OWNER_FILE = Path("state", "command.json")  # in a command's own directory
_JOB_FILE_BYTES = 16 * 1024
_PORT = "metrics.port"
_RUN_DIR_WORD = re.compile(r"--run[-_]dir(=.*)?|\+*launch\.run_dir=.*", re.DOTALL)


class Occupant(msgspec.Struct, frozen=True):
    """What other launches may know of a launch.  It has only digests, and so no secrets."""

    digests: tuple[str, ...]  # of the script's arguments
    places: dict[str, str]  # by setting: what it uses outside its run directory


class DirectoryChoice:
    """Finds and opens the run directory of one launch, or says why it can't have one."""

    def __init__(self, request: LaunchRequest, config: FtrainConfig, script: Script) -> None:
        self._request = request
        self._config = config
        self._default = Path(default_run_dir(script.stem))
        self._ours = Occupant(command_digests(request.argv[1:]), _places(asdict(config)))
        launch = config.launch
        is_spread = launch.nnodes > 1 and not launch.local_nodes
        is_fleet = config.fleet.groups or config.fleet.coordinator
        self._may_choose = not (launch.run_dir or is_spread or is_fleet)

    def expected(self) -> Path:
        """The run directory, unless that is in use.  A group that joins a fleet gets a ``group-K``
        folder like the fleet's own groups, so that launches on one machine don't collide."""
        if self._config.launch.run_dir:
            return Path(self._config.launch.run_dir)
        if self._config.fleet.coordinator:
            return self._default / f"group-{self._config.fleet.group}"
        return self._find_own() or self._default

    def open(self, opener: Callable[..., RunDirectory]) -> RunDirectory:
        """The result of ``opener(path, lock_note=...)``.  Raises :class:`RunDirectoryError`."""
        note = msgspec.json.encode(self._ours)
        with ExitStack() as stack:
            if self.expected().absolute() == self._default:
                with suppress(OSError):  # the opener reports a directory that can't be written
                    _make(self._default)
                    stack.enter_context(in_turn(self._default / _TURN_FILE))
            path = self.expected()  # the same command may have had its turn meanwhile
            why = "an earlier launch of this command could not have the default one"
            try:
                directory = opener(path, lock_note=note)
            except InUseError as error:
                if not self._may_choose or path != self._default:
                    raise
                path = self._make_own(error)
                why = f"a launch with other arguments is using {self._default}"
                directory = opener(path, lock_note=note)
        if self._may_choose and path != self._default:
            directory.notes += (
                f"this command has its own run directory, because {why}; to continue its run with"
                f" changed arguments, add --run-dir {shlex.quote(str(path))}",
            )
        return directory

    @contextmanager
    def explained(self) -> Iterator[None]:
        """If the block finds the run directory in use, say which command would work."""
        try:
            yield
        except InUseError as error:
            named = self._config.checkpoint.dir
            is_checkpoints = named and error.path.parent == Path(named).absolute()
            if is_checkpoints or self._config.fleet.directory:  # another --run-dir would not help
                raise
            holder = self._holder(error)
            raise self._refusal(error, "", self._shared(holder) if holder else []) from None

    def _owners(self) -> dict[Path, Occupant]:
        """The own directories of this script's commands."""
        name = f"{escape(self._default.name)}-{'[0-9a-f]' * 8}"
        owners = {}
        for path in sorted(strict_path.glob(self._default.parent, name)):
            with suppress(OSError, *BAD_INPUT):
                owners[path] = msgspec.json.decode((path / _OWNER_FILE).read_bytes(), type=Occupant)
        return owners

    def _find_own(self) -> Path | None:
        owners = self._owners() if self._may_choose else {}
        ours = self._ours.digests
        found = [path for path, one in owners.items() if is_same_command(one.digests, ours)]
        # A setting may happen to equal a job id, so the very same arguments come first.
        return max(found, key=lambda path: ours[-1] in owners[path].digests, default=None)

    def _make_own(self, error: InUseError) -> Path:
        """A new directory in place of the default one, which ``error`` is about; or a refusal."""
        holder = self._holder(error)
        shared = self._shared(holder) if holder else []
        for owner in self._owners().values():  # it may return, but needs no port until then
            shared += [key for key in self._shared(owner) if key not in (*shared, _PORT)]
        if (why := self._obstacle(holder)) or shared:
            raise self._refusal(error, why, shared) from None
        path = Path(f"{self._default}-{self._ours.digests[0]}")
        try:
            _make(path)
            write_synced(path / _OWNER_FILE, msgspec.json.encode(self._ours))
        except OSError as failure:
            raise unusable(path, failure) from None
        return path

    def _obstacle(self, holder: Occupant | None) -> str:
        """Why this launch must not start from step 0 in a new directory; "" if it may."""
        if holder is None:
            return "whose arguments are not known"
        if is_same_command(holder.digests, self._ours.digests):
            return "whose script has the same arguments"
        if self._config.launch.run not in ("auto", "new"):
            return "and the run that this launch is to continue is there"
        if self._has_unfinished_run():
            return "and this command has an unfinished run there"
        return ""

    def _has_unfinished_run(self) -> bool:
        """Whether this launch would train on from a checkpoint in the default directory."""
        folder = self._default / "checkpoints"
        records = read_trainers(folder)
        if self._config.launch.run == "new":
            return bool(open_token(records, self._ours.digests, folder))
        finished, saved, unfinished = self._read_launches()
        for record in reversed(records):
            if is_same_command(record.command.digests, self._ours.digests):
                # Another trainer may follow one that has ended.
                return not (record.ended and record.launch in finished)
        # A run of an earlier release has no digests, and may have no records.
        return unfinished and any(
            strict_path.exists(folder.joinpath(*path.parts[-2:])) for path in saved
        )

    def _read_launches(self) -> tuple[set[str | None], list[Path], bool]:
        """From the default directory's events: the launches that have exited with 0, the manifests
        that this command has published, and whether its last launch has not exited with 0."""
        shown = without_secrets(self._request.argv[1:])
        finished: set[str | None] = set()
        saved: list[Path] = []
        is_ours = False
        unfinished = False
        for event in read_log(self._default / EVENTS_FILE):
            if isinstance(event, LaunchEvent):
                is_ours = _is_logged_as(reveal(event.command, self._default), shown)
                unfinished = unfinished or is_ours
            elif isinstance(event, PublishedEvent) and is_ours:
                saved.append(Path(event.path))
            elif isinstance(event, EndEvent) and event.data.exit_code == 0:
                finished.add(event.launch)
                unfinished = unfinished and not is_ours
        return finished, saved, unfinished

    def _holder(self, error: InUseError) -> Occupant | None:
        """The launch that has the lock; None for another program, or if that is not known."""
        with suppress(OSError, LookupError, TypeError, *BAD_INPUT):
            if error.note:
                return msgspec.json.decode(error.note, type=Occupant)
            # An earlier release has only its job file, which it writes after taking the lock.
            path = error.path.with_name("job.json")
            if path.stat().st_mtime_ns >= error.path.stat().st_mtime_ns:
                job = json.loads(path.read_bytes())
                is_same = is_same_text(job["argv"][1:], self._request.argv[1:])
                return Occupant(self._ours.digests if is_same else (), _places(job["config"]))
        return None

    def _shared(self, other: Occupant) -> list[str]:
        return [key for key, place in self._ours.places.items() if other.places.get(key) == place]

    def _refusal(self, error: InUseError, why: str, shared: Sequence[str]) -> RunDirectoryError:
        base = os.path.abspath(self._config.launch.run_dir or self._default)
        names = (f"{base}-{number}" for number in itertools.count(2))
        free = next(name for name in names if not os.path.lexists(name))
        run = self._config.launch.run
        choice = {"auto": [], "new": ["--new"], "continue": ["--continue"]}
        added = shlex.join(["--run-dir", free, *choice.get(run, [f"launch.run={run}"])])
        typed = self._request.typed
        typed = replace(typed, options=_without_run_dir(typed.options))
        text = ", ".join(filter(None, (error.fact, why)))
        advice = "start a separate run"
        if shared:
            text += f", and another job has the same {' and '.join(shared)}"
            advice = f"change {'that' if len(shared) == 1 else 'those'} and {advice}"
        return RunDirectoryError(
            f"{text}: wait for it, or {advice} with: {typed.with_options(added) or added}"
        )


def open_for_watching(
    choice: DirectoryChoice, opener: Callable[..., RunDirectory], notes: list[str]
) -> RunDirectory:
    """Open the run directory, or else a temporary one: torchrun would start the job."""
    try:
        directory = choice.open(opener)
    except RunDirectoryError as error:
        problem = str(error).partition(": ")[0]
    else:
        try:
            # The job file has to fit.
            with tempfile.TemporaryFile(dir=directory.path) as file:
                file.write(bytes(_JOB_FILE_BYTES))
                file.flush()
                os.fsync(file.fileno())
            return directory
        except OSError as error:
            directory.close()
            problem = f"the run directory {directory.path} can't be written ({error.strerror})"
    directory = opener(Path(tempfile.mkdtemp(prefix="ftrain-watch-")))
    notes.append(f"{problem}, so this launch's events go to {directory.path}")
    return directory


def _make(path: Path) -> None:
    make_run_directory(path)
    (path / "state").mkdir(exist_ok=True)


def _places(config: Mapping[str, Any]) -> dict[str, str]:
    """Digests of the settings that two jobs can't have in common."""
    launch = config["launch"]
    port = config["metrics"]["port"]
    paths = {
        "checkpoint.dir": config["checkpoint"]["dir"],
        "--log-dir": launch["log_dir"],
        "--resume-from": launch["resume_from"],
    }
    places = {key: os.path.realpath(path) for key, path in paths.items() if path}
    places["checkpoint.remote"] = config["checkpoint"]["remote"].rstrip("/")
    places["--run-id"] = launch["run_id"]
    places[_PORT] = f"{socket.gethostname()}:{port}" if port else ""
    return {
        key: hashlib.sha256(ascii(place).encode()).hexdigest()[:8]
        for key, place in places.items()
        if place
    }


def _is_logged_as(command: str, arguments: Sequence[str]) -> bool:
    """Whether the ``command`` of a launch event has these arguments."""
    words = _words(command)
    return bool(words) and is_same_text(words[2 if words[0] == "-m" else 1 :], arguments)


def _without_run_dir(options: str) -> str:
    kept = []
    words = iter(_words(options))
    for word in words:
        if not _RUN_DIR_WORD.fullmatch(word):
            kept.append(word)
        elif "=" not in word:
            next(words, None)
    return shlex.join(kept)


def _words(text: str) -> list[str]:
    try:
        return shlex.split(text)
    except ValueError:  # a long command was cut off inside quotes
        return text.split()
