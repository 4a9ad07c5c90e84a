"""What the coordinator says to the user of a job that is only watched (``preset=watch``)."""

from __future__ import annotations

from collections.abc import Callable

from ftrain.comms.protocol.messages import Formation, Notice
from ftrain.launch.common.checkpoints.save_messages import SaveAnswer, SaveRequest
from ftrain.launch.coordinator.features.base import JobFeature

_NO_SAVE = "nothing can be saved: the job is only watched (preset=watch), and saves by itself"


class Watching(JobFeature):
    """Gives the launch its first line, and refuses to save."""

    def on_formation(self, formation: Formation) -> None:
        """Say what this launch does not do."""
        if formation.restarts:
            return
        spec = self._job.spec
        text = (
            f"ftrain: run directory {spec.run_dir}; the job is only watched (preset=watch), so it "
            "runs as under torchrun, and has no snapshots"
        )
        if spec.config.launch.attach:
            text += ". With --attach, its trainer writes ftrain's checkpoints and resumes from them"
        self._job.log.announce(Notice("info", text, {}))

    def save_requested(self, request: SaveRequest, reply: Callable[[SaveAnswer], None]) -> None:
        """Answer ``ftrain save``."""
        reply(SaveAnswer(request.request_id, _NO_SAVE, saved=False))
