"""Decides whether lost pipeline stages are rebuilt from their neighbours.

Rank ``r`` of a pipeline runs stage ``r % stages``, and the share key of a stage's blocks names all
of its ranks.  The inventory of a snapshot therefore shows both the stages and which are lost.
Under FSDP2 each rank's shards have a key of their own, so a marker names the stage's ranks.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain

from ftrain.checkpoint.protocol.agreement import collectives_agree, key_of, whole_keys
from ftrain.checkpoint.protocol.rank_sets import ranks_of
from ftrain.comms.protocol.messages import (
    LostStage,
    RestoreLevel,
    RestorePlan,
    StageRebuild,
    VersionId,
)
from ftrain.configs.schema import RecoveryConfig
from ftrain.recovery.protocol.plan import DurableVersion, choose_restore
from ftrain.recovery.protocol.planner import Memory

STAGES_MIN = 3
_IMPOSSIBLE = "CheckFree is not possible: "
_MARK = "+0-0"  # adds no rank to a key, and no other key ends with it


def stage_marker(ranks: range) -> str:
    """The share key with which the ranks of a sharded stage tell the planner that they are one."""
    return f"{ranks[0]}-{ranks[-1]}:{ranks.step}{_MARK}"


def with_checkfree(
    exact: RestorePlan, memory: Memory, refused: frozenset[VersionId], config: RecoveryConfig
) -> RestorePlan:
    """``exact``, or a CheckFree plan if that saves more than ``rollback_steps_max`` steps.

    If CheckFree would be preferred and is not possible, ``lost`` of the exact plan says why.
    """
    if not config.checkfree:
        return exact
    if choose_restore(memory.held, memory.world_size, None, refused).level == RestoreLevel.MEMORY:
        return exact
    exact_step = exact.version.step if exact.version is not None else 0
    candidates = [
        _Candidate.of(memory, version, config.plus)
        for version in sorted(memory.versions - refused, reverse=True)
        if exact.parent is None or version > exact.parent
    ]
    # A live stage may have missed the newest snapshot: it keeps its state at an older one.
    best = min(candidates, key=lambda one: (bool(one.obstacle), one.missing), default=None)
    if best is None or best.version.step - exact_step <= config.rollback_steps_max:
        return exact
    if best.obstacle:
        text = _IMPOSSIBLE + best.obstacle
        return replace(exact, reason=f"{exact.reason}; {text}", lost=text)
    return RestorePlan(
        level=RestoreLevel.CHECKFREE,
        version=best.version,
        sources=best.sources,
        reason=f"step {best.version.step} of generation {best.version.epoch} by CheckFree, "
        f"approximate; the newest exact state is of step {exact_step}",
        round=exact.round,
        estimates=exact.estimates,
        stages=best.stages,
    )


def lost_stages(plan: RestorePlan, memory: Memory) -> tuple[LostStage, ...]:
    """What a checkpoint of the snapshot that ``plan`` restores would lack."""
    if not plan.stages:
        return ()
    records = (h for held in memory.held.values() for h in held if h.version == plan.version)
    keys = _stage_keys({record.rank: {share.key for share in record.shares} for record in records})
    return tuple(LostStage(one.stage, one.sources, keys[one.stage]) for one in plan.stages)


def without_unrebuildable(
    durable: Sequence[DurableVersion], world_size: int, config: RecoveryConfig
) -> tuple[list[DurableVersion], tuple[str, ...]]:
    """``durable`` without the incomplete checkpoints that this job won't rebuild, and why not."""
    exact_step = next((version.step for version in durable if not version.stages), 0)
    usable, remarks = [], []
    for version in durable:
        if version.stages and not (config.checkfree and version.world_size == world_size):
            remarks.append(
                f"the checkpoint of step {version.step} is incomplete: it lacks "
                f"{_named(version.stages)}, which only a launch of {version.world_size} ranks "
                "with CheckFree rebuilds"
            )
        elif not version.stages or version.step - exact_step > config.rollback_steps_max:
            usable.append(version)
    return usable, tuple(remarks)


def incomplete_warning(plan: RestorePlan) -> str:
    """What to log before the snapshot that ``plan`` restores is written to a checkpoint."""
    if not plan.stages or plan.version is None:
        return ""
    return (
        f"the checkpoint of step {plan.version.step} is incomplete: the next launch approximates "
        f"the lost {_named(plan.stages)} with CheckFree"
    )


def _named(stages: Sequence[StageRebuild]) -> str:
    return " and ".join(f"stage {rebuild.stage}" for rebuild in stages)


def dead_end(plan: RestorePlan) -> str:
    """The error message if neither CheckFree nor any other tier can continue the run."""
    if plan.level != RestoreLevel.FRESH or not plan.lost.startswith(_IMPOSSIBLE):
        return ""
    return (
        f"{plan.lost}, and no parity or checkpoint is usable. The same command starts at step 0; "
        "to survive such a loss, add snapshot.parity=2 or checkpoint.every_steps=N"
    )


def rebuild_warning(plan: RestorePlan) -> str:
    """What to log before a lossy restore, whether or not an incident's record follows."""
    if not plan.stages or plan.version is None:
        return ""
    return f"CheckFree approximates the lost {_named(plan.stages)} at step {plan.version.step}"


class RebuildLog:
    """The rebuilds of an open incident.

    If a start fails after its rebuild, the next may restore the rebuilt stage from memory.  The
    incident is approximate all the same.
    """

    def __init__(self) -> None:
        self._behind: dict[int, tuple[StageRebuild, ...]] = {}  # the snapshots of each epoch

    def add(self, epoch: int, plan: RestorePlan) -> None:
        """The ranks of ``epoch`` start with ``plan``."""
        self._behind[epoch] = (*self._inherited(plan), *plan.stages)

    def take(self, plan: RestorePlan) -> tuple[StageRebuild, ...]:
        """The incident ends with ``plan``: the earlier rebuilds that its state contains."""
        found, self._behind = self._inherited(plan), {}
        return found

    def _inherited(self, plan: RestorePlan) -> tuple[StageRebuild, ...]:
        return self._behind.get(plan.parent.epoch, ()) if plan.parent is not None else ()


@dataclass(frozen=True, slots=True)
class _Candidate:
    """What it takes to continue from an incomplete snapshot."""

    version: VersionId
    sources: tuple[int, ...]
    missing: int  # for each rank, 1 if its tensors are lost and 2 if all of its state is
    stages: tuple[StageRebuild, ...] = ()
    obstacle: str = ""

    @classmethod
    def of(cls, memory: Memory, version: VersionId, plus: bool) -> _Candidate:
        held = {n: [h for h in of if h.version == version] for n, of in memory.held.items()}
        whole: set[str] = set().union(*map(whole_keys, held.values()))
        records = list(chain(*held.values()))
        keys = {record.rank: {share.key for share in record.shares} for record in records}
        absent = set(range(memory.world_size)) ^ keys.keys()
        missing = 2 * len(absent) + sum(not of_rank <= whole for of_rank in keys.values())
        found = cls(version, tuple(sorted(node for node in held if held[node])), missing)
        if absent:
            why = f"no node has the data position and RNG state of rank {min(absent)}"
            return replace(found, obstacle=why)
        if not collectives_agree(records):
            return replace(found, obstacle="the ranks had not joined the same collectives")
        stages = _rebuilds(keys, whole, plus)
        if isinstance(stages, str):
            return replace(found, obstacle=stages)
        return replace(found, stages=stages)


def _rebuilds(
    keys: Mapping[int, set[str]], whole: set[str], plus: bool
) -> tuple[StageRebuild, ...] | str:
    """The stages to rebuild, or why that can't be done."""
    stage_keys = _stage_keys(keys)
    count = len(stage_keys)
    absent = set().union(*keys.values()) - whole
    parts = [_parts_of(key, absent) for key in stage_keys]
    lost = [stage for stage in range(count) if parts[stage]]
    for stage in lost:
        if stage + 1 in lost:
            return f"the adjacent stages {stage} and {stage + 1} are lost"
    for stage in lost:
        if stage in (0, count - 1) and not plus:
            which = "last" if stage else "first"
            return f"the {which} stage is lost, which only recovery=checkfree_plus rebuilds"
    if other := absent.difference(*parts):
        return f"state of ranks {min(other)} is lost that is not part of a stage's blocks"
    return tuple(
        StageRebuild(stage, tuple(near for near in (stage - 1, stage + 1) if 0 <= near < count))
        for stage in lost
    )


def _parts_of(stage_key: str, keys: set[str]) -> set[str]:
    """The ``keys`` that belong to this stage alone.  One lost shard loses the stage."""
    if not stage_key.endswith(_MARK):
        return keys & {stage_key}
    ranks = set(ranks_of(stage_key))
    return {key for key in keys if ranks.issuperset(ranks_of(key))}


def _stage_keys(keys: Mapping[int, set[str]]) -> list[str]:
    """The share key of each stage's blocks; empty if the ranks are no pipeline."""
    if markers := {key for of_rank in keys.values() for key in of_rank if key.endswith(_MARK)}:
        return sorted(markers, key=ranks_of)
    world_size = len(keys)
    for stages in range(STAGES_MIN, world_size + 1):
        if world_size % stages == 0:
            found = [key_of(range(stage, world_size, stages)) for stage in range(stages)]
            if all(found[rank % stages] in of_rank for rank, of_rank in keys.items()):
                return found
    return []
