"""A listener that serves each peer on a channel."""

from __future__ import annotations

import socket
from collections.abc import Callable

from ftrain.comms.fleet.access import Access
from ftrain.comms.fleet.listener import Connection, Listener
from ftrain.comms.protocol.handshake import Agreement
from ftrain.comms.transport.bulk import limit_window
from ftrain.comms.transport.channel_blocking import BlockingChannel


class PeerListener(Listener):
    """Accepts peers until it is closed; ``patience_s`` is their idle timeout.

    ``serve`` answers one peer until it raises FtrainError or OSError.
    """

    def __init__(
        self, access: Access, serve: Callable[[BlockingChannel], None], patience_s: float
    ) -> None:
        def on_channel(connection: Connection, agreement: Agreement) -> None:
            limit_window(connection.sock, socket.SO_SNDBUF)
            serve(BlockingChannel(connection.sock, agreement, patience_s))

        super().__init__(access, on_channel)
