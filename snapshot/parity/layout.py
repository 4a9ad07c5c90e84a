"""The format of a parity slot, which holds one node's parity of one snapshot.

::

    record      MAGIC, length, digest, a ParityRecord in msgpack, and zeros up to a page boundary
    rows        the node's parity chunks, back to back; each has ``chunk_bytes``, in whole pages

A *row* is one parity chunk of a stripe, named after the row of the code's matrix that produces it.
A row is encoded, hashed and repaired in *blocks* of 2 MiB. The record says which snapshots the
parity protects, and has the digest of every block.

The record is erased before the rows are written, and it is written last. So a slot with a valid
record is complete, even if the process that wrote it was killed.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Annotated, Final, Literal

import msgspec

from ftrain.checkpoint.formats.digest import DIGEST_BYTES, digest_of
from ftrain.checkpoint.formats.header import PAGE_BYTES
from ftrain.comms.errors import CorruptionError, MemoryShortError, StateError
from ftrain.comms.protocol.frames import DATA_BYTES_MAX
from ftrain.comms.protocol.messages import VersionId
from ftrain.comms.wire import BAD_INPUT
from ftrain.snapshot.erasure.code import ErasureCode
from ftrain.snapshot.node_row import Natural, NodeRow
from ftrain.snapshot.protocol.placement import ParityGroup

FORMAT: Final = 2
MAGIC = b"FTPARTY\x01"
CODE: Final = "reed-solomon-gf256-0x11d"
BLOCK_BYTES = DATA_BYTES_MAX  # 2 MiB
RECORD_BYTES_MAX = 64 * 1024 * 1024
# The start of a slot: MAGIC, then the length and the digest of the encoded record.
_PREFIX = struct.Struct("<8sQ16s")


class ParityRow(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Describes one parity chunk: number ``row`` of the parity chunks of ``stripe``."""

    stripe: Natural
    row: Natural
    blocks: bytes  # the blocks' digests, 16 bytes each


class ParityRecord(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Describes the contents of a parity slot. It is stored in the slot and sent to other nodes.

    The nodes of a parity group have the same record of a round, except for ``holder``,
    ``incarnation`` and ``rows``. So any survivor's record tells what a lost node held.
    """

    format: Literal[2] = FORMAT
    code: Literal["reed-solomon-gf256-0x11d"] = CODE
    run_id: str
    epoch: Natural  # the generation in which the round ran; the snapshot may be from an earlier one
    round: Natural
    version: VersionId  # the snapshot that is protected
    holder: Natural  # the node that holds this slot
    incarnation: Natural  # identifies the holder's agent process
    parity: Annotated[int, msgspec.Meta(ge=1, le=254)]  # how many nodes of the group may be lost
    # The size of every chunk of the group's stripes, data and parity alike.
    chunk_bytes: Annotated[int, msgspec.Meta(ge=0, multiple_of=PAGE_BYTES, le=1 << 44)]
    nodes: tuple[NodeRow, ...]  # the snapshots of each node of the parity group, in its order
    rows: tuple[ParityRow, ...] = ()  # the parity chunks in this slot, in their order

    @property
    def group(self) -> ParityGroup:
        """The parity group, which knows where each chunk of each stripe is."""
        return ParityGroup(tuple(row.node for row in self.nodes), self.parity)

    @property
    def erasure_code(self) -> ErasureCode:
        """The Reed-Solomon code of the group's stripes."""
        return ErasureCode(self.group.data, self.parity)

    @property
    def blocks(self) -> int:
        """The number of blocks in a chunk. The last block may be shorter than the others."""
        return -(-self.chunk_bytes // BLOCK_BYTES)

    @property
    def data_offset(self) -> int:
        """The offset of the first row in the slot."""
        return _record_bytes(self)

    @property
    def total_bytes(self) -> int:
        """The size of the record and all rows together."""
        return self.data_offset + self.chunk_bytes * len(self.rows)

    def of(self, node: int) -> NodeRow:
        """Return the list of a node's snapshots. Raise StateError if it is not in the group."""
        for row in self.nodes:
            if row.node == node:
                return row
        raise StateError(f"node {node} is not of the parity group {self.group.nodes}")

    def without_digests(self) -> ParityRecord:
        """Return a copy that lists the rows that ``holder`` must keep, with zeros as digests.

        The copy encodes to the same size as the final record, so it already gives the slot's
        layout.
        """
        blank = bytes(DIGEST_BYTES * self.blocks)
        held = self.group.held_by(self.holder)
        return msgspec.structs.replace(
            self, rows=tuple(ParityRow(stripe, row, blank) for stripe, row in held)
        )

    def check(self) -> None:
        """Raise StateError if the fields contradict each other."""
        group = self.group
        if len(set(group.nodes)) != len(group.nodes) or group.data < 1:
            raise StateError(f"{len(group.nodes)} nodes can't have {self.parity} of parity")
        if self.holder not in group.nodes:
            raise StateError(f"node {self.holder}, which holds it, is not of the group")
        if [(row.stripe, row.row) for row in self.rows] != list(group.held_by(self.holder)):
            raise StateError(f"these are not the rows that node {self.holder} keeps")
        if any(len(row.blocks) != DIGEST_BYTES * self.blocks for row in self.rows):
            raise StateError("a row has another number of digests than of blocks")
        for node in self.nodes:
            ranks = [image.rank for image in node.images]
            if ranks != sorted(set(ranks)) or node.nbytes > self.chunk_bytes * group.data:
                raise StateError(f"the snapshots of node {node.node} are not those of a stripe")


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(ParityRecord)


def encode_record(record: ParityRecord) -> bytes:
    """Encode a record, to send it to another node."""
    return _encoder.encode(record)


def decode_record(data: bytes, where: str = "what was sent") -> ParityRecord:
    """Decode a record. Raise CorruptionError, naming ``where``, if it is not a consistent one."""
    try:
        record = _decoder.decode(data)
        record.check()
    except BAD_INPUT as error:
        raise CorruptionError(f"{where} has an impossible record: {error}") from None
    return record


class ParityWriter:
    """Writes a node's parity into ``buffer``.

    1. The constructor erases the old record, so the buffer holds no valid parity from then on. It
       raises MemoryShortError if the buffer is too small.
    2. The encoder fills each block of :attr:`rows`, and calls :meth:`finish_block` for it. Several
       threads may do so for different blocks.
    3. :meth:`seal` writes the new record.
    """

    def __init__(self, buffer: memoryview, record: ParityRecord) -> None:
        record = record.without_digests()
        record.check()
        if len(buffer) < record.total_bytes:
            raise MemoryShortError(
                f"the parity of step {record.version.step} needs {record.total_bytes} bytes, its "
                f"slot has {len(buffer)}"
            )

        self.record = record
        self._view = buffer[: record.total_bytes]
        self._view[:PAGE_BYTES] = bytes(PAGE_BYTES)

        size = record.chunk_bytes
        data_offset = record.data_offset
        self.rows = [self._view[data_offset + n * size :][:size] for n in range(len(record.rows))]
        self._digests = [bytearray(row.blocks) for row in record.rows]

    def finish_block(self, row: int, block: int, digest: bytes | None = None) -> bytes:
        """Record and return the digest of a block whose bytes are final.

        ``row`` is an index into :attr:`rows`. The block is hashed unless ``digest`` is given.
        """
        start = block * BLOCK_BYTES
        digest_offset = block * DIGEST_BYTES
        digest = digest or digest_of(self.rows[row][start : start + BLOCK_BYTES])
        self._digests[row][digest_offset : digest_offset + DIGEST_BYTES] = digest
        return digest

    def seal(self) -> ParityRecord:
        """Write and return the record, once all blocks are finished. The parity is then valid."""
        rows = tuple(
            msgspec.structs.replace(row, blocks=bytes(digests))
            for row, digests in zip(self.record.rows, self._digests, strict=True)
        )
        self.record = msgspec.structs.replace(self.record, rows=rows)

        # The prefix comes last, because readers ignore a slot without one.
        body = _encoder.encode(self.record)
        end = _PREFIX.size + len(body)
        self._view[_PREFIX.size : end] = body
        self._view[end : self.record.data_offset] = bytes(self.record.data_offset - end)
        self._view[: _PREFIX.size] = _PREFIX.pack(MAGIC, len(body), digest_of(body))
        return self.record


class ParityReader:
    """Reads a sealed parity slot without copying it. ``where`` names the slot in error messages.

    The constructor raises CorruptionError if the slot has no valid record, or is too short. It does
    not verify the rows.
    """

    def __init__(self, buffer: memoryview, where: str = "the parity") -> None:
        self.where = where
        self.record = _read_record(buffer, where)
        self.data_offset = self.record.data_offset
        self._view = buffer[: self.record.total_bytes].toreadonly()
        if len(self._view) < self.record.total_bytes:
            raise CorruptionError(f"{where} has {len(buffer)} of {self.record.total_bytes} bytes")

    def row(self, stripe: int, row: int) -> memoryview:
        """Return a view of a parity chunk, unverified. Raise StateError if this slot lacks it."""
        for index, held in enumerate(self.record.rows):
            if (held.stripe, held.row) == (stripe, row):
                start = self.data_offset + index * self.record.chunk_bytes
                return self._view[start : start + self.record.chunk_bytes]
        raise StateError(f"{self.where} has no row {row} of stripe {stripe}")

    def damaged(self) -> Iterator[tuple[int, int]]:
        """Yield ``(index in record.rows, block)`` for each block that does not match its digest."""
        for number in range(len(self.record.rows)):
            yield from self.damaged_blocks(number, range(self.record.blocks))

    def damaged_blocks(self, number: int, blocks: range) -> Iterator[tuple[int, int]]:
        """Do what :meth:`damaged` does, but only for these ``blocks`` of the row at ``number``."""
        held = self.record.rows[number]
        data = self.row(held.stripe, held.row)
        for block in blocks:
            digest_offset = block * DIGEST_BYTES
            piece = data[block * BLOCK_BYTES : (block + 1) * BLOCK_BYTES]
            if digest_of(piece) != held.blocks[digest_offset : digest_offset + DIGEST_BYTES]:
                yield number, block


def _record_bytes(record: ParityRecord) -> int:
    """Return the size of the prefix and the encoded record, rounded up to whole pages."""
    size = _PREFIX.size + len(_encoder.encode(record))
    return -(-size // PAGE_BYTES) * PAGE_BYTES


def _read_record(buffer: memoryview, where: str) -> ParityRecord:
    """Read and verify the record at the start of a slot. Raise CorruptionError if that fails."""
    if len(buffer) < PAGE_BYTES:
        raise CorruptionError(f"{where} has only {len(buffer)} bytes")
    magic, length, digest = _PREFIX.unpack_from(buffer)
    if magic != MAGIC or length > min(RECORD_BYTES_MAX, len(buffer) - _PREFIX.size):
        raise CorruptionError(f"{where} holds no parity: it is empty or torn")
    body = bytes(buffer[_PREFIX.size : _PREFIX.size + length])
    if digest_of(body) != digest:
        raise CorruptionError(f"{where} has a damaged record")
    return decode_record(body, where)
