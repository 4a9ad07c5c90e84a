"""Which host has which node rank: assigns free ranks, and refuses a rank that is in use.

A host holds its rank for as long as its supervisor stays connected. Nothing is persisted, because
supervisors claim their ranks again from a restarted coordinator.
"""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass

from ftrain.comms.errors import RemoteProtocolError
from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.messages import JoinRequest
from ftrain.comms.transport.channel import Channel
from ftrain.launch.common.validation.joining import (
    HostDetails,
    NodeRankAnswer,
    NodeRankRequest,
    difference,
    join_request,
)

RELEASE_S = 15.0  # TCP keepalive closes the connection of a dead host in about 10 s
RECLAIM_S = 1.0  # supervisors retry twice a second, and go first after a coordinator restart
RESERVE_S = 10.0  # from the assignment of a rank until its supervisor has connected
_POLL_S = 0.05


@dataclass(frozen=True, slots=True)
class _Holder:
    host: str
    pid: int
    channel: Channel
    name: str

    @property
    def process(self) -> tuple[str, str, int]:
        return self.host, self.name, self.pid


class HostRegistry:
    """The node ranks of the hosts that joined.  Node 0 is the coordinator's own, unless the
    coordinator is elected: then its host joins like any other.

    After a ``takeover`` from another leader, new hosts wait one node lease for those of the job.
    """

    def __init__(self, job: JobSpec, *, takeover: bool = False) -> None:
        self._job = job
        self._newcomers_wait_s = job.config.detection.node_lease_s if takeover else 0.0
        self._began_s = time.monotonic()
        self._holders: dict[int, _Holder] = {}
        self._reserved_until_s: dict[int, float] = {}
        self._reserve(job.config.launch.node_rank)

    async def admit(self, request: JoinRequest, channel: Channel) -> str:
        """Give a supervisor its node rank; returns why it is refused, or an empty string."""
        if refused := difference(request, join_request(self._job)):
            return refused
        if not request.returning:
            await asyncio.sleep(self._began_s + self._newcomers_wait_s - time.monotonic())
        node, deadline_s = request.node, time.monotonic() + RELEASE_S
        name = HostDetails.of(request).names.get(node, request.host)
        joining = _Holder(request.host, channel.peer.incarnation, channel, name)
        while (held := self._holder(node)) and held.process != joining.process:
            if time.monotonic() > deadline_s:
                return (
                    f"node {node} already runs on {held.name} (pid {held.pid}): give each host its"
                    " own --node-rank, or leave it out on all hosts"
                )
            await asyncio.sleep(_POLL_S)
        self._holders[node] = joining
        self._reserved_until_s.pop(node, None)
        return ""

    async def assign(self, channel: Channel) -> None:
        """Answer a host that asks for a node rank."""
        request = await channel.receive()
        if not isinstance(request, NodeRankRequest):
            raise RemoteProtocolError(f"{channel.peer} sent a {type(request).__name__}")
        channel.post(await self._answer(request))
        await channel.finish()

    async def _answer(self, request: NodeRankRequest) -> NodeRankAnswer:
        if request.rdzv_id != self._job.config.launch.rdzv_id:
            node = self._job.config.launch.node_rank
            return NodeRankAnswer(
                refused=f"--rdzv-id is '{request.rdzv_id}' here and"
                f" '{self._job.config.launch.rdzv_id}' on node {node}, so that is another job:"
                " check --rdzv-endpoint and --rdzv-id"
            )
        if request.fixed:
            return self._reserve(request.node)  # admit() finds a duplicate
        wait_s = max(RECLAIM_S, self._newcomers_wait_s)
        await asyncio.sleep(self._began_s + wait_s - time.monotonic())
        ranks = range(0 if self._job.election else 1, self._job.all_nodes)
        deadline_s = time.monotonic() + RELEASE_S
        while not (free := [node for node in ranks if self._is_free(node)]):
            if time.monotonic() > deadline_s:
                return NodeRankAnswer(
                    refused=f"the job already has its {self._job.all_nodes} hosts: start fewer, or"
                    " raise --nnodes or --spares on all of them"
                )
            await asyncio.sleep(_POLL_S)
        return self._reserve(request.node if request.node in free else free[0])

    def _reserve(self, node: int) -> NodeRankAnswer:
        self._reserved_until_s[node] = time.monotonic() + RESERVE_S
        return NodeRankAnswer(node)

    def _holder(self, node: int) -> _Holder | None:
        held = self._holders.get(node)
        return None if held is None or held.channel.closed else held

    def _is_free(self, node: int) -> bool:
        return not self._holder(node) and self._reserved_until_s.get(node, 0) < time.monotonic()
