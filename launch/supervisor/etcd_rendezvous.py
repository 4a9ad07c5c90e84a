"""How the hosts of a job meet with ``store=etcd``, where none of them is special.

A host that finds a leader asks it for a node rank.  If nobody leads, the host that wins the
election begins a new launch.  It holds that term until its own coordinator process takes over.
"""

from __future__ import annotations

import dataclasses
import socket
import threading
import time
from collections.abc import Callable

from ftrain.comms.errors import (
    FtrainError,
    LeadershipLostError,
    PeerLostError,
    StoreUnreachableError,
    UsageError,
)
from ftrain.comms.job import Election, JobSpec
from ftrain.comms.store.base import Leader, Term
from ftrain.comms.transport.addresses import (
    bound_address,
    format_address,
    listen_tcp,
    parse_address,
    source_address,
)
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.common.coordination.job_store import (
    StoredJob,
    decode_job,
    open_job_store,
    settings_digest,
)
from ftrain.launch.common.validation.joining import NodeRankRequest
from ftrain.launch.supervisor.rendezvous import HostPlace, ask_node_rank, attempts, stoppable
from ftrain.launch.supervisor.transfer_help import DownloadWatch

_CALL_S = 5.0
_CAMPAIGN_S = 1.0


def address_towards_etcd(config: FtrainConfig, say: Callable[[str], None]) -> str:
    """This host's address on the way to etcd, once the name of one of its nodes resolves."""
    endpoints = [parse_address(one) for one in config.store.endpoints.replace(",", " ").split()]
    awaited, why = f"a route to etcd at {config.store.endpoints}", "no address is given"
    with stoppable():
        for _ in attempts(awaited, config.launch.join_timeout_s, time.monotonic(), say):
            for host, port in endpoints:
                try:
                    return source_address(host, port)
                except UnicodeError:  # waiting can't help
                    raise UsageError(f"store.endpoints: '{host}' is not a host name") from None
                except OSError as error:
                    why = f"{host}: {error.strerror}"
            if not endpoints:
                break
    raise UsageError(
        f"store.endpoints={config.store.endpoints} can't be reached from here ({why}): check the"
        " names, or give --local-addr"
    )


class EtcdRendezvous:
    """One host's entry into the job.  ``launch.host`` and ``launch.bind`` must be filled in."""

    def __init__(
        self,
        config: FtrainConfig,
        secret: str,
        say: Callable[[str], None],
        download: DownloadWatch | None = None,
        raise_if_ended: Callable[[], None] = lambda: None,
    ) -> None:
        self._download = download
        self._raise_if_ended = raise_if_ended
        settings = config.launch
        name = settings.run_id or settings.rdzv_id
        if not name:
            raise UsageError(
                "store=etcd needs --run-id or --rdzv-id: a name that is equal on every host, and"
                " that no other job has in that etcd"
            )
        self._config, self._secret, self._say = config, bytes.fromhex(secret), say
        self._store = open_job_store(config.store, name)
        try:
            self.listener: socket.socket = listen_tcp(format_address(settings.bind, 0))
        except UsageError:
            self._store.close()
            raise
        port = parse_address(bound_address(self.listener))[1]
        self.election = Election(name, format_address(settings.host, port))
        self.leader = Leader("", 0)  # who admitted this host, or this host itself
        self._term: Term | None = None
        self._stored = StoredJob()
        self._suspects_failover = False
        self._leaderless_since_s = time.monotonic()
        self._closer: threading.Thread | None = None

    def find_place(self, node_rank: int, *, fixed: bool) -> HostPlace:
        """Get a node rank like :meth:`Rendezvous.find_place`; also raises etcd's refusals."""
        settings = self._config.launch
        request, why = NodeRankRequest(node_rank, fixed, settings.rdzv_id), ""
        awaited = f"the job's coordinator in etcd at {self._config.store.endpoints}"
        with stoppable():
            limit_s = settings.join_timeout_s
            for _ in attempts(awaited, limit_s, time.monotonic(), self._say, self._download):
                self._raise_if_ended()
                try:
                    if place := self._attempt(request):
                        return place
                    why = f"the leader at {self.leader.address} does not answer: check the network"
                except (StoreUnreachableError, LeadershipLostError) as error:
                    self._leaderless_since_s, why = time.monotonic(), str(error)
        raise PeerLostError(f"no coordinator was found in {settings.join_timeout_s:g} s: {why}")

    def begin(self, job: JobSpec) -> None:
        """Record the new launch if this host begins one.  From here on only the coordinator process
        talks to etcd."""
        if (term := self._term) is not None:
            launch = job.remote_owner or str(time.time_ns())  # so every leader has the token
            settings = settings_digest(job)
            new = dataclasses.replace(
                self._stored, launch=launch, settings=settings, supervisors={}
            )
            term.save(new.encode())

        def close_store() -> None:
            if term is not None:
                term.lost.wait()
            self._store.close()

        self._closer = threading.Thread(target=close_store, name="etcd-close", daemon=True)
        self._closer.start()

    def close(self) -> None:
        """Give up the term, if this process still has it."""
        self.listener.close()
        if self._term is not None:
            self._term.resign()
        if self._closer is None:
            self._store.close()
        else:
            self._closer.join(_CALL_S)

    def _attempt(self, request: NodeRankRequest) -> HostPlace | None:
        settings = self._config.launch
        if (leader := self._store.leader(_CALL_S)) is not None:
            self.leader = leader
            place = ask_node_rank(leader.address, settings, self._secret, request)
            self._leaderless_since_s = time.monotonic()
            return place and dataclasses.replace(place, listener=self.listener)
        quiet_s = time.monotonic() - self._leaderless_since_s
        if (self._suspects_failover and quiet_s < self._config.store.lease_s) or not self._found():
            return None
        node = request.node if 0 <= request.node < settings.nnodes + settings.spares else 0
        return HostPlace(node, settings.run_id, self.listener, first=True)

    def _found(self) -> bool:
        """Become the leader of a new launch.

        A launch that recorded no end may only be between two leaders, so its hosts first get one
        lease to elect the next.
        """
        term = self._store.campaign(self.election.address, _CAMPAIGN_S)
        if term is None:
            return False
        try:
            self._stored = decode_job(term.load())
        except FtrainError:
            term.resign()
            raise
        if self._stored.may_be_running and not self._suspects_failover:
            term.resign()
            self._suspects_failover, self._leaderless_since_s = True, time.monotonic()
            return False
        self._term, self.leader = term, Leader(self.election.address, term.number)
        self._raise_if_ended()  # the last leader may have finished during this campaign
        return True
