"""Decides whether lost pipeline stages are rebuilt from their neighbours.

The coordinator's ``RestorePolicy`` calls :func:`with_checkfree`, through ``bad_versions.py``,
whenever it plans a restore.  The ranks' side, and the whole path of a rebuild, are in
``runtime/extensions/pipeline/``.

The planner is not told the pipeline's shape, and reads it from the snapshots' *share keys*.  Such a
key names the ranks that hold the same tensors.  Without FSDP2, rank ``r`` runs stage
``r % stages``, and the key of a stage's blocks names all ranks of that stage.  Under FSDP2 each
shard has a key of its own, so the ranks add a *marker* key that names the stage's ranks.  A key is
*whole* if some node holds all of its bytes, and a stage is lost if one of its keys is not.

In names, a *version* is a snapshot, and a *durable* version is a checkpoint.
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

STAGES_MIN = 3  # a lost stage and its two neighbours
_IMPOSSIBLE = "CheckFree is not possible: "
# The end of a marker key.  It adds no rank to the key, and no other key ends with it.
_MARK = "+0-0"


def stage_marker(ranks: range) -> str:
    """Return the marker key of the sharded stage that runs on ``ranks``."""
    return f"{ranks[0]}-{ranks[-1]}:{ranks.step}{_MARK}"


def with_checkfree(
    exact: RestorePlan, memory: Memory, refused: frozenset[VersionId], config: RecoveryConfig
) -> RestorePlan:
    """Return a CheckFree plan if that saves more than ``rollback_steps_max`` steps, else ``exact``.

    If CheckFree would be preferred and is not possible, the exact plan's ``lost`` says why.

    Args:
        exact: the best plan without CheckFree.
        memory: the snapshots that the nodes of the new generation hold.
        refused: snapshots that must not be used, for example because they failed to restore.
    """
    if not config.checkfree:
        return exact
    # A complete snapshot in memory is always preferred to an approximation.
    if choose_restore(memory.held, memory.world_size, None, refused).level == RestoreLevel.MEMORY:
        return exact
    exact_step = exact.version.step if exact.version is not None else 0
    candidates = [
        _Candidate.of(memory, version, config.plus)
        for version in sorted(memory.versions - refused, reverse=True)
        if exact.parent is None or version > exact.parent
    ]
    # Take the usable snapshot that lacks the least, and among equals the newest.  A surviving stage
    # may not have finished the newest one, and should be restored from an older one, not rebuilt.
    best = min(candidates, key=lambda c: (bool(c.obstacle), c.missing), default=None)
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
    """Return the stages that a checkpoint of ``plan``'s snapshot would lack, for its manifest."""
    if not plan.stages:
        return ()
    records = (h for held in memory.held.values() for h in held if h.version == plan.version)
    keys = _stage_keys({record.rank: {share.key for share in record.shares} for record in records})
    return tuple(LostStage(lost.stage, lost.sources, keys[lost.stage]) for lost in plan.stages)


def without_unrebuildable(
    durable: Sequence[DurableVersion], world_size: int, config: RecoveryConfig
) -> tuple[list[DurableVersion], tuple[str, ...]]:
    """Filter out the incomplete checkpoints that this job won't rebuild.

    A job that stops before its rebuild saves such a checkpoint.  ``durable`` has the newest first.
    Returns the usable checkpoints, and a message for each that needs other settings.  An incomplete
    one is dropped silently if a complete one is at most ``rollback_steps_max`` steps older.
    """
    exact_step = next((version.step for version in durable if not version.stages), 0)
    usable = []
    remarks = []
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
    """Return the warning for writing ``plan``'s snapshot to a checkpoint; "" if it is complete."""
    if not plan.stages or plan.version is None:
        return ""
    return (
        f"the checkpoint of step {plan.version.step} is incomplete: the next launch approximates "
        f"the lost {_named(plan.stages)} with CheckFree"
    )


def _named(stages: Sequence[StageRebuild]) -> str:
    return " and ".join(f"stage {rebuild.stage}" for rebuild in stages)


def dead_end(plan: RestorePlan) -> str:
    """Return an error message if neither CheckFree nor another tier can continue; otherwise ""."""
    if plan.level != RestoreLevel.FRESH or not plan.lost.startswith(_IMPOSSIBLE):
        return ""
    return (
        f"{plan.lost}, and no parity or checkpoint is usable. The same command starts at step 0; "
        "to survive such a loss, add snapshot.parity=2 or checkpoint.every_steps=N"
    )


def rebuild_warning(plan: RestorePlan) -> str:
    """Return the warning that is logged before a rebuild; "" if ``plan`` rebuilds nothing."""
    if not plan.stages or plan.version is None:
        return ""
    return f"CheckFree approximates the lost {_named(plan.stages)} at step {plan.version.step}"


class RebuildLog:
    """Remembers the rebuilds of the open incident, for its report.

    If a generation fails after its rebuild, the next may restore the rebuilt stage from a snapshot.
    That plan names no rebuild, but the report must still call the recovery approximate.
    """

    def __init__(self) -> None:
        # For each generation (``epoch``), the rebuilds that its snapshots contain.
        self.by_epoch: dict[int, tuple[StageRebuild, ...]] = {}

    def add(self, epoch: int, plan: RestorePlan) -> None:
        """Record that the generation ``epoch`` starts with ``plan``."""
        self.by_epoch[epoch] = (*self._inherited(plan), *plan.stages)

    def take(self, plan: RestorePlan) -> tuple[StageRebuild, ...]:
        """End the incident.  Returns the earlier rebuilds in the state that ``plan`` restored."""
        rebuilds = self._inherited(plan)
        self.by_epoch = {}
        return rebuilds

    def _inherited(self, plan: RestorePlan) -> tuple[StageRebuild, ...]:
        """The rebuilds that the snapshot of ``plan`` already contains."""
        return self.by_epoch.get(plan.parent.epoch, ()) if plan.parent is not None else ()


@dataclass(frozen=True, slots=True)
class _Candidate:
    """An incomplete snapshot, and what it takes to continue from it.

    Attributes:
        sources: the nodes that hold a part of it.
        missing: a score for comparing candidates.  Each rank adds 1 if some of its tensors are
            lost, and 2 if its non-sharded state is lost too.
        stages: the stages to rebuild.
        obstacle: why CheckFree can't continue from it; "" if it can.
    """

    version: VersionId
    sources: tuple[int, ...]
    missing: int
    stages: tuple[StageRebuild, ...] = ()
    obstacle: str = ""

    @classmethod
    def of(cls, memory: Memory, version: VersionId, plus: bool) -> _Candidate:
        """Examine what the nodes hold of ``version``.  ``plus``: outer stages can be rebuilt."""
        held = {
            node: [record for record in of_node if record.version == version]
            for node, of_node in memory.held.items()
        }
        whole: set[str] = set().union(*map(whole_keys, held.values()))
        # A lost rank still has a record if another node holds a copy of its non-sharded state.
        records = list(chain(*held.values()))
        keys = {record.rank: {share.key for share in record.shares} for record in records}
        absent_ranks = set(range(memory.world_size)) ^ keys.keys()
        missing = 2 * len(absent_ranks) + sum(not of_rank <= whole for of_rank in keys.values())
        candidate = cls(version, tuple(sorted(node for node in held if held[node])), missing)

        if absent_ranks:
            why = f"no node has the data position and RNG state of rank {min(absent_ranks)}"
            return replace(candidate, obstacle=why)
        if not collectives_agree(records):
            return replace(candidate, obstacle="the ranks had not joined the same collectives")
        stages = _rebuilds(keys, whole, plus)
        if isinstance(stages, str):
            return replace(candidate, obstacle=stages)
        return replace(candidate, stages=stages)


def _rebuilds(
    keys: Mapping[int, set[str]], whole: set[str], plus: bool
) -> tuple[StageRebuild, ...] | str:
    """Return the stages to rebuild, or a text that says why that can't be done.

    ``keys`` are each rank's share keys, and ``whole`` are those whose bytes have survived.
    """
    stage_keys = _stage_keys(keys)
    count = len(stage_keys)
    lost_keys = set().union(*keys.values()) - whole
    lost_by_stage = [_parts_of(key, lost_keys) for key in stage_keys]
    lost = [stage for stage in range(count) if lost_by_stage[stage]]
    for stage in lost:
        if stage + 1 in lost:
            return f"the adjacent stages {stage} and {stage + 1} are lost"
    for stage in lost:
        if stage in (0, count - 1) and not plus:
            which = "last" if stage else "first"
            return f"the {which} stage is lost, which only recovery=checkfree_plus rebuilds"
    if other_keys := lost_keys.difference(*lost_by_stage):
        return f"state of ranks {min(other_keys)} is lost that is not part of a stage's blocks"
    # An outer stage has one neighbour, so its average is a copy of that.
    return tuple(
        StageRebuild(stage, tuple(near for near in (stage - 1, stage + 1) if 0 <= near < count))
        for stage in lost
    )


def _parts_of(stage_key: str, keys: set[str]) -> set[str]:
    """Return the ``keys`` that belong to one stage alone: its own key, or those of its shards."""
    if not stage_key.endswith(_MARK):
        return keys & {stage_key}
    ranks = set(ranks_of(stage_key))
    return {key for key in keys if ranks.issuperset(ranks_of(key))}


def _stage_keys(keys: Mapping[int, set[str]]) -> list[str]:
    """Return each stage's key or marker, from the keys of each rank; [] if there is no pipeline."""
    if markers := {key for of_rank in keys.values() for key in of_rank if key.endswith(_MARK)}:
        return sorted(markers, key=ranks_of)
    # Try each number of stages, until every rank has the key of its stage under that number.
    world_size = len(keys)
    for stages in range(STAGES_MIN, world_size + 1):
        if world_size % stages == 0:
            stage_keys = [key_of(range(stage, world_size, stages)) for stage in range(stages)]
            if all(stage_keys[rank % stages] in of_rank for rank, of_rank in keys.items()):
                return stage_keys
    return []
