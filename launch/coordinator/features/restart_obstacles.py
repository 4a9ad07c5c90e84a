"""Passes each reason why a restore would be refused on only once."""

from __future__ import annotations

from ftrain.comms.protocol.messages import Notice
from ftrain.launch.common.run_files.events import CannotRestartEvent, Event
from ftrain.launch.coordinator.features.base import JobFeature


class RestartObstacles(JobFeature):
    """Every rank reports such a reason, and the user needs it once."""

    def is_repeated(self, notice: Notice, event: Event) -> bool:
        """Whether the launch has logged this reason already."""
        if not isinstance(event, CannotRestartEvent):
            return False
        return event.text in self._job.log.summary.restart_obstacles
