"""Reports a stall that the machine has found, with the lines at which the ranks stand."""

from __future__ import annotations

from ftrain.comms.protocol.messages import Notice
from ftrain.launch.coordinator.features.base import EffectHandlers, JobFeature
from ftrain.launch.coordinator.features.diagnosis import JobDiagnosis
from ftrain.launch.reporting.diagnosis import script_lines
from ftrain.recovery.protocol.membership.effects import ReportStall

_STACK_S = 0.5
# A rank on a busy host may not get a core in time.
_TRIES = 3


class StalledRanks(JobFeature):
    """Writes the ``stall`` event, from which the notification is made."""

    def effects(self) -> EffectHandlers:
        """The machine asks for each report."""
        return {ReportStall: lambda stall: self._job.spawn(self._report(stall))}

    async def _report(self, stall: ReportStall) -> None:
        stacks: dict[str, str] = {}
        for _ in range(_TRIES):
            missing = {rank: node for rank, node in stall.stacks_of if str(rank) not in stacks}
            stacks |= await self._job.features[JobDiagnosis].stacks(stall.epoch, missing, _STACK_S)
        where = f"; {lines}" if (lines := script_lines(stacks)) else ""
        data: dict[str, object] = {
            "step": stall.step,
            "stalled_s": round(stall.stalled_s, 3),
            "notified": stall.notify,
            "stacks": stacks,
        }
        self._job.log.announce(Notice("stall", f"{stall.what}{where}. {stall.then}", data))
