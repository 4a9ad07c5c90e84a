"""What clients of a coordinator see while it campaigns."""

import asyncio
import gc
import socket
from unittest.mock import Mock

import pytest

from ftrain.launch.coordinator.election import ElectionCandidate


@pytest.mark.parametrize("turns", range(4))
def test_a_client_that_connects_as_the_election_is_won_is_not_left_waiting(turns, monkeypatch):
    """It connects so many turns of the event loop earlier.  A timeout would cost it its lease."""

    async def win(*_):
        client.connect(listener.getsockname())
        for _ in range(turns):
            await asyncio.sleep(0)
        return Mock()

    async def campaign():
        await ElectionCandidate._campaign(Mock(_listener=listener))
        for _ in range(10):
            await asyncio.sleep(0)

    monkeypatch.setattr(asyncio, "to_thread", win)
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as client:
        listener.setblocking(False)
        client.settimeout(10)
        gc.disable()  # it would close a forgotten connection
        try:
            asyncio.run(campaign())
            listener.accept()[0].close()  # left for the new leader
        except BlockingIOError:
            assert client.recv(1) == b""
        finally:
            gc.enable()
