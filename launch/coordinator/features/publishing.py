"""Records generations in the checkpoint directory, and publishes and deletes checkpoints."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import partial

from ftrain.checkpoint.interval import stored_interval
from ftrain.checkpoint.protocol.retention import VersionKey
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import FtrainError, IncompleteError
from ftrain.comms.files.background import off_loop
from ftrain.comms.protocol.messages import LostStage, RestorePlan, VersionId
from ftrain.comms.timers import sleep_aligned
from ftrain.launch.coordinator.checkpoints import CheckpointAccess
from ftrain.launch.coordinator.features.base import EffectHandlers, JobContext, JobFeature
from ftrain.launch.coordinator.features.checkpoint_interval import JobInterval
from ftrain.launch.coordinator.features.direct_uploads import DirectUploads
from ftrain.launch.coordinator.features.lost_directories import LostDirectories
from ftrain.launch.coordinator.features.records import RunRecords
from ftrain.launch.coordinator.features.restores import Restores
from ftrain.launch.coordinator.features.save_requests import takes_snapshots
from ftrain.launch.coordinator.features.uploads import Uploads
from ftrain.recovery.protocol.membership.effects import Discard, Handover, Publish
from ftrain.recovery.protocol.membership.transitions import Phase
from ftrain.recovery.protocol.plan import DurableVersion

_DISCOVER_EVERY_S = 0.5
_DISCOVER_IN_BUCKET_EVERY_S = 5.0


class Publishing(JobFeature):
    """Does the disk work of ``checkpoints`` in threads, in a safe order, and only as the leader.

    Without snapshots the ranks publish checkpoints themselves, and this feature discovers them.
    """

    def __init__(self, job: JobContext) -> None:
        super().__init__(job)
        self._uploads = job.features[Uploads]
        self.checkpoints = CheckpointAccess(
            job.spec,
            job.directories.store,
            job.features[Restores].policy.bad_versions,
            job.log.events,
            published=job.state.store.recovery.published,
            copies=self._uploads.copies,
            on_published=self._published,
            launch=job.launch,
        )
        self._enabled = job.spec.config.checkpoint.enabled
        self._as_leader = job.term.in_thread if job.term else asyncio.to_thread
        self._lock = asyncio.Lock()
        self._fence_recorded = asyncio.Event()
        self._fence_recorded.set()
        # The pipeline stages that each handover lacks, by its fence.
        self._lost_stages: dict[int, tuple[LostStage, ...]] = {}
        # Ranks may still publish under the generation that runs now, or else under the next one.
        hard = job.machine.hard
        self._first_fence = hard.epoch + 1 if hard.formation is None else hard.epoch

    def effects(self) -> EffectHandlers:
        """The machine says when a checkpoint is complete, and when an attempt has failed."""
        return {
            Publish: lambda effect: self._job.spawn(self._publish(effect)),
            Discard: lambda effect: self._job.spawn(self._discard(effect)),
        }

    def before_serving(self) -> None:
        """Learn the fences that an earlier coordinator may not have written."""
        self.checkpoints.take_over(self._job.machine.hard)

    # ------------------------------------------------------------------ generations

    async def usable(self) -> tuple[list[DurableVersion], tuple[str, ...]]:
        """The checkpoints to plan with, which are never another job's, and the others' problems."""
        try:
            await asyncio.to_thread(self._job.directories.before_planning)
        finally:
            self._job.features[LostDirectories].follow()
        await self._job.features[DirectUploads].decide()
        return await asyncio.to_thread(self.checkpoints.versions)

    def on_direct_uploads(self, store: DurableStore) -> None:
        """Publish in the bucket."""
        self.checkpoints.move_to(store)

    def amend_plan(self, plan: RestorePlan) -> RestorePlan:
        """Add the skips that ``ftrain checkpoints rollback`` has left in the directory."""
        return replace(plan, skips=tuple(sorted({*plan.skips, *self.checkpoints.skips})))

    def expect_fence(self) -> asyncio.Event:
        """Hold publications back until the caller sets the event, also after a failure."""
        self._fence_recorded = asyncio.Event()
        return self._fence_recorded

    async def fence_recorded(self) -> None:
        """Wait until the newest generation is recorded, or that has failed."""
        await self._fence_recorded.wait()

    async def begin_fence(self, generation: int, parent: VersionId | None) -> None:
        """Record a generation before its ranks run.

        A record that can't be written now, or is deleted later, is retried when the generation
        publishes a checkpoint.
        """
        if not self._enabled:
            return
        try:
            await self._as_leader(self.checkpoints.begin, generation, parent)
        except FtrainError as error:
            self._job.log.announce_warning(
                f"generation {generation} can't be recorded yet: {error}"
            )
            return
        self._uploads.begin_fences()

    async def begin_handover(self, generation: int, handover: Handover) -> None:
        """Record the generation under which the nodes write a handover."""
        self._lost_stages[generation] = handover.lost_stages
        await self.begin_fence(generation, handover.version)
        await self._as_leader(self.checkpoints.mark_expendable)

    # ------------------------------------------------------------------ the nodes' checkpoints

    async def _publish(self, effect: Publish) -> None:
        job = self._job
        machine = job.machine
        world_size = len(machine.members) * job.spec.local_world
        # A generation that a stop has overtaken may still be recording its fence.
        await self.fence_recorded()
        if not self.checkpoints.store.is_local:
            await job.features[RunRecords].upload()
        lost = self._lost_stages.get(effect.fence, ())
        publish = partial(self.checkpoints.publisher.publish, lost_stages=lost)
        # The sweep ends before the machine is answered, so nothing is written meanwhile.
        try:
            async with self._lock:
                await self._as_leader(publish, effect.fence, effect.version, world_size)
        except FtrainError as error:
            job.input(machine.publish_failed, str(error), isinstance(error, IncompleteError))
            return
        if machine.phase is Phase.RUNNING:
            job.features[JobInterval].published(effect.version, machine.member_reports())
        # This comes first, because it can make the machine forget the checkpoints so far.
        job.features[LostDirectories].follow()
        job.input(machine.published, effect.fence, effect.version, self.checkpoints.store.rescued)
        # The next checkpoint may be due already.
        if every := job.spec.config.checkpoint.durable_every_steps:
            job.input(machine.request_flush, every)

    async def _discard(self, effect: Discard) -> None:
        async with self._lock:
            await self._as_leader(self.checkpoints.discard, (effect.fence, effect.step))

    def _published(self, key: VersionKey) -> None:
        """Called in the thread that published or discovered a checkpoint."""
        self._job.state.store.record(published=key)
        for feature in self._job.features:
            feature.on_published(key)

    # ------------------------------------------------------------------ the ranks' checkpoints

    @property
    def _ranks_publish(self) -> bool:
        return self._enabled and not takes_snapshots(self._job)

    async def run(self) -> None:
        """Discover the ranks' checkpoints, and keep the marks of expendable ones up to date."""
        job = self._job
        discover = partial(self.checkpoints.discover, self._first_fence)
        while True:
            is_local = self.checkpoints.store.is_local
            await sleep_aligned(_DISCOVER_EVERY_S if is_local else _DISCOVER_IN_BUCKET_EVERY_S)
            if self._ranks_publish and await self._as_leader(discover):
                job.features[LostDirectories].follow()
                self._tell_discovered()
                await self._as_leader(self.checkpoints.sweep)
            if self.checkpoints.has_stale_markers:
                await self._as_leader(self.checkpoints.mark_expendable)
            if self._ranks_publish and job.machine.hard.durable is not None:
                job.features[JobInterval].adopt(await off_loop(stored_interval, job.spec.config))

    def _tell_discovered(self) -> None:
        if self.checkpoints.newest is not None:
            self._job.input(self._job.machine.discovered, self.checkpoints.newest)

    # ------------------------------------------------------------------ the end

    async def discover_last(self) -> None:
        """Log the ranks' last checkpoint, which has to come before the launch's end event."""
        if self._ranks_publish:
            await off_loop(self.checkpoints.discover, self._first_fence)
            self._tell_discovered()

    async def last_sweep(self) -> None:
        """Delete what earlier sweeps have kept for an upload or for a comparison of replicas."""
        # The supervisor uploads the last checkpoint.
        self._uploads.stop()
        if self._uploads.copies is not None or self._ranks_publish or self.checkpoints.pins:
            await self._as_leader(self.checkpoints.sweep)
        await self._as_leader(self.checkpoints.unmark_expendable)
