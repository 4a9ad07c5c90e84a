"""Compact wire forms of a node's inventory and of a formation; :mod:`ftrain.comms.wire` uses them.

A stopped node repeats its inventory in every report, so the inventory travels as one byte string
that the receiver decodes only when it has changed.  A formation names every node and goes to every
node, so it is compressed.
"""

from __future__ import annotations

import zlib
from dataclasses import dataclass, replace

import msgspec

from ftrain.comms.protocol.messages import (
    Directive,
    Held,
    HeldParity,
    NodeReport,
    Share,
    VersionId,
)

_PLAIN_MAX = 8  # records or places that are not worth packing
_DIRECTIVE_BYTES_MAX = 16 * 1024 * 1024
_NODES_REMEMBERED = 16384

_Row = tuple[int, int, str, int, bool, int]  # a Held, with indexes for its version and its shares
_Shares = tuple[tuple[str, int, int, int], ...]
_Inventory = tuple[tuple[Held, ...], tuple[HeldParity, ...]]

_inventory_decoder = msgspec.msgpack.Decoder(
    tuple[list[VersionId], list[_Shares], list[_Row], tuple[HeldParity, ...]]
)
_newest: dict[int, tuple[bytes, _Inventory]] = {}  # by node


@dataclass(frozen=True, slots=True)
class PackedReport:
    """A :class:`NodeReport` whose ``held`` and ``parity`` are in ``inventory``."""

    report: NodeReport
    inventory: bytes


@dataclass(frozen=True, slots=True)
class PackedDirective:
    """The compressed fields of a :class:`Directive`."""

    data: bytes


def pack(message: object) -> object:
    """What travels in place of ``message``: most often the message itself."""
    if isinstance(message, NodeReport) and len(message.held) > _PLAIN_MAX:
        return PackedReport(replace(message, held=(), parity=()), _encode_inventory(message))
    formation = message.formation if isinstance(message, Directive) else None
    if formation is not None and len(formation.places) > _PLAIN_MAX:
        return PackedDirective(zlib.compress(msgspec.msgpack.encode(message)))
    return message


def unpack_report(packed: PackedReport) -> NodeReport:
    """The report that was packed.  Raises ValueError or msgspec's errors for malformed bytes."""
    node = packed.report.node
    known = _newest.get(node)
    if known is None or known[0] != packed.inventory:
        if len(_newest) >= _NODES_REMEMBERED:
            _newest.clear()
        known = _newest[node] = packed.inventory, _decode_inventory(packed.inventory)
    held, parity = known[1]
    return replace(packed.report, held=held, parity=parity)


def unpack_directive(packed: PackedDirective) -> bytes:
    """The directive's encoded fields.  Raises ValueError for malformed or oversized data."""
    stream = zlib.decompressobj()
    try:
        fields = stream.decompress(packed.data, _DIRECTIVE_BYTES_MAX)
    except zlib.error as error:
        raise ValueError(str(error)) from None
    if not stream.eof or stream.unused_data:
        raise ValueError("a compressed directive is incomplete or too large")
    return fields


def _encode_inventory(report: NodeReport) -> bytes:
    versions: dict[VersionId, int] = {}
    shares: dict[tuple[Share, ...], int] = {}
    rows = [
        (
            versions.setdefault(held.version, len(versions)),
            held.rank,
            held.digest,
            shares.setdefault(held.shares, len(shares)),
            held.whole,
            held.collectives,
        )
        for held in report.held
    ]
    table = [[(one.key, one.node, one.part, one.parts) for one in each] for each in shares]
    return msgspec.msgpack.encode((list(versions), table, rows, report.parity))


def _decode_inventory(data: bytes) -> _Inventory:
    versions, table, rows, parity = _inventory_decoder.decode(data)
    shares = [tuple([Share(*fields) for fields in each]) for each in table]
    try:
        held = [
            Held(versions[version], rank, digest, shares[share], whole, collectives)
            for version, rank, digest, share, whole, collectives in rows
        ]
    except IndexError:
        raise ValueError("an inventory refers to a snapshot or shard that it lacks") from None
    return tuple(held), parity
