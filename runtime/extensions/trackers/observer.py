"""Tells the trackers' history where in the run the script is."""

from __future__ import annotations

from ftrain.runtime.base.patching.catalog import TRACKERS
from ftrain.runtime.extensions.experiment.ownership import Experiment
from ftrain.runtime.extensions.trackers.history import History
from ftrain.runtime.extensions.trackers.hooks import tracker_history
from ftrain.runtime.step.observers.base import Order, StepObserver, observer
from ftrain.runtime.step.observers.views import StepView


class TrackerObserver(StepObserver):
    """Passes the steps on to a :class:`History`, under ``ftrain launch`` only."""

    def __init__(self, lifecycle: StepView, history: History) -> None:
        super().__init__(lifecycle)
        self._history = history
        self._has_stepped = False

    def before_restore(self) -> None:
        """The choice of the saved state also decides whose history this is."""
        if isinstance(owner := self._run.training.owner, Experiment):
            owner.histories = self._history

    def ready(self) -> None:
        """Tell the history the restored step, up to which no value is repeated."""
        if (context := self._generation.environment.context) is not None:
            self._history.restored(self._run.step, context.formation.restore)
        if isinstance(owner := self._run.training.owner, Experiment) and owner.is_trainer:
            self._history.trainer_began(owner.record.number)

    def step_began(self, now_ns: int) -> None:
        """Later values belong to this step."""
        if not self._has_stepped:
            self._has_stepped = True
            self._history.accept()
        self._history.step_began(self._run.step)

    def discarding(self) -> None:
        """Later values reach no tracker."""
        self._history.discarding = True

    def step_counted(self) -> None:
        """Later values belong to the time between two steps."""
        self._history.step_ended(self._run.step)

    def close(self) -> None:
        """The program may go on to another trainer."""
        owner = self._run.training.owner
        if isinstance(owner, Experiment) and owner.record.first_step and self._run.step:
            self._history.trainer_ended(owner.last_step)


@observer(Order.CHECKS + 6, TRACKERS)
def _observe(lifecycle: StepView) -> StepObserver | None:
    return TrackerObserver(lifecycle, history) if (history := tracker_history()) else None
