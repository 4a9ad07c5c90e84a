"""Measures the links between agents on request, because gloo and NCCL do not show theirs."""

from __future__ import annotations

import asyncio
import errno
import time
from contextlib import suppress

from ftrain.comms.errors import FtrainError, PeerLostError, RemoteProtocolError
from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.diagnosis_messages import (
    CUT,
    PROBE_BYTES,
    PROBE_S,
    ProbeData,
    ProbeOrder,
    ProbeResult,
)
from ftrain.comms.transport.addresses import format_address, listen_tcp
from ftrain.comms.transport.channel import HANDSHAKE_S, Channel, Identity, Server, connect

# PROBE_BYTES in all. The first chunks are small, so that a very slow link does not look cut.
_CHUNKS = [ProbeData(bytes(PROBE_BYTES >> shift)) for shift in (8, 8, 7, 6, 5, *[4] * 15)]
_CONNECT_S = 0.6
_SETTLE_S = 0.2  # all agents have connected by then, so the measurements overlap equally
_HEALTHY_S = 0.02  # a measurement this quick is not repeated
_LAG_TICK_S = 0.01
_NO_ROUTE = (errno.EHOSTUNREACH, errno.ENETUNREACH)


class LinkProbe:
    """Answers other agents' probes, and makes this agent's.  Create it in the event loop."""

    def __init__(self, job: JobSpec, node: int) -> None:
        self._node = node
        self._identity = Identity(job.run_id, "agent", node, 0)
        self._secret = bytes.fromhex(job.secret)
        listener = listen_tcp(format_address(job.config.launch.bind, 0))
        self.address = format_address(job.config.launch.host, listener.getsockname()[1])
        self._server = Server(listener, self._identity, self._secret, self._answer)

    def close(self) -> None:
        """Stop listening."""
        self._server.close()

    async def run(self, order: ProbeOrder) -> ProbeResult:
        """Measure the links to the order's peers, and how promptly this agent ran meanwhile."""
        factor = order.time_factor
        lag_s = 0.0
        until_s = time.monotonic() + factor * (_SETTLE_S + PROBE_S)  # while others measure
        async with asyncio.TaskGroup() as group:
            tasks = {node: group.create_task(self._measure(at, factor)) for node, at in order.peers}
            while time.monotonic() < until_s or not all(task.done() for task in tasks.values()):
                before_s = time.monotonic()
                await asyncio.sleep(_LAG_TICK_S)
                lag_s = max(lag_s, time.monotonic() - before_s - _LAG_TICK_S)
        delays = ((node, task.result()) for node, task in tasks.items())
        found = tuple((node, delay) for node, delay in delays if delay is not None)
        return ProbeResult(self._node, order.epoch, order.round, found, lag_s, factor)

    async def is_cut(self, address: str) -> bool:
        """Whether no data gets through to the probe at ``address``."""
        return await self._measure(address, 1) == CUT

    async def _measure(self, address: str, factor: int) -> float | None:
        """Seconds for ``PROBE_BYTES``; None if the peer refuses, which says nothing of the link."""
        began_s = time.monotonic()
        try:
            async with asyncio.timeout(factor * _CONNECT_S):
                channel = await connect(address, self._identity, self._secret)
        except TimeoutError:
            return CUT
        except FtrainError as error:
            if time.monotonic() - began_s >= HANDSHAKE_S:  # the peer has given up waiting first
                return CUT
            return CUT if getattr(error.__context__, "errno", None) in _NO_ROUTE else None
        try:
            await asyncio.sleep(factor * _SETTLE_S)
            return await _transfer(channel, factor * PROBE_S)
        except FtrainError:
            return None
        finally:
            channel.close()

    async def _answer(self, channel: Channel) -> None:
        while isinstance(await channel.receive(), ProbeData):
            with suppress(PeerLostError):
                channel.post(ProbeData(b""))
        raise RemoteProtocolError(f"{channel.peer} sent something other than a probe")


async def _transfer(channel: Channel, timeout_s: float) -> float:
    """The time of the quicker of two transfers."""
    best_s, began_s, acknowledged = float("inf"), time.monotonic(), 0
    try:
        async with asyncio.timeout(timeout_s):
            for _ in range(2):
                began_s, acknowledged = time.monotonic(), 0
                for chunk in _CHUNKS:
                    channel.post(chunk)
                for chunk in _CHUNKS:
                    await channel.receive()
                    acknowledged += len(chunk.data)
                best_s = min(best_s, time.monotonic() - began_s)
                if best_s < _HEALTHY_S:
                    break
    except TimeoutError:
        if acknowledged:
            best_s = min(best_s, (time.monotonic() - began_s) * PROBE_BYTES / acknowledged)
    return CUT if best_s == float("inf") else best_s
