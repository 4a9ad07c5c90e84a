"""The agent's end of the connections that ranks open to roll back in place."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress

from ftrain.comms.errors import FtrainError
from ftrain.comms.transport.local import (
    LocalSocket,
    abstract_name,
    accept_local,
    close_all,
    listen_local,
)


class RankLinks:
    """Listens at ``address``; ``on_message`` receives the sender's process id and each message."""

    def __init__(self, on_message: Callable[[int, object], None]) -> None:
        self.address = abstract_name("agent")
        self._on_message = on_message
        self._loop = asyncio.get_running_loop()
        self._links: dict[int, LocalSocket] = {}  # by process id
        self._listener = listen_local(self.address)
        self._listener.setblocking(False)
        self._loop.add_reader(self._listener, self._accept)

    def send(self, pid: int, message: object, fds: Sequence[int]) -> bool:
        """Send a message with copies of ``fds``; returns whether it was sent."""
        with suppress(KeyError, FtrainError, OSError):
            self._links[pid].send(message, fds)
            return True
        return False

    def close(self) -> None:
        """Close every connection, and stop listening."""
        for pid in list(self._links):
            self._drop(pid)
        self._loop.remove_reader(self._listener)
        self._listener.close()

    def _accept(self) -> None:
        with suppress(FtrainError, OSError):  # if it was a rank, the coordinator's timeout applies
            link = accept_local(self._listener)
            link.settimeout(0)
            self._drop(link.peer_pid)
            self._links[link.peer_pid] = link
            self._loop.add_reader(link.fileno(), self._read, link)

    def _read(self, link: LocalSocket) -> None:
        try:
            message, fds = link.receive()
        except TimeoutError:
            return
        except FtrainError:  # the rank has ended, which the agent learns by SIGCHLD
            self._drop(link.peer_pid)
            return
        close_all(fds)
        self._on_message(link.peer_pid, message)

    def _drop(self, pid: int) -> None:
        if (link := self._links.pop(pid, None)) is not None:
            self._loop.remove_reader(link.fileno())
            link.close()
