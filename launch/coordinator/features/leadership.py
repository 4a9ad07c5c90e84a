"""The tasks of a coordinator that was elected."""

from __future__ import annotations

from functools import partial

from ftrain.launch.coordinator.features.base import JobFeature
from ftrain.launch.coordinator.steering import TICK_S


class Leadership(JobFeature):
    """Does nothing in a job without an election."""

    def on_start(self) -> None:
        """Say who leads, tell the other hosts, and find out what became of the former leader."""
        job = self._job
        if (term := job.term) is None:
            return
        job.log.announce(term.notice)
        job.spawn(term.watch_reach(job.machine, job.agents))
        job.spawn(term.announce(job.agents))
        job.spawn(term.contact_predecessor(TICK_S, partial(job.input, job.machine.receive)))
