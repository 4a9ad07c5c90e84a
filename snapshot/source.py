"""One connection on which a thread asks another node's snapshot manager for data."""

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

TIMEOUT_S = 10.0  # without anything moving
_Answer = TypeVar("_Answer")


class Source:
    """Another node's manager, as one thread asks it; connects when it is asked first.

    Raises PeerLostError, AuthenticationError, RemoteProtocolError, or StateError for what it says
    it has not.  After an error the connection is made anew.  ``on_progress`` is called whenever
    the other manager says that it is working on an answer.
    """

    urgent = False  # see ChunkRequest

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
        self._chunk: RemoteChunk | None = None  # the newest

    @property
    def idle(self) -> bool:
        """Whether it is connected, and every answer has been read."""
        return self._channel is not None and (self._chunk is None or self._chunk.finished)

    def connect(self, local_host: str = "", timeout_s: float = TIMEOUT_S) -> BlockingChannel:
        """Connect from that address, unless the connection is still usable."""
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
        """End the connection; what was under way is given up."""
        if self._channel is not None:
            self._channel.close()
            self._channel = self._chunk = None

    def interrupt(self) -> None:
        """Make a wait for this source raise soon; call it from another thread."""
        channel = self._channel
        if channel is not None:
            channel.interrupt()

    def interfaces(self) -> tuple[str, ...]:
        """The other manager's addresses on ``snapshot.interfaces``."""
        return self._ask(InterfacesRequest(), InterfacesAnswer).addresses

    def bundle(self, version: VersionId) -> NodeRow:
        """What of a version is protected there."""
        answer = self._ask(BundleRequest(version), BundleAnswer)
        if answer.reason:
            raise StateError(f"node {self.node}: {answer.reason}")
        try:
            rows = zip(answer.ranks, answer.nbytes, answer.digests, strict=True)
            return NodeRow(self.node, tuple(ImageRow(*row) for row in rows))
        except ValueError:
            raise RemoteProtocolError(f"node {self.node} sent a broken list of snapshots") from None

    def sound(self, round_: RoundId, lost: int, within: StripeRange | None = None) -> SoundAnswer:
        """See :class:`SoundRequest`."""
        return self._ask(SoundRequest(round_, lost, within), SoundAnswer)

    def frozen_digests(self, version: VersionId, chunk: int, chunk_bytes: int) -> bytes:
        """See :meth:`FrozenDigests.of_chunk`; takes long the first time."""
        answer = self._ask(FrozenRequest(version, chunk, chunk_bytes), FrozenAnswer)
        if answer.reason:
            raise StateError(f"node {self.node}: {answer.reason}")
        return answer.digests

    def chunk(
        self, version: VersionId, chunk: int, chunk_bytes: int, nbytes: int, start: int = 0
    ) -> RemoteChunk:
        """The first bytes of a chunk of images, without those before ``start``."""
        request = ChunkRequest(version, chunk, chunk_bytes, nbytes, start, self.urgent)
        return self._open(request, nbytes, start)

    def row(
        self, round_: RoundId, stripe: int, row: int, nbytes: int, start: int = 0
    ) -> RemoteChunk:
        """Request the bytes from ``start`` to ``nbytes`` of a chunk of parity."""
        request = RowRequest(round_, stripe, row, nbytes, start)
        return self._open(request, nbytes, start)

    def sum(
        self, round_: RoundId, within: StripeRange, inputs: tuple[SumInput, ...], block_bytes: int
    ) -> RemoteChunk:
        """See :class:`SumRequest`."""
        request = SumRequest(round_, within, inputs, block_bytes)
        return self._open(request, within.stop, within.start)

    def by_digest(self, version: VersionId, chunk: ChunkId) -> RemoteChunk:
        """A chunk or small section of any of its images, not verified."""
        return self._open(DigestRequest(version, chunk), chunk.nbytes)

    def _open(self, request: object, nbytes: int, start: int = 0) -> RemoteChunk:
        """The answer is read with the first bytes, so requests to several nodes overlap."""
        channel = self._send(request)
        checked = isinstance(request, ChunkRequest) and not request.urgent
        self._chunk = RemoteChunk(channel, nbytes, start, self._accept, checked)
        return self._chunk

    def _accept(self) -> None:
        if reason := self._receive(ChunkAnswer).reason:
            self._chunk = None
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
    """A chunk that another node sends, from ``start`` on; ``accept`` reads what precedes it.

    ``checked``: a digest follows, which the last read compares with all of it.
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
        self._at = start
        self._accept = accept

    @property
    def finished(self) -> bool:
        """Whether it was read to its end."""
        return self._accept is None and self._at == self.nbytes

    def read_into(self, buffer: memoryview) -> None:
        """See :class:`~ftrain.snapshot.parity.stripes.Chunk`."""
        if self._accept is not None:
            self._accept()
            self._accept = None
        self._channel.receive_raw(buffer)
        if self._hash is not None:
            self._hash.update(buffer)
            if self._at + len(buffer) == self.nbytes:
                self._channel.receive_raw(digest := memoryview(bytearray(DIGEST_BYTES)))
                if digest != self._hash.digest():
                    raise CorruptionError(f"data from {self._channel.peer} was damaged on its way")
        self._at += len(buffer)
