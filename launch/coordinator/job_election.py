"""A job's coordinator with ``store=etcd``: every host runs one, and the elected one serves.

A process serves one term at most.  The supervisor then starts a new one, so no thread or connection
of a former leader survives into a later term.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import sys
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeVar

from ftrain.comms.errors import LeadershipLostError, ObjectStoreError, UsageError
from ftrain.comms.fleet.leader_file import read_leader
from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.messages import NodeState, Notice
from ftrain.comms.store.base import CoordinatorStore, Leader, Term
from ftrain.launch.common.coordination.fleet_job import END_SIGNAL
from ftrain.launch.common.coordination.job_store import (
    StoredJob,
    decode_job,
    open_job_store,
    settings_digest,
)
from ftrain.launch.common.coordination.leader_address import set_leader
from ftrain.launch.coordinator.agent_channels import AgentChannels
from ftrain.launch.coordinator.election import ElectionCandidate
from ftrain.launch.coordinator.state import RecoveryState
from ftrain.launch.coordinator.takeover import announce_to_missing, probe_host
from ftrain.recovery.protocol.membership.leadership import HostProbe
from ftrain.recovery.protocol.membership.membership import Membership
from ftrain.recovery.protocol.membership.records import MembershipHard
from ftrain.recovery.protocol.membership.transitions import Phase

_T = TypeVar("_T")
_POLL_S = 0.05
_SAVE_RETRY_S = 0.2
_REACH_POLL_S = 0.5


class JobTerm:
    """What the job's coordinator needs of its term as leader."""

    def __init__(
        self, job: JobSpec, term: Term, stored: StoredJob, warn: Callable[[str], None]
    ) -> None:
        self.number = term.number
        assert job.election is not None
        self._leader, self._predecessor = Leader(job.election.address, term.number), stored.leader
        here = job.config.launch.node_rank
        self.stored = replace(stored, leader=here)  # the rest is from the earlier leaders
        self.joined(here, job.election.supervisor)
        self._job, self._term, self._warn = job, term, warn
        self._save_failing = False
        self._disk_work: set[asyncio.Future[Any]] = set()

    def may_act(self) -> bool:
        """Whether the lease is certainly valid and etcd takes this leader's state."""
        return self._term.assured_s() > 0 and not self._save_failing

    @property
    def notice(self) -> Notice:
        """Tells the user who leads."""
        node = self._job.config.launch.node_rank
        verb = "takes over as" if self.stored.has_begun else "runs"
        text = f"ftrain: node {node} {verb} the coordinator (term {self.number})"
        return Notice("info", text, {"leader": node, "term": self.number})

    def merge_recovery(self, local: RecoveryState) -> RecoveryState:
        """Returns the run directory's recovery state with what etcd knows in addition."""
        hard = self.stored.hard
        published = max(filter(None, (self.stored.published, local.published)), default=None)
        skips = local.skips.union(hard.replay.skips if hard else ())
        rewinds = max(local.rewinds, hard.replay.rewinds if hard else (), key=len)
        return local.updated(
            withdrawn=self.stored.withdrawn, published=published, skips=skips, rewinds=rewinds
        )

    def take_over(self, local: MembershipHard | None) -> MembershipHard | None:
        """Chooses etcd's membership state or the run directory's, which may know other launches."""
        hard = self.stored.hard
        if self.stored.has_begun or local is None:
            return hard
        return hard if hard is not None and hard.epoch >= local.epoch else local

    def save(self, hard: MembershipHard, recovery: RecoveryState) -> None:
        """Block until etcd has the state; raises :class:`LeadershipLostError`."""
        state = replace(
            self.stored, hard=hard, withdrawn=recovery.withdrawn, published=recovery.published
        ).encode()
        while True:
            try:
                self._term.save(state)
            except ObjectStoreError as error:
                self._save_failing = True
                self._warn(f"no checkpoint or restart until etcd takes the job's state: {error}")
                self._term.lost.wait(_SAVE_RETRY_S)
            else:
                self._save_failing = False
                return

    async def in_thread(self, call: Callable[..., _T], *arguments: object) -> _T:
        """Change the checkpoint directory, beginning only while :meth:`may_act` holds."""
        while not self.may_act():
            await asyncio.sleep(_POLL_S)
        work = asyncio.ensure_future(asyncio.to_thread(call, *arguments))
        self._disk_work.add(work)
        work.add_done_callback(self._disk_work.discard)
        return await asyncio.shield(work)

    async def finish_disk_work(self) -> None:
        """Await disk work before resigning, so that two leaders never publish at once."""
        await asyncio.gather(*self._disk_work, return_exceptions=True)

    def joined(self, node: int, supervisor: str) -> None:
        """Store a host's address with the next save, which comes before the host gets ranks."""
        self.stored = replace(self.stored, supervisors=self.stored.supervisors | {node: supervisor})

    async def announce(self, agents: AgentChannels) -> None:
        """Tell the hosts that do not find this leader in etcd."""
        await announce_to_missing(self._job, self._leader, self.stored.supervisors, agents.nodes)

    async def contact_predecessor(self, tick_s: float, hear: Callable[[HostProbe], None]) -> None:
        """Find out whether the former leader's host is alive."""
        config, node = self._job.config, self._predecessor
        lease_s, ticks = config.detection.node_lease_s, round(config.store.lease_s / tick_s)
        if address := self.stored.supervisors.get(node):
            await probe_host(address, lease_s, lambda alive: hear(HostProbe(node, alive, ticks)))

    async def watch_reach(self, machine: Membership, agents: AgentChannels) -> None:
        """Raises :class:`LeadershipLostError` when this host seems to be the one that is cut off.

        Otherwise its supervisor, which still reaches this process, would wait for ever.
        """
        launch = self._job.config.launch
        had_peers, useful_s = False, time.monotonic()
        while True:
            await asyncio.sleep(_REACH_POLL_S)
            peers = len(agents.nodes - {launch.node_rank})
            had_peers = had_peers or peers > 1
            training = machine.phase is Phase.RUNNING and all(
                report.state is NodeState.RUNNING and report.node in agents.nodes
                for report in machine.member_reports()
            )
            if training or self.may_act():
                useful_s = time.monotonic()
            why, newest = "", read_leader(Path(self._job.coordinator))
            if newest is not None and newest.term > self.number:
                why = f"the coordinator at {newest.address} has taken over"
            elif had_peers and not peers and machine.phase is not Phase.FINISHED:
                why = "it has lost its connections to all other hosts"
            elif time.monotonic() > useful_s + launch.rejoin_timeout_s:
                why = f"the job has waited for etcd for {launch.rejoin_timeout_s:g} s"
            if why:
                self._warn(f"this host's coordinator resigns: {why}")
                raise LeadershipLostError(why)


class JobCandidate(ElectionCandidate):
    """Runs ``coordinate`` if this host wins the election."""

    subject = "job"
    outage_effect = "training goes on, but checkpoints and restarts need a leader that reaches etcd"

    def __init__(
        self,
        job: JobSpec,
        store: CoordinatorStore,
        listener: socket.socket,
        coordinate: Callable[[JobTerm], Awaitable[None]],
    ) -> None:
        assert job.election is not None
        super().__init__(store, listener, job.election.address, _print, contested=True)
        self._job, self._coordinate = job, coordinate
        self._settings = settings_digest(job)

    async def _serve(self, term: Term) -> None:
        data = await asyncio.to_thread(term.load)
        self._last_term = True
        stored = decode_job(data)
        if not stored.launch:  # the keys were deleted; reports and fences restore the generation
            stored = StoredJob(launch=str(time.time_ns()), settings=self._settings)
        if stored.settings != self._settings:
            raise UsageError(
                "this host can't lead: the job in etcd has another secret, script or settings."
                " Launch it with the same command as the other hosts"
            )
        leading = JobTerm(self._job, term, stored, self._warn)
        with contextlib.suppress(ObjectStoreError):  # every later save names this host too
            await asyncio.to_thread(term.save, leading.stored.encode())
        await self._took_office(term)
        try:
            await self._coordinate(leading)
        finally:
            await leading.finish_disk_work()

    def _read_leader(self) -> Leader | None:
        return read_leader(Path(self._job.coordinator))

    def _write_leader(self, leader: Leader) -> None:
        set_leader(self._job.coordinator, leader)


async def stand_for_election(
    job: JobSpec, listener: socket.socket, coordinate: Callable[[JobTerm], Awaitable[None]]
) -> None:
    """Return when this process's term is over, or the supervisor sends ``END_SIGNAL``."""
    assert job.election is not None
    store = open_job_store(job.config.store, job.election.name)
    work = asyncio.create_task(JobCandidate(job, store, listener, coordinate).run())
    asyncio.get_running_loop().add_signal_handler(END_SIGNAL, work.cancel)
    try:
        with contextlib.suppress(asyncio.CancelledError):
            await work
    finally:
        store.close()  # others need not wait for the lease to expire


def _print(notice: Notice) -> None:
    """Print to stderr, since only the leader has the event log and the supervisors' connections."""
    with contextlib.suppress(OSError):
        print(f"ftrain: {notice.text}", file=sys.stderr, flush=True)
