"""What a rank's earlier attempts have opened and logged, kept in the run directory.

A logged value is identified by its key and its place in the run, not by the step that the script
passes, because that may be an epoch, a token count or absent.  A thread does all file I/O, so that
a stalled run directory does not stall a tracker's calls.
"""

from __future__ import annotations

import atexit
import hashlib
import os
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import TypeVar

import msgspec

from ftrain.comms.environment import rank_environment
from ftrain.comms.errors import NewStartError, StateError
from ftrain.comms.files import strict_path
from ftrain.comms.files.atomic_file import owner_only, write_atomically
from ftrain.comms.files.background import FileQueue
from ftrain.comms.protocol.messages import RestorePlan
from ftrain.runtime.base.notices import show_once
from ftrain.runtime.base.rank_process import launcher
from ftrain.runtime.extensions.trackers import experiments
from ftrain.runtime.extensions.trackers.earlier_files import EarlierFiles, own_temporary
from ftrain.runtime.extensions.trackers.experiments import Experiments
from ftrain.runtime.extensions.trackers.logged import Logged, Position, forgotten, now_ms

FOLDER = "trackers"  # in the run directory
_SET_UP = -1  # the place before the Session; 2n follows n steps, and 2n + 1 is inside the next
_RECORD_S = 0.005  # a call waits this long for its record, because a kill may follow at once
_STALL_S = 10.0  # the longest wait for a read, once per stall, and for the writes at exit
_WITHOUT_HISTORY = "may start a new run or get values twice"
_RESTART = "running the script again, so that this run has its own dated folders and tracker runs"
_T = TypeVar("_T")


class History:
    """One rank's view.  Nothing is written until the script uses a tracker.

    ``folder`` is that of the run's first experiment.  The later ones' are beside it.
    ``travels``: the history is copied between machines, so it may be slightly out of date.
    """

    def __init__(
        self, folder: Path, rank: int, plan: RestorePlan, launch: str = "", *, travels: bool = False
    ) -> None:
        self.travels = travels
        self.restored_place: int | None = None  # once a Session has begun
        self._first_folder, self._rank, self._pid = folder, rank, os.getpid()
        self._launch = launch
        self._experiment: int | None = None  # once the script has used its history
        self._chosen: Experiments | None = None  # once a trainer has begun
        self._earlier: EarlierFiles | None = None
        self._has_left = False
        self.on_accept: list[Callable[[], None]] = []  # a step begins
        self.on_leave: list[Callable[[], None]] = []  # the open runs are another experiment's
        self._plan = plan
        self._place = _SET_UP
        self._stepped = False
        self._trainer = 1
        self.discarding = False  # until the next generation, values are those of a discarded step
        self._opened: Counter[str] = Counter()
        self._logs: dict[str, LoggedValues] = {}
        self._said: set[str] = set()
        self._files = FileQueue("ftrain-trackers")
        self._unwritten: dict[Path, bytes] = {}
        self._lock = threading.Lock()  # of the records and ``_unwritten``; never held during I/O
        atexit.register(self.close)

    def close(self) -> None:
        """Wait for the queued writes."""
        if self.in_rank and self._has_left and self._earlier is not None:
            self._earlier.put_back()  # what a refused script has written on its way out
        if self.in_rank:
            self._files.close(_STALL_S - self._files.delay_s)

    # ---- which experiment's it is

    @property
    def _folder(self) -> Path:
        if self._experiment is None:
            known = self._chosen or self._stored()
            self._experiment = known.current
            is_own = known.is_new and known.launch == self._launch
            if self._plan.version is not None and not (is_own or self._stepped):
                self._earlier = EarlierFiles(self._folder, self._launch)
        suffix = f"-{self._experiment}" if self._experiment else ""
        return self._first_folder.with_name(self._first_folder.name + suffix)

    def _stored(self) -> Experiments:
        return experiments.decode(
            self._read((self._first_folder / experiments.FILE).read_bytes, b"")
        )

    def choose(
        self,
        number: int,
        saved: Collection[int],
        passed: Collection[int],
        replaced: Collection[int],
    ) -> bytes:
        """On rank 0: the histories once this trainer begins; see :class:`Experiments`."""
        known = self._chosen or self._stored()
        chosen = known.with_trainer(
            number, self._launch, saved=saved, passed=passed, replaced=replaced
        )
        return msgspec.json.encode((chosen, chosen != known, self._is_other(chosen)))

    def enter(self, chosen: bytes, restart: NewStartError | None = None) -> None:
        """Continue with the history that rank 0 has chosen, after a restart if that is needed.

        ``restart``: the script has to start again in any case, with this request.
        """
        known, has_changed, restarts = msgspec.json.decode(
            chosen, type=tuple[Experiments, bool, bool]
        )
        restarts |= self._is_other(known)
        self._chosen = known
        # Each host may have a run directory of its own.
        if restarts or (has_changed and rank_environment().local_rank == 0):
            self._store(known)
        if (restarts or restart) and (link := launcher()) is not None:
            self.put_back()
            link.fail(restart or NewStartError(_RESTART))

    def _is_other(self, chosen: Experiments) -> bool:
        return self._experiment not in (None, chosen.current)

    def _store(self, known: Experiments) -> None:
        try:
            if self._stored() != known:
                self._first_folder.mkdir(parents=True, exist_ok=True)
                path = self._first_folder / experiments.FILE
                write_atomically(path, msgspec.json.encode(known), own_temporary(path))
        except OSError as error:
            self.put_back()
            raise StateError(
                f"this launch is another experiment than the last one, and {self._first_folder} "
                f"can't record that ({error.strerror}): make it writable, or give another --run-dir"
            ) from None

    def reuses(self, name: str) -> None:
        """The script gets this part of a folder's name, which may be another experiment's."""
        if self._earlier is not None and self.in_rank:
            self._earlier.watch(name)

    def has_named(self, folder: str) -> bool:
        """Whether the script has got a part of this name, such as the time, from its history."""
        return self._earlier is not None and self._earlier.is_watched(folder)

    def put_back(self) -> None:
        """Undo what the script has done to the folders and runs that this history has given it."""
        if self._earlier is None:
            return
        self._earlier.put_back()
        self._has_left = True
        thread = FileQueue("ftrain-trackers-leave")
        while self.on_leave:
            thread.submit(partial(_quietly, self.on_leave.pop()))
        thread.close(_STALL_S)

    def accept(self) -> None:
        """The first step begins, so the history is this experiment's."""
        self.on_leave.clear()
        while self.on_accept:
            _quietly(self.on_accept.pop())
        if self._earlier is not None:
            self._earlier.accept()
            self._earlier = None

    # ---- where in the run the script is

    def restored(self, step: int, plan: RestorePlan) -> None:
        """The Session starts a generation at ``step``."""
        self._plan, self._place, self.discarding = plan, 2 * step, False
        self.restored_place = self._place
        with self._lock:
            for log in self._logs.values():
                log.begin_generation(plan)

    def trainer_began(self, number: int) -> None:
        """What one of a program's later trainers opens is its own, whichever a restart skips."""
        self._trainer = number

    def trainer_ended(self, step: int) -> None:
        """The script goes on as it did when this trainer had completed the run's ``step``."""
        self._trainer, self._place, self._stepped = 1, 2 * step, True

    def step_began(self, step: int) -> None:
        """``step`` steps are complete, and the next one begins."""
        self._place, self._stepped = 2 * step + 1, True

    def step_ended(self, step: int) -> None:
        """``step`` steps are complete."""
        self._place = 2 * step

    # ---- runs, folders and values

    @property
    def in_rank(self) -> bool:
        """Whether this process is the rank itself, and not one that it has forked."""
        return os.getpid() == self._pid

    def next_name(self, kind: str) -> str:
        """A name for the run or folder that the script opens now, equal in every attempt."""
        if self._trainer > 1:
            kind = f"{kind} of trainer {self._trainer}"
        if self._stepped and self._opened[kind]:  # such as one run for each evaluation
            kind = f"{kind} at {self._place}"
        self._opened[kind] += 1
        return f"{kind} {self._opened[kind]}"

    def recall(self, name: str) -> str:
        """What an earlier attempt has stored under ``name``, or ""."""
        value = os.fsdecode(self._read(self._path(name, "id").read_bytes, b"")).rstrip("\n")
        return "" if "\0" in value else value  # a host that crashes can leave zeros

    def remember(self, name: str, value: str, *, private: bool = False) -> str:
        """Store ``value`` for later attempts, and return it.  ``private``: only for this user."""
        if self.in_rank:
            self._save(self._path(name, "id"), partial(os.fsencode, value), private=private)
        return value

    def first_start(self) -> datetime:
        """When any rank of the experiment first asked for this."""
        history, path = self, self._folder / "started"
        copied = path.with_name("start.json")

        def started_s() -> float:
            with suppress(FileNotFoundError, msgspec.DecodeError):
                return msgspec.json.decode(copied.read_bytes(), type=float)
            path.parent.mkdir(parents=True, exist_ok=True)
            with suppress(FileExistsError):
                path.touch(exist_ok=False)
            time_s = path.stat().st_mtime
            # Hosts with run directories of their own have different times, and rank 0's counts.
            if self.travels and self._rank == 0:
                with suppress(OSError):
                    write_atomically(copied, msgspec.json.encode(time_s))
            return time_s

        class Start(datetime):
            def strftime(self, format: str) -> str:
                history.reuses(text := super().strftime(format))
                return text

        return Start.fromtimestamp(self._read(started_s, time.time()))

    def unlogged(
        self,
        tracker: str,
        run: str,
        keys: Iterable[str],
        correct: Callable[[LoggedValues, int], None] | None = None,
    ) -> Pending:
        """The ``keys`` that no earlier attempt has logged to ``run`` at this place.

        ``correct`` may first change the record, given the place that was restored.
        """
        if not self.in_rank or threading.current_thread() is not threading.main_thread():
            return Pending(self, None, dict.fromkeys(keys, (0, 0)))  # not in step with training
        if self.discarding:
            return Pending(self, None, {})
        name = f"{tracker} {run}"
        if name not in self._logs:
            path = self._path(name, "logged")
            self._logs[name] = LoggedValues(path, self._read(path.read_bytes, b""), self._plan)
        log = self._logs[name]
        if correct is not None and self.restored_place is not None:
            correct(log, self.restored_place)
        positions = log.count(self._place, keys)
        if self._place == _SET_UP and self._plan.version is None:
            return Pending(self, log, positions)  # without a Session, any step may come next
        new = {key: at for key, at in positions.items() if at > log.earlier.get(key, (_SET_UP, 0))}
        if len(new) < len(positions) and self._place != _SET_UP:
            self.say(f"{tracker} has the values of the repeated steps, so they are not sent again")
        log.passed |= new
        return Pending(self, log, new)

    def store(self, log: LoggedValues, record: Logged, positions: dict[str, Position]) -> None:
        """The tracker has these values now.  Any thread may call."""

        def updated() -> bytes:
            record.newest = _newest(record.newest, positions)
            return msgspec.json.encode(log.record)  # not ``record`` if a replay has begun since

        self._save(log.path, updated)

    def say(self, text: str) -> None:
        """Show a message once."""
        if text not in self._said:
            self._said.add(text)
            show_once(text)

    def _path(self, name: str, suffix: str) -> Path:
        digest = hashlib.sha256(os.fsencode(name)).hexdigest()[:16]
        return self._folder / f"rank{self._rank}-{digest}.{suffix}"

    def _read(self, read: Callable[[], _T], otherwise: _T) -> _T:
        results = [otherwise]

        def work() -> None:
            with suppress(OSError):
                results.append(read())

        if not self.in_rank:  # a fork has no copy of the thread
            work()
        elif self._files.submit(work) and not self._files.flush(_STALL_S - self._files.delay_s):
            self.say(f"{self._first_folder} does not respond, so trackers {_WITHOUT_HISTORY}")
        return results[-1]

    def _save(self, path: Path, content: Callable[[], bytes], *, private: bool = False) -> None:
        with self._lock:
            if path not in self._unwritten:
                self._files.submit(partial(self._write, path, private=private))
            self._unwritten[path] = content()
        self._files.flush(_RECORD_S - self._files.delay_s)

    def _write(self, path: Path, *, private: bool) -> None:
        """One write in place and without a sync, which survives the death of the rank."""
        with self._lock:
            data = self._unwritten.pop(path)
        try:
            if not strict_path.exists(path):
                self._folder.mkdir(parents=True, exist_ok=True)
            opener = owner_only if private else partial(os.open, mode=0o666)
            with open(opener(str(path), os.O_WRONLY | os.O_CREAT), "wb") as file:
                file.write(data.ljust(os.fstat(file.fileno()).st_size, b"\n"))
        except OSError as error:
            self.say(
                f"{self._folder} can't be written ({error.strerror}), so after a restart trackers "
                + _WITHOUT_HISTORY
            )


class LoggedValues:
    """The newest position of each key of one tracker run."""

    def __init__(self, path: Path, stored: bytes, plan: RestorePlan) -> None:
        self.path = path
        self.passed: dict[str, Position] = {}  # by this process; some may be in a tracker's queue
        try:
            self.record = msgspec.json.decode(stored, type=Logged)
        except msgspec.DecodeError:
            self.record = Logged()
        self.begin_generation(plan)

    def begin_generation(self, plan: RestorePlan) -> None:
        """From a failed or skipped step on the values are new, and the tracker must get them."""
        if (step := _first_new_step(self.record, plan)) is not None:
            newest = _before(self.record.newest, step)
            self.record = Logged(newest, len(plan.skips), plan.replay_until, plan.skips, now_ms())
            self.passed = _before(self.passed, step)
        self.earlier = _newest(self.record.newest, self.passed)
        self._place, self._counts = _SET_UP, Counter[str]()

    def forget_from(self, place: int) -> None:
        """The tracker has lost the values from ``place`` on."""
        self.record.newest = {key: min(at, (place, 0)) for key, at in self.record.newest.items()}
        self.earlier = _newest(self.record.newest, self.passed)

    def count(self, place: int, keys: Iterable[str]) -> dict[str, Position]:
        """The position of each key in a call that logs it now."""
        if place != self._place:
            self._place, self._counts = place, Counter()
        distinct = list(dict.fromkeys(keys))
        self._counts.update(distinct)
        return {key: (place, self._counts[key]) for key in distinct}


class Pending:
    """The keys to pass on to a tracker."""

    def __init__(
        self, history: History, log: LoggedValues | None, keys: dict[str, Position]
    ) -> None:
        self._history, self._log, self.keys = history, log, keys
        self._record = log.record if log else Logged()

    @property
    def record(self) -> Logged | None:
        """The run's record; None for values that are not in step with training."""
        return self._record if self._log is not None else None

    @property
    def place(self) -> int:
        """Where in the run the ``keys`` are logged."""
        return next((place for place, _ in self.keys.values()), _SET_UP)

    def logged(self) -> None:
        """Call it once the tracker has them."""
        if self._log is not None and self.keys:
            self._history.store(self._log, self._record, self.keys)


def _quietly(call: Callable[[], None]) -> None:
    with suppress(Exception):  # a tracker's own errors, for a request that the script did not make
        call()


def _first_new_step(record: Logged, plan: RestorePlan) -> int | None:
    """The step from which ``plan`` gives other values than those in ``record``, if it does."""
    steps = []
    if len(record.skipped) == record.skips:
        steps = [skip.step for skip in set(record.skipped).symmetric_difference(plan.skips)]
    elif len(plan.skips) != record.skips:
        steps = [0]
    is_replay = plan.replay_from >= 0 or not steps  # the step after a new skip is checked too
    if is_replay and plan.replay_until > record.replay_until:
        # Without snapshots, a bad update is found only at the next checkpoint.
        steps.append(max(0, plan.replay_from) if plan.in_memory else 0)
    return min(steps, default=None)


def _before(positions: dict[str, Position], step: int) -> dict[str, Position]:
    """The positions as they were when ``step`` began."""
    return {key: min(at, (2 * step + 1, 0)) for key, at in positions.items()}


def _newest(first: dict[str, Position], second: dict[str, Position]) -> dict[str, Position]:
    return first | {key: max(at, first.get(key, at)) for key, at in second.items()}


def forget_logged_values(run_dir: Path) -> None:
    """The run was rolled back by hand, so trackers get the values of the repeated steps."""
    for path in strict_path.glob(run_dir, f"{FOLDER}/*/*.logged"):
        write_atomically(path, forgotten())
