"""The manager's side of a *rescue*: the checkpoint that survivors write without a coordinator.

When the coordinator is lost for good, every agent tries to take its place for this one checkpoint
(``launch/agent/rescue.py``):

1. The agent sends a :class:`RescueRequest` to each manager, and gets that node's inventory.
2. It chooses a snapshot, and sends the managers :class:`Flush` orders, each of which has a task for
   ``handover.py``.
3. It publishes the checkpoint, and sends the managers a :class:`RescueResult`.

A manager serves one agent at a time, and remembers the result. The agents ask the managers in the
same order, so the first manager acts as a lock: one agent does the work, and the others get its
result. If that agent dies, its connections end and the next agent is served. ``epoch`` counts the
job's generations.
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

_WITHDRAWN_KEPT = 64  # the newest withdrawn snapshots that an agent is told of


class RescueServer:
    """Lists this node's snapshots for a rescuing agent, and writes the files that it orders.

    The ``Manager`` owns it, and it runs in the event loop.

    Args:
        directory: the checkpoint directory.
        inventory: returns the node's images and parity, and keeps them from changing.
        warn: gets a warning for the user, and is called from other threads.
    """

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
        self._warn = warn
        # The manager appends each snapshot that a rank has found to be wrong, so that no rescue
        # chooses it.
        self.withdrawn: deque[VersionId] = deque(maxlen=_WITHDRAWN_KEPT)
        self._store = store
        self._directory = directory
        self._identity = identity
        self._secret = secret
        self._inventory = inventory
        self._network = network
        self._serving = asyncio.Lock()
        self._agents: set[Channel] = set()  # the agent that is being served, and all that wait
        self._result: tuple[int, RescueResult] | None = None  # (generation, its rescue's result)

    async def serve(self, channel: Channel, request: RescueRequest) -> None:
        """Serve an agent's rescue, after any agent that came earlier.

        Returns once the agent has sent or received a result. Raises PeerLostError if the agent
        disconnects before that.
        """
        self._agents.add(channel)
        try:
            await self._serve(channel, request)
        finally:
            self._agents.discard(channel)

    async def _serve(self, channel: Channel, request: RescueRequest) -> None:
        """Answer with a result if there is one. Otherwise send the inventory, and take orders."""
        async with self._serving:
            if self._store.custody.epoch > request.epoch:
                await channel.send(RescueResult(False, "the job has gone on without this node"))
                return
            if self._result is not None and self._result[0] == request.epoch:
                await channel.send(self._result[1])
                return

            await channel.send(RescueInventory(*self._inventory(), tuple(self.withdrawn)))
            while True:
                message = await channel.receive()
                if isinstance(message, RescueResult):
                    break
                if isinstance(message, FlushProgress):  # the agent relays another node's progress
                    _relay_progress(message, self._agents - {channel})
                else:
                    await channel.send(await self._write(message))
            self._result = request.epoch, message

    async def _write(self, order: object) -> Flushed | FlushRefused:
        """Carry out one order, and return its answer; RemoteProtocolError for any other message."""
        if not isinstance(order, Flush) or order.task is None:
            raise RemoteProtocolError(f"a {type(order).__name__} is not an order to write files")
        answer: asyncio.Future[Flushed | FlushRefused] = asyncio.get_running_loop().create_future()

        def on_answer(message: object) -> None:
            if isinstance(message, FlushProgress):
                _relay_progress(message, self._agents)
            elif isinstance(message, Flushed | FlushRefused) and not answer.done():
                answer.set_result(message)

        writer = HandoverWriter(
            self._store,
            self._directory,
            self._identity,
            self._secret,
            on_answer,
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


def _relay_progress(progress: FlushProgress, agents: set[Channel]) -> None:
    """Tell ``agents`` that the rescue advances, so that they keep waiting for its result."""
    for channel in agents:
        with suppress(PeerLostError):
            channel.post(progress)
