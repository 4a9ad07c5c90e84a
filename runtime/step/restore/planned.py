"""Restores the checkpoint that the coordinator has chosen, which needs no snapshot manager."""

from __future__ import annotations

from contextlib import closing
from typing import Any

from ftrain.checkpoint.destination import rank_store
from ftrain.checkpoint.storage.lazy_files import LazyFiles
from ftrain.comms.environment import RankContext, RankEnvironment
from ftrain.comms.errors import CorruptionError, RestoreError, StateError
from ftrain.comms.protocol.messages import RestoreLevel, RestorePlan
from ftrain.runtime.state.loading.progress import RestoreProgress
from ftrain.runtime.state.stages import saved_layout, stage_of
from ftrain.runtime.state.training_state import TrainingState
from ftrain.runtime.step.restore.from_files import FileRestoration, shared_downloads
from ftrain.runtime.step.restore.remote_copies import RemoteImages
from ftrain.runtime.step.restore.restoration import Restoration
from ftrain.runtime.step.restore.restorer import file_readers, restore


def restore_checkpoint(
    context: RankContext,
    rank: int,
    local_ranks: int,
    state: TrainingState,
    topology: str,
    progress: RestoreProgress | None,
) -> tuple[dict[str, Any], Restoration]:
    """Returns the state's non-tensor part, and the restoration, which knows what it repaired."""
    plan = context.formation.restore
    config = context.config.checkpoint
    store = rank_store(context, config.dir)
    version = store.stated(plan.path)  # the coordinator has checked the files' sizes
    copies = RemoteImages(config.remote if store.is_local else "", version)
    sharing = shared_downloads(store, state, local_ranks)
    with sharing, closing(LazyFiles(version)) as files, closing(copies):
        readers = file_readers(local_ranks)
        restoration = FileRestoration(
            files, rank, copies, verify=config.verify, readers=readers, progress=progress
        )
        lost = _lost_share(state, plan, restoration, rank) if plan.stages else ""
        return restore(state, restoration, rank, topology, lost), restoration


def restore_without_manager(
    environment: RankEnvironment,
    context: RankContext,
    state: TrainingState,
    progress: RestoreProgress | None,
) -> dict[str, Any] | None:
    """Follow the plan on a node whose snapshot manager can't start; None for a new run."""
    plan = context.formation.restore
    if plan.level == RestoreLevel.FRESH or plan.version is None or not state.owner.reads_plan:
        return None
    failure = f"step {plan.version.step} can't be restored"
    if plan.level != RestoreLevel.DURABLE:
        raise RestoreError(f"{failure}: node {context.node} has no snapshot manager")
    rank, local_ranks = environment.rank, environment.local_world_size
    try:
        return restore_checkpoint(context, rank, local_ranks, state, state.topology(), progress)[0]
    except CorruptionError as error:
        raise RestoreError(f"{failure}: {error}") from error


def _lost_share(state: TrainingState, plan: RestorePlan, files: Restoration, rank: int) -> str:
    """The key of this rank's tensors that an incomplete checkpoint lacks; "" if none."""
    stage = stage_of(state)
    if stage is None or saved_layout(files.small(rank, state.device)) != stage.layout:
        raise StateError(
            f"{plan.path} is incomplete, and CheckFree rebuilds it only with the stages and "
            "the recovery setting that saved it: launch with those"
        )
    return stage.share if any(one.stage == stage.index for one in plan.stages) else ""
