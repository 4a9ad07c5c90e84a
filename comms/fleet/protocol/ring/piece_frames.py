"""The wire format of a ring's link that is striped over several connections, without I/O.

The sender cuts each frame of :mod:`.chunk_frames` into *pieces*. A piece may travel on any of the
connections, more than once, and out of order. So every piece repeats the header of its frame, and
says where it belongs. A control frame is one piece without payload.
``comms/fleet/ring/striped_lane.py`` sends and reassembles the pieces.

A piece is a little-endian header of 64 bytes, followed by its payload::

    offset  type  field of PieceHead  meaning
    0       24 B  head                bytes 0..24 of the frame's header, as in chunk_frames
    24      u64   head.value          the checksum of the whole frame, or a control frame's argument
    32      u32   frame               the number of frames sent before on the link
    36      u64   start               the frame's offset in the link's stream of payload bytes
    44      u32   offset              the piece's offset in the frame's payload
    48      u32   nbytes              the length of the piece's payload
    52      12 B                      the authentication tag

The tag is a keyed BLAKE2b of bytes 0..52 and of the piece's sequence number on its connection,
which both ends count from 1. As in :mod:`.chunk_frames`, the header is authenticated, but the
payload is only checked for accidental corruption.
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

    head: Head  # the header of the frame that this piece belongs to
    frame: int  # the frame's number on the link, from 0
    start: int  # the frame's stream offset; modulo the window, its place in the receiver's buffer
    offset: int  # where the piece begins in the frame's payload
    nbytes: int  # the length of the piece


class PieceSender:
    """Encodes and authenticates the headers of the pieces that are sent on one connection."""

    def __init__(self, key: bytes) -> None:
        self._key = key
        self._sequence = 0

    def seal(self, piece: PieceHead) -> bytes:
        """Return the bytes of the next header. Headers must be sent in the order of these calls.

        Raises LocalProtocolError if a value does not fit its field.
        """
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
        return packed + _authentication_tag(self._key, packed, self._sequence)


class PieceReceiver:
    """Verifies and decodes the headers of the pieces that are received on one connection."""

    def __init__(self, key: bytes) -> None:
        self._key = key
        self._sequence = 0

    def open(self, header: bytes | bytearray | memoryview) -> PieceHead:
        """Decode the next header.

        Raises RemoteProtocolError if it is forged or out of sequence, if its frame has an invalid
        kind or size, or if the piece does not lie within its frame.
        """
        packed = bytes(header[: _HEAD.size])
        self._sequence += 1
        tag = _authentication_tag(self._key, packed, self._sequence)
        if not hmac.compare_digest(tag, bytes(header[_HEAD.size :])):
            raise RemoteProtocolError("a piece's authentication tag is wrong")

        fields = _HEAD.unpack(packed)
        frame_bytes, kind, phase, segment, op_tag, part, op_number, number, value = fields[:9]
        frame, start, offset, piece_bytes = fields[9:]
        if frame_bytes > CHUNK_BYTES_MAX or (frame_bytes and kind != FrameKind.CHUNK):
            raise RemoteProtocolError(f"a frame of kind {kind} announces {frame_bytes} bytes")
        # Only a frame without payload may have an empty piece.
        if offset + piece_bytes > frame_bytes or (frame_bytes and not piece_bytes):
            raise RemoteProtocolError(
                f"a piece of {piece_bytes} bytes at {offset} of {frame_bytes}"
            )

        op = OpId(op_tag, op_number)
        try:
            head = Head(FrameKind(kind), op, part, number, phase, segment, value, frame_bytes)
        except ValueError as error:
            raise RemoteProtocolError(f"unknown frame: {error}") from None
        return PieceHead(head, frame, start, offset, piece_bytes)


def _authentication_tag(key: bytes, packed: bytes, sequence: int) -> bytes:
    message = packed + sequence.to_bytes(8, "little")
    return hashlib.blake2b(message, key=key, digest_size=_TAG_BYTES).digest()
