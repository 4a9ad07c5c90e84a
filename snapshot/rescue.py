"""The manager's side of the checkpoint that survivors write when their coordinator is lost.

A manager serves one agent at a time, and remembers the result.  Agents ask the managers in the same
order, so one of them does the work and the others get its result.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from ftrain.checkpoint.protocol.bucket_access import NO_BUCKET, BucketAccess
from ftrain.comms.errors import PeerLostError, RemoteProtocolError
from ftrain.comms.protocol.messages import Held, HeldParity, VersionId
from ftrain.comms.transport.channel import Channel, Identity
from ftrain.snapshot.handover import HandoverWriter
from ftrain.snapshot.network import Network
from ftrain.snapshot.protocol.messages import Flush, Flushed, FlushProgress, FlushRefused
from ftrain.snapshot.protocol.rescue import RescueInventory, RescueRequest, RescueResult
from ftrain.snapshot.store import SlotStore

_WITHDRAWN_KEPT = 64


class RescueServer:
    """Lists this node's snapshots for another node's agent, and writes the files that it orders."""

    def __init__(
        self,
        store: SlotStore,
        directory: str,
        identity: Identity,
        secret: bytes,
        inventory: Callable[[], tuple[tuple[Held, ...], tuple[HeldParity, ...]]],
        network: Network | None = None,
        warn: Callable[[str], None] | None = None,
        bucket: BucketAccess = NO_BUCKET,
    ) -> None:
        self._bucket = bucket
        self._warn = warn  # from any thread
        self.withdrawn: deque[VersionId] = deque(maxlen=_WITHDRAWN_KEPT)
        self._store, self._directory = store, directory
        self._identity, self._secret = identity, secret
        self._inventory = inventory
        self._network = network
        self._serving = asyncio.Lock()
        self._agents: set[Channel] = set()  # the one that is served, and those that wait
        self._result: tuple[int, RescueResult] | None = None  # with its epoch

    async def serve(self, channel: Channel, request: RescueRequest) -> None:
        """Serve an agent until it sends the result; :class:`PeerLostError` if it leaves first."""
        self._agents.add(channel)
        try:
            await self._serve(channel, request)
        finally:
            self._agents.discard(channel)

    async def _serve(self, channel: Channel, request: RescueRequest) -> None:
        async with self._serving:
            if self._store.custody.epoch > request.epoch:
                await channel.send(RescueResult(False, "the job has gone on without this node"))
                return
            if self._result is not None and self._result[0] == request.epoch:
                await channel.send(self._result[1])
                return
            await channel.send(RescueInventory(*self._inventory(), tuple(self.withdrawn)))
            while not isinstance(message := await channel.receive(), RescueResult):
                if isinstance(message, FlushProgress):  # of another node
                    _pass_on(message, self._agents - {channel})
                else:
                    await channel.send(await self._write(message))
            self._result = request.epoch, message

    async def _write(self, order: object) -> Flushed | FlushRefused:
        if not isinstance(order, Flush) or order.task is None:
            raise RemoteProtocolError(f"a {type(order).__name__} is not an order to write files")
        answer: asyncio.Future[Flushed | FlushRefused] = asyncio.get_running_loop().create_future()

        def hear(message: object) -> None:
            if isinstance(message, FlushProgress):
                _pass_on(message, self._agents)
            elif isinstance(message, Flushed | FlushRefused) and not answer.done():
                answer.set_result(message)

        writer = HandoverWriter(
            self._store,
            self._directory,
            self._identity,
            self._secret,
            hear,
            lambda written: None,
            self._network,
            self._warn,
            self._bucket,
        )
        try:
            writer.request(order, order.task)
            return await answer
        finally:
            writer.close()


def _pass_on(progress: FlushProgress, agents: set[Channel]) -> None:
    for channel in agents:
        with suppress(PeerLostError):
            channel.post(progress)
