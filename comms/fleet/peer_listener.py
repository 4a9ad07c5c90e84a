"""A :class:`Listener` for services that exchange messages: the state server and group barrier."""

from __future__ import annotations

import socket
from collections.abc import Callable

from ftrain.comms.fleet.access import Access
from ftrain.comms.fleet.listener import Connection, Listener
from ftrain.comms.protocol.handshake import Agreement
from ftrain.comms.transport.bulk import limit_window
from ftrain.comms.transport.channel_blocking import BlockingChannel


class PeerListener(Listener):
    """A listener that gives ``serve`` a message channel instead of a raw socket.

    Args:
        access: the credentials, and where to listen.
        serve: serves one authenticated peer, in that connection's thread.  The connection is closed
            when it returns, or raises FtrainError or OSError.
        patience_s: the channel's idle timeout.
    """

    def __init__(
        self, access: Access, serve: Callable[[BlockingChannel], None], patience_s: float
    ) -> None:
        def serve_channel(connection: Connection, agreement: Agreement) -> None:
            # Within one host, a small send buffer keeps the data in the CPU's caches.
            limit_window(connection.sock, socket.SO_SNDBUF)
            serve(BlockingChannel(connection.sock, agreement, patience_s))

        super().__init__(access, serve_channel)
