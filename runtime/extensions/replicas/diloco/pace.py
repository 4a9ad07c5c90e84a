"""A group's speed, and with ``diloco.own_pace`` what it does in the steps that it skips."""

from __future__ import annotations

import time
import warnings
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from itertools import count
from statistics import median_low
from typing import Any

from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from ftrain.comms.errors import SessionError
from ftrain.runtime.extensions.replicas.diloco.protocol.rounds import Header, Progress, Trainer
from ftrain.runtime.extensions.replicas.diloco.protocol.schedule import Schedule
from ftrain.runtime.state.data.turns import Turn
from ftrain.runtime.state.run_state import RunState

_MEASUREMENTS = 3  # one evaluation or compilation does not change their median
_UPDATES_MIN = 20  # before a scheduler's calls are judged
_IRREGULAR = 0.05  # calls per update, from the nearest whole number


class Stopwatch:
    """Splits the training thread's time into computing and exchanging."""

    def __init__(self) -> None:
        self._since_s = time.monotonic()
        self._busy_s = self._waited_s = 0.0  # since the previous header
        self._unmeasured_s, self._steps = 0.0, 0  # since the previous measurement
        self._steps_s: deque[float] = deque(maxlen=_MEASUREMENTS)

    def count_step(self) -> None:
        """An optimizer step was trained."""
        self._steps += 1

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Count the block's time as exchanging, not computing."""
        busy_s = self._lap()
        self._busy_s += busy_s
        self._unmeasured_s += busy_s
        try:
            yield
        finally:
            self._waited_s += self._lap()

    def stamp(self, header: Header) -> Header:
        """``header`` with the times since the previous one."""
        if self._steps:
            self._steps_s.append(self._unmeasured_s / self._steps)
        self._unmeasured_s, self._steps = 0.0, 0
        step_s = round(median_low(self._steps_s or [0.0]), 6)
        busy_s, waited_s = round(self._busy_s, 4), round(self._waited_s, 4)
        self._busy_s = self._waited_s = 0.0
        return replace(header, step_s=step_s, busy_s=busy_s, waited_s=waited_s)

    def _lap(self) -> float:
        before_s, self._since_s = self._since_s, time.monotonic()
        return self._since_s - before_s


class OwnPace:
    """Decides which steps this group skips, and keeps its data and schedulers with the fleet's."""

    def __init__(self, run: RunState, schedule: Schedule, note: Callable[[str], None]) -> None:
        self._run, self._schedule, self._note = run, schedule, note
        self._noted: set[str] = set()
        self._schedulers = Schedulers(run.training.objects, self._note_once)
        self._roster: tuple[Trainer, ...] = ()
        self._place = 0  # in the roster
        self._skips_to = 0  # step up to which other groups wait for this one
        self._draws, self._index = 1, -1  # per step; the data's index when the update began
        self._missed = False  # the newest exchange
        self.updated = False  # an optimizer has stepped in the current update

    def follow(self, progress: Progress, place: int) -> None:
        """The roster's groups train from now on."""
        self._roster, self._place = progress.roster, place
        self._schedulers.calls = progress.scheduler_calls
        self._run.data.shard_turns(self._turns)

    def plan_update(self, must_hurry: Callable[[], bool]) -> None:
        """Between updates: decide whether this group trains the next one."""
        run, schedule = self._run, self._schedule
        trains = schedule.trains(run.step, self._roster[self._place].steps)
        if trains and run.step >= self._skips_to and must_hurry() and self._schedulers.observed:
            self._skips_to = run.step + schedule.until_due(run.step) * schedule.accumulate
        run.data.idle = not trains or run.step < self._skips_to
        if run.data.idle:
            why = "has fallen behind its plan" if trains else "is slower than another"
            self._note_once(
                f"this group {why}, so it skips some steps (diloco.own_pace): ftrain status "
                "shows how many"
            )

    def begin_update(self) -> None:
        """An update's first batch is about to be drawn."""
        self._schedulers.begin_update()
        self._index, self.updated = self._run.data.index, False

    def end_update(self) -> None:
        """Update the schedulers and the batches per step, once an update's last step is counted."""
        data = self._run.data
        if 0 <= self._index < data.index:  # a trainer draws several batches in a step
            self._draws = max(1, (data.index - self._index) // self._schedule.accumulate)
        if data.idle:
            self._schedulers.skipped()
            return
        self._schedulers.trained()
        if not self.updated and self._index >= 0:
            self._note_once(
                "a step has ended without optimizer.step(): if the script accumulates gradients, "
                "pass Session(accumulate=…), or diloco.own_pace skips parts of its updates"
            )

    def merged(self, step: int, *, missed: bool) -> None:
        """Report the first of the exchanges that this group misses in a row."""
        if missed and not self._missed:
            self._note(f"this group was late for the exchange of step {step}, and is catching up")
        self._missed = missed

    def _turns(self) -> Iterator[Turn]:
        roster, place, draws = self._roster, self._place, self._draws
        for step in count(self._run.step):
            batches = [one.batch * self._schedule.trains(step, one.steps) for one in roster]
            yield from [(sum(batches[:place]) if batches[place] else None, sum(batches))] * draws

    def _note_once(self, text: str) -> None:
        if text not in self._noted:
            self._noted.add(text)
            self._note(text)


class Schedulers:
    """Steps the schedulers in a skipped update as often as the script does in a trained one."""

    def __init__(self, objects: Mapping[str, Any], note: Callable[[str], None]) -> None:
        self._schedulers: dict[str, Any] = {}
        for name, one in objects.items():
            inner = getattr(one, "scheduler", None)  # of Accelerate's wrapper
            one = inner if isinstance(inner, LRScheduler) else one
            if isinstance(one, ReduceLROnPlateau):  # it follows a metric
                continue
            if isinstance(one, LRScheduler):
                self._schedulers[name] = one
            elif name.startswith("scheduler"):
                raise SessionError(
                    f"diloco.own_pace can't advance {name} ({type(one).__name__}) through the "
                    "steps that a slow group skips: use a torch LRScheduler, or compute the "
                    "learning rate from `step` and pass this object under another name"
                )
        self._note = note
        self.calls: dict[str, int] = {}  # each one's steps, in calls[""] trained updates; is saved
        self._positions: dict[str, int] = {}

    @property
    def observed(self) -> bool:
        """Whether an update has shown how the script uses them."""
        return bool(self.calls)

    def begin_update(self) -> None:
        """Note the schedulers' positions now: code between updates runs in every group."""
        self._positions = {name: _position(one) for name, one in self._schedulers.items()}

    def trained(self) -> None:
        """Count the script's calls in the update that has ended."""
        calls = self.calls
        updates = calls[""] = calls.get("", 0) + 1
        for name, before in self._positions.items():
            calls[name] = calls.get(name, 0) + _position(self._schedulers[name]) - before
            rate = calls[name] / updates
            if updates >= _UPDATES_MIN and abs(rate - round(rate)) > _IRREGULAR:
                self._note(
                    f"{name} is stepped in only some optimizer steps, so with diloco.own_pace the "
                    "groups' learning rates drift apart: step it in every one, or between epochs"
                )

    def skipped(self) -> None:
        """Make up for the calls that a framework has not made itself."""
        for name, before in self._positions.items():
            scheduler = self._schedulers[name]
            wanted = before + round(self.calls.get(name, 0) / self.calls.get("", 1))
            with warnings.catch_warnings(action="ignore"):  # that the optimizer has not stepped
                for _ in range(wanted - _position(scheduler)):
                    scheduler.step()


def _position(scheduler: Any) -> int:
    """ChainedScheduler does not count its steps itself."""
    counts = hasattr(scheduler, "last_epoch")
    return int(scheduler.last_epoch) if counts else _position(scheduler._schedulers[0])
