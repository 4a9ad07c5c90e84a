"""What a rank does once its state is found to be bad: it rolls back in place, or it raises."""

from __future__ import annotations

import time

from ftrain.comms.errors import NumericsError
from ftrain.comms.protocol.messages import FailureKind
from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.base.failures import recorded
from ftrain.runtime.base.rank_process import launcher
from ftrain.runtime.step.observers.announcer import Announcer
from ftrain.runtime.step.rollback.parking import Rollback
from ftrain.runtime.step.snapshot_taker import SnapshotTaker
from ftrain.runtime.step.status import Stage, StepStatus

_ORIGIN_TIMEOUT_S = 3.0


class BadStateGuard:
    """Asks the observers whether the state is bad, and keeps a bad state from being saved."""

    def __init__(
        self,
        status: StepStatus,
        announcer: Announcer,
        rollback: Rollback,
        snapshots: SnapshotTaker,
        world_size: int,
    ) -> None:
        self._status = status
        self._announcer = announcer
        self._rollback = rollback
        self._snapshots = snapshots
        self._world_size = world_size

    def rolls_back(self, *, last: bool, stopping: bool = False) -> bool:
        """At a boundary: :meth:`roll_back` and return True if an observer finds the state bad.

        ``last``: no step follows.  ``stopping``: other ranks may have left their loop already.
        """
        for call in self._announcer.on.numerics_error:
            error = call(last=last, stopping=stopping)
            # Another thread may have begun to discard steps, whose values prove nothing.
            if error is not None and not self._status.discarding:
                self.roll_back(error)
                return True
        return False

    def roll_back(self, error: NumericsError) -> None:
        """Between steps: the state is bad, and the coordinator decides where training continues.

        Raises ``error`` unless the rank can roll back in place.  It then takes no more snapshots,
        and its loop continues at the restored step once all ranks have reached one boundary.
        """
        if not self._rollback.request(error):
            # The error ends the loop, and a loop that ends tries to save its newest boundary.
            self._snapshots.drop_boundary()
            self._wait_for_origin(error)
            raise error

    @recorded
    def check_state(self) -> None:
        """On all ranks, before the live state is saved or evaluated: NumericsError if it is bad."""
        if self._status.stage not in (Stage.IN_STEP, Stage.BETWEEN_STEPS):
            return
        try:
            for call in self._announcer.on.check_state:
                call()
        except NumericsError as error:
            # An aborted collective may be the cause.  The rank then restarts, and blames nothing.
            self._rollback.leave()
            self._wait_for_origin(error)
            raise

    def _wait_for_origin(self, error: NumericsError) -> None:
        """The first rank to exit has the others killed, so let the one with the cause be first."""
        has_peers = self._world_size > 1 and launcher() is not None
        if has_peers and error.kind == FailureKind.NON_FINITE and not error.origin:
            with self._announcer.in_phase(Phase.UNTRACKED):
                # A kill ends this wait, and there is no event for that.
                time.sleep(_ORIGIN_TIMEOUT_S)
