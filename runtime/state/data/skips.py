"""The steps that a run leaves out, and which steps belong to the update of one that failed."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from ftrain.comms.protocol.messages import FailedUpdate, Skip
from ftrain.runtime.base.own_steps import own_step
from ftrain.runtime.state.data.position import DataPosition

_UPDATES_KEPT = 16  # a non-finite update is found a few updates later at most


class Skips:
    """Follows a run's optimizer updates.  With gradient accumulation each has several steps."""

    def __init__(self, data: DataPosition) -> None:
        self._data = data
        self.update_steps = 0  # of a typical update; 0: none is known
        # For a loop with data of its own: a step's batches, a batch's samples on all ranks, and
        # the position that it draws from.
        self.batches_of: Callable[[int], int] = lambda step: 1
        self.batch_samples: Callable[[], int] = data.group_batch
        self.source: Callable[[], DataPosition] = lambda: data
        self.begin((), 0, 1)

    def begin(self, planned: Sequence[Skip], step: int, accumulate: int) -> None:
        """A generation starts at ``step``; ``accumulate``: the declared steps of an update."""
        self.planned = [one for one in planned if one.step + one.count > step]
        self._accumulate = accumulate
        self._start = step  # of the current update
        self._updates: deque[Skip] = deque(maxlen=_UPDATES_KEPT)
        self._open = False  # a failure now may be due to the batch
        self._drawn = False  # ... which the data has counted
        self.dropped_step = -1  # whose non-finite update the framework has left out by itself
        self.repeated_step = -1  # which has the batch of the skipped update before it

    def due(self, step: int) -> bool:
        """Whether ``step`` is left out."""
        planned = self.planned
        return bool(planned) and any(one.step <= step < one.step + one.count for one in planned)

    def runs_body(self, step: int) -> bool:
        """Whether a loop that fetches its own batches does so in a step that is :meth:`due`.

        A step that has once fetched nothing never does, or all later steps would get other batches.
        """
        return all(one.runs_body for one in self.planned if one.step <= step < one.step + one.count)

    def notice(self, step: int) -> str:
        """What to tell the user about a step that is :meth:`due`; equal for a whole range."""
        skip = next(one for one in self.planned if step < one.step + one.count)
        first = own_step(skip.step)
        last = first + skip.count - 1
        return f"skipping step {last}" if skip.count == 1 else f"skipping steps {first} to {last}"

    def between_updates(self, step: int) -> bool:
        """Whether no gradients have accumulated at boundary ``step``."""
        return self._start == step

    def draw(self, draw: Callable[[], Any], *, discard: bool) -> Any:
        """Draw a step's batch.  One to ``discard`` need not be loadable, if the data can go on."""
        self._open = False
        self._drawn = False
        try:
            batch = draw()
        except StopIteration:
            raise
        except Exception:  # whatever the script's dataset raises
            source = self.source()
            self._open = source.outlives_error
            if not (discard and source.pass_failed_batch()):
                raise
            batch = None
        self._open, self._drawn = not discard, True
        return batch

    def open_step(self) -> None:
        """A further batch of the step is drawn, and an exception may be due to it."""
        self._open = True

    def close_step(self) -> None:
        """The optimizer has written, or the step's body is over: the batch has done no harm."""
        self._open = False

    def counted(self, step: int, *, stepped: bool, skipped: bool) -> None:
        """Boundary ``step`` is reached."""
        if skipped and self._start == step - 1:
            self._start = step
        elif stepped:
            count = step - self._start
            # One update may be shorter, at an epoch's end, or longer, after a `continue`.
            if not self.update_steps or (self._updates and self._updates[-1].count == count):
                self.update_steps = count
            self._updates.append(Skip(self._start, count))
            self._start = step

    def update_start(self, step: int) -> int:
        """The first step of the update that has just ended with ``step``."""
        return self._updates[-1].step if self._updates else step

    def update_of(self, step: int) -> FailedUpdate:
        """The update that ``step`` belongs to; of an unfinished one, the length is a guess."""
        steps = next((u for u in self._updates if u.step <= step < u.step + u.count), None)
        if steps is None:
            start = min(step, self._start)
            steps = Skip(start, max(step + 1 - start, self.update_steps or self._accumulate))
        samples = self.batches_in(steps) * self.batch_samples()
        repeated = steps.step <= self.repeated_step < steps.step + steps.count
        return FailedUpdate(steps, samples, dropped=step == self.dropped_step, repeated=repeated)

    def batches_in(self, update: Skip) -> int:
        """How many batches the steps of one update have."""
        return update.count * self.batches_of(update.step)

    def raised_in(self, step: int) -> FailedUpdate | None:
        """The current update, if an exception now may be due to the batch of ``step``."""
        if not self._open:
            return None
        update, data = self.update_of(step), self._data
        batch = f"batch {data.index - self._drawn} of epoch {data.epoch}"
        # A framework may draw all of a step's batches before it trains on any.
        if self._drawn and self.batches_of(step) > 1:
            batch += ", or an earlier one of its step"
        return replace(update, batch=batch, dropped=False, counts_batches=data.has_batches)
