"""The frames that a rank of a ring sends to its right neighbour, without I/O.

A frame is a header of 52 bytes. A CHUNK frame is followed by the chunk's bytes. All other kinds are
*control frames*, which have no payload. The header is little-endian::

    offset  type  field of Head  meaning
    0       u32   nbytes         the length of the payload
    4       u8    word           the FrameKind
    5       u8    phase          the chunk's Phase
    6       u16   segment        the chunk's segment
    8       u16   op.tag         the operation's tag
    10      u16   part           the tensor of the operation that the frame is about
    12      u64   op.number      the operation's number
    20      u32   number         the chunk's index in its segment
    24      u64                  the number of frames sent before on this connection
    32      u64   value          the payload's checksum (XXH3), if the transport uses one
    40      12 B                 the authentication tag: a keyed BLAKE2b of bytes 0..40

Control frames give some fields other meanings, which :class:`FrameKind` lists.

As in :mod:`ftrain.comms.protocol.frames`, the header is authenticated with a key from the
connection's handshake, but the payload is only checked for accidental corruption.
"""

from __future__ import annotations

import struct
from enum import IntEnum
from hashlib import blake2b
from hmac import compare_digest
from typing import NamedTuple

from ftrain.comms.errors import LocalProtocolError, RemoteProtocolError
from ftrain.comms.fleet.protocol.ring.ring import OpId

HEADER_BYTES = 52
CHUNK_BYTES_MAX = 16 * 1024 * 1024

_HEAD = struct.Struct("<IBBHHHQIQQ")
_PACKED_BYTES = _HEAD.size  # the header without its authentication tag
_TAG_BYTES = HEADER_BYTES - _PACKED_BYTES

_NO_OPERATION = OpId(0, 0)  # fills the field in frames that belong to no operation


class FrameKind(IntEnum):
    """The kind of a frame. BEGUN and DONE carry the counts of a ``RingBarrier``."""

    # A chunk of tensor data.
    CHUNK = 1
    # The `number` nearest ranks on the receiver's left have begun this part. `value` is a digest
    # of the sender's arguments to the collective, which must match the receiver's.
    BEGUN = 2
    # The `number` nearest ranks on the receiver's left have the operation's whole result.
    DONE = 3
    # The ranks have called a collective with different arguments. No frame follows.
    HALT = 4
    # The first frame on a connection of a ring. `op.number` is the ring's epoch, and `phase` the
    # kind of transport. On a striped link, this is connection `number` of `value` connections.
    JOIN = 5
    # The last frame of a rank that closes its ring with no operation running.
    LEAVE = 6
    # The first frame on a connection that only measures a link. Up to `value` filler bytes follow.
    PROBE = 7


_KINDS = {int(kind): kind for kind in FrameKind}  # faster than calling the enum
_CHUNK = FrameKind.CHUNK


class Head(NamedTuple):
    """A frame's header, without its sequence number and tag. The module explains the fields."""

    word: FrameKind  # the frame's kind
    op: OpId = _NO_OPERATION
    part: int = 0
    number: int = 0  # a chunk's index in its segment, or a barrier's count of ranks
    phase: int = 0
    segment: int = 0
    value: int = 0  # a chunk's checksum (0: not computed), or a control frame's argument
    nbytes: int = 0


class HeadSender:
    """Numbers, encodes and authenticates the headers that are sent on one connection."""

    def __init__(self, key: bytes) -> None:
        self._key = key
        self._sequence = 0

    def seal(self, head: Head) -> bytes:
        """Return the bytes of the next header. Headers must be sent in the order of these calls.

        Raises LocalProtocolError if a value does not fit its field.
        """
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
                self._sequence,
                head.value,
            )
        except struct.error as error:
            raise LocalProtocolError(f"{head} can't be sent: {error}") from None
        self._sequence += 1
        return packed + _authentication_tag(self._key, packed)


class HeadReceiver:
    """Verifies and decodes the headers that are received on one connection.

    ``frames`` is the number of headers that another receiver has read from the connection already,
    such as the JOIN frame that the rendezvous reads.
    """

    def __init__(self, key: bytes, frames: int = 0) -> None:
        self._key = key
        self._sequence = frames

    def open(self, header: bytes | bytearray | memoryview) -> Head:
        """Decode the next header.

        Raises RemoteProtocolError if it is forged, out of sequence, or has an invalid kind or size.
        """
        packed = bytes(header[:_PACKED_BYTES])
        if not compare_digest(_authentication_tag(self._key, packed), header[_PACKED_BYTES:]):
            raise RemoteProtocolError("a frame's authentication tag is wrong")

        fields = _HEAD.unpack(packed)
        nbytes, kind, phase, segment, op_tag, part, op_number, number, sequence, value = fields
        if sequence != self._sequence:
            raise RemoteProtocolError(f"frame {sequence} came in place of {self._sequence}")
        if nbytes > CHUNK_BYTES_MAX or (nbytes and kind != _CHUNK):
            raise RemoteProtocolError(f"a frame of kind {kind} announces {nbytes} bytes")
        if kind not in _KINDS:
            raise RemoteProtocolError(f"a frame of an unknown kind came: {kind}")

        self._sequence += 1
        op = OpId(op_tag, op_number)
        return Head(_KINDS[kind], op, part, number, phase, segment, value, nbytes)


def _authentication_tag(key: bytes, packed: bytes) -> bytes:
    return blake2b(packed, key=key, digest_size=_TAG_BYTES).digest()
