"""A launch's side of ``ftrain save`` and ``ftrain stop``.

Every host that sees a stop obeys it, so that it works without a coordinator too.  The host that the
request names passes a save on to the coordinator, and answers.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from pathlib import Path

from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import FtrainError
from ftrain.comms.files.background import off_loop
from ftrain.comms.job import JobSpec, is_current
from ftrain.comms.transport.channel import Channel
from ftrain.launch.common.checkpoints.checkpoint_location import is_address, open_place, place_text
from ftrain.launch.common.checkpoints.save_messages import SaveAnswer, SaveRequest
from ftrain.launch.common.run_files.user_requests import (
    POLL_S,
    Inbox,
    Reply,
    UserAnswer,
    UserRequest,
)
from ftrain.launch.supervisor.scheduler_job import RecordedEnd, RunEndedError, SchedulerJob
from ftrain.recovery.protocol.membership.records import EXIT_SAVED, EXIT_STOPPED

_LISTINGS_PER_S_MAX = 100  # of a whole job, on its shared file system
_POLL_S_MAX = 5.0
_STORE_POLL_S = 1.0
_STORE_ANSWER_S = 30.0
_NOT_JOINED = "stopped before the start; hosts that don't share this directory were not told"
_STOPPING = "waiting for the job to save and stop"
_SIGNALLING = "the ranks get SIGTERM. The job is only watched, so ftrain saves nothing"


async def user_requests(directory: Path, hosts: int = 1) -> AsyncIterator[tuple[str, UserRequest]]:
    """Yield each request with its id, again and again while its command runs."""
    inbox = Inbox(directory)
    period_s = min(max(POLL_S, hosts / _LISTINGS_PER_S_MAX), _POLL_S_MAX)
    closed = threading.Event()

    def next_requests() -> dict[str, UserRequest]:
        """One thread polls until there is a request, since starting one costs more than a look."""
        while not (requests := inbox.read()) and not closed.wait(period_s):
            pass
        return requests

    try:
        while True:
            try:
                requests = await off_loop(next_requests)
            except RuntimeError:  # no thread can be started now, which must not end the job
                requests = {}
            for item in requests.items():
                yield item
            await asyncio.sleep(period_s)
    finally:
        closed.set()


def rendezvous_check(run_dir: Path, scheduled: SchedulerJob) -> Callable[[], None]:
    """For a host that waits for the others: a call that raises :class:`RunEndedError` if the run
    has ended, or the user stops it."""
    inbox = Inbox(run_dir)

    def check() -> None:
        scheduled.raise_if_ended()
        for request_id, request in inbox.read().items():
            # A request that names a host is for a running job, which may not be this launch's.
            if request.action == "stop" and request.node is None:
                scheduled.stopped_by_user = True
                code = scheduled.exit_code(EXIT_SAVED, repeats=False)
                end = RecordedEnd(code, "", "", by_user=True)
                problems: list[str] = []
                asyncio.run(scheduled.record(end, problems.append))
                text = "; ".join([_NOT_JOINED, *problems])
                Reply(run_dir, request_id).end(UserAnswer(text, not problems, exits=True))
                raise RunEndedError(end)

    return check


class UserCommands:
    """Serves the requests for a job's supervisor, from :meth:`start` until :meth:`finish`.

    Attributes:
        end_text: how the job has ended, as this host has told its user.
        saved_step: the stored step of the job's last checkpoint, if its coordinator has named one.
        has_lost_steps: the job has direct uploads, and can only resume from an older checkpoint.
    """

    def __init__(
        self, job: JobSpec, job_path: Path, scheduled: SchedulerJob, stop: Callable[[], None]
    ) -> None:
        self.end_text = ""
        self.saved_step: int | None = None
        self.has_lost_steps = False
        self._job = job
        self._job_path = job_path
        self._scheduled = scheduled
        self._stop = stop
        self._channel: Channel | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._taken: set[str] = set()
        self._saves: dict[str, Reply] = {}
        self._stops: list[Reply] = []

    def start(self) -> None:
        """Begin to watch the run directory.  That goes on during the last upload."""
        self._tasks.append(asyncio.create_task(self._watch()))

    def connected(self, channel: Channel) -> None:
        """Repeat the open requests, because this may be another coordinator."""
        self._channel = channel
        for request_id in self._saves:
            self._request_save(request_id)

    def hear(self, answer: SaveAnswer) -> None:
        """Pass the coordinator's answer on to the command."""
        if (reply := self._saves.get(answer.request_id)) is None:
            return
        if answer.saved is None:
            reply.tell(answer.text)
            return
        del self._saves[answer.request_id]
        ending = off_loop(reply.end, UserAnswer(answer.text, answer.saved))
        self._tasks.append(asyncio.create_task(ending))

    async def finish(self, code: int, launch: str, *, uploads_elsewhere: bool) -> None:
        """This host has done its part of the last upload: answer with the job's end."""
        watching, *answering = self._tasks
        watching.cancel()
        await asyncio.gather(watching, *answering, return_exceptions=True)
        if not (self._stops or self._saves):
            return
        problems: list[str] = []
        if self._stops:
            # The request may have come after the supervisor has recorded the end.
            own_code = self._scheduled.exit_code(code, repeats=False)
            end = RecordedEnd(own_code, self._job.run_id, launch)
            await self._scheduled.record(end, problems.append)
        parts = [self.end_text.removeprefix("ftrain: ") or f"the job has ended with code {code}"]
        # A watched job exits with 1 after a signal, as torchrun does.
        is_stopped = self._job.config.launch.watch or code in (0, EXIT_SAVED, EXIT_STOPPED)
        succeeded = is_stopped and not (problems or self.has_lost_steps)
        if succeeded and self._job.config.checkpoint.remote:
            upload, succeeded = await self._last_upload(wait=uploads_elsewhere)
            parts.append(upload)
        text = "; ".join(filter(None, [*parts, *problems]))
        for reply in self._stops:
            await off_loop(reply.end, UserAnswer(text, succeeded, exits=True))
        saved = succeeded and self.saved_step is not None
        for reply in self._saves.values():
            await off_loop(reply.end, UserAnswer(text, saved))

    async def _watch(self) -> None:
        job = self._job
        run_dir = Path(job.run_dir)
        async for request_id, request in user_requests(run_dir, job.all_nodes):
            # Another job may have taken the directory over.
            if request_id in self._taken or not await off_loop(is_current, job, self._job_path):
                continue
            if request.action == "stop":
                self._stop()
            if request.node not in (None, job.config.launch.node_rank):
                continue
            self._taken.add(request_id)
            reply = Reply(run_dir, request_id)
            if request.action == "stop":
                self._stops.append(reply)
                reply.tell(_SIGNALLING if job.config.launch.watch else _STOPPING)
            else:
                self._saves[request_id] = reply
                reply.tell("waiting for the coordinator")
                self._request_save(request_id)

    def _request_save(self, request_id: str) -> None:
        if self._channel is not None and not self._channel.closed:
            with suppress(FtrainError):  # it is sent again on the next connection
                self._channel.post(SaveRequest("ftrain save", request_id))

    async def _last_upload(self, *, wait: bool) -> tuple[str, bool]:
        """Ask the store itself, because another host may lead the upload."""
        config = self._job.config.checkpoint
        place = place_text(config.remote)
        deadline_s = time.monotonic() + (config.remote_end_s if wait else 0.0)
        while True:
            try:
                saved, uploaded = await asyncio.wait_for(off_loop(self._steps), _STORE_ANSWER_S)
            except (FtrainError, OSError) as error:
                return f"the upload to {place} is not confirmed: {str(error) or 'no answer'}", False
            if uploaded >= saved:
                return (f"the last checkpoint is in {place}" if uploaded >= 0 else ""), True
            if config.remote_end_s <= 0:
                return "the last checkpoint is not uploaded (checkpoint.remote_end_s=0)", True
            if time.monotonic() >= deadline_s:
                return f"the last checkpoint has not reached {place}: keep {config.dir}", False
            await asyncio.sleep(_STORE_POLL_S)

    def _steps(self) -> tuple[int, int]:
        """The steps of the job's last checkpoint and of the newest upload; -1 if there is none."""
        config = self._job.config.checkpoint
        saved = self.saved_step
        if saved is None:
            on_disk = DurableStore(Path(config.dir)).versions()
            saved = on_disk[0].step if on_disk else -1
        uri = (
            config.remote if is_address(config.remote) else Path(config.remote).absolute().as_uri()
        )
        with open_place(uri, patient=False) as store:
            uploads = store.survey().versions
        return saved, uploads[0].step if uploads else -1
