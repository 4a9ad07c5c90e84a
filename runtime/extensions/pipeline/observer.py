"""Connects a pipeline stage to the steps of its rank."""

from __future__ import annotations

from torch.optim import Optimizer

from ftrain.comms.monitoring.telemetry import WEIGHT_ONE, Word
from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.extensions.pipeline.stage import StageState
from ftrain.runtime.step.observers.base import Order, StepObserver, observer
from ftrain.runtime.step.observers.views import StepView


class _PipelineObserver(StepObserver):
    """Calls the ``StageState`` around the restore and around each optimizer step."""

    def __init__(self, lifecycle: StepView, stage: StageState) -> None:
        super().__init__(lifecycle)
        self._stage = stage

    def before_restore(self) -> None:
        local_ranks = self._generation.environment.local_world_size
        self._stage.prepare(self._run.training, local_ranks, self._lifecycle.warn)

    def restored(self) -> None:
        """Rebuild the stages that the restore plan names, if any."""
        with self._lifecycle.in_phase(Phase.UNTRACKED):
            self._stage.rebuild(self._generation.rebuilds)
        # The agent reads these from the telemetry page, for the report of the incident.
        self._page[Word.REBUILD_STAGE] = self._stage.pipeline.stage
        self._page[Word.REBUILD_WEIGHT] = round(self._stage.first_weight * WEIGHT_ONE)
        if self._generation.rebuilds and self._run.finished:
            self._lifecycle.warn(
                "no step is left to train the rebuilt stage: raise total_steps, and add --continue"
            )

    def optimizer_called(self, optimizer: Optimizer) -> None:
        self._stage.before_optimizer(optimizer)

    def after_optimizer(self, optimizer: Optimizer, in_step: bool) -> None:
        self._stage.after_optimizer(optimizer)

    def before_finish(self) -> None:
        """Finish the check of the last batches, whose result a GPU may still be computing."""
        self._stage.pipeline.batch_check.verify(wait=True)

    def objection(self, *, regroup: bool) -> str:
        """A stage can't recover in place, so a failure restarts all ranks."""
        return "it is a pipeline stage"


@observer(Order.STATE + 1)
def _observe(lifecycle: StepView) -> StepObserver | None:
    stage = StageState.of(lifecycle.run.training)
    return None if stage is None else _PipelineObserver(lifecycle, stage)
