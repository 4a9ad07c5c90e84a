"""Prepares a generation: its restore plan, its fence, and the store in which its ranks meet."""

from __future__ import annotations

import asyncio

from ftrain.comms.errors import FtrainError, UsageError
from ftrain.comms.protocol.messages import Formation, RestorePlan, StoreOpened
from ftrain.launch.common.run_files.events import FormationEvent
from ftrain.launch.coordinator.features.base import (
    EffectHandlers,
    JobContext,
    JobFeature,
    MessageHandlers,
)
from ftrain.launch.coordinator.features.failed_starts import FailedStartLog
from ftrain.launch.coordinator.features.lost_directories import LostDirectories
from ftrain.launch.coordinator.features.publishing import Publishing
from ftrain.launch.coordinator.features.restores import Restores
from ftrain.launch.coordinator.store_requests import StoreRequests
from ftrain.recovery.protocol.membership.effects import Form, Obstacle
from ftrain.recovery.protocol.restore_policy import RestoreDecision


class Rendezvous(JobFeature):
    """Answers the machine's ``Form`` with a formation or an obstacle.

    It calls the hooks from ``before_planning`` to ``on_formation``, through which the other
    features take part.
    """

    def __init__(self, job: JobContext) -> None:
        super().__init__(job)
        self._publishing = job.features[Publishing]
        self._stores = StoreRequests(job.send)
        self._task: asyncio.Task[None] | None = None

    def effects(self) -> EffectHandlers:
        """The machine asks for a generation."""
        return {Form: self._start}

    def messages(self) -> MessageHandlers:
        """An agent has opened the store."""
        return {StoreOpened: lambda node, message: self._stores.hear(message)}

    def _start(self, form: Form) -> None:
        # A newer request overtakes the one that is being prepared.
        if self._task is not None:
            self._task.cancel()
        self._task = self._job.spawn(self._prepare(form, self._publishing.expect_fence()))

    async def _prepare(self, form: Form, fence_recorded: asyncio.Event) -> None:
        job = self._job
        decision = await self._decide(form)
        if not isinstance(decision, RestoreDecision):
            fence_recorded.set()
            if decision is not None:
                job.input(job.machine.formed, form.epoch, decision)
            return
        plan = decision.plan
        for feature in job.features:
            plan = feature.amend_plan(plan)
        for feature in job.features:
            feature.on_plan(form.epoch, plan)
        await self._publishing.begin_fence(form.epoch, plan.parent)
        fence_recorded.set()
        answer = await self._formation(form, plan, decision)
        if isinstance(answer, Formation):
            job.log.write(FormationEvent(formation=answer))
            for feature in job.features:
                feature.on_formation(answer)
            job.features[Restores].report_unusable(decision, answer.restore)
        job.input(job.machine.formed, form.epoch, answer)

    async def _decide(self, form: Form) -> RestoreDecision | Obstacle | None:
        """None: the stop after the loss of a directory has overtaken this generation."""
        job = self._job
        for feature in job.features:
            await feature.before_planning()
        try:
            usable, problems = await self._publishing.usable()
            if job.features[LostDirectories].stopping:
                return None
            decision = job.features[Restores].decide(form, usable, problems)
        except FtrainError as error:
            return Obstacle(str(error))
        job.log.warn_about(form.epoch, decision.warnings)
        if decision.error:
            return Obstacle(decision.error, lasting=True)
        for feature in job.features:
            if why := feature.obstacle(form.places, decision.plan):
                return Obstacle(why, lasting=True)
        return decision

    async def _formation(
        self, form: Form, plan: RestorePlan, decision: RestoreDecision
    ) -> Formation | Obstacle:
        job = self._job
        try:
            port = await self._store_port(form, plan)
        except RuntimeError as error:
            return Obstacle(str(error))
        hard = job.machine.hard
        formation = Formation(
            epoch=form.epoch,
            places=form.places,
            store_host=form.places[0].host,
            store_port=port,
            restore=plan,
            restarts=form.restarts,
            donors=decision.donors,
            snapshots=hard.snapshots,
            memory=hard.memory,
            seed=self._publishing.checkpoints.seed,
            cause=job.features[FailedStartLog].newest_cause,
            launch=job.launch,
            bucket=hard.bucket,
            hangs=hard.hangs,
            draining=any(report.signals for report in form.reports),
        )
        try:
            formation = form.in_place(formation)
            for feature in job.features:
                formation = await feature.amend_formation(formation)
        except FtrainError as error:
            return Obstacle(str(error), lasting=isinstance(error, UsageError))
        return formation

    async def _store_port(self, form: Form, plan: RestorePlan) -> int:
        # A process group that survives keeps using its store.
        if not form.regroup and (parked := form.continues(plan)):
            return parked.store_port
        return await self._stores.opened(form.places[0].node, form.epoch)
