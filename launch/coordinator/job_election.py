"""Runs a job's coordinator under leader election, which ``store=etcd`` turns on.

Every host runs a coordinator process, and the elected one, the *leader*, serves the job. A *term*
is one leader's time in office, and lasts as long as its lease in etcd.

A process serves one term at most. The supervisor then starts a new process, so no thread or
connection of a former leader survives into a later term.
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
    """Gives the elected coordinator the operations that depend on its term as leader.

    It saves the job's state in etcd, delays changes to checkpoints while the lease is in doubt, and
    contacts the other hosts after a takeover. ``stored`` is the job's state as loaded from etcd.
    """

    def __init__(
        self, job: JobSpec, term: Term, stored: StoredJob, warn: Callable[[str], None]
    ) -> None:
        self.number = term.number
        assert job.election is not None
        self._leader, self._predecessor = Leader(job.election.address, term.number), stored.leader
        here = job.config.launch.node_rank
        # This host becomes the leader. The other fields stay as earlier leaders have stored them.
        self.stored = replace(stored, leader=here)
        self.joined(here, job.election.supervisor)
        self._job, self._term, self._warn = job, term, warn
        self._save_failing = False
        self._disk_work: set[asyncio.Future[Any]] = set()

    def may_act(self) -> bool:
        """Returns whether this leader may change checkpoints now.

        That requires that its lease is certainly still valid, and that saving to etcd is not
        failing.
        """
        return self._term.assured_s() > 0 and not self._save_failing

    @property
    def notice(self) -> Notice:
        """Returns the message that tells the user which node leads, and in which term."""
        node = self._job.config.launch.node_rank
        verb = "takes over as" if self.stored.has_begun else "runs"
        text = f"ftrain: node {node} {verb} the coordinator (term {self.number})"
        return Notice("info", text, {"leader": node, "term": self.number})

    def merge_recovery(self, local: RecoveryState) -> RecoveryState:
        """Returns ``local``, the run directory's recovery state, merged with etcd's copy.

        The result has:

        - the snapshots that either copy marks as not to be restored (``withdrawn``);
        - the batches that either copy skips;
        - the newer of the two last published checkpoints;
        - the longer of the two lists of ``rewinds``, the times that the job went back to an earlier
          step after bad numbers.
        """
        hard = self.stored.hard
        published = max(filter(None, (self.stored.published, local.published)), default=None)
        skips = local.skips.union(hard.replay.skips if hard else ())
        rewinds = max(local.rewinds, hard.replay.rewinds if hard else (), key=len)
        return local.updated(
            withdrawn=self.stored.withdrawn, published=published, skips=skips, rewinds=rewinds
        )

    def take_over(self, local: MembershipHard | None) -> MembershipHard | None:
        """Chooses the membership state that this leader starts from: etcd's, or ``local``.

        ``local`` is the run directory's state, which may come from an earlier launch. If a leader
        of this launch has already saved a state in etcd, that state wins. Otherwise the state with
        the higher generation number wins. The result is None if neither state exists.
        """
        hard = self.stored.hard
        if self.stored.has_begun or local is None:
            return hard
        return hard if hard is not None and hard.epoch >= local.epoch else local

    def save(self, hard: MembershipHard, recovery: RecoveryState) -> None:
        """Saves the membership state ``hard`` in etcd, and blocks until that succeeds.

        Two fields of ``recovery`` are saved with it: the snapshots that must not be restored, and
        the last published checkpoint. While etcd fails, this method warns and retries, and
        :meth:`may_act` is false. It raises :class:`LeadershipLostError` if the term ends.
        """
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
        """Waits for :meth:`may_act`, then runs ``call`` in a thread and returns its result.

        It is used for changes to the checkpoint directory. A call that has begun continues if the
        caller is cancelled, and :meth:`finish_disk_work` waits for it.
        """
        while not self.may_act():
            await asyncio.sleep(_POLL_S)
        work = asyncio.ensure_future(asyncio.to_thread(call, *arguments))
        self._disk_work.add(work)
        work.add_done_callback(self._disk_work.discard)
        return await asyncio.shield(work)

    async def finish_disk_work(self) -> None:
        """Waits for all calls that :meth:`in_thread` has started, and ignores their errors.

        The leader does this before it resigns, so that two leaders never publish at once.
        """
        await asyncio.gather(*self._disk_work, return_exceptions=True)

    def joined(self, node: int, supervisor: str) -> None:
        """Notes ``supervisor`` as the address of a node's supervisor, for later leaders to use.

        The address reaches etcd with the next :meth:`save`, which comes before the node gets ranks.
        """
        self.stored = replace(self.stored, supervisors=self.stored.supervisors | {node: supervisor})

    async def announce(self, agents: AgentChannels) -> None:
        """Sends this leader's address to the supervisors of nodes that have not connected.

        Such a host may be unable to look the leader up in etcd.
        """
        await announce_to_missing(self._job, self._leader, self.stored.supervisors, agents.nodes)

    async def contact_predecessor(self, tick_s: float, hear: Callable[[HostProbe], None]) -> None:
        """Tests whether the former leader's host is alive, by connecting to its supervisor.

        It retries until it connects, for at most ``detection.node_lease_s``, and passes each
        attempt's result to ``hear``. It does nothing if the address is unknown. ``tick_s`` is the
        length of the coordinator's tick; each result also states etcd's lease time in ticks.
        """
        config, node = self._job.config, self._predecessor
        lease_s, ticks = config.detection.node_lease_s, round(config.store.lease_s / tick_s)
        if address := self.stored.supervisors.get(node):
            await probe_host(address, lease_s, lambda alive: hear(HostProbe(node, alive, ticks)))

    async def watch_reach(self, machine: Membership, agents: AgentChannels) -> None:
        """Polls until this leader seems to be cut off, then raises :class:`LeadershipLostError`.

        The leader counts as cut off in any of these cases:

        - A newer leader is known.
        - It had connections to several other hosts, and has lost them all before the job's end.
        - For ``launch.rejoin_timeout_s``, the job has neither trained nor been able to use etcd.

        If a cut-off leader kept running, this host's supervisor would wait on it for ever.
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
    """Takes part in the job's election for this host.

    If this host wins, the callback ``coordinate`` gets a :class:`JobTerm` and runs the coordinator.
    """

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
        # If the job's keys were deleted from etcd, the agents' reports and the checkpoint directory
        # restore the generation number.
        if not stored.launch:
            stored = StoredJob(launch=str(time.time_ns()), settings=self._settings)
        if stored.settings != self._settings:
            raise UsageError(
                "this host can't lead: the job in etcd has another secret, script or settings."
                " Launch it with the same command as the other hosts"
            )
        leading = JobTerm(self._job, term, stored, self._warn)
        # This save may fail, because every later save also names this host as the leader.
        with contextlib.suppress(ObjectStoreError):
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
    """Takes part in the election, and runs ``coordinate`` for one term if this host wins.

    It returns when that term is over, or when the supervisor sends ``END_SIGNAL``. ``listener`` is
    the socket on which this host's coordinator serves.
    """
    assert job.election is not None
    store = open_job_store(job.config.store, job.election.name)
    work = asyncio.create_task(JobCandidate(job, store, listener, coordinate).run())
    asyncio.get_running_loop().add_signal_handler(END_SIGNAL, work.cancel)
    try:
        with contextlib.suppress(asyncio.CancelledError):
            await work
    finally:
        # After this, the other hosts need not wait for the lease to expire.
        store.close()


def _print(notice: Notice) -> None:
    """Prints a notice to stderr.

    A candidate has no other output: only the leader has the event log and the connections to the
    supervisors.
    """
    with contextlib.suppress(OSError):
        print(f"ftrain: {notice.text}", file=sys.stderr, flush=True)
