"""The outer loop of ``for epoch in session.epochs(n): for step, batch in session.steps()``.

Snapshots are taken after steps only.  A resumed run re-enters the epoch of its snapshot, even if
no batch of it is left, so the code after the inner loop runs on the state it had the first time.
The code before the inner loop runs a second time: it gets the random numbers of the first time,
and what it does to the saved state is undone (``rewind.py``).

The end of an epoch gets a snapshot, unless the code after it is known to be short and harmless.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from typing import Any

from ftrain.comms.monitoring.telemetry import Word
from ftrain.runtime.script.loop import LoopExits, Place, loop_head
from ftrain.runtime.state.random_state import random_state, set_random_state
from ftrain.runtime.state.run_state import write_counts
from ftrain.runtime.step.lifecycle import StepLifecycle, no_batch
from ftrain.runtime.step.loop_end import LoopEnd
from ftrain.runtime.step.loop_marks import Mark
from ftrain.runtime.step.rewind import Rewind
from ftrain.runtime.step.status import Stage

_BETWEEN_EPOCHS = "ftrain: between epochs"  # as a name of long work


class EpochLoop:
    """Yields the epochs that are left of ``count``; None: until ``total_steps``."""

    def __init__(
        self, lifecycle: StepLifecycle, count: int | None, end: LoopEnd | None = None
    ) -> None:
        self._lifecycle = lifecycle
        self._end = end or LoopEnd(lifecycle)
        self._exits: LoopExits | None = None
        self._left: Mark | None = None  # while an epoch is re-entered whose steps were left
        self._ended: tuple[int, float, tuple[int, ...]] | None = None  # step, time, write counts
        self._run = lifecycle.run
        self._count = count
        if count is not None and self._run.has_limit:
            self._count = self._run.sizes.epochs(int(count))
        self._first_step = 0  # of the current epoch in this process
        self._rewind: Rewind | None = None  # while an epoch is re-entered

    def __iter__(self) -> Iterator[int]:
        lifecycle, run = self._lifecycle, self._run
        self._exits = LoopExits()
        head = loop_head()
        self._left = self._end.marks.follow(self._exits)
        if self._left is not None and not self._left.in_epoch:
            return
        lifecycle.start()
        while self._has(run.data.epoch):
            if run.epoch_random is None and run.finished:
                break
            self._enter()
            try:
                yield run.data.epoch
            except GeneratorExit:
                self._end.epochs_left(head, self._advance)
                raise
            if lifecycle.stage is Stage.STOPPED or lifecycle.closed:
                return
            self._undo_second_run()
            self._end.epoch_ended()
            left, self._left = self._left, None
            if left is not None and left.ends_training:  # the flag that says so was not saved
                lifecycle.pass_loop()
                lifecycle.leave()
                return
            if lifecycle.stage is Stage.IN_STEP and lifecycle.stepped:  # break after the update
                lifecycle.end_step(before_snapshot=self._advance)
            else:
                lifecycle.abandon_step()
                self._advance()
        lifecycle.finish()

    def begin_step(self, draw: Callable[[], Any]) -> bool:
        """Begin the next step of the current epoch; False if there is none."""
        self._undo_second_run()
        if self._ended is not None:
            self._note_work(*self._ended)
        if self._lifecycle.begin_step(draw if self._left is None else no_batch):
            return True
        if self._is_last:
            self._lifecycle.keep_last()
        self._end_steps()
        return False

    def steps_left(self, head: Place | None) -> None:
        """The script has left the current epoch's loop over steps, which is at ``head``."""
        if self._exits and self._end.epoch_left(head, self._exits, last_epoch=self._is_last):
            self._end_steps()

    @property
    def _is_last(self) -> bool:
        return not self._has(self._run.data.epoch + 1)

    def _end_steps(self) -> None:
        """Code between epochs may take long, or write to the weights, as for an EMA copy."""
        if self._needs_snapshot():
            self._lifecycle.keep_update()
        self._lifecycle.generation.backend.drain()
        self._ended = self._run.step, time.monotonic(), self._count_writes()

    def _needs_snapshot(self) -> bool:
        """Whether the end of this epoch does.  An exit may follow a write, such as of the best
        weights, and in an epoch that outlasts the snapshot interval one more costs little."""
        may_end = self._is_last or (self._exits is not None and self._exits.has_exit)
        if may_end or not self._run.long_work.is_short(_BETWEEN_EPOCHS):
            return True
        return self._lifecycle.generation.page[Word.KEPT_STEP] > self._first_step

    def _note_work(self, step: int, began_s: float, writes: tuple[int, ...]) -> None:
        """Code that writes to the state counts as long: a stop after it could not save the step."""
        self._ended = None
        seconds = time.monotonic() - began_s if writes == self._count_writes() else math.inf
        self._run.long_work.done(_BETWEEN_EPOCHS, step, seconds)

    def _count_writes(self) -> tuple[int, ...]:
        return write_counts(self._run.training.write_witnesses())

    def _has(self, epoch: int) -> bool:
        return self._count is None or epoch < self._count

    def _enter(self) -> None:
        run = self._run
        self._first_step = run.step
        if run.epoch_random is not None or run.data.index:
            self._rewind = Rewind(self._lifecycle)
        else:
            run.start_code.begin()
        if run.epoch_random is None:
            run.epoch_random = random_state()
        set_random_state(run.epoch_random)
        run.data.enter_epoch()

    def _advance(self) -> None:
        if self._count is None and not self._run.data.index and not self._run.finished:
            self._count = 0  # an epoch without a step: total_steps would never be reached
        self._run.data.next_epoch()
        self._run.epoch_random = None

    def _undo_second_run(self) -> None:
        rewind, self._rewind = self._rewind, None
        if rewind is not None:
            rewind.undo()
        elif self._run.start_code.is_running:
            self._run.start_code.end()
