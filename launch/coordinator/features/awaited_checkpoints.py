"""Has the snapshot checkpointed that the ranks have named, and tells them how that has ended."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress

from ftrain.comms.errors import FtrainError
from ftrain.comms.files.background import off_loop
from ftrain.comms.protocol.messages import VersionId
from ftrain.launch.common.checkpoints.save_messages import AwaitedAnswer
from ftrain.launch.common.run_files.events import Event, SaveEvent
from ftrain.launch.coordinator.features.base import JobContext, JobFeature
from ftrain.launch.coordinator.features.direct_uploads import DirectUploads
from ftrain.recovery.protocol.membership.effects import EndJob
from ftrain.recovery.protocol.membership.records import EXIT_SAVED
from ftrain.recovery.protocol.membership.transitions import Phase

_POLL_S = 0.02
# A snapshot that all ranks have begun is committed by then, unless one of them got no slot.
_COMMIT_S_MAX = 60.0
_LISTING_S = 5.0
_WITH_RANKS = (Phase.RECOVERING, Phase.STARTING, Phase.RUNNING, Phase.PAUSING)


class AwaitedCheckpoints(JobFeature):
    """Follows the newest request.  Its ranks take no later snapshot until they have the answer."""

    def __init__(self, job: JobContext) -> None:
        super().__init__(job)
        self._generation = 0  # in which the request was made
        self._step = -1
        self._answer: AwaitedAnswer | None = None
        self._uncommitted_s = 0.0
        self._is_open = asyncio.Event()

    def on_notice(self, event: Event, node: int) -> None:
        """Take a node's request.  Each node makes it, and a late one gets the answer at once."""
        if not (isinstance(event, SaveEvent) and event.data.epoch):
            return
        job = self._job
        snapshot = VersionId(event.data.epoch, event.data.step - 1)
        request = job.machine.hard.epoch, snapshot.step
        known = self._generation, self._step
        # A slow node's request for an earlier step must not displace the open one.
        if request > known or (request < known and not self._is_open.is_set()):
            self._generation, self._step = request
            self._answer = None
            self._uncommitted_s = 0.0
            self._is_open.set()
            job.input(job.machine.keep_snapshot, snapshot)
        else:
            self.on_agent(node)

    def on_agent(self, node: int) -> None:
        """Repeat the answer, which may have been lost with a connection or with a coordinator."""
        hard = self._job.machine.hard
        if self._answer is not None and self._generation == hard.epoch:
            self._job.send(node, self._answer)
        if hard.durable is not None:
            self._job.send(node, AwaitedAnswer(hard.durable.step, saved=True))

    async def run(self) -> None:
        """Follow the requests until cancelled."""
        while True:
            await self._is_open.wait()
            began_s = time.monotonic()
            await asyncio.sleep(_POLL_S)
            self.look(time.monotonic() - began_s)

    def look(self, elapsed_s: float) -> None:
        """Answer the open request, if its checkpoint is written or will not be."""
        machine = self._job.machine
        if not self._is_open.is_set():
            return
        # Without an answer, the snapshot stays the newest, and the next generation asks again.
        if machine.hard.epoch != self._generation or machine.phase not in _WITH_RANKS:
            self._step = -1
            self._is_open.clear()
            return
        self._uncommitted_s += elapsed_s * self._lacks_commit()
        if machine.awaited_snapshot is not None and self._uncommitted_s < _COMMIT_S_MAX:
            return
        saved = machine.hard.durable
        self._answer = AwaitedAnswer(self._step, saved is not None and saved.step == self._step)
        self._is_open.clear()
        for node in machine.members:
            self._job.send(node, self._answer)

    async def amend_end(self, end: EndJob) -> EndJob:
        """Warn if the bucket lacks the trainer's best step, while its files may still be here."""
        store = self._job.features[DirectUploads].store
        if store is None or end.exit_code not in (0, EXIT_SAVED):
            return end
        with suppress(FtrainError, TimeoutError):  # the job's end tells of a store that fails
            survey, _ = await asyncio.wait_for(off_loop(store.listing), _LISTING_S)
            newest = survey.versions[0] if survey.versions else None
            if newest and newest.best_step is not None and survey.best_of(newest) is None:
                self._job.log.announce_warning(
                    f"the trainer's best model, of step {newest.best_step}, is not in "
                    f"{store.name}: if a machine still has the trainer's checkpoint, copy it"
                )
        return end

    def _lacks_commit(self) -> bool:
        reports = self._job.machine.member_reports()
        if not all(one.kept_min >= self._step > one.phases.began_step for one in reports):
            return False
        return any(one.committed is None or one.committed.step < self._step for one in reports)
