"""Which of several connections for one peer number the coordinator's server keeps."""

import asyncio
from unittest import mock

from ftrain.comms.fleet.protocol.messages import Farewell, PeerStatus
from ftrain.comms.fleet.protocol.place import Place
from ftrain.comms.fleet.server import FleetServer
from ftrain.comms.transport.channel import Identity


class Connection:
    """A rank's channel, which sends one status and then stays silent."""

    def __init__(self, incarnation, launch):
        self.peer = Identity("run", "rank", 0, incarnation)
        self.place = Place(0, incarnation, "127.0.0.1:1", "host", "")
        self.incoming = asyncio.Queue()
        self.incoming.put_nowait(PeerStatus(0, incarnation, 1, self.place, launch=launch))
        self.receive = self.incoming.get
        self.send = mock.AsyncMock()
        self.finish = mock.AsyncMock()
        self.require_host = mock.Mock()
        self.closed = False

    def close(self):
        self.closed = True


def test_a_waiting_launch_does_not_displace_a_peer_that_has_restarted_meanwhile():
    async def story():
        first = Connection(1, "one")
        waiting = Connection(2, "another")
        restarted = Connection(3, "one")
        machine = mock.Mock()
        machine.hard.view.places = (first.place,)
        server = FleetServer(machine, "run", b"secret", save=mock.Mock(), announce=mock.Mock())
        tasks = {}
        for connection in (first, waiting, restarted):
            tasks[connection] = asyncio.create_task(server._serve_peer(connection))
            await asyncio.sleep(0)
        assert first.closed

        while not tasks[waiting].done() and not restarted.closed:
            await asyncio.sleep(0.01)
        assert not restarted.closed
        assert waiting.send.call_args.args[0].farewell is Farewell.UNFIT

    asyncio.run(story())
