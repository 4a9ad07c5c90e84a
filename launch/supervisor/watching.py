"""The supervisor of a job that is only watched (``preset=watch``).

It ends when its agents do, as torchrun ends with its ranks.  The coordinator and every other helper
may fail or stay unreachable: then the supervisor says that the job is no longer watched.
"""

from __future__ import annotations

import asyncio
import math
import signal
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from itertools import chain

from ftrain.comms.host.process import stat_fields
from ftrain.comms.protocol.messages import JoinAnswer, NodeGone, StopRequest
from ftrain.comms.transport.channel import Channel
from ftrain.launch.common.coordination.leader_address import coordinates_here
from ftrain.launch.common.output.notifications import Run, notification, post
from ftrain.launch.common.processes.exits import all_children
from ftrain.launch.common.processes.heartbeat import HeartbeatMonitor
from ftrain.launch.common.run_files.user_requests import USER_STOP
from ftrain.launch.common.validation.joining import JobBucket
from ftrain.launch.supervisor.job import JobSupervisor, Outage
from ftrain.launch.supervisor.processes import Service, wait_until
from ftrain.launch.supervisor.scheduler_job import RecordedEnd
from ftrain.recovery.protocol.membership.records import EXIT_FAILED, EXIT_FORCED

# The coordinator's last line gets this long to arrive, after the agents have exited.
_LAST_LINE_S = 5.0
_POLL_S = 0.5
_COORDINATOR_RETRY_S = 30.0
# The supervisor replaces a coordinator after two leases, so this much longer is an outage.
_OUTAGE_LEASES = 4


class WatchingSupervisor(JobSupervisor):
    """Passes signals on to the ranks, and ends the job for no other reason than their end."""

    _unwatched = False  # the user has been told so
    _stopping = False
    _outlasts_job = False  # the job has ended well, and this host's ranks decide its exit code

    def _start_nodes(self) -> None:
        super()._start_nodes()
        self._processes.spawn(self._report_outages())

    # ------------------------------------------------------------------ agents and signals

    def _agent_heartbeat(self) -> Callable[[], HeartbeatMonitor]:
        """An agent that is stopped or slow is left alone, because its ranks would die with it."""
        return partial(HeartbeatMonitor, math.inf, 1)

    async def _run_agent(self, service: Service, node: int) -> None:
        arguments = ["--job", str(self._job_path), "--node", str(node), "--incarnation"]
        while True:
            incarnation = self._next_incarnation()
            if (child := await service.run([*arguments, str(incarnation)])) is None:
                return
            code = child.popen.returncode
            if self._outlasts_job:
                return
            if code:
                self._send(NodeGone(node, incarnation, child.ended))
            # A new agent can only take part in a restart.
            may_restart = self._job.config.launch.max_restarts and not self._stopping
            if code >= 0 or not may_restart or service.schedule_restart():
                break
        self._agent_codes.append(EXIT_FAILED if code else 0)
        if len(self._agent_codes) < len(self._agents):
            return
        await wait_until(lambda: self._processes.finished or not self._channel, _LAST_LINE_S)
        if not self._processes.finished:
            how = "ended with a failure or a signal" if any(self._agent_codes) else "finished"
            kind = "error" if any(self._agent_codes) else "info"
            self._console.line(f"ftrain: this host's ranks have {how}", kind)
            self._giving_up = True
            self._processes.finish(max(self._agent_codes))

    def _end_with_job(self, code: int) -> None:
        """The job may have ended well without a silent node, whose ranks are left alone."""
        if code or not any(status != 0 for status in self._rank_statuses()):
            self._processes.finish(code)
        elif not self._outlasts_job:
            self._outlasts_job = True
            self._processes.spawn(self._await_ranks())

    async def _await_ranks(self) -> None:
        """An agent that works exits with its ranks' result.  A frozen one has not reaped them."""
        children = [agent.child for agent in self._agents if agent.child and agent.alive]

        def have_exited() -> bool:
            return all(child.ended for child in children)

        await wait_until(have_exited, _LAST_LINE_S)
        if None in self._rank_statuses():
            self._console.line("ftrain: waiting for the ranks that still run on this host")
            while None in self._rank_statuses():
                await asyncio.sleep(_POLL_S)
            await wait_until(have_exited, _LAST_LINE_S)
        codes = [child.popen.returncode for child in children]
        if any(codes) or any(self._rank_statuses()) or self._stopping:
            self._processes.fail("this host's ranks have ended with a failure or a signal")
        self._processes.finish(0)

    def _rank_statuses(self) -> list[int | None]:
        """The wait status of each rank that its agent has not reaped; None for one that runs."""
        agents = [agent.child.pid for agent in self._agents if agent.child and agent.alive]
        statuses: list[int | None] = []
        for pid in chain.from_iterable(map(all_children, agents)):
            with suppress(OSError):  # it was reaped meanwhile
                fields = stat_fields(pid)
                if int(fields[3]) == pid:  # unlike the agent's helpers, it leads a session
                    statuses.append(int(fields[49]) if fields[0] == "Z" else None)
        return statuses

    def _stop(self, number: signal.Signals) -> None:
        if self._processes.finished:
            self._exit_by_s = 0.0
        elif not any(agent.alive for agent in self._agents):
            self._processes.fail(f"{number.name}: nothing runs here")
        elif not self._stopping:
            # The other hosts could not restart without this one's coordinator.
            if self._job.election is None and coordinates_here(self._job):
                self._send(StopRequest(number.name))
            self._forward(number, number.name)
        elif number == signal.SIGINT:
            self._console.line("ftrain: forced to stop", "warning")
            self._processes.finish(EXIT_FORCED)

    def _stop_by_user(self) -> None:
        if self._scheduled.stopped_by_user or self._processes.finished:
            return
        self._scheduled.stopped_by_user = True
        self._send(StopRequest(USER_STOP))  # the coordinator tells the other hosts
        if not self._agents:
            self._processes.fail(f"{USER_STOP}: this host leaves before it has joined a job")
        elif not self._stopping:
            self._forward(signal.SIGTERM, USER_STOP)

    def _forward(self, number: signal.Signals, cause: str) -> None:
        self._stopping = True
        grace_s = self._job.config.launch.stop_grace_s
        self._console.line(
            f"ftrain: {cause}: the ranks get {number.name}, and SIGKILL after {grace_s:g} s"
        )
        for agent in self._agents:
            if agent.child is not None:
                agent.child.kill(number)
        self._processes.spawn(self._limit_stop(grace_s + 2 * _LAST_LINE_S))

    async def _limit_stop(self, limit_s: float) -> None:
        await asyncio.sleep(limit_s)
        self._processes.fail(f"the ranks or their agent have not ended within {limit_s:g} s")

    # ------------------------------------------------------------------ the coordinator

    async def _contained(self, work: Callable[[], Coroutine[None, None, None]]) -> None:
        """Run ``work``, and again after a while if it ends or fails before the launch does."""
        while not self._processes.finished:
            try:
                await work()
            except Exception as error:  # no helper's bug may end the ranks
                self._lose_coordinator(f"internal error: {error!r}")
            await wait_until(lambda: self._processes.finished, _COORDINATOR_RETRY_S)

    async def _run_coordinator(self, fd: int) -> None:
        await self._contained(partial(super()._run_coordinator, fd))

    async def _follow_coordinator(self) -> None:
        await self._contained(super()._follow_coordinator)

    def _lose_coordinator(self, why: str, code: int = EXIT_FAILED) -> None:
        if self._served and self._agents:
            self._say_unwatched(why)
        else:  # no rank has started, and none can
            super()._lose_coordinator(why, code)

    def _waited_enough(self, outage: Outage, now_s: float) -> bool:
        return not self._agents and super()._waited_enough(outage, now_s)

    def _recorded_end(self) -> RecordedEnd | None:
        """Another host's end says nothing about the ranks that run here."""
        end = super()._recorded_end()
        return None if self._agents else end

    async def _join(self, answer: JoinAnswer, bucket: JobBucket | None, channel: Channel) -> None:
        if not self._agents:
            await super()._join(answer, bucket, channel)
        elif answer.refused:
            self._say_unwatched(answer.refused)

    async def _report_outages(self) -> None:
        loop = asyncio.get_running_loop()
        limit_s = _OUTAGE_LEASES * self._job.config.detection.node_lease_s
        connected_s = loop.time()
        while True:
            await asyncio.sleep(_POLL_S)
            if self._channel is None and self._served and loop.time() - connected_s > limit_s:
                self._say_unwatched(f"the coordinator has not answered for {limit_s:g} s")
            elif self._channel is not None or not self._served:
                if self._unwatched and loop.time() - connected_s > 2 * _POLL_S:
                    self._unwatched = False
                    self._console.line("ftrain: the job is watched again")
                connected_s = loop.time()

    def _say_unwatched(self, why: str) -> None:
        if self._unwatched or self._processes.finished:
            return
        self._unwatched = True
        text = f"this host's ranks run on, but are no longer watched: {why}"
        self._console.line(f"ftrain: {text}", "warning")
        post(notification(Run.of(self._job), "not_watched", text))
