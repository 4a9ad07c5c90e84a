"""How a rank's steps involve other replica groups: the interface, and the case without any."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

import torch

from ftrain.comms.environment import RankEnvironment
from ftrain.comms.errors import SessionError
from ftrain.runtime.state.run_state import RunState
from ftrain.runtime.step.batch import Batch, BatchPolicy


class StopRequested(Exception):
    """Raised by a strategy to stop the run with the state of the newest step boundary."""


@dataclass(frozen=True, slots=True)
class StrategyContext:
    """What the step lifecycle gives a strategy.

    Args:
        waiting: a context in which this rank waits for other groups, which is not a hang.
        stopping: whether a graceful stop was requested.
        note: shows a message to the user.
        before_writing: to be called before the strategy changes parameters between two steps.
    """

    run: RunState
    batch: Batch
    waiting: Callable[[], AbstractContextManager[None]]
    stopping: Callable[[], bool]
    note: Callable[[str], None]
    before_writing: Callable[[], None]


class ReplicaStrategy:
    """Trains without other replica groups; subclasses synchronise with them.

    The lifecycle calls :meth:`join` once; for each step :meth:`begin_step`, :meth:`before_forward`,
    :meth:`before_optimizer`, :meth:`end_step` and :meth:`at_boundary`; then :meth:`finish` if the
    run is complete, and :meth:`close`.  When an epoch has no batch left, :meth:`begin_step` is
    followed by another :meth:`begin_step` or by :meth:`finish`.  The first three calls of a step
    may raise :class:`StopRequested`.
    """

    def __init__(self, context: StrategyContext) -> None:
        self._context = context
        self._passes = 0  # completed backward passes of the current optimizer step
        self._end_requested = False
        # What must be equal in all groups, whatever the strategy.  A trainer adds its own.
        self._run_settings: dict[str, object] = {"total_steps": context.run.total_steps}
        for one in context.run.training.objects.values():
            self._run_settings |= getattr(one, "__dict__", {}).get("ftrain_replica_terms", {})

    @property
    def connected(self) -> bool:
        """Whether this rank is a member of a fleet now."""
        return False

    @property
    def groups(self) -> tuple[int, ...]:
        """The replica groups that contributed to the newest average."""
        return ()

    @property
    def has_live_copy(self) -> bool:
        """Whether another group holds the same state, so that fewer snapshots are needed."""
        return False

    @property
    def accumulating(self) -> bool:
        """Whether the optimizer step needs more backward passes after the current one."""
        return self._passes + 1 < self._context.batch.accumulate

    @property
    def dropped(self) -> bool:
        """Whether the current step's gradients were discarded."""
        return False

    def state(self) -> dict[str, Any]:
        """Plain values to store with a snapshot."""
        return {}

    def join(self, saved: Mapping[str, Any]) -> None:
        """Join with the restored :meth:`state`; RunEndedError if the others have finished."""

    def request_end(self) -> None:
        """Ask all groups to end the run early.  At the boundary where they learn of it, each
        lowers its ``total_steps`` to the current step."""
        self._end_requested = True

    def _end_here(self) -> None:
        run = self._context.run
        run.total_steps, self._end_requested = run.step, False

    def _end_state(self) -> dict[str, Any]:
        """For :meth:`state`: an early end that was requested or has happened."""
        ended = self._context.run.total_steps != self._run_settings["total_steps"]
        return {"end": [str(self._run_settings), ended]} if ended or self._end_requested else {}

    def _load_own_end(self, saved: Mapping[str, Any]) -> None:
        """Restore an early end, unless a trainer that paused in an earlier launch continues."""
        objects = self._context.run.training.objects.values()
        if not any(getattr(one, "__dict__", {}).get("ftrain_continues") for one in objects):
            self._load_end(saved)

    def _load_end(self, saved: Mapping[str, Any]) -> None:
        """Restore an early end, unless the run's limits have changed since."""
        settings, ended = saved.get("end", ("", False))
        if settings == str(self._run_settings):
            self._end_requested = True
            if ended:
                self._end_here()

    def expect_passes(self, passes: int) -> None:
        """Each following step has this many backward passes in one loop body, as a trainer's do."""

    def begin_step(self) -> None:
        """Prepare the next step, before its batch is drawn."""

    def before_forward(self) -> None:
        """The step has a batch and will run.  Raises RunEndedError as :meth:`join` does."""

    def before_optimizer(self, optimizer: torch.optim.Optimizer | None) -> None:
        """``optimizer`` is about to step; None: a GradScaler is, which may skip the optimizer."""

    def end_step(self) -> bool:
        """The loop body is over.  Returns whether it counts as a step."""
        more = self.accumulating
        self._passes = self._passes + 1 if more else 0
        # With a constant batch the number of bodies in a step depends on the number of groups.
        return not (more and self._context.batch.policy is BatchPolicy.CONSTANT)

    def at_boundary(self) -> None:
        """The step is counted, and its snapshot is about to be taken."""

    def finish(self) -> None:
        """The run is complete: end it together with the other groups."""

    def close(self) -> None:
        """Leave the fleet.  May be called more than once."""


# The extension that implements the subclasses adds the function that chooses one.  Only a job
# with replica groups imports it.
factories: list[Callable[[StrategyContext, RankEnvironment, str | None], ReplicaStrategy]] = []


def strategy_for(
    context: StrategyContext, environment: RankEnvironment, replicas: str | None
) -> ReplicaStrategy:
    """The strategy of a new generation; ``replicas`` is the Session's argument."""
    if replicas not in (None, "sync", "diloco"):
        raise SessionError(f"Session(replicas={replicas!r}): it is 'sync', 'diloco' or None")
    if factories:
        return factories[-1](context, environment, replicas)
    assert environment.context is None or not environment.config.fleet.coordinator
    return ReplicaStrategy(context)
