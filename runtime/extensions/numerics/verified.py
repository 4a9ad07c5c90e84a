"""Keeps the steps that a replay has verified, however far away the next scheduled snapshot is."""

from __future__ import annotations

from ftrain.comms.protocol.messages import RestorePlan
from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.base.agreement import Agreement
from ftrain.runtime.step.observers.base import Order, StepObserver, observer
from ftrain.runtime.step.observers.views import StepControl


class VerifiedStepsObserver(StepObserver):
    """Takes a snapshot before the replayed update, and another once that update has passed.

    A stop saves the first, and a skip or a further replay starts from it.  The second tells the
    coordinator that the replay was clean.
    """

    _lifecycle: StepControl

    def __init__(self, lifecycle: StepControl, plan: RestorePlan) -> None:
        super().__init__(lifecycle)
        self._last_good = plan.replay_from  # a boundary
        self._until = plan.replay_until
        self._waits_for_others = False

    def loop_started(self) -> None:
        """Skipped steps get no snapshot, because their skip may still be taken back."""
        while self._lifecycle.skips.due(self._last_good - 1):
            self._last_good -= 1

    def step_ended(self, now_ns: int, collectives: int) -> None:
        """The boundary has been checked: take its snapshot, if it is one of the two."""
        lifecycle = self._lifecycle
        if self._run.step > self._until:
            self._generation.backend.request_snapshot()
            self._mute("step_ended", "before_snapshot", "before_batch")
        elif self._run.step == self._last_good and lifecycle.stepped and lifecycle.in_lockstep:
            with lifecycle.in_phase(Phase.UNTRACKED):
                lifecycle.keep_last()  # unlike a request, it waits for a free slot
                self._generation.backend.drain()

    def before_snapshot(self) -> None:
        """Unlike :meth:`step_ended`, this also runs on a rank that is about to roll back."""
        self._waits_for_others = self._run.step == self._last_good and self._lifecycle.in_lockstep

    def before_batch(self) -> None:
        """A rank that raises on its batch has the others killed, so wait for their snapshots."""
        if self._waits_for_others:
            self._waits_for_others = False
            with self._lifecycle.in_phase(Phase.UNTRACKED):
                Agreement().everyone(True)


@observer(Order.STATE + 7)
def _observe(lifecycle: StepControl) -> StepObserver | None:
    plan = lifecycle.generation.plan
    if plan is None or plan.replay_until < 0:
        return None
    return VerifiedStepsObserver(lifecycle, plan)
