"""Frames of a ring's link that has several connections, without I/O.

A chunk travels in pieces, each by any of the connections; every piece says of which frame it is,
and repeats that one's header.  A piece is a header of 64 bytes, and its bytes::

    0   24 B  the frame: bytes, kind, phase, segment, tag, part, number of the operation, number
    24  u64   checksum of the frame's bytes, or a control frame's value
    32  u32   number of the frame
    36  u64   place of its first byte among those of all frames
    44  u32   place of the piece in the frame
    48  u32   bytes of the piece, which follow
    52  12 B  tag: keyed BLAKE2b of bytes 0..52 and the number of pieces before it on the connection

As in :mod:`.chunk_frames` the header is authenticated, the bytes are only
checked against corruption.
"""

from __future__ import annotations

import hashlib
import hmac
import struct
from dataclasses import dataclass

from ftrain.comms.errors import LocalProtocolError, RemoteProtocolError
from ftrain.comms.fleet.protocol.ring.chunk_frames import CHUNK_BYTES_MAX, FrameKind, Head
from ftrain.comms.fleet.protocol.ring.ring import OpId

PIECE_HEADER_BYTES = 64

_HEAD = struct.Struct("<IBBHHHQIQIQII")
_TAG_BYTES = PIECE_HEADER_BYTES - _HEAD.size


@dataclass(frozen=True, slots=True)
class PieceHead:
    """A piece's header."""

    head: Head  # of its frame
    frame: int
    start: int  # of the frame's bytes among those of all frames
    offset: int
    nbytes: int


class PieceSender:
    """Seals the headers of one connection."""

    def __init__(self, key: bytes) -> None:
        self._key = key
        self._sequence = 0

    def seal(self, piece: PieceHead) -> bytes:
        """The header's bytes; LocalProtocolError for what can't be one."""
        head = piece.head
        try:
            packed = _HEAD.pack(
                head.nbytes,
                head.word,
                head.phase,
                head.segment,
                head.op.tag,
                head.part,
                head.op.number,
                head.number,
                head.value,
                piece.frame,
                piece.start,
                piece.offset,
                piece.nbytes,
            )
        except struct.error as error:
            raise LocalProtocolError(f"{piece} can't be sent: {error}") from None
        self._sequence += 1
        return packed + _tag(self._key, packed, self._sequence)


class PieceReceiver:
    """Opens the headers of one connection."""

    def __init__(self, key: bytes) -> None:
        self._key = key
        self._sequence = 0

    def open(self, header: bytes | bytearray | memoryview) -> PieceHead:
        """The next header; RemoteProtocolError for anything else."""
        packed = bytes(header[: _HEAD.size])
        self._sequence += 1
        tag = _tag(self._key, packed, self._sequence)
        if not hmac.compare_digest(tag, bytes(header[_HEAD.size :])):
            raise RemoteProtocolError("a piece's authentication tag is wrong")
        fields = _HEAD.unpack(packed)
        size, kind, phase, segment, tag_, part, op, number, value, frame, start, offset, n = fields
        if size > CHUNK_BYTES_MAX or (size and kind != FrameKind.CHUNK):
            raise RemoteProtocolError(f"a frame of kind {kind} announces {size} bytes")
        if offset + n > size or (size and not n):
            raise RemoteProtocolError(f"a piece of {n} bytes at {offset} of {size}")
        try:
            head = Head(FrameKind(kind), OpId(tag_, op), part, number, phase, segment, value, size)
        except ValueError as error:
            raise RemoteProtocolError(f"unknown frame: {error}") from None
        return PieceHead(head, frame, start, offset, n)


def _tag(key: bytes, packed: bytes, sequence: int) -> bytes:
    sealed = packed + sequence.to_bytes(8, "little")
    return hashlib.blake2b(sealed, key=key, digest_size=_TAG_BYTES).digest()
