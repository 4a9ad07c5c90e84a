"""Decides when checkpoints go from memory straight to the bucket, and changes the job over."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from functools import partial

from ftrain.checkpoint.destination import open_store
from ftrain.checkpoint.protocol.bucket_access import BucketAccess
from ftrain.checkpoint.protocol.retention import VersionKey
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import ObjectStoreError, RunDirectoryError
from ftrain.comms.files.background import off_loop
from ftrain.comms.protocol.messages import Notice
from ftrain.launch.common.checkpoints.direct_uploads import (
    InBucket,
    read_in_bucket,
    write_in_bucket,
)
from ftrain.launch.common.run_files.events import CopiedEvent, Event, WrittenData, WrittenEvent
from ftrain.launch.common.validation.joining import DirectoryCheck, is_spread
from ftrain.launch.coordinator.features.base import JobContext, JobFeature, MessageHandlers
from ftrain.launch.coordinator.features.uploads import Uploads

# A host reports within a few seconds whether it sees the checkpoint directory.
_CHECK_S_MAX = 10.0
_POLL_S = 0.05


class DirectUploads(JobFeature):
    """Direct uploads begin with a generation or a handover.  Only ``BucketOutage`` ends them.

    The launch may have chosen them.  Otherwise a host without the checkpoint directory does.

    Attributes:
        store: the bucket as a checkpoint store; None while checkpoints are written to disk.
        uploaded_step: that of the newest checkpoint known to be in the bucket, or -1.
        own_refusal: why the store denies this host's writes, or "".
    """

    def __init__(self, job: JobContext) -> None:
        super().__init__(job)
        self._loop = asyncio.get_running_loop()
        self._directory = job.directories.checkpoint_dir
        self._has_bucket = bool(job.spec.config.checkpoint.remote)
        known = read_in_bucket(self._directory) if self._has_bucket else None
        self._chosen = known is not None
        self.uploaded_step = known.step if known else -1
        self.own_refusal = ""
        formation = job.machine.hard.formation
        self._was_direct = formation is not None and formation.bucket is not None
        # Whether each node sees this coordinator's checkpoint directory.
        self._shares = {job.spec.config.launch.node_rank: True}
        self._written: dict[int, WrittenData] = {}
        self._changing = asyncio.Lock()
        owner = job.machine.hard.bucket
        self.store = None if owner is None else self._open(owner)

    @property
    def active(self) -> bool:
        """Whether the job uploads directly, or will from its next generation on."""
        return self.store is not None or self._chosen or not self.is_shared

    @property
    def is_shared(self) -> bool:
        """Whether all hosts that have looked see the checkpoint directory."""
        return all(self._shares.values())

    @property
    def is_promised(self) -> bool:
        """Whether only the bucket counts.  One preemptible host may be using its disk meanwhile."""
        config = self._job.spec.config
        if not (self._has_bucket and config.checkpoint.enabled):
            return False
        launch = config.launch
        is_alone = bool(launch.local_nodes) or launch.nnodes + launch.spares == 1
        return self.active or self._was_direct or (is_alone and config.spot.preemptible)

    def messages(self) -> MessageHandlers:
        """A supervisor has looked for the checkpoint directory."""
        return {DirectoryCheck: self._hear}

    def _hear(self, node: int, check: DirectoryCheck) -> None:
        self._shares[node] = check.shared

    def before_serving(self) -> None:
        """An earlier coordinator may have changed the job over."""
        if self.store is not None:
            self._use(self.store)

    async def decide(self) -> None:
        """Change over if that is due, while no rank runs; raises ``FtrainError``."""
        job = self._job
        await self.await_checks()
        async with self._changing:
            if self.store is not None or not self.active:
                return
            owner = job.features[Uploads].owner
            store = self._open(owner)
            if (step := await self._upload_local_checkpoint(store)) is None:
                return
            await off_loop(self._record, store, step)
            self.store = store
            self._use(store)
            job.input(job.machine.upload_directly, owner)
        text = f"ftrain: checkpoints go from memory straight to {store.name}"
        if not self._chosen:
            node = min(node for node, shared in self._shares.items() if not shared)
            text += f", because node {node} does not share {self._directory}"
        job.log.announce(Notice("info", text, {}))

    def end(self) -> None:
        """Have the nodes of a job on one host write to its disk again."""
        self.store = None
        self._chosen = False
        self._was_direct = True
        self._job.input(self._job.machine.upload_directly, None)

    async def await_checks(self) -> None:
        """The agents of an earlier coordinator report before their supervisors have looked."""
        if not (self._has_bucket and is_spread(self._job.spec)):
            return
        deadline_s = time.monotonic() + _CHECK_S_MAX
        while not self.active and (unknown := self._job.agents.nodes - self._shares.keys()):
            if time.monotonic() > deadline_s:
                self._shares |= dict.fromkeys(unknown, True)
            await asyncio.sleep(_POLL_S)

    async def _upload_local_checkpoint(self, store: DurableStore) -> int | None:
        """Make sure that the bucket has the run's newest checkpoint; returns its step, or -1.

        None: the store denies that, or would deny the next save, so the job keeps to its disk.
        """
        local = await off_loop(self._job.directories.store.versions)
        uploaded = await off_loop(store.versions)
        if self.own_refusal:
            is_behind = local and not (uploaded and uploaded[0].key >= local[0].key)
            if is_behind or self._job.machine.hard.formations:
                return None
            local = ()
        if not local or (uploaded and uploaded[0].key > local[0].key):
            return uploaded[0].step if uploaded else -1
        # This skips what is there already, and adds the pinned checkpoints of earlier runs.
        copies = self._job.features[Uploads].copies
        assert copies is not None
        if not await copies.copy_newest():
            raise ObjectStoreError(
                f"step {local[0].step} is only in {self._directory}, and could not be uploaded to "
                f"{store.name}: see the warning above"
            )
        return local[0].step

    def _open(self, owner: str) -> DurableStore:
        access = BucketAccess.of(self._job.spec.config)
        return open_store(str(self._directory), access, self._job.launch, owner)

    def _use(self, store: DurableStore) -> None:
        for feature in self._job.features:
            feature.on_direct_uploads(store)

    # ------------------------------------------------------------------ reports

    def on_notice(self, event: Event, node: int) -> None:
        """Take the size and the duration of a node's upload."""
        if isinstance(event, WrittenEvent):
            self._written[node] = event.data

    def on_published(self, key: VersionKey) -> None:
        """A published checkpoint is an upload too."""
        if self.store is not None:
            self._record(self.store, key[1])
            self._loop.call_soon_threadsafe(partial(self._log_upload, self.store.name, *key))

    def _record(self, store: DurableStore, step: int) -> None:
        self.uploaded_step = step
        # A full disk must not fail a checkpoint that does not need it.
        with suppress(RunDirectoryError):
            folder = self._job.directories.store.follow_claim()
            write_in_bucket(folder, InBucket(store.name, step))

    def _log_upload(self, place: str, fence: int, step: int) -> None:
        parts = {
            node: one
            for node, one in sorted(self._written.items())
            if one.version is not None and one.version.step == step
        }
        event = CopiedEvent(
            fence=fence,
            step=step,
            place=place,
            bytes=sum(one.nbytes for one in parts.values()),
            node_bytes=tuple((node, one.nbytes) for node, one in parts.items()),
            took_s=max((one.seconds for one in parts.values()), default=0.0),
            behind_s=0.0,
        )
        self._job.log.write(event)
