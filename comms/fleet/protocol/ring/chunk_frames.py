"""Frames between neighbours of a ring, without I/O: a header of 52 bytes, and perhaps a chunk.

::

    0   u32  bytes of the chunk that follows
    4   u8   what it is (FrameKind)
    5   u8   phase of the chunk
    6   u16  segment
    8   u16  tag of the operation
    10  u16  part of the operation
    12  u64  number of the operation
    20  u32  index of the chunk in its segment, or a control frame's number
    24  u64  sequence, counted per direction from 0
    32  u64  checksum of the chunk, or a control frame's value
    40  12 B tag: keyed BLAKE2b of bytes 0..40

As in :mod:`ftrain.comms.protocol.frames` the header is authenticated, the chunk is only checked
against corruption.
"""

from __future__ import annotations

import struct
from enum import IntEnum
from hashlib import blake2b
from hmac import compare_digest
from typing import NamedTuple

from ftrain._compat import moved_names
from ftrain.comms.errors import LocalProtocolError, RemoteProtocolError
from ftrain.comms.fleet.protocol.ring.ring import OpId

HEADER_BYTES = 52
CHUNK_BYTES_MAX = 16 * 1024 * 1024

_HEAD = struct.Struct("<IBBHHHQIQQ")
_PACKED_BYTES = _HEAD.size
_TAG_BYTES = HEADER_BYTES - _PACKED_BYTES


_NONE = OpId(0, 0)


class FrameKind(IntEnum):
    """What a frame is."""

    CHUNK = 1
    BEGUN = 2  # so many ranks to the left have begun the part
    DONE = 3  # so many ranks to the left have the whole result of the operation
    HALT = 4  # the ranks do not mean the same: nothing follows
    JOIN = 5  # the first on a lane: whose it is, and of which ring
    LEAVE = 6  # the last one of a rank that leaves in order
    PROBE = 7  # the first on a connection that only measures: so many bytes follow


_KINDS = {int(kind): kind for kind in FrameKind}  # faster than calling the enum
_CHUNK = FrameKind.CHUNK


class Head(NamedTuple):
    """A frame's header."""

    word: FrameKind  # the frame's kind, under its released name
    op: OpId = _NONE
    part: int = 0
    number: int = 0  # index of the chunk, or ranks
    phase: int = 0
    segment: int = 0
    value: int = 0  # checksum of the chunk, or a control frame's value
    nbytes: int = 0


class HeadSender:
    """Seals the headers of one direction."""

    def __init__(self, key: bytes) -> None:
        self._key = key
        self._sequence = 0

    def seal(self, head: Head) -> bytes:
        """The header's bytes; LocalProtocolError for what can't be one."""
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
        return packed + _tag(self._key, packed)


class HeadReceiver:
    """Opens the headers of one direction, of which ``frames`` were opened before."""

    def __init__(self, key: bytes, frames: int = 0) -> None:
        self._key = key
        self._sequence = frames

    def open(self, header: bytes | bytearray | memoryview) -> Head:
        """The peer's next header; RemoteProtocolError for anything else."""
        packed = bytes(header[:_PACKED_BYTES])
        if not compare_digest(_tag(self._key, packed), header[_PACKED_BYTES:]):
            raise RemoteProtocolError("a frame's authentication tag is wrong")
        fields = _HEAD.unpack(packed)
        nbytes, kind, phase, segment, tag, part, number, index, sequence, value = fields
        if sequence != self._sequence:
            raise RemoteProtocolError(f"frame {sequence} came in place of {self._sequence}")
        if nbytes > CHUNK_BYTES_MAX or (nbytes and kind != _CHUNK):
            raise RemoteProtocolError(f"a frame of kind {kind} announces {nbytes} bytes")
        if kind not in _KINDS:
            raise RemoteProtocolError(f"a frame of an unknown kind came: {kind}")
        self._sequence += 1
        op = OpId(tag, number)
        return Head(_KINDS[kind], op, part, index, phase, segment, value, nbytes)


def _tag(key: bytes, packed: bytes) -> bytes:
    return blake2b(packed, key=key, digest_size=_TAG_BYTES).digest()


__getattr__ = moved_names(__name__)
