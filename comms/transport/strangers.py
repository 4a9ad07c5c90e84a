"""A limit on the connections that have not authenticated themselves yet."""

from __future__ import annotations

import socket


class Strangers[T]:
    """Unauthenticated connections, by the address that they come from.

    Room is made at the expense of the address with the most connections.  So a flood from one
    address displaces only its own, however long a distant peer's handshake takes.
    """

    def __init__(self) -> None:
        self._sources: dict[T, str] = {}
        self._by_source: dict[str, dict[T, None]] = {}  # oldest first

    def __len__(self) -> int:
        return len(self._sources)

    def add(self, connection: T, source: str, limit: int) -> list[T]:
        """Count a connection, or move it to another source; returns those to close for it."""
        self.discard(connection)
        dropped = []
        while len(self._sources) >= limit:
            dropped.append(next(iter(max(self._by_source.values(), key=len))))
            self.discard(dropped[-1])
        self._sources[connection] = source
        self._by_source.setdefault(source, {})[connection] = None
        return dropped

    def discard(self, connection: T) -> None:
        """Stop counting a connection that has ended or is authenticated."""
        source = self._sources.pop(connection, None)
        if source is not None:
            del self._by_source[source][connection]
            if not self._by_source[source]:
                del self._by_source[source]


def source_of(sock: socket.socket) -> str:
    """The IP address of a connection's peer; empty if it has none, or has gone."""
    try:
        return "" if sock.family == socket.AF_UNIX else str(sock.getpeername()[0])
    except OSError:
        return ""
