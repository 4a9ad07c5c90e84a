"""Keeps the run's records in ``checkpoint.remote``, and on hosts with directories of their own."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress

from ftrain.checkpoint.storage.claim import Claim
from ftrain.comms.errors import FtrainError
from ftrain.comms.protocol.messages import Formation, Notice
from ftrain.launch.common.object_store.remote_copies import store_client
from ftrain.launch.common.records.bucket import BucketRecords
from ftrain.launch.common.records.catalog import is_relayed
from ftrain.launch.common.records.files import RecordFiles
from ftrain.launch.common.records.relay import RecordsReply
from ftrain.launch.common.validation.joining import is_spread
from ftrain.launch.coordinator.features.base import JobContext, JobFeature, MessageHandlers
from ftrain.launch.coordinator.features.uploads import Uploads
from ftrain.launch.coordinator.record_relay import RecordRelay

_LOOK_S = 2.0
_ROUTINE_S = 30.0  # between uploads of the records that every step changes, and after a failure
_COLLECT_S = 2.0
_START_S = 20.0
_UPLOAD_S = 10.0  # a checkpoint is worth more than its records, so it waits no longer


class RunRecords(JobFeature):
    """Does nothing without an object store.  The supervisor uploads once more after the end."""

    def __init__(self, job: JobContext) -> None:
        super().__init__(job)
        self._bucket: BucketRecords | None = None
        self._relay: RecordRelay | None = None
        self._is_failing = False
        config = job.spec.config.checkpoint
        if not (config.remote and config.enabled):
            return
        uploads = job.features[Uploads]
        run_dir = job.directories.run_dir
        checkpoints = Claim(job.directories.checkpoint_dir, job.launch).path
        warn = job.log.announce_warning
        # The uploads' own process may be busy with a checkpoint for minutes.
        self._client = store_client(
            config, lambda text: None, low_priority=False, owner=uploads.owner
        )
        self._bucket = BucketRecords(self._client, run_dir, checkpoints, warn)
        if uploads.copies is not None:
            uploads.copies.before_manifest = self.upload
        if is_spread(job.spec):
            files = RecordFiles(run_dir, checkpoints, is_relayed)
            self._relay = RecordRelay(files, job.launch, job.agents.send, warn)

    # ------------------------------------------------------------------ the object store

    async def upload(self) -> None:
        """Put all hosts' records into the store, before a manifest.  A failure is a warning."""
        if self._bucket is None or not self._may_upload:
            return
        await self.collect()
        problem = await self._bucket.upload_within(_UPLOAD_S)
        if problem and not self._is_failing:
            self._job.log.announce_warning(
                "the run's records could not be uploaded, so new machines may lack its newest"
                f" tracker runs and skipped batches: {problem}"
            )
        self._is_failing = bool(problem)

    @property
    def _may_upload(self) -> bool:
        term = self._job.term
        return not self._job.directories.claims.lost and (term is None or term.may_act())

    async def run(self) -> None:
        """Upload what changes between checkpoints, until cancelled."""
        if self._bucket is None:
            return
        routine_s = time.monotonic() + _ROUTINE_S
        pause_s = _LOOK_S
        try:
            while True:
                await asyncio.sleep(pause_s)
                if is_routine := time.monotonic() >= routine_s:
                    routine_s = time.monotonic() + _ROUTINE_S
                pause_s = _ROUTINE_S
                with suppress(FtrainError):  # the next checkpoint reports it, if it lasts
                    if self._may_upload:
                        await self._bucket.upload(urgent_only=not is_routine)
                    pause_s = _LOOK_S
        finally:
            await self._client.close()

    def on_formation(self, formation: Formation) -> None:
        """Say what stays behind, in a launch of a run that has uploaded nothing yet."""
        job = self._job
        if self._bucket is None or formation.restarts or job.machine.hard.new_starts:
            return
        if job.state.observed.current.copied is None and not self._has_downloaded(formation):
            text = (
                f"ftrain: {self._client.name} gets the run's checkpoints"
                " and records, and a trainer's best step. Logs, events, caches and the script's own"
                " files stay behind, including TensorBoard's files, the final model and a trainer's"
                " checkpoints"
            )
            job.log.announce(Notice("info", text, {}))

    def _has_downloaded(self, formation: Formation) -> bool:
        return formation.restore.version is not None and len(self._job.log.run_summary.launches) < 2

    # ------------------------------------------------------------------ the other hosts

    def messages(self) -> MessageHandlers:
        """The agents answer the relay's offers."""
        return {RecordsReply: self._relay.hear} if self._relay is not None else {}

    def on_start(self) -> None:
        """Start the relay."""
        if self._relay is not None:
            self._job.spawn(self._relay.run())

    def on_agent(self, node: int) -> None:
        """A new agent may have no records at all."""
        if self._relay is not None:
            self._relay.connected(node)

    async def collect(self) -> None:
        """Fetch what the ranks have written on other hosts."""
        job = self._job
        if self._relay is not None:
            await self._relay.exchange(lambda: job.agents.nodes & job.machine.members, _COLLECT_S)

    async def amend_formation(self, formation: Formation) -> Formation:
        """Hold the generation back until all of its nodes have the same records."""
        if self._relay is None:
            return formation
        nodes = [place.node for place in formation.places]
        # The first round collects, and the second one passes that on.
        for _ in range(2):
            if late := await self._relay.exchange(lambda: nodes, _START_S):
                self._job.log.announce_warning(
                    f"node {late[0]} has not taken the run's records within {_START_S:g} s, and"
                    " starts with those that it has: check its disk"
                )
                break
        return formation
