"""Chooses the tier that a generation restores from: memory, parity or a checkpoint.

A tier costs the time to move its bytes plus the time to recompute the steps since its version.
The estimates are in the plan, and so in the incident.  They are rough, so the newest state wins
unless an older one is clearly faster.  Only the newest version of each tier is considered, and
nothing older than the newest usable checkpoint.

Nodes give up every round of parity but the one that the plan keeps, so that is the only one that
anything is rebuilt from.  It is the one that stands the most further losses: a newer version that
would be gone with the next node is not worth one that would not.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

from ftrain.comms.protocol.messages import (
    Held,
    HeldParity,
    NodePlace,
    RestoreLevel,
    RestorePlan,
    RoundId,
    TierEstimate,
    VersionId,
)
from ftrain.recovery.protocol.holdings import by_version, of_version
from ftrain.recovery.protocol.plan import DurableVersion, choose_restore
from ftrain.recovery.protocol.rebuilds import (
    Round,
    rebuilds_for,
    round_to_keep,
    rounds_of,
    with_images,
)

_STEP_S = 1.0  # while none was measured
_BYTES_PER_S = 5e8  # likewise
_GAIN_S_MIN = 10.0  # for which newer state is given up
_GAIN_SHARE_MIN = 0.5  # of the rebuild's time: it may be twice as fast as a round beside training


@dataclass(frozen=True, slots=True)
class Rates:
    """The fixed time of each tier, and its rate on one node; a rate of 0 was not measured."""

    memory_s: float = 0.0
    parity_s: float = 0.1
    parity_bytes_per_s: float = 0.0
    durable_s: float = 1.0
    durable_bytes_per_s: float = 0.0
    fetch_bytes_per_s: float = 0.0  # from other nodes' memory
    node_bytes: int = 0  # of a node's state, for jobs without parity records


@dataclass(frozen=True, slots=True)
class Memory:
    """What the nodes of a new formation hold, and how far its training had come."""

    places: tuple[NodePlace, ...]
    held: Mapping[int, Sequence[Held]]
    parity: Mapping[int, Sequence[HeldParity]] = field(default_factory=dict)
    reached: int = 0  # highest boundary of any rank
    step_s: float = 0.0  # 0: unknown
    rates: Rates = Rates()

    @property
    def world_size(self) -> int:
        """Number of ranks."""
        return sum(place.local_world for place in self.places)

    @property
    def versions(self) -> set[VersionId]:
        """Every version of which some node holds a snapshot or parity."""
        held = set(by_version(self.held))
        return held.union(h.version for rounds in self.parity.values() for h in rounds)


def plan_restore(
    memory: Memory,
    durable: DurableVersion | None,
    refused: frozenset[VersionId] = frozenset(),
    remarks: Sequence[str] = (),
    rates: Rates | None = None,
) -> RestorePlan:
    """Plan where a new generation's ranks restore from, and which parity is kept meanwhile.

    ``durable`` is the newest usable checkpoint.  ``refused`` versions are used neither from memory
    nor from parity.  ``remarks`` join the plan's reason, and ``rates`` overrides ``memory.rates``.
    """
    memory = replace(memory, rates=rates or memory.rates)
    rounds = rounds_of(memory.parity)
    plain = choose_restore(memory.held, memory.world_size, durable, refused, remarks)
    kept = round_to_keep(rounds, memory.places, memory.held, refused)
    rebuilt, notes = _rebuilt(memory, rounds, kept, refused, plain.version)
    best, estimates = plain, [_estimate(plain, memory, durable)]
    if plain.level == RestoreLevel.MEMORY and durable is not None:
        estimates.append(_estimate(choose_restore({}, memory.world_size, durable), memory, durable))
    if rebuilt is not None:
        chosen, other = estimates[0], _estimate(rebuilt, memory, durable)
        estimates.insert(0, other)
        if not (memory.step_s and _clearly_faster(chosen, other)):
            best, chosen, other = rebuilt, other, chosen
        choice = best.reason.partition("; ")[0]
        sums = [
            f"{choice}: {_describe_estimate(chosen, memory)}",
            f"{_name(other)}: {_describe_estimate(other, memory)}",
        ]
        if other.total_s < chosen.total_s:
            sums.append("the newer state is preferred")
        best = replace(best, reason="; ".join([*sums, *notes, *_rest(plain.reason)]))
    elif notes:
        best = replace(best, reason="; ".join([best.reason, *notes]))
    # What was not finished when a node was lost is no loss while something nearly as new serves.
    lost = notes[0] if notes and not best.in_memory else ""
    return replace(best, round=kept, lost=lost, estimates=tuple(estimates))


def _rebuilt(
    memory: Memory,
    rounds: Sequence[Round],
    kept: RoundId | None,
    refused: Collection[VersionId],
    than: VersionId | None,
) -> tuple[RestorePlan | None, list[str]]:
    """A plan from the kept parity, if newer than ``than``, and why newer rounds are unusable."""
    notes: list[str] = []
    for round_ in sorted(rounds, key=lambda r: (r.version, r.id), reverse=True):
        version = round_.version
        if version in refused or (than is not None and version <= than):
            continue
        rebuilds, lack = rebuilds_for(round_, memory.places, memory.held)
        name = f"step {version.step} of generation {version.epoch}"
        if lack:
            notes.append(f"{name} {lack}")
        elif rebuilds and round_.id != kept:
            notes.append(f"{name} survives fewer further node losses than an older snapshot")
        if lack or not rebuilds or round_.id != kept:
            continue
        have = {n for n, held in memory.held.items() if of_version(held, version)}
        plan = RestorePlan(
            level=RestoreLevel.PARITY,
            version=version,
            sources=tuple(sorted(have.union(rebuild.node for rebuild in rebuilds))),
            rebuilds=rebuilds,
            reason=f"{name} rebuilt from parity",
        )
        return plan, notes
    return None, notes


def _clearly_faster(older: TierEstimate, rebuild: TierEstimate) -> bool:
    """Whether to give up the newer state; never for an assumed rate, or to start over."""
    if older.level == RestoreLevel.FRESH or not rebuild.measured:
        return False
    return rebuild.total_s - older.total_s > max(_GAIN_S_MIN, _GAIN_SHARE_MIN * rebuild.restore_s)


def _estimate(plan: RestorePlan, memory: Memory, durable: DurableVersion | None) -> TierEstimate:
    rates, version = memory.rates, plan.version
    if version is None:
        nbytes, rate, fixed_s = 0, 0.0, 0.0
    elif plan.level == RestoreLevel.PARITY:
        nbytes = _rebuilt_bytes(plan, memory)
        rate, fixed_s = rates.parity_bytes_per_s, rates.parity_s
    elif plan.level == RestoreLevel.DURABLE:
        nbytes = _node_bytes(memory, durable)
        rate, fixed_s = rates.durable_bytes_per_s, rates.durable_s
    else:
        images = with_images(memory.held, version)
        local = all(not set(p.ranks).isdisjoint(images.get(p.node, ())) for p in memory.places)
        nbytes = 0 if local else _node_bytes(memory, durable)
        rate, fixed_s = rates.fetch_bytes_per_s, rates.memory_s
    step, used = version.step if version else 0, rate or _BYTES_PER_S
    restore_s = fixed_s + nbytes / used
    recompute_s = max(0, memory.reached - step) * (memory.step_s or _STEP_S)
    return TierEstimate(plan.level, step, nbytes, used, rate > 0, restore_s, recompute_s)


def _protected_bytes(memory: Memory) -> dict[tuple[RoundId, int], int]:
    return {
        (held.round, node.node): node.nbytes
        for rounds in memory.parity.values()
        for held in rounds
        for node in held.nodes
    }


def _node_bytes(memory: Memory, durable: DurableVersion | None) -> int:
    """The largest state of a node.  A checkpoint has replicated state once, but all read it."""
    share = durable.nbytes // max(1, len(memory.places)) if durable else 0
    return max(share, max(_protected_bytes(memory).values(), default=memory.rates.node_bytes))


def _rebuilt_bytes(plan: RestorePlan, memory: Memory) -> int:
    """The bytes on the busiest link: each survivor sends as much as its parity group has lost."""
    sizes, lost = _protected_bytes(memory), Counter[tuple[int, ...]]()
    for rebuild in plan.rebuilds:
        lost[rebuild.group] += sizes[rebuild.round, rebuild.lost]
    return max(lost.values(), default=0)


def _describe_estimate(estimate: TierEstimate, memory: Memory) -> str:
    again, step_s = max(0, memory.reached - estimate.step), memory.step_s or _STEP_S
    text = f"{again} step{'' if again == 1 else 's'} of {step_s:.3g} s to recompute"
    if estimate.nbytes:
        basis = "measured" if estimate.measured else "assumed"
        text += f" + {estimate.nbytes / 1e6:,.1f} MB in {round(estimate.restore_s, 1):g} s"
        text += f" ({estimate.bytes_per_s / 1e6:,.0f} MB/s, {basis})"
    return f"{text} = {round(estimate.total_s, 1):g} s"


def _name(estimate: TierEstimate) -> str:
    where = {"memory": "from memory", "durable": "from the checkpoint", "parity": "from parity"}
    level = estimate.level
    return f"step {estimate.step} {where[level]}" if level in where else "from the beginning"


def _rest(reason: str) -> list[str]:
    return [text for text in reason.split("; ")[1:] if text]
