"""Measures the time from a node loss until a snapshot has complete parity again."""

from __future__ import annotations

from collections.abc import Sequence

from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.messages import Formation, NodeReport, Notice, VersionId
from ftrain.launch.common.parity_groups import protection_text

WORTH = "worth"  # kind of the notice that says what parity is worth


class ParityCoverage:
    """Reports which losses parity survives at each size, and when it is complete after a loss."""

    def __init__(self, job: JobSpec, *, told: bool) -> None:
        """``told``: an earlier coordinator of this launch reported the coverage."""
        self._job = job
        self._reported = told
        self._nodes = 0  # of the formation that was last heard of
        self._exposed_since: tuple[float, int] | None = None  # when, and the epoch that was lost
        self._recovered_epoch = 0  # newest epoch whose loss is made good

    def lost(self, now_s: float, epoch: int) -> None:
        """A node of ``epoch`` was lost; may be said again."""
        if self._reported and self._exposed_since is None and epoch > self._recovered_epoch:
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
        resized, self._nodes = self._nodes not in (0, nodes) and nodes > 1, nodes
        if resized or not self._reported:
            self._reported = True
            text = protection_text(formation.places, self._job.config.snapshot)
            notices.append(Notice(WORTH, text, {}))
        if self._exposed_since is not None and formation.epoch > self._exposed_since[1]:
            # The base of the new epoch counts as well: it is of an older one.
            fresh = [r.protected_in for r in reports]
            if min(fresh, default=0) >= formation.epoch:
                exposed_s, self._recovered_epoch = (
                    now_s - self._exposed_since[0],
                    self._exposed_since[1],
                )
                self._exposed_since = None
                text = (
                    f"parity is complete again at step {protected.step}, {exposed_s:.2f} s after"
                    " the node was lost"
                )
                data: dict[str, object] = {"step": protected.step, "exposed_s": exposed_s}
                notices.append(Notice("protected", text, data))
        return notices


def protected_everywhere(reports: Sequence[NodeReport]) -> VersionId | None:
    """The newest version of which every node said that all have its parity."""
    found = [report.protected for report in reports]
    known = [version for version in found if version is not None]
    return min(known) if known and len(known) == len(found) else None
