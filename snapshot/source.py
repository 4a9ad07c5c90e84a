"""The client with which one thread requests data from another node's snapshot manager.

``parity/chunks.py`` is the server, and ``network.py`` keeps these connections for reuse. Small
requests return their answer. Requests for bytes return a :class:`RemoteChunk` at once, which the
caller reads as a stream. So one thread can have requests to several nodes under way.

In identifiers, a ``version`` is a snapshot's ID. A ``chunk`` is a node's share of a stripe, except
in :meth:`Source.by_digest`, and a ``row`` is a parity chunk.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

import xxhash

from ftrain.checkpoint.formats.digest import DIGEST_BYTES
from ftrain.comms.errors import (
    CorruptionError,
    FtrainError,
    PeerLostError,
    RemoteProtocolError,
    StateError,
)
from ftrain.comms.protocol.messages import RoundId, VersionId
from ftrain.comms.transport.channel import Identity, connect_blocking
from ftrain.comms.transport.channel_blocking import BlockingChannel
from ftrain.snapshot.node_row import ImageRow, NodeRow
from ftrain.snapshot.protocol.messages import (
    BundleAnswer,
    BundleRequest,
    ChunkAnswer,
    ChunkId,
    ChunkRequest,
    DigestRequest,
    FrozenAnswer,
    FrozenRequest,
    InterfacesAnswer,
    InterfacesRequest,
    RowRequest,
    SoundAnswer,
    SoundRequest,
    StripeRange,
    SumInput,
    SumRequest,
    Working,
)

TIMEOUT_S = 10.0  # how long a connection may go without any progress
_Answer = TypeVar("_Answer")


class Source:
    """A blocking connection to another node's snapshot manager, for one thread at a time.

    It connects on first use, and again after an error or an answer that was not read to its end.
    Requests raise StateError if the other manager refuses them, and PeerLostError,
    AuthenticationError or RemoteProtocolError if the connection fails.

    Args:
        address: where that manager listens, or "" if that is not known yet.
        on_progress: called whenever that manager says that it is still working on an answer.
    """

    # Whether training waits for the data chunks. If not, they are sent at low priority and with a
    # digest. `Connections` sets this whenever it lends the source to a thread.
    urgent = False

    def __init__(
        self,
        node: int,
        address: str,
        identity: Identity,
        secret: bytes,
        on_progress: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_progress = on_progress
        self.node = node
        self.address = address
        self._identity = identity
        self._secret = secret
        self._channel: BlockingChannel | None = None
        self._chunk: RemoteChunk | None = None  # the stream of the newest request for bytes

    @property
    def idle(self) -> bool:
        """Whether the connection is open and every answer has been read, so it can be reused."""
        return self._channel is not None and (self._chunk is None or self._chunk.finished)

    def connect(self, local_host: str = "", timeout_s: float = TIMEOUT_S) -> BlockingChannel:
        """Return the connection, after opening a new one if the old one is not usable.

        ``local_host`` is the local address to connect from; with "", the kernel chooses.
        ``timeout_s`` applies only to connecting.
        """
        # An idle connection is readable only if the other side has closed it, or is out of step.
        if self._channel is None or not self.idle or self._channel.readable():
            self.close()
            if not self.address:
                raise PeerLostError(f"node {self.node}'s snapshot manager is not there yet")
            self._channel = connect_blocking(
                self.address,
                self._identity,
                self._secret,
                timeout_s=timeout_s,
                local_host=local_host,
            )
            self._channel.settimeout(TIMEOUT_S)
        return self._channel

    def close(self) -> None:
        """Close the connection, and abandon any answer that has not been read."""
        if self._channel is not None:
            self._channel.close()
            self._channel = None
            self._chunk = None

    def interrupt(self) -> None:
        """Make a wait for this source raise PeerLostError. Call this from another thread."""
        channel = self._channel  # read once, because the other thread may reset it
        if channel is not None:
            channel.interrupt()

    def interfaces(self) -> tuple[str, ...]:
        """Return the other manager's address on each of ``snapshot.interfaces``; "" if unusable."""
        return self._ask(InterfacesRequest(), InterfacesAnswer).addresses

    def bundle(self, version: VersionId) -> NodeRow:
        """Return the sizes and digests of the other node's snapshots of ``version``."""
        answer = self._ask(BundleRequest(version), BundleAnswer)
        if answer.reason:
            raise StateError(f"node {self.node}: {answer.reason}")
        try:
            rows = zip(answer.ranks, answer.nbytes, answer.digests, strict=True)
            return NodeRow(self.node, tuple(ImageRow(*row) for row in rows))
        except ValueError:
            raise RemoteProtocolError(f"node {self.node} sent a broken list of snapshots") from None

    def sound(self, round_: RoundId, lost: int, within: StripeRange | None = None) -> SoundAnswer:
        """Ask which parts of a round the other node holds without damage.

        That node hashes only ``within``, or everything if that is None. It lists nothing unless
        node ``lost`` is in its parity group. A refusal raises nothing: it is in the answer's
        ``reason``.
        """
        return self._ask(SoundRequest(round_, lost, within), SoundAnswer)

    def frozen_digests(self, version: VersionId, chunk: int, chunk_bytes: int) -> bytes:
        """Return the digests of a chunk's frozen data, as :meth:`FrozenDigests.of_chunk` does.

        The first request takes long, because the other node has to hash the data.
        """
        answer = self._ask(FrozenRequest(version, chunk, chunk_bytes), FrozenAnswer)
        if answer.reason:
            raise StateError(f"node {self.node}: {answer.reason}")
        return answer.digests

    def chunk(
        self, version: VersionId, chunk: int, chunk_bytes: int, nbytes: int, start: int = 0
    ) -> RemoteChunk:
        """Request the bytes from offset ``start`` up to offset ``nbytes`` of a data chunk."""
        request = ChunkRequest(version, chunk, chunk_bytes, nbytes, start, self.urgent)
        return self._open(request, nbytes, start)

    def row(
        self, round_: RoundId, stripe: int, row: int, nbytes: int, start: int = 0
    ) -> RemoteChunk:
        """Request the bytes from offset ``start`` up to offset ``nbytes`` of a parity chunk."""
        request = RowRequest(round_, stripe, row, nbytes, start)
        return self._open(request, nbytes, start)

    def sum(
        self, round_: RoundId, within: StripeRange, inputs: tuple[SumInput, ...], block_bytes: int
    ) -> RemoteChunk:
        """Request the sum of ``inputs``, which the other node fetches and adds up in blocks."""
        request = SumRequest(round_, within, inputs, block_bytes)
        return self._open(request, within.stop, within.start)

    def by_digest(self, version: VersionId, chunk: ChunkId) -> RemoteChunk:
        """Request the bytes with this digest from any of the node's snapshots, unverified."""
        return self._open(DigestRequest(version, chunk), chunk.nbytes)

    def _open(self, request: object, nbytes: int, start: int = 0) -> RemoteChunk:
        """Send a request for bytes, and return their stream without waiting for the answer."""
        channel = self._send(request)
        checked = isinstance(request, ChunkRequest) and not request.urgent
        self._chunk = RemoteChunk(channel, nbytes, start, self._receive_acceptance, checked)
        return self._chunk

    def _receive_acceptance(self) -> None:
        """Read the answer that precedes the bytes, and raise StateError if it is a refusal."""
        if reason := self._receive(ChunkAnswer).reason:
            self._chunk = None  # No bytes follow, so the connection is idle again.
            raise StateError(f"node {self.node}: {reason}")

    def _ask(self, request: object, kind: type[_Answer]) -> _Answer:
        self._send(request)
        return self._receive(kind)

    def _send(self, request: object) -> BlockingChannel:
        channel = self._channel if self._channel and self.idle else self.connect()
        try:
            channel.send(request)
        except FtrainError:
            self.close()
            raise
        return channel

    def _receive(self, kind: type[_Answer]) -> _Answer:
        """Return the next answer, which must be a ``kind``. Heartbeats before it are skipped."""
        assert self._channel is not None
        try:
            while isinstance(answer := self._channel.receive(), Working):
                self._on_progress()
        except FtrainError:
            self.close()
            raise
        if not isinstance(answer, kind):
            self.close()
            raise RemoteProtocolError(f"node {self.node} answered with {type(answer).__name__}")
        return answer


class RemoteChunk:
    """The stream of bytes that answers a request. It implements the protocol :class:`Chunk`.

    Args:
        nbytes: the offset in the chunk at which the stream ends.
        start: the offset at which it begins.
        accept: called before the first read, to receive the answer that precedes the bytes.
        checked: whether a digest follows the bytes. The last read compares it with all of them.
    """

    def __init__(
        self,
        channel: BlockingChannel,
        nbytes: int,
        start: int = 0,
        accept: Callable[[], None] | None = None,
        checked: bool = False,
    ) -> None:
        self._hash = xxhash.xxh3_128() if checked else None
        self.nbytes = nbytes
        self._channel = channel
        self._offset = start
        self._accept = accept

    @property
    def finished(self) -> bool:
        """Whether the stream has been read to its end, without an error."""
        return self._accept is None and self._offset == self.nbytes

    def read_into(self, buffer: memoryview) -> None:
        """Fill ``buffer`` with the next bytes.

        Raises StateError if the request was refused, PeerLostError if the connection fails, and
        CorruptionError if the digest does not match.
        """
        if self._accept is not None:
            self._accept()
            self._accept = None

        self._channel.receive_raw(buffer)
        if self._hash is not None:
            self._hash.update(buffer)
            if self._offset + len(buffer) == self.nbytes:
                digest = memoryview(bytearray(DIGEST_BYTES))
                self._channel.receive_raw(digest)
                if digest != self._hash.digest():
                    raise CorruptionError(f"data from {self._channel.peer} was damaged on its way")
        self._offset += len(buffer)
