"""Plans what the nodes write to a checkpoint before a stop or a resize."""

from __future__ import annotations

from ftrain.comms.errors import FtrainError
from ftrain.launch.coordinator.features.base import EffectHandlers, JobFeature
from ftrain.launch.coordinator.features.bucket_outage import BucketOutage
from ftrain.launch.coordinator.features.publishing import Publishing
from ftrain.launch.coordinator.features.restores import Restores
from ftrain.recovery.protocol.membership.effects import Handover, Obstacle, PlanHandover


class Handovers(JobFeature):
    """Answers the machine's ``PlanHandover`` with the restore policy's decision."""

    def effects(self) -> EffectHandlers:
        """Plan in a task, because listing the checkpoints takes time."""
        return {PlanHandover: lambda request: self._job.spawn(self._answer(request))}

    async def _answer(self, request: PlanHandover) -> None:
        answer = await self._plan(request)
        self._job.input(self._job.machine.planned, request.epoch, answer)

    async def _plan(self, request: PlanHandover) -> Handover | Obstacle:
        job = self._job
        if not job.spec.config.checkpoint.enabled:
            return Obstacle("checkpoint=off saves nothing", lasting=True)
        await job.features[BucketOutage].await_bucket()
        publishing = job.features[Publishing]
        # A generation that this request has overtaken may still be recording its fence.
        await publishing.fence_recorded()
        try:
            usable, _ = await publishing.usable()
        except FtrainError as error:
            return Obstacle(str(error))
        handover, warnings = job.features[Restores].policy.decide_handover(request, usable)
        job.log.warn_about(request.epoch, warnings)
        if handover.version is not None:
            await publishing.begin_handover(request.epoch, handover)
        return handover
