"""What a peer needs to talk to another one directly."""

from __future__ import annotations

from dataclasses import dataclass, field

from ftrain.comms.addresses import format_address
from ftrain.comms.protocol.handshake import Identity


@dataclass(frozen=True, slots=True)
class Access:
    """A peer's credentials and addresses.

    It listens on ``bind``, and others reach it at ``host`` (by default ``bind``).
    """

    identity: Identity
    secret: bytes = field(repr=False)
    bind: str = "127.0.0.1"
    host: str = ""

    def address(self, port: int) -> str:
        """Where others reach a listener of this peer."""
        return format_address(self.host or self.bind, port)


def run_of(name: str, ranks: int) -> str:
    """A fleet's name in handshakes; groups of another size, whose shards differ, get another."""
    return f"{name}, groups of {ranks}"
