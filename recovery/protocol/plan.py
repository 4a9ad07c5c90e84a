"""Which version the ranks of a new formation get their state from, and why."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from ftrain.checkpoint.protocol.agreement import collectives_agree, whole_keys
from ftrain.comms.protocol.messages import Held, RestoreLevel, RestorePlan, StageRebuild, VersionId
from ftrain.recovery.protocol.holdings import Holdings, by_version

_REASONS_MAX = 4  # incomplete versions that a reason names
_RANKS_NAMED_MAX = 16


@dataclass(frozen=True, slots=True)
class DurableVersion:
    """A published durable version."""

    fence: int
    step: int
    path: str
    world_size: int
    epoch: int = 0  # in which it was captured
    stages: tuple[StageRebuild, ...] = ()  # that it lacks
    nbytes: int = 0  # of all its files


def choose_restore(
    held: Mapping[int, Sequence[Held]],
    world_size: int,
    durable: DurableVersion | None,
    refused: frozenset[VersionId] = frozenset(),
    remarks: Sequence[str] = (),
) -> RestorePlan:
    """The newest version that can be restored exactly, from the cheapest place that has it.

    ``held``: what each node's snapshot manager holds; ``durable``: the newest durable version that
    may be used; ``refused``: versions in memory found bad, never used; ``remarks``: what else
    belongs into the plan's reason.
    A version in memory can be restored when the small section of every rank is somewhere, and for
    every share key one single node holds all parts of it.  ``durable`` wins only when it is newer.
    """
    inventories = by_version(held)
    memory, notes = _newest_in_memory(inventories, world_size, refused)
    notes += remarks
    if durable is not None:
        durable_id = VersionId(durable.fence, durable.step)
        if memory is None or durable_id > memory:
            choice = f"step {durable.step} from the checkpoint"
            if durable.world_size != world_size:
                ranks = "1 rank" if durable.world_size == 1 else f"{durable.world_size} ranks"
                choice += f" of {ranks}, resharded to {world_size}"
            return RestorePlan(
                level=RestoreLevel.DURABLE,
                version=durable_id,
                fence=durable.fence,
                path=durable.path,
                reason=_reason(choice, notes),
                epoch=durable.epoch,
                stages=durable.stages,
            )
        else:
            notes.append(
                f"checkpoint step {durable.step} of generation {durable.fence} is no newer"
            )
    if memory is None:
        return RestorePlan(level=RestoreLevel.FRESH, reason=_reason("from the beginning", notes))
    return RestorePlan(
        level=RestoreLevel.MEMORY,
        version=memory,
        sources=tuple(sorted(inventories[memory])),
        reason=_reason(f"step {memory.step} of generation {memory.epoch} from memory", notes),
    )


def _reason(choice: str, notes: Sequence[str]) -> str:
    return "; ".join([choice, *notes[:_REASONS_MAX]])


def _newest_in_memory(
    inventories: Mapping[VersionId, Holdings], world_size: int, refused: frozenset[VersionId]
) -> tuple[VersionId | None, list[str]]:
    """The newest restorable version, and what was wrong with those passed over on the way."""
    notes: list[str] = []
    for version in sorted(inventories, reverse=True):
        lack = "was found bad" if version in refused else _lack(inventories[version], world_size)
        if not lack:
            return version, notes
        notes.append(f"step {version.step} of generation {version.epoch} {lack}")
    return None, notes


def _lack(holdings: Holdings, world_size: int) -> str:
    """What a version lacks to be restorable, in words; empty when it lacks nothing."""
    ranks: set[int] = set()
    counts: dict[int, Held] = {}  # a record of each count of collectives
    keys: set[str] = set()
    whole: set[str] = set()
    for records in holdings.values():
        for record in records:
            ranks.add(record.rank)
            counts[record.collectives] = record
            for share in record.shares:
                keys.add(share.key)
        whole |= whole_keys(records)
    if ranks - set(range(world_size)):
        return f"is of {max(ranks) + 1} ranks, not {world_size}"
    absent = sorted(set(range(world_size)) - ranks)
    if absent:
        return f"lacks {_ranks(absent)}"
    if not collectives_agree(counts.values()):
        return "holds ranks that had not joined the same collectives"
    broken = keys - whole
    return f"lacks parts of the state of ranks {min(broken)}" if broken else ""


def _ranks(ranks: Sequence[int]) -> str:
    if len(ranks) == 1:
        return f"rank {ranks[0]}"
    named, more = ", ".join(map(str, ranks[:_RANKS_NAMED_MAX])), len(ranks) - _RANKS_NAMED_MAX
    return f"ranks {named} and {more} more" if more > 0 else f"ranks {named}"
