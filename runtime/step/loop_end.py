"""Saves the training state when the script leaves its loop early, for example with ``break``.

Python closes a loop's generator in the same way for a ``break``, an exit and an error.  If the
loop's own code shows that it was left on purpose, the state is saved at once.  Otherwise the state
is *set aside*: its tensors are listed and the rest is copied, but nothing is saved yet.  It is
saved later if the script exits with code 0, or leaves the loop over epochs as well.

A step is *open* if it has begun and not ended.  If the script leaves an open step after its
*update*, the optimizer step, that step counts.  Its snapshot then gets a *mark*, which tells a
resumed run that the loop was left there (``loop_marks.py``).
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any

import torch.distributed as dist

from ftrain.comms.monitoring.telemetry import Word
from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.base.failures import causes
from ftrain.runtime.base.own_steps import own_step
from ftrain.runtime.base.rank_process import launcher
from ftrain.runtime.script.exit_conditions import exit_ahead, exit_taken, indices, targets
from ftrain.runtime.script.loop import LoopExits, Place, Reason, has_passed, how_left
from ftrain.runtime.state.run_state import Boundary
from ftrain.runtime.state.values.samples import Sample
from ftrain.runtime.step.backends.standalone import StandaloneBackend
from ftrain.runtime.step.generation import note
from ftrain.runtime.step.lifecycle import StepLifecycle
from ftrain.runtime.step.loop_marks import LoopMarks, Mark
from ftrain.runtime.step.protocol.boundaries import Boundaries
from ftrain.runtime.step.status import Stage

# The last step is compared with this many earlier updates.  One alone may have ended an epoch.
_UPDATES_COMPARED = 2


@dataclass(frozen=True, slots=True)
class _Aside:
    """The state at the moment when a loop was left, held until it is known whether to save it.

    Attributes:
        reason: why the loop was left.
        place: the script's instruction that left the loop; None if it is not known.
        position: how many steps and optimizer steps were done.  This object is ignored once
            either count has changed.
        boundaries: a copy of the boundary state machine, which holds what would be saved.
        weights: a sample of the parameters' values.  It reveals later writes through ``.data``,
            which torch's version counters miss.
        missing_steps: the warning to show on saving, if the loop was left before a scheduler or
            another optimizer had stepped; otherwise "".
    """

    reason: Reason
    place: Place | None
    position: tuple[int, int]
    boundaries: Boundaries[Boundary]
    weights: Sample
    missing_steps: str


class LoopEnd:
    """Saves a Session's state when the script itself leaves the loop over steps or epochs.

    A loop that ends at its limit, at the end of its data or for a stop request does not come here.
    """

    def __init__(self, lifecycle: StepLifecycle) -> None:
        self.marks = LoopMarks(lifecycle)
        self._lifecycle = lifecycle
        self._run = lifecycle.run

        # The exits of the newest loop over steps, and the state that waits for a decision.
        self._exits: LoopExits | None = None
        self._aside: _Aside | None = None

        # The exits from the loop over steps that have turned out to end only an epoch.
        self._epoch_exits: set[Place | None] = set()

        # How often the optimizers and each scheduler had stepped when the last steps began.  This
        # shows whether the script leaves a step before its scheduler has stepped.
        self._schedulers = dict(_schedulers(self._run.training.objects))
        self._counts: deque[list[Any]] = deque(maxlen=_UPDATES_COMPARED + 1)

    def loop_began(self, exits: LoopExits) -> None:
        """Remember the exit statements, such as ``break``, of the loop over steps that now begins.

        When the script leaves the loop, ``exits`` is used to find the condition for the mark.
        """
        self._exits = exits

    def step_began(self) -> None:
        """As a step begins, record how often the optimizers and schedulers have stepped so far.

        The counts later show whether the script has left a step before its scheduler stepped.  Any
        state that was set aside is forgotten, because training goes on.
        """
        counts = self._count_steps()
        if not self._counts or self._counts[-1][0] != counts[0]:
            self._counts.append(counts)
        self._aside = None

    # ---- leaving

    def steps_left(self, head: Place | None, *, shared: bool = False) -> None:
        """Save the state, because the script has left a loop over steps that is not in an epoch.

        In two cases, the state is set aside instead of being saved:

        - An exception has ended the loop, or may have.
        - A wrapper such as ``islice`` has ended the loop, and ``shared`` is true.

        Args:
            head: the loop's ``for`` statement.
            shared: the script still holds the iterator of steps, so another loop may continue it.
        """
        if not self._can_save():
            return
        reason, place = how_left(head)
        if reason.may_be_error or (shared and reason is Reason.ITERATOR):
            self._set_aside(reason, place)
        else:
            self._save(reason)

    def epoch_left(self, head: Place | None, outer: LoopExits, *, last_epoch: bool) -> bool:
        """Handle the script's early exit from the loop over one epoch's steps.

        Returns True if the caller may now save the state as the end of the epoch.  The cases are:

        - A ``break`` or ``return`` before the step's update: True.  The open step won't count.
        - ``if ...: break`` after the update: the step is ended with a mark, and the result is True.
          But if that ``if`` also sets a flag, a resumed run would lack it.  The next case then
          applies, unless the loop over epochs is known to be about to exit too.
        - Any other exit: the state is set aside, and the result is False.
        - The run can no longer save: nothing happens, and the result is False.

        Args:
            head: the ``for`` statement of the loop over steps.
            outer: the exit statements of the loop over epochs.
            last_epoch: no epoch follows this one.
        """
        if not self._can_save():
            return False
        reason, place = how_left(head)
        # A step without its update does not count, and will run again.
        if reason is Reason.BREAK and not self._lifecycle.updated:
            return True
        inner = self._exits
        taken = exit_taken(inner) if inner and reason is Reason.BREAK else None
        ahead = exit_ahead(outer) if taken else None
        if not (inner and taken and taken.is_break) or (taken.leaves_trace and not ahead):
            self._set_aside(reason, place)
            return False
        in_epoch = not ahead or ahead.names.isdisjoint(targets(inner))
        mark = Mark(
            taken.condition,
            indices(inner),
            in_epoch=in_epoch,
            ends_training=ahead is not None,
            last_epoch=last_epoch,
        )
        with self._saving():
            if mark.ends_training or last_epoch:
                self._warn(self._missing_steps())
            self._run.left = self.marks.state(mark)
            self._lifecycle.end_step()
            # Describe the boundary now, because the mark is cleared after this block.
            self._lifecycle.described()
        return True

    def epoch_ended(self) -> None:
        """Forget any state that was set aside, because the script has reached the end of an epoch.

        If state was set aside, this also records the statement that left the loop over steps.
        :meth:`epochs_left` then knows that this statement ends only an epoch, not the training.
        """
        if self._aside is not None:
            self._epoch_exits.add(self._aside.place)
        self._aside = None

    def epochs_left(self, head: Place | None, next_epoch: Callable[[], None]) -> None:
        """Save the state, because the script has left the loop over epochs.

        If an exception has ended that loop, the state is set aside instead.

        Args:
            head: the ``for`` statement of the loop over epochs.
            next_epoch: moves the data position to the next epoch.  It is called before the open
                step is saved, if the epoch counts as complete.  That is so if its steps were ended
                by a wrapper such as ``islice``, or by a statement that ended an earlier epoch too.
        """
        if not self._can_save():
            return
        reason, place = how_left(head)
        aside = self._current_aside()
        if reason.may_be_error and aside is not None:
            self._aside = replace(aside, reason=reason, place=place)
        elif reason.may_be_error:
            self._set_aside(reason, place)
        elif aside and (aside.place in self._epoch_exits or aside.reason is Reason.ITERATOR):
            self._aside = None
            self._save(reason, next_epoch)
        else:
            self._save(reason)

    def script_done(self, error: BaseException | None, *, in_loop: bool) -> bool:
        """Make the loop's last save, if one is needed, when the script closes the Session or ends.

        Returns whether a save was attempted.

        - If state was set aside, that state is saved.  But if an exception ended the loop, it is
          saved only if that exception was ``error``.
        - If no state was set aside, the present state is saved if ``in_loop`` is true.

        Args:
            error: the SystemExit with code 0 that ends the script, or None.
            in_loop: the script is still inside its training loop.
        """
        if not self._can_save():
            return False
        if (aside := self._current_aside()) is None:
            wanted = in_loop
        else:
            wanted = aside.reason is not Reason.EXCEPTION or passes_through(error, aside.place)
        if wanted:
            self._save(Reason.UNCLEAR if error is None else Reason.EXIT)
        return wanted

    def _save(self, reason: Reason, before_snapshot: Callable[[], None] | None = None) -> None:
        """Save the state that was set aside, or else the present state.

        An open step is counted if it has made its update, and is otherwise abandoned.  State that
        was set aside is not saved if the weights have changed since.  Errors are reported, not
        raised.  Both arguments are ignored if state was set aside, or if no step is counted.

        Args:
            reason: why the loop was left, which decides the mark.
            before_snapshot: called after the open step is counted, and before its snapshot.
        """
        lifecycle = self._lifecycle
        with self._saving():
            if (aside := self._current_aside()) is not None:
                self._take_up(aside)
            elif lifecycle.updated:
                self._warn(self._missing_steps())
                self._run.left = self._mark(reason)
                lifecycle.end_step(before_snapshot)
            if lifecycle.snapshots.has_unsaved_update and self._all_ranks_are_at(self._run.step):
                lifecycle.break_off()
            lifecycle.abandon_step()
            lifecycle.snapshots.serve_save_request()

    @contextmanager
    def _saving(self) -> Iterator[None]:
        """Run a block that saves, and show any error to the user instead of raising it.

        Under the launcher, an error is also reported as a failure of the rank, unless the script
        has destroyed its process group.  After the block, with or without an error, the mark and
        any state that was set aside are forgotten.
        """
        try:
            yield
            self._lifecycle.rollback.leave()
        except Exception as error:  # Python would ignore it while a generator is being closed
            if (link := launcher()) is not None and self._has_process_group():
                link.fail(error)
            note(f"step {self._run.own_step} is not saved: {error}")
        finally:
            self._run.left = None
            self._aside = None

    def _can_save(self) -> bool:
        lifecycle = self._lifecycle
        if lifecycle.closed or lifecycle.discarding or lifecycle.rollback.interrupted:
            return False
        return lifecycle.stage in (Stage.IN_STEP, Stage.BETWEEN_STEPS) and not sys.is_finalizing()

    def _set_aside(self, reason: Reason, place: Place | None) -> None:
        lifecycle = self._lifecycle
        run = self._run
        # A replica group leaves its fleet after an exception, and can't end the step later.
        if self._current_aside() or (reason.may_be_error and lifecycle.strategy.connected):
            return
        run.left = self._mark(reason)
        after_update = lifecycle.updated and lifecycle.in_step_body
        # The GPU may have failed.  That error is then on its way, and must not be replaced.
        with suppress(Exception):
            self._aside = _Aside(
                reason,
                place,
                (run.step, lifecycle.optimizer_steps),
                lifecycle.snapshots.set_aside(after_update=after_update),
                self._sample_weights(),
                self._missing_steps(),
            )
        run.left = None

    def _current_aside(self) -> _Aside | None:
        position = self._run.step, self._lifecycle.optimizer_steps
        return self._aside if self._aside and self._aside.position == position else None

    def _take_up(self, aside: _Aside) -> None:
        boundary = aside.boundaries.pending
        changed = aside.weights.of() != self._sample_weights().of()
        if boundary is not None and (changed or boundary.written()):
            self._lifecycle.snapshots.drop_boundary()
            if boundary.step > self._lifecycle.generation.page[Word.KEPT_STEP]:
                note(
                    f"step {own_step(boundary.step)} is not saved, because the script has changed "
                    "the weights since it left its steps: call session.close() before it does"
                )
            return
        self._warn(aside.missing_steps)
        self._lifecycle.take_up(aside.boundaries)

    def _warn(self, text: str) -> None:
        if text:
            self._lifecycle.warn(text)

    def _sample_weights(self) -> Sample:
        return Sample(self._run.training.named_parameters().values())

    def _has_process_group(self) -> bool:
        """Whether this is the job's only rank, or the default process group still exists."""
        return self._run.training.world_size == 1 or dist.is_initialized()

    def _all_ranks_are_at(self, step: int) -> bool:
        """Wait for all ranks to leave the loop at ``step``, and return whether they did.

        If they did not, this warns and gives up saving that step.

        The wait is needed only if the ranks write checkpoints themselves, which is a collective.
        With snapshots in memory the result is True at once, as it is under DDP's ``join()``, where
        the ranks have agreed already.
        """
        lifecycle = self._lifecycle
        backend = lifecycle.generation.backend
        if not isinstance(backend, StandaloneBackend) or self._run.ddp.joining:
            return True
        with lifecycle.in_phase(Phase.UNTRACKED):
            agreed = self._has_process_group() and backend.all_ranks_are_at(step)
        if not agreed:
            # Otherwise closing the Session would try again, alone.
            lifecycle.snapshots.drop_boundary()
            lifecycle.warn(
                f"step {own_step(step)} is not saved: all ranks have to leave the loop at the same "
                "step, within launch.stop_grace_s, and before destroy_process_group()"
            )
        return agreed

    def _count_steps(self) -> list[Any]:
        counts = [self._lifecycle.optimizer_steps]
        for scheduler in self._schedulers.values():
            counts.append(scheduler.last_epoch)  # noqa: PERF401  (a comprehension is a call)
        return counts

    def _missing_steps(self) -> str:
        """Return a warning if the script left the open step before all of its ``step()`` calls.

        An example is a ``break`` between ``optimizer.step()`` and ``scheduler.step()``.  The counts
        of such calls are compared with those of the previous steps with an update.  Returns "" if
        no call is missing, or if the open step has made no update yet.
        """
        if not (self._lifecycle.updated and self._counts):
            return ""
        rows = [*self._counts, self._count_steps()]
        names = ["an optimizer", *(f"`{name}`" for name in self._schedulers)]
        for name, counts in zip(names, zip(*rows, strict=True), strict=True):
            *earlier, last = (after - before for before, after in pairwise(counts))
            if last < min(earlier, default=0):
                return (
                    f"the loop was left in step {self._run.own_step} before {name} had stepped as "
                    "in the other steps, and is saved like that. A launch that continues the run "
                    "will differ from an uninterrupted one: leave the loop at the end of a step"
                )
        return ""

    def _mark(self, reason: Reason) -> dict[str, Any] | None:
        """Return the mark to save with the open step, as a dict; None if it is to have no mark.

        ``reason`` is why the script has left the loop.  There is no mark if:

        - the reason is ITERATOR (a wrapper such as ``islice`` ended the loop) or UNCLEAR, because
          an error may have been the real cause;
        - the reason is UNKNOWN, and the loop's line has no exit;
        - the script leaves because of a stop request, so a resumed run must train on.
        """
        if reason in (Reason.ITERATOR, Reason.UNCLEAR):
            return None
        mark = Mark("", {}, exits=reason not in (Reason.BREAK, Reason.UNKNOWN))
        if self._exits is not None and (taken := exit_taken(self._exits)) is not None:
            mark = mark._replace(condition=taken.condition, indices=indices(self._exits))
        elif reason is Reason.UNKNOWN:
            return None
        return self.marks.state(mark)


def _schedulers(objects: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield ``(name, scheduler)`` for each value of ``objects`` that is or wraps a scheduler.

    Any object with the instance attribute ``last_epoch`` counts as a learning-rate scheduler.
    """
    for name, registered in objects.items():
        fields = getattr(registered, "__dict__", {})
        wrapped = [fields.get("scheduler"), *fields.get("_schedulers", ())]
        for scheduler in (registered, *wrapped):
            if "last_epoch" in getattr(scheduler, "__dict__", {}):
                yield name, scheduler
                break


def passes_through(error: BaseException | None, place: Place | None) -> bool:
    """Whether ``error`` or one of its causes is a SystemExit whose traceback includes ``place``.

    This tells whether ``sys.exit()`` was what left the loop.  ``place`` is an instruction or a
    function of the script.  The result is False if either argument is None.
    """
    if error is None or place is None:
        return False
    exits = (cause for cause in causes(error) if isinstance(cause, SystemExit))
    return any(has_passed(cause.__traceback__, place) for cause in exits)
