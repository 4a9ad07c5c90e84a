"""Measures a group's speed, and with ``diloco.own_pace`` makes a slow group skip steps.

An *update* is an optimizer step, with all of its accumulation steps.  A group that skips an update
is *idle* in it: ``Session.step`` advances, but the group draws no batch and trains nothing.  Its
data position and its learning rate schedulers must advance all the same, to stay with the other
groups.  ``protocol/pacing.py`` decides how many updates of a round each group trains.
"""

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

# The step time is the median of so many measurements, which one evaluation or compilation does not
# change.
_MEASUREMENTS = 3
# After so many updates, a scheduler is reported as irregular if its average calls per update are
# further than this from a whole number.
_UPDATES_MIN = 20
_IRREGULAR = 0.05


class Stopwatch:
    """Splits the training thread's time into training and exchanging, for the group's headers.

    ``DilocoStrategy`` owns one, with or without ``diloco.own_pace``.  All time outside
    :meth:`waiting` counts as training.
    """

    def __init__(self) -> None:
        self._lap_began_s = time.monotonic()
        # The times to report in the next header.
        self._busy_s = 0.0
        self._waited_s = 0.0
        # The training time and the optimizer steps that make the next measurement of the step time.
        self._unmeasured_s = 0.0
        self._steps = 0
        self._step_times_s: deque[float] = deque(maxlen=_MEASUREMENTS)

    def count_step(self) -> None:
        """Count an optimizer step that this group has trained."""
        self._steps += 1

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Count the block's time as exchanging, and the time before it as training."""
        busy_s = self._lap()
        self._busy_s += busy_s
        self._unmeasured_s += busy_s
        try:
            yield
        finally:
            self._waited_s += self._lap()

    def stamp(self, header: Header) -> Header:
        """Return ``header`` with the step time and the times since the previous call filled in."""
        if self._steps:
            self._step_times_s.append(self._unmeasured_s / self._steps)
        self._unmeasured_s = 0.0
        self._steps = 0

        # Rounding keeps the encoded header within its fixed length.
        step_s = round(median_low(self._step_times_s or [0.0]), 6)
        busy_s = round(self._busy_s, 4)
        waited_s = round(self._waited_s, 4)
        self._busy_s = 0.0
        self._waited_s = 0.0
        return replace(header, step_s=step_s, busy_s=busy_s, waited_s=waited_s)

    def _lap(self) -> float:
        """Return the seconds since the previous call."""
        began_s = self._lap_began_s
        self._lap_began_s = time.monotonic()
        return self._lap_began_s - began_s


class OwnPace:
    """Decides which updates this group skips, and keeps its data and schedulers with the fleet's.

    ``DilocoStrategy`` owns one on every rank.  For each update, trained or skipped, it calls
    :meth:`plan_update`, :meth:`begin_update` and :meth:`end_update`.  ``note`` shows a message.
    """

    def __init__(self, run: RunState, schedule: Schedule, note: Callable[[str], None]) -> None:
        self._run = run
        self._schedule = schedule
        self._note = note
        self._noted: set[str] = set()
        self._schedulers = Schedulers(run.training.objects, self._note_once)
        self._roster: tuple[Trainer, ...] = ()
        self._place = 0  # this group's index in the roster
        self._skips_to = 0  # the group skips all steps before this one, since others wait there
        self._draws_per_step = 1  # batches; a trainer may draw several in a step
        self._index_at_begin = -1  # the data's batch index when the update began; -1: none has
        self._missed_newest = False  # this group was late for the newest merged exchange
        self.updated = False  # the strategy sets it when an optimizer steps in the current update

    def follow(self, progress: Progress, place: int) -> None:
        """Follow the plans in ``progress.roster``, in which this group has the index ``place``.

        The strategy calls this after joining, and after each merge.
        """
        self._roster = progress.roster
        self._place = place
        self._schedulers.calls = progress.scheduler_calls  # shared, so that snapshots save it
        self._run.data.shard_turns(self._turns)

    def plan_update(self, must_hurry: Callable[[], bool]) -> None:
        """Decide whether this group trains the next update, and set ``data.idle`` if it does not.

        The group skips the updates that its plan leaves out.  If ``must_hurry`` returns True, it
        also skips all updates until the next exchange.
        """
        run = self._run
        schedule = self._schedule
        in_plan = schedule.trains(run.step, self._roster[self._place].steps)
        would_train = in_plan and run.step >= self._skips_to
        # Schedulers can be advanced only once a trained update has shown how the script steps them.
        if would_train and must_hurry() and self._schedulers.observed:
            self._skips_to = run.step + schedule.until_due(run.step) * schedule.accumulate

        run.data.idle = not in_plan or run.step < self._skips_to
        if run.data.idle:
            why = "has fallen behind its plan" if in_plan else "is slower than another"
            self._note_once(
                f"this group {why}, so it skips some steps (diloco.own_pace): ftrain status "
                "shows how many"
            )

    def begin_update(self) -> None:
        """Note where the schedulers and the data are, before an update's first batch is drawn."""
        self._schedulers.begin_update()
        self._index_at_begin = self._run.data.index
        self.updated = False

    def end_update(self) -> None:
        """Learn from a trained update, or advance the schedulers through a skipped one.

        The strategy calls this once the update's last step is counted.
        """
        data = self._run.data
        # The index has not grown if a new epoch has begun.
        if 0 <= self._index_at_begin < data.index:
            draws = data.index - self._index_at_begin
            self._draws_per_step = max(1, draws // self._schedule.accumulate)
        if data.idle:
            self._schedulers.skipped()
            return

        self._schedulers.trained()
        if not self.updated and self._index_at_begin >= 0:
            self._note_once(
                "a step has ended without optimizer.step(): if the script accumulates gradients, "
                "pass Session(accumulate=…), or diloco.own_pace skips parts of its updates"
            )

    def merged(self, step: int, *, missed: bool) -> None:
        """Note the merge of the exchange of ``step``, and report the first miss of a series."""
        if missed and not self._missed_newest:
            self._note(f"this group was late for the exchange of step {step}, and is catching up")
        self._missed_newest = missed

    def _turns(self) -> Iterator[Turn]:
        """Yield this group's turn in each coming draw, from the current step on, without end.

        In a draw, each group whose plan has that step takes its batch, in roster order.  A turn is
        the offset of this group's samples (None if it has none), and the samples of all groups.
        """
        roster = self._roster
        place = self._place
        draws = self._draws_per_step
        for step in count(self._run.step):
            batches = [
                trainer.batch if self._schedule.trains(step, trainer.steps) else 0
                for trainer in roster
            ]
            offset = sum(batches[:place]) if batches[place] else None
            yield from [(offset, sum(batches))] * draws

    def _note_once(self, text: str) -> None:
        if text not in self._noted:
            self._noted.add(text)
            self._note(text)


class Schedulers:
    """Steps the schedulers in a skipped update as often as the script does in a trained one.

    ``OwnPace`` owns it.  ``objects`` are the Session's registered objects by name, among which it
    finds the schedulers.  Raises SessionError for a scheduler that it can't advance.
    """

    def __init__(self, objects: Mapping[str, Any], note: Callable[[str], None]) -> None:
        self._schedulers: dict[str, Any] = {}
        for name, candidate in objects.items():
            wrapped = getattr(candidate, "scheduler", None)  # as in Accelerate's wrapper
            if isinstance(wrapped, LRScheduler):
                candidate = wrapped
            if isinstance(candidate, ReduceLROnPlateau):  # it follows a metric, and not the step
                continue
            if isinstance(candidate, LRScheduler):
                self._schedulers[name] = candidate
            elif name.startswith("scheduler"):
                raise SessionError(
                    f"diloco.own_pace can't advance {name} ({type(candidate).__name__}) through "
                    "the steps that a slow group skips: use a torch LRScheduler, or compute the "
                    "learning rate from `step` and pass this object under another name"
                )
        self._note = note
        # By name, how often the script has stepped each scheduler in trained updates.  The key ""
        # has the number of those updates.  Snapshots save this as `Progress.scheduler_calls`.
        self.calls: dict[str, int] = {}
        self._positions: dict[str, int] = {}  # by name, when the current update began

    @property
    def observed(self) -> bool:
        """Whether a trained update has shown how the script steps the schedulers."""
        return bool(self.calls)

    def begin_update(self) -> None:
        """Note the schedulers' positions at the start of an update.

        Calls between updates, as at an epoch's end, must not count: every group makes those itself.
        """
        self._positions = {
            name: _position(scheduler) for name, scheduler in self._schedulers.items()
        }

    def trained(self) -> None:
        """Count the script's calls in the update that has ended, and warn of irregular ones."""
        calls = self.calls
        updates = calls.get("", 0) + 1
        calls[""] = updates
        for name, before in self._positions.items():
            calls[name] = calls.get(name, 0) + _position(self._schedulers[name]) - before
            rate = calls[name] / updates
            if updates >= _UPDATES_MIN and abs(rate - round(rate)) > _IRREGULAR:
                self._note(
                    f"{name} is stepped in only some optimizer steps, so with diloco.own_pace the "
                    "groups' learning rates drift apart: step it in every one, or between epochs"
                )

    def skipped(self) -> None:
        """Advance the schedulers through a skipped update, as far as a trainer has not done so."""
        for name, before in self._positions.items():
            scheduler = self._schedulers[name]
            calls_per_update = round(self.calls.get(name, 0) / self.calls.get("", 1))
            # torch would warn that the optimizer has not stepped.
            with warnings.catch_warnings(action="ignore"):
                for _ in range(before + calls_per_update - _position(scheduler)):
                    scheduler.step()


def _position(scheduler: Any) -> int:
    """Return a scheduler's count of steps.  ChainedScheduler has none, so ask its first part."""
    has_count = hasattr(scheduler, "last_epoch")
    return int(scheduler.last_epoch) if has_count else _position(scheduler._schedulers[0])
