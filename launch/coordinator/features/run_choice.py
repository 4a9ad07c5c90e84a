"""Follows the ranks' choice of the run that the launch continues."""

from __future__ import annotations

from dataclasses import replace

from ftrain.comms.protocol.messages import Formation, Notice
from ftrain.launch.common.run_files.events import ChoiceEvent, Event
from ftrain.launch.coordinator.features.base import JobFeature
from ftrain.launch.coordinator.features.publishing import Publishing


class RunChoice(JobFeature):
    """Gives the next start what the ranks have asked for, and passes each choice on once."""

    async def before_planning(self) -> None:
        """Take the seed of an earlier run that the ranks go back to."""
        request = self._job.machine.hard.start_request
        if request is not None and request.seed:
            self._job.features[Publishing].checkpoints.use_seed(request.seed)

    async def amend_formation(self, formation: Formation) -> Formation:
        """The request holds for all later starts of the launch."""
        return replace(formation, request=self._job.machine.hard.start_request)

    def is_repeated(self, notice: Notice, event: Event) -> bool:
        """A restart before the first snapshot makes the same choice again."""
        known = self._job.log.summary.choices
        return isinstance(event, ChoiceEvent) and any(one.text == event.text for one in known)

    def on_notice(self, event: Event, node: int) -> None:
        """Show the choice if rank 0's own line does not reach the terminal."""
        if isinstance(event, ChoiceEvent) and not event.data.shown:
            self._job.log.show(Notice("info", f"ftrain: {event.text}", {}))
