"""Works out from the survivors' answers whether a lost node can be rebuilt, and from which parts.

A node's *part* of a stripe is the one chunk that it holds of it, which is either data or parity. A
part is *sound* if the node has it and has found no damage in it. In identifiers, a ``version`` is a
snapshot's ID, and an ``image`` is one rank's snapshot.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from ftrain.comms.errors import PeerLostError, StateError
from ftrain.comms.protocol.messages import Rebuild, VersionId
from ftrain.snapshot.parity.layout import ParityRecord, decode_record
from ftrain.snapshot.protocol.messages import SoundAnswer
from ftrain.snapshot.protocol.placement import ParityGroup


class HopelessError(StateError):
    """The rebuild is impossible, so retrying is useless."""


class Remains:
    """The sound parts of a round that remain after the loss of a node.

    :class:`Reconstruction` creates one from each survey of the survivors. The constructor succeeds
    only if enough parts remain to decode every chunk of the lost node.

    Args:
        order: names the round and the lost node.
        version: the snapshot that the round must have protected.
        answers: the survivors' answers, by node.
        unheard: an error message for each survivor that did not answer.
        assumed: the nodes among those that count as having all their parts.

    Attributes:
        record: the parity record of one of the survivors.
        images: the ranks, sizes and digests of the lost node's snapshots.
        damage: descriptions of the damage that the survivors have reported.

    Raises:
        PeerLostError: no survivor has offered a record, or too few parts remain but some survivors
            did not answer. Asking again may help.
        HopelessError: too few parts remain although all have answered, or the records do not fit.
        CorruptionError: a record can't be decoded.
    """

    def __init__(
        self,
        order: Rebuild,
        version: VersionId,
        answers: Mapping[int, SoundAnswer],
        unheard: Sequence[str] = (),
        assumed: Collection[int] = (),
    ) -> None:
        encoded = {node: answer.record for node, answer in answers.items() if answer.record}
        records = {node: decode_record(record) for node, record in encoded.items()}
        # Nodes of other parity groups may have been asked too.
        in_group = {
            node: record for node, record in records.items() if order.lost in record.group.nodes
        }
        if not in_group:
            raise PeerLostError(
                unheard[0] if unheard else f"nobody holds round {order.round.number} any more"
            )

        record = next(iter(in_group.values()))
        if record.version != version:
            raise HopelessError(f"round {order.round.number} is of step {record.version.step}")
        if any(_shared_fields(other) != _shared_fields(record) for other in in_group.values()):
            raise HopelessError("the records of its parity contradict each other")

        self._order = order
        self.record = record
        self._answers = {node: answers[node] for node in in_group}
        self._assumed = [node for node in assumed if node in record.group.nodes]
        self.images = record.of(order.lost).images
        self.damage = tuple(text for answer in self._answers.values() for text in answer.damage)
        self._require_enough_parts(unheard)

    def there(self, stripe: int) -> Collection[int]:
        """Return the nodes whose part of ``stripe`` is usable.

        The ``assumed`` nodes are included only if the sound parts alone are too few.
        """
        group = self.record.group
        sound = [
            node for node, answer in self._answers.items() if has_part(group, node, answer, stripe)
        ]
        return sound if len(sound) >= group.data else [*sound, *self._assumed]

    def _require_enough_parts(self, unheard: Sequence[str]) -> None:
        """Raise unless each of the lost node's chunks can be decoded."""
        record = self.record
        group = record.group
        lost_bytes = record.of(self._order.lost).nbytes
        for chunk, stripe in enumerate(group.stripes_of(self._order.lost)):
            count = len(self.there(stripe))
            is_empty = chunk * record.chunk_bytes >= lost_bytes
            if count >= group.data or is_empty:
                continue
            if unheard:
                raise PeerLostError(unheard[0])
            damage = f" ({self.damage[0]})" if self.damage else ""
            raise HopelessError(
                f"{count} chunks are sound of a stripe that needs {group.data}{damage}"
            )


def has_part(group: ParityGroup, node: int, answer: SoundAnswer, stripe: int) -> bool:
    """Return whether a node's answer lists its part of ``stripe`` as sound."""
    if node in group.holders(stripe):
        return (stripe, group.holders(stripe).index(node)) in answer.rows
    return group.stripes_of(node).index(stripe) in answer.chunks


def _shared_fields(record: ParityRecord) -> object:
    """Return the fields on which all records of one round and one parity group must agree."""
    return record.version, record.nodes, record.parity, record.chunk_bytes
