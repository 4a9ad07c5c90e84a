"""Where a peer's shared state is to be had: snapshots under names, for whoever knows the secret.

Every connection has a thread, which sends blocking: the memory of the tensors goes to the kernel
uncopied, and the interpreter lock is released meanwhile.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from types import TracebackType

from ftrain.comms.errors import RemoteProtocolError
from ftrain.comms.fleet.access import Access
from ftrain.comms.fleet.peer_listener import PeerListener
from ftrain.comms.fleet.protocol.state_messages import StateAnswer, StateAsk
from ftrain.comms.fleet.state_snapshot import Snapshot
from ftrain.comms.transport.channel_blocking import BlockingChannel

Find = Callable[[str], Snapshot | StateAnswer | None]
"""What there is under a name; else what to say instead, if there is more to say than that."""


class StateServer:
    """Serves snapshots until it is closed; closes itself as a context manager.

    Many threads call ``find``.  ``patience_s`` is a connection's idle timeout.
    """

    def __init__(self, access: Access, find: Find, patience_s: float) -> None:
        self._find = find
        self._lock = threading.Lock()
        self._sent_bytes = 0
        self._listener = PeerListener(access, self._serve, patience_s)
        self.address = self._listener.address

    @property
    def sent_bytes(self) -> int:
        """The tensor bytes sent so far."""
        with self._lock:
            return self._sent_bytes

    def close(self) -> None:
        """Stop serving and disconnect all peers."""
        self._listener.close()

    def __enter__(self) -> StateServer:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def _serve(self, channel: BlockingChannel) -> None:
        while True:
            self._answer(channel)

    def _answer(self, channel: BlockingChannel) -> None:
        ask = channel.receive()
        if not isinstance(ask, StateAsk):
            raise RemoteProtocolError(f"{channel.peer} sent what it may not say")
        snapshot = self._find(ask.name)
        if not isinstance(snapshot, Snapshot):
            channel.send(snapshot or StateAnswer(found=False))
        elif not snapshot.has(ask.blocks):
            channel.send(StateAnswer(found=False))
        elif not ask.blocks:
            channel.send(StateAnswer(True, snapshot.revision, len(snapshot.encoded)))
            channel.send_data(snapshot.encoded)
        else:
            channel.send(StateAnswer(True, snapshot.revision))
            for block in ask.blocks:
                data = snapshot.read(block)
                with self._lock:  # first: once it has arrived, the round may be over at any time
                    self._sent_bytes += data.nbytes
                channel.send_data(data)
