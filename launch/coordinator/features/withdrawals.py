"""Rules out the snapshots that a node has withdrawn, and deletes their checkpoints."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from functools import partial

from ftrain.comms.protocol.messages import NodeReport, VersionId
from ftrain.launch.common.run_files.events import Event, WithdrawnEvent
from ftrain.launch.coordinator.features.base import JobFeature
from ftrain.launch.coordinator.features.publishing import Publishing
from ftrain.launch.coordinator.features.restores import Restores


class Withdrawals(JobFeature):
    """A node says it in a notice, and repeats it in its reports for a later coordinator."""

    def on_report(self, report: NodeReport) -> None:
        """Take the withdrawals that a report repeats."""
        if report.withdrawn:
            self._withdraw(report.withdrawn)

    def on_notice(self, event: Event, node: int) -> None:
        """Take a new withdrawal."""
        if isinstance(event, WithdrawnEvent):
            self._withdraw([event.data])

    def _withdraw(self, snapshots: Collection[VersionId]) -> None:
        job = self._job
        if not job.features[Restores].policy.bad_versions.withdraw(snapshots):
            return
        remove = job.features[Publishing].checkpoints.remove_withdrawn
        # In the machine's own queue, the record is stored before the next generation begins.
        job.state_writes.call(
            partial(job.state.store.record, withdrawn=snapshots),
            lambda _: job.spawn(asyncio.to_thread(remove)),
        )
