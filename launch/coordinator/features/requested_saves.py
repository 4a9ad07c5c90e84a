"""Serves a ``SaveRequest``: has a checkpoint written and uploaded, and tells the sender."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from ftrain.checkpoint.remote.filesystems import place_name
from ftrain.comms.protocol.messages import Notice, VersionId
from ftrain.launch.common.checkpoints.save_messages import SaveAnswer, SaveOrder, SaveRequest
from ftrain.launch.coordinator.features.base import JobContext, JobFeature
from ftrain.launch.coordinator.features.save_requests import takes_snapshots
from ftrain.launch.coordinator.features.uploads import Uploads
from ftrain.recovery.protocol.membership.transitions import Phase

_POLL_S = 0.1
_NO_PYTHON = "ftrain.launch.worker.execute"

_Progress = tuple[str, bool | None]  # the text and the result of a SaveAnswer


@dataclass(slots=True)
class _Save:
    request: SaveRequest
    reply: Callable[[SaveAnswer], None]
    told: str = ""
    target: VersionId | None = None  # the oldest checkpoint that fulfils the request
    written: VersionId | None = None
    upload_failures: int = 0  # of the job, when the checkpoint was written


class RequestedSaves(JobFeature):
    """Follows each request to its result.  If the job ends first, the end is the answer."""

    def __init__(self, job: JobContext) -> None:
        super().__init__(job)
        self._open: list[_Save] = []
        self._requested = asyncio.Event()

    def save_requested(self, request: SaveRequest, reply: Callable[[SaveAnswer], None]) -> None:
        """Open a request.  Those that come together share one checkpoint."""
        if all(save.request.cause != request.cause for save in self._open):
            text = f"ftrain: a checkpoint is requested ({request.cause})"
            self._job.log.announce(Notice("info", text, {}))
        self._open.append(_Save(request, reply))
        self._requested.set()

    async def run(self) -> None:
        """Follow the requests until cancelled."""
        while True:
            await self._requested.wait()
            await asyncio.sleep(_POLL_S)
            self.follow()
            if not self._open:
                self._requested.clear()

    def follow(self) -> None:
        """Take the next step of each request, and answer if there is news."""
        for save in list(self._open):
            text, saved = self._advance(save)
            if saved is not None:
                self._open.remove(save)
            if text != save.told:
                save.told = text
                text = self._job.log.steps.convert(text)
                save.reply(SaveAnswer(save.request.request_id, text, saved))

    def _advance(self, save: _Save) -> _Progress:
        spec = self._job.spec
        machine = self._job.machine
        if not spec.config.checkpoint.enabled:
            return "nothing can be saved, because the job runs with checkpoint=off", False
        if machine.counted_step >= 0 or spec.argv[0] == _NO_PYTHON:
            return "nothing can be saved: the script has no Session and no attached trainer", False
        durable = machine.hard.durable
        if save.written is None and save.target and durable and durable >= save.target:
            save.written = durable
            save.upload_failures = self._upload_failures()
        if machine.hard.ending or machine.phase is Phase.FINISHED:
            return "the job is ending: waiting for its last checkpoint", None
        if save.written is None:
            return self._write(save)
        return self._upload(save, save.written)

    def _write(self, save: _Save) -> _Progress:
        job = self._job
        machine = job.machine
        reports = machine.member_reports()
        # A new coordinator knows the phase before it has heard which step the ranks are at.
        if machine.phase is not Phase.RUNNING or len(reports) < len(machine.members):
            return "waiting for the ranks to train", None
        if save.target is None or save.target.epoch != machine.hard.epoch:
            step = max(report.step_max for report in reports)
            save.target = VersionId(machine.hard.epoch, step)
            self._order(save.target)
        elif takes_snapshots(job) and (error := machine.failed_request):
            return f"no checkpoint could be written: {error}", False
        return f"waiting for a checkpoint of step {save.target.step} or later", None

    def _order(self, target: VersionId) -> None:
        job = self._job
        durable = job.machine.hard.durable
        if durable is not None and durable >= target:
            return
        if takes_snapshots(job):
            job.input(job.machine.request_step, target.step)
            return
        for node in job.machine.members:
            job.send(node, SaveOrder(target.step))

    def _upload(self, save: _Save, written: VersionId) -> _Progress:
        job = self._job
        config = job.spec.config.checkpoint
        on_disk = f"step {written.step} is saved in {config.dir}"
        if not config.remote:
            return on_disk, True
        place = place_name(config.remote)
        copied = job.state.observed.current.copied
        if copied is not None and VersionId(copied.fence, copied.step) >= written:
            return f"step {copied.step} is saved in {place}", True
        if self._upload_failures() > save.upload_failures:
            return f"{on_disk}, but its upload to {place} has failed: see the job's output", False
        if (copies := job.features[Uploads].copies) is not None:
            copies.retry()
        return f"waiting for the upload of step {written.step} to {place}", None

    def _upload_failures(self) -> int:
        copies = self._job.features[Uploads].copies
        return 0 if copies is None else copies.failures.total()
