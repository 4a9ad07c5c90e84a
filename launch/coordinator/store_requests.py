"""Asks an agent to open the TCPStore in which the ranks of a generation meet."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from ftrain.comms.protocol.messages import OpenStore, StoreOpened

_ASK_AGAIN_S = 1.0  # the request or its answer may have been lost with a connection


class StoreRequests:
    """Repeats a store request until the agent answers; ``send`` reaches only connected agents."""

    def __init__(self, send: Callable[[int, object], None]) -> None:
        self._send = send
        self._epoch = 0
        self._answer: asyncio.Future[StoreOpened] | None = None

    async def opened(self, node: int, epoch: int) -> int:
        """The port of the store that ``node`` opened for ``epoch``; RuntimeError when it can't."""
        self._epoch, self._answer = epoch, asyncio.get_running_loop().create_future()
        while not self._answer.done():
            self._send(node, OpenStore(epoch))
            await asyncio.wait([self._answer], timeout=_ASK_AGAIN_S)
        answer = self._answer.result()
        if answer.problem:
            raise RuntimeError(answer.problem)
        return answer.port

    def hear(self, message: StoreOpened) -> None:
        """Take a node's answer, ignoring stale and repeated ones."""
        answer = self._answer
        if answer is not None and not answer.done() and message.epoch == self._epoch:
            answer.set_result(message)
