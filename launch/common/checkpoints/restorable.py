"""Describes the checkpoints to the restore planner."""

from __future__ import annotations

from ftrain.checkpoint.formats import manifest
from ftrain.checkpoint.storage.versions import Survey
from ftrain.comms.protocol.messages import StageRebuild
from ftrain.recovery.protocol.plan import DurableVersion


def restorable(survey: Survey[manifest.DurableVersion]) -> list[DurableVersion]:
    """The checkpoints that a launch may resume, newest first; some only with CheckFree."""
    return [
        DurableVersion(
            found.fence,
            found.step,
            found.where,
            found.world_size,
            found.version.epoch,
            tuple(StageRebuild(lost.stage, lost.sources) for lost in found.lost_stages),
            found.nbytes,
        )
        for found in (*survey.needing_rebuild, *survey.versions)
    ]
