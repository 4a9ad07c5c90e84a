"""Where the coordinator's events and notices go: the event log, its summary and the terminals."""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from ftrain.comms.files.background import FileQueue
from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.messages import Notice
from ftrain.launch.common.output.notifications import EventNotifications, Run
from ftrain.launch.common.run_files.events import Event, TextEvent, write_event
from ftrain.launch.coordinator.nodes import HostNames
from ftrain.launch.coordinator.notifier import Notifier
from ftrain.launch.coordinator.observation_tracker import ObservationTracker
from ftrain.launch.coordinator.own_steps import OwnSteps
from ftrain.launch.reporting.summary import SummarizingLog
from ftrain.launch.reporting.trainers import read_step_numbers


class JobLog(Notifier):
    """A notifier that writes typed events too, and gives every text host names and own steps.

    The summaries are for messages only.  A decision reads ``JobState.observed`` instead.

    Attributes:
        events: the event log.
        files: the queue of the log's writes, which other small files of the run directory share.
        run_summary: what the log says about all launches.
        summary: what it says about this launch.
        names: the host of each node.
        steps: the own step for each stored one.
    """

    def __init__(
        self, spec: JobSpec, launch: str, events: SummarizingLog, files: FileQueue
    ) -> None:
        self._spec = spec
        self.events = events
        self.files = files
        self.run_summary = events.summary
        self.summary = events.summary.enter_launch(launch, time.time())
        self.names = HostNames(spec, self.summary)
        checkpoint = spec.config.checkpoint
        paths = (spec.run_dir, checkpoint.dir, checkpoint.remote)
        self.steps = OwnSteps(read_step_numbers(spec.run_dir), paths)
        for choice in self.summary.choices:  # that an earlier coordinator has heard of
            self.steps.keep(choice.data.left_behind)
        super().__init__(events, launch, self._word)

    def _word(self, notice: Notice) -> Notice:
        return self.names.name_notice(self.steps.convert_notice(notice))

    def forward(self, observed: ObservationTracker) -> None:
        """From now on, give each event to ``observed`` and to the user's notifications."""
        notifications = EventNotifications(Run.of(self._spec))

        def hear(kind: str, fields: Mapping[str, Any]) -> None:
            observed.hear(kind, fields)
            notifications.hear(kind, fields)

        self.events.on_write = hear

    def write(self, event: Event) -> None:
        """Log an event without showing it."""
        if isinstance(event, TextEvent):
            text = self.names.name(self.steps.convert(event.text))
            event = msgspec.structs.replace(event, text=text)
        write_event(self.events, event)

    def announce_warning(self, text: str) -> None:
        """Log and show a warning."""
        self.announce(Notice("warning", text, {}))

    def warn_about(self, generation: int, texts: Iterable[str]) -> None:
        """Log and show warnings that concern one generation."""
        for text in texts:
            self.announce(Notice("warning", text, {"epoch": generation}))
