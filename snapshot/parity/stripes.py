"""Computes weighted sums of a stripe's chunks in GF(2^8), wherever the chunks come from.

Encoding and rebuilding are the same computation with different factors. A parity chunk is a sum of
the stripe's data chunks (:func:`parity_parts`). A lost data chunk is a sum of the chunks that
survive (:func:`lost_parts`). :class:`Summer` computes either sum one block at a time. The inputs
pass through scratch blocks that fit into the CPU's cache, so each byte is read from memory once.

A node's *part* of a stripe is the one chunk that it holds of it, which is either data or parity.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Protocol

from ftrain.checkpoint.file_io.files import page_buffer
from ftrain.checkpoint.scatter import copy_bytes
from ftrain.snapshot.erasure.engines import Engine
from ftrain.snapshot.parity.bundle import Bundle
from ftrain.snapshot.parity.layout import BLOCK_BYTES, ParityRecord

_BATCH_TERMS = 8  # how many terms of a sum are read into scratch blocks at the same time


class _Scratch(threading.local):
    """Each thread's scratch blocks. They outlive a round, because new memory costs page faults."""

    def __init__(self) -> None:
        self.blocks: list[memoryview] = []

    def block(self, number: int, nbytes: int) -> memoryview:
        """Return the first ``nbytes`` of block ``number``, which is allocated on first use."""
        while len(self.blocks) <= number:
            self.blocks.append(memoryview(b""))
        if len(self.blocks[number]) < nbytes:
            self.blocks[number] = page_buffer(BLOCK_BYTES)
        return self.blocks[number][:nbytes]


_scratch = _Scratch()


class Chunk(Protocol):
    """A local or remote chunk of a stripe, as a stream that is read once and in order."""

    # The offset in the chunk at which the stream ends, even if it does not start at offset 0. The
    # rest of the chunk counts as zeros, and must not be read.
    nbytes: int

    def read_into(self, buffer: memoryview) -> None:
        """Fill ``buffer`` with the next bytes.

        Raises PeerLostError, CorruptionError or StateError if they can't be supplied.
        """


@dataclass(frozen=True, slots=True)
class Term:
    """One term of a sum: an open chunk, times a factor in GF(2^8)."""

    factor: int
    chunk: Chunk


@dataclass(frozen=True, slots=True)
class Part:
    """A term whose chunk is not open yet: ``factor`` times ``node``'s part of ``stripe``."""

    factor: int
    node: int
    stripe: int
    row: int = -1  # which of the stripe's parity chunks it is; -1 for a data chunk


def parity_parts(record: ParityRecord, stripe: int, row: int) -> list[Part]:
    """Return the parts whose sum is parity chunk ``row`` of ``stripe``."""
    factors = record.erasure_code.parity_rows[row]
    nodes = record.group.contributors(stripe)
    return [Part(factor, node, stripe) for factor, node in zip(factors, nodes, strict=True)]


def lost_parts(record: ParityRecord, node: int, chunk: int, there: Collection[int]) -> list[Part]:
    """Return the parts whose sum is data chunk number ``chunk`` of the lost ``node``.

    ``there`` lists the nodes whose part of that chunk's stripe is usable. If there are more than
    necessary, data chunks are preferred to parity. Raises StateError if there are too few.
    """
    group = record.group
    code = record.erasure_code
    stripe = group.stripes_of(node)[chunk]
    contributors = group.contributors(stripe)
    holders = group.holders(stripe)

    # The code knows a stripe's chunks by position: first the data, then the parity.
    members = (*contributors, *holders)
    present = [position for position, member in enumerate(members) if member in there]
    factors = code.recovery_rows([contributors.index(node)], present)[0]

    parts = []
    for factor, position in zip(factors, sorted(present)[: code.data], strict=True):
        row = position - code.data if position >= code.data else -1
        parts.append(Part(factor, members[position], stripe, row))
    return parts


class Summer:
    """Adds up terms, block by block. Several threads may share an instance.

    Its methods raise whatever the terms' chunks raise.

    Args:
        engine: does the arithmetic.
        before: called before each read, with the number of bytes. It may sleep to limit the rate,
            or raise to cancel the sum.
    """

    def __init__(self, engine: Engine, before: Callable[[int], None] = lambda nbytes: None) -> None:
        self._engine = engine
        self._before_read = before

    def fill(
        self,
        target: memoryview,
        terms: Sequence[Term],
        done: Callable[[int], None] = lambda block: None,
    ) -> None:
        """Fill ``target`` with the sum of ``terms``, and call ``done`` with each block's number."""
        for block, start in enumerate(range(0, len(target), BLOCK_BYTES)):
            self.fill_next(target[start : start + BLOCK_BYTES], start, terms)
            done(block)

    def fill_next(self, block: memoryview, start: int, terms: Sequence[Term]) -> None:
        """Fill ``block`` with the sum of the next bytes of ``terms``.

        ``start`` is the offset in the chunks up to which they have been read. ``block`` has at most
        ``BLOCK_BYTES``.
        """
        # A chunk that has ended contributes only zeros.
        remaining = [term for term in terms if term.chunk.nbytes > start]
        if not remaining:
            block[:] = bytes(len(block))
            return
        if len(remaining) == 1 and remaining[0].factor == 1:  # the sum is a plain copy
            self._read(remaining[0], start, block)
            return

        # The first batch overwrites the block in a single pass, and later batches add to it.
        for batch_start in range(0, len(remaining), _BATCH_TERMS):
            batch = remaining[batch_start : batch_start + _BATCH_TERMS]
            sources = [_scratch.block(n, len(block)) for n in range(len(batch))]
            for term, source in zip(batch, sources, strict=True):
                self._read(term, start, source)
            factors = tuple(term.factor for term in batch)
            if not batch_start:
                self._engine.combine((factors,), sources, [block])
                continue
            for factor, source in zip(factors, sources, strict=True):
                self._engine.add(factor, source, block)

    def next_block(self, start: int, nbytes: int, terms: Sequence[Term]) -> memoryview:
        """Return the sum's next block in scratch memory, which this thread's next call reuses."""
        block = _scratch.block(_BATCH_TERMS, nbytes)  # the lower numbers are for the inputs
        self.fill_next(block, start, terms)
        return block

    def _read(self, term: Term, start: int, buffer: memoryview) -> None:
        """Fill ``buffer`` with a term's next bytes, and with zeros past the end of its chunk."""
        count = min(term.chunk.nbytes - start, len(buffer))
        self._before_read(count)
        term.chunk.read_into(buffer[:count])
        if count < len(buffer):
            buffer[count:] = bytes(len(buffer) - count)


class BundleChunk:
    """A :class:`Chunk` that reads from a local :class:`Bundle`, from offset ``start`` on."""

    def __init__(self, bundle: Bundle, chunk: int, start: int = 0) -> None:
        self.nbytes = bundle.present(chunk)
        self._bundle = bundle
        self._chunk = chunk
        self._offset = start

    def read_into(self, buffer: memoryview) -> None:
        """Copy the next bytes into ``buffer``. They may span several ranks' snapshots."""
        copied = 0
        for piece in self._bundle.pieces(self._chunk, self._offset, self._offset + len(buffer)):
            copy_bytes(buffer[copied : copied + len(piece)], piece)
            copied += len(piece)
        self._offset += len(buffer)
