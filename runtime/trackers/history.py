"""What a rank's earlier attempts have opened and logged, kept in the run directory.

A logged value is identified by its key and its place in the run, not by the step that the script
passes, because that may be an epoch, a token count or absent.
"""

from __future__ import annotations

import hashlib
import os
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import datetime
from pathlib import Path

import msgspec

from ftrain.comms.protocol.messages import RestorePlan

FOLDER = "trackers"  # in the run directory
_SET_UP = -1  # the place before the Session; 2n follows n steps, and 2n + 1 is inside the next
Position = tuple[int, int]  # the place, and how often the key has been logged there


class _Record(msgspec.Struct):
    newest: dict[str, Position] = msgspec.field(default_factory=dict)
    skips: int = 0  # these two are the restore plan's
    replay_until: int = -1


class History:
    """One rank's view.  Nothing is read or written until the script uses a tracker."""

    def __init__(self, folder: Path, rank: int, plan: RestorePlan) -> None:
        self._folder, self._rank, self._pid = folder, rank, os.getpid()
        self._plan = plan
        self._place = _SET_UP
        self._stepped = False
        self.discarding = False  # until the next generation, values are those of a discarded step
        self._opened: Counter[str] = Counter()
        self._logs: dict[str, LoggedValues] = {}
        self._said: set[str] = set()

    def restored(self, step: int, plan: RestorePlan) -> None:
        """The Session starts a generation at ``step``."""
        self._plan, self._place, self.discarding = plan, 2 * step, False
        for log in self._logs.values():
            log.begin_generation(plan)

    def step_began(self, step: int) -> None:
        """``step`` steps are complete, and the next one begins."""
        self._place, self._stepped = 2 * step + 1, True

    def step_ended(self, step: int) -> None:
        """``step`` steps are complete."""
        self._place = 2 * step

    @property
    def in_rank(self) -> bool:
        """False in a process that the rank has forked."""
        return os.getpid() == self._pid

    def next_name(self, kind: str) -> str:
        """A name for the run or folder that the script opens now, equal in every attempt."""
        if self._stepped and self._opened[kind]:  # such as one run for each evaluation
            kind = f"{kind} at {self._place}"
        self._opened[kind] += 1
        return f"{kind} {self._opened[kind]}"

    def recall(self, name: str) -> str:
        """What an earlier attempt has stored under ``name``, or ""."""
        try:
            return os.fsdecode(self._path(name, "id").read_bytes())
        except OSError:
            return ""

    def remember(self, name: str, value: str) -> str:
        """Store ``value`` for later attempts, and return it."""
        with self._writing():
            self._path(name, "id").write_bytes(os.fsencode(value))
        return value

    def first_start(self) -> datetime:
        """When any rank of the run first asked for this."""
        started_s = time.time()
        with self._writing():
            with suppress(FileExistsError):
                (self._folder / "started").touch(exist_ok=False)
            started_s = (self._folder / "started").stat().st_mtime
        return datetime.fromtimestamp(started_s)

    def unlogged(self, tracker: str, run: str, keys: Iterable[str]) -> Pending:
        """Those of ``keys`` that no earlier attempt has logged to ``run`` at this place."""
        if not self.in_rank or threading.current_thread() is not threading.main_thread():
            return Pending(self, None, dict.fromkeys(keys, (0, 0)))  # not in step with training
        if self.discarding:
            return Pending(self, None, {})
        name = f"{tracker} {run}"
        if name not in self._logs:
            self._logs[name] = LoggedValues(self._path(name, "logged"), self._plan)
        log = self._logs[name]
        positions = log.count(self._place, keys)
        if self._place == _SET_UP and self._plan.version is None:
            return Pending(self, log, positions)  # without a Session, any step may come next
        new = {key: at for key, at in positions.items() if at > log.earlier.get(key, (_SET_UP, 0))}
        if len(new) < len(positions) and self._place != _SET_UP:
            self.say(f"{tracker} has the values of the repeated steps, so they are not sent again")
        return Pending(self, log, new)

    def store(self, log: LoggedValues, positions: dict[str, Position]) -> None:
        """The tracker has these values now."""
        with self._writing(make_folder=not log.is_open):
            log.add(positions)

    def say(self, text: str) -> None:
        """Show a message once."""
        if text not in self._said:
            self._said.add(text)
            sys.stderr.write(f"ftrain: {text}\n")

    def _path(self, name: str, suffix: str) -> Path:
        digest = hashlib.sha256(os.fsencode(name)).hexdigest()[:16]
        return self._folder / f"rank{self._rank}-{digest}.{suffix}"

    @contextmanager
    def _writing(self, *, make_folder: bool = True) -> Iterator[None]:
        try:
            if make_folder:
                with suppress(OSError):  # the write fails too
                    self._folder.mkdir(parents=True, exist_ok=True)
            yield
        except OSError as error:
            self.say(
                f"{self._folder} can't be written ({error.strerror}), so after a restart trackers "
                "may start a new run or get values twice"
            )


class LoggedValues:
    """The newest position of each key of one tracker run."""

    def __init__(self, path: Path, plan: RestorePlan) -> None:
        self._path, self._fd, self._bytes = path, -1, 0
        self._lock = threading.Lock()
        try:
            self._record = msgspec.json.decode(path.read_bytes(), type=_Record)
        except (OSError, msgspec.DecodeError):
            self._record = _Record()
        self.begin_generation(plan)

    @property
    def is_open(self) -> bool:
        """Whether the file has been written."""
        return self._fd >= 0

    def begin_generation(self, plan: RestorePlan) -> None:
        """After bad numbers the repeated steps have new values, which the tracker must get."""
        with self._lock:
            record = self._record
            if len(plan.skips) != record.skips or plan.replay_until > record.replay_until:
                self._record = _Record({}, len(plan.skips), plan.replay_until)
            self.earlier = dict(self._record.newest)
        self._place, self._counts = _SET_UP, Counter[str]()

    def count(self, place: int, keys: Iterable[str]) -> dict[str, Position]:
        """The position of each key in a call that logs it now."""
        if place != self._place:
            self._place, self._counts = place, Counter()
        distinct = list(dict.fromkeys(keys))
        self._counts.update(distinct)
        return {key: (place, self._counts[key]) for key in distinct}

    def add(self, positions: dict[str, Position]) -> None:
        """One write without a sync, which survives the death of the rank.  Any thread may call."""
        with self._lock:
            newest = self._record.newest
            newest |= {key: max(at, newest.get(key, at)) for key, at in positions.items()}
            if self._fd < 0:
                self._fd = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o666)
                self._bytes = os.fstat(self._fd).st_size
            data = msgspec.json.encode(self._record).ljust(self._bytes)
            self._bytes = len(data)
            os.pwrite(self._fd, data, 0)


class Pending:
    """The keys to pass on to a tracker."""

    def __init__(
        self, history: History, log: LoggedValues | None, keys: dict[str, Position]
    ) -> None:
        self._history, self._log, self.keys = history, log, keys

    def logged(self) -> None:
        """Call it once the tracker has them."""
        if self._log is not None and self.keys:
            self._history.store(self._log, self.keys)


def forget_logged_values(run_dir: Path) -> None:
    """The run was rolled back by hand, so trackers get the values of the repeated steps."""
    for path in run_dir.glob(f"{FOLDER}/*/*.logged"):
        path.unlink(missing_ok=True)
