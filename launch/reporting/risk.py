"""The current schedule of snapshots, and how much training a failure would cost now."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from ftrain.checkpoint.interval import Reason
from ftrain.launch.common.output.formatting import count_text
from ftrain.launch.common.run_files.events import ScheduleData
from ftrain.launch.reporting.schedule import duration_text, schedule_text
from ftrain.launch.reporting.trainers import TrainerStatus, step_text

_COPY_NAMES = {"memory": "snapshot", "parity": "parity", "disk": "checkpoint"}


@dataclass(frozen=True, slots=True)
class Risk:
    """The completed steps that are newer than the newest copy that survives a failure."""

    steps: int
    seconds: float
    source: str  # memory | parity | disk | fresh
    source_step: int

    @classmethod
    def of(cls, step: int, step_s: float, copies: dict[str, int]) -> Risk | None:
        """``copies``: the step at each surviving level, cheapest first, or -1.  None: unknown.

        A copy that is ahead of the step in progress belongs to steps that were rolled back.
        """
        usable = {source: at for source, at in copies.items() if 0 <= at <= step + 1}
        if not usable:
            return None
        source = max(usable, key=usable.__getitem__)
        at = usable[source]
        source = "fresh" if (source, at) == ("disk", 0) else source
        steps = max(0, step - at)
        return cls(steps, steps * step_s, source, at)

    def text(self, trainers: Sequence[TrainerStatus] = ()) -> str:
        """``7 steps (3.5 s), back to the snapshot of step 120``."""
        name = _COPY_NAMES.get(self.source)
        where = (
            f"the {name} of {step_text(trainers, self.source_step)}" if name else "the beginning"
        )
        took = f" ({duration_text(self.seconds)})" if self.seconds else ""
        return f"{count_text(self.steps, 'step')}{took}, back to {where}"


@dataclass(frozen=True, slots=True)
class ProtectionStatus:
    """What protection costs a running job, and what it leaves at risk.  None means unknown."""

    schedule: ScheduleData | None = None
    lost_s: float | None = None  # in this launch
    rank_loss: Risk | None = None
    node_loss: Risk | None = None
    in_fleet: bool = False  # another replica group may have a newer state
    checkpoint_every_s: float | None = None  # once ftrain has chosen one
    budget: float | None = None  # the share of the time that the schedule may cost
    parity_coverage: str = ""  # which node losses parity survives
    checkpoint_reason: Reason = Reason.WRITE_TIME
    job_loss: Risk | None = None  # of all nodes at once, without the time to save

    def lines(self, trainers: Sequence[TrainerStatus] = ()) -> list[str]:
        """The costs and risks as lines for the terminal."""
        budget = f" (budget {100 * self.budget:g} %)" if self.budget else ""
        lines = [schedule_text(self.schedule, budget)] if self.schedule else []
        if self.parity_coverage:
            lines.append(self.parity_coverage)
        if self.checkpoint_every_s:
            every = duration_text(self.checkpoint_every_s)
            lines.append(f"checkpoints every {every}, {self.checkpoint_reason.text}")
        if self.lost_s:
            lines.append(f"protection has taken {duration_text(self.lost_s)} of this launch")
        for what, risk in (("rank", self.rank_loss), ("node", self.node_loss)):
            if risk is not None:
                lines.append(f"losing a {what} now costs {risk.text(trainers)}")
        if self.job_loss is not None and self.job_loss != self.node_loss:
            lines.append(f"losing all nodes now costs {self.job_loss.text(trainers)}")
        if self.in_fleet and (self.rank_loss or self.node_loss):
            lines.append("(only if no other replica group is left to take the state from)")
        return lines
