"""Measures the time from a node loss until a snapshot has complete parity again."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Self

from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.messages import Formation, NodeReport, Notice
from ftrain.launch.common.validation.parity_groups import protection_text
from ftrain.launch.coordinator.features.base import JobContext, JobFeature
from ftrain.launch.coordinator.features.incidents import Incidents
from ftrain.launch.coordinator.features.progress import protected_everywhere

# The kind of the notice that says what parity is worth.
WORTH = "worth"


class ParityCoverage(JobFeature):
    """Reports which losses parity survives at each size, and when it is complete after a loss."""

    def __init__(self, job: JobSpec, *, told: bool) -> None:
        """``told``: an earlier coordinator of this launch reported the coverage."""
        self._spec = job
        self._reported = told
        # The number of nodes in the generation that was last heard of.
        self._nodes = 0
        # The time of the open loss, and the generation that it ended.
        self._exposed_since: tuple[float, int] | None = None
        # The newest generation whose loss is made good.
        self._recovered_generation = 0

    @classmethod
    def for_job(cls, job: JobContext) -> Self:
        """Report the coverage once in a launch."""
        return cls(job.spec, told=job.log.summary.parity_reported)

    def after_input(self) -> None:
        """Notice a lost node, which an incident may name at once or later."""
        incident = self._job.machine.hard.incident
        if incident is not None and incident.nodes:
            self.lost(self._job.features[Incidents].heard_ns / 1e9, incident.epoch)

    def after_batch(self) -> None:
        """Announce what the newest reports show."""
        machine = self._job.machine
        for notice in self.hear(machine.member_reports(), machine.hard.formation, time.monotonic()):
            self._job.log.announce(notice)

    def lost(self, now_s: float, epoch: int) -> None:
        """A node of generation ``epoch`` was lost.  The caller may say so again."""
        if self._reported and self._exposed_since is None and epoch > self._recovered_generation:
            self._exposed_since = now_s, epoch

    def hear(
        self, reports: Sequence[NodeReport], formation: Formation | None, now_s: float
    ) -> list[Notice]:
        """The nodes' newest reports; returns the notices that they cause."""
        protected = protected_everywhere(reports)
        if protected is None or formation is None:
            return []
        notices = []
        nodes = len(formation.places)
        resized = self._nodes not in (0, nodes) and nodes > 1
        self._nodes = nodes
        if resized or not self._reported:
            self._reported = True
            text = protection_text(formation.places, self._spec.config.snapshot)
            notices.append(Notice(WORTH, text, {}))
        if self._exposed_since is not None and formation.epoch > self._exposed_since[1]:
            # The snapshot that the new generation has restored counts too, although it is older.
            fresh = [r.protected_in for r in reports]
            if min(fresh, default=0) >= formation.epoch:
                exposed_s = now_s - self._exposed_since[0]
                self._recovered_generation = self._exposed_since[1]
                self._exposed_since = None
                text = (
                    f"parity is complete again at step {protected.step}, {exposed_s:.2f} s after"
                    " the node was lost"
                )
                data: dict[str, object] = {"step": protected.step, "exposed_s": exposed_s}
                notices.append(Notice("protected", text, data))
        return notices
