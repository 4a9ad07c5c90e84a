"""A donor's side of a state transfer: serves named snapshots to peers that know the secret.

A client (:mod:`.state_fetch`) sends a :class:`StateAsk`, and gets a :class:`StateAnswer`:

- If it asks for no blocks, the snapshot's content follows: the list of tensors and block digests.
- Otherwise the bytes of the requested blocks follow, in the requested order.

Each connection has a thread that uses blocking sends.  So a CPU tensor's memory is handed to the
socket without a copy, and the GIL is released meanwhile.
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
"""Looks up a snapshot by name.

If there is none, it returns None for a plain "not found", or the answer to send instead.
"""


class StateServer:
    """Serves snapshots at ``address`` until it is closed, which a ``with`` block also does.

    Args:
        access: this peer's credentials, and where to listen.
        find: called for each request, from many threads at once.
        patience_s: a connection's idle timeout.
    """

    def __init__(self, access: Access, find: Find, patience_s: float) -> None:
        self._find = find
        self._lock = threading.Lock()  # guards `_sent_bytes`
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
        """Answer one client's requests, until its channel raises because it is closed or idle."""
        while True:
            self._answer(channel)

    def _answer(self, channel: BlockingChannel) -> None:
        """Receive one request and answer it."""
        request = channel.receive()
        if not isinstance(request, StateAsk):
            raise RemoteProtocolError(f"{channel.peer} sent an unexpected message")

        snapshot = self._find(request.name)
        if not isinstance(snapshot, Snapshot):  # it is a ready-made answer, or None
            channel.send(snapshot or StateAnswer(found=False))
        elif not snapshot.has(request.blocks):
            channel.send(StateAnswer(found=False))
        elif not request.blocks:
            nbytes = len(snapshot.encoded)
            channel.send(StateAnswer(found=True, revision=snapshot.revision, nbytes=nbytes))
            channel.send_data(snapshot.encoded)
        else:
            channel.send(StateAnswer(found=True, revision=snapshot.revision))
            for block in request.blocks:
                data = snapshot.read(block)
                # Count before sending.  Once the last block has arrived, the transfer may end and
                # the owner may read `sent_bytes`, before this thread runs again.
                with self._lock:
                    self._sent_bytes += data.nbytes
                channel.send_data(data)
