"""Decides whether a rank records every collective, and tells the user what that costs.

Usually torch's flight recorder can explain a hang, and collectives run without ftrain's hooks.  An
*obstacle* is a reason why it can't.  ftrain then records them itself (``recorder.py``).
"""

from __future__ import annotations

from dataclasses import dataclass

import torch

from ftrain.comms.environment import RankEnvironment
from ftrain.configs.schema import FtrainConfig
from ftrain.runtime.base.notices import notice
from ftrain.runtime.extensions.diagnosis.flight_recorder import Obstacle, survey

# After a recovery in place, the collectives run in other process groups than the script's.
_IN_PLACE = Obstacle("recovery.in_place is on", "set recovery.in_place=false")
_COST = (
    "Measured on CPUs, that adds 30 microseconds to a small all-reduce, and 825 to an FSDP2 step "
    'with five collectives ("Diagnosis" in docs/reference/benchmarks.md)'
)


@dataclass(frozen=True, slots=True)
class Recording:
    """Where the evidence about a rank's collectives comes from.

    Attributes:
        readable: the backends whose flight recorder is read.  If empty, ftrain records instead.
        obstacles: why ftrain has to record.  It is empty if the user has asked for that.
    """

    readable: tuple[str, ...] = ()
    obstacles: tuple[Obstacle, ...] = ()

    @staticmethod
    def choose(config: FtrainConfig, gpu: torch.device | None) -> Recording:
        """Return the choice for the present process groups, in a rank that trains on ``gpu``."""
        if config.detection.record_collectives == "always":
            return Recording()
        if config.recovery.in_place:
            return Recording(obstacles=(_IN_PLACE,))
        readable, obstacles = survey(gpu)
        return Recording(readable, tuple(obstacles))

    def announce(self, environment: RankEnvironment) -> None:
        """Tell the user, once in a launch, what the obstacles cost and how to remove them."""
        # Under preset=watch, a rank has no record of the notices that were shown before a restart.
        is_watched_restart = environment.context is None and environment.restart_count
        if not self.obstacles or is_watched_restart:
            return
        causes = ", and ".join(obstacle.cause for obstacle in self.obstacles)
        remedies = ", and ".join(dict.fromkeys(obstacle.remedy for obstacle in self.obstacles))
        notice(
            f"diagnosis records every collective, because {causes}. {_COST}. To avoid it, "
            f"{remedies}; to accept it, set detection.record_collectives=always"
        )
