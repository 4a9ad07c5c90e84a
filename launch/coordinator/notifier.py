"""Sends the coordinator's notices to the event log and to connected supervisors."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from ftrain.comms import wire
from ftrain.comms.errors import PeerLostError
from ftrain.comms.files.background import FileQueue, off_loop
from ftrain.comms.monitoring.events import EventLog
from ftrain.comms.protocol.messages import Notice
from ftrain.comms.transport.channel import Channel
from ftrain.launch.common.run_files.events import (
    write_notice,
)
from ftrain.launch.coordinator.repeats import RepeatedNotices

_BACKLOG_MAX = 200  # notices kept while nobody watches
_BROADCAST_HOSTS_MAX = 16  # with more, what every node says would flood every terminal
_FLUSH_S = 3.0  # supervisors end the launch 5 s after their agents have exited
_LOG_ONLY_KINDS = (
    "audit",
    "choice",
    "dataset",
    "memory",
    "nodes",
    "phase",
    "total_steps",
    "save",
    "watch_cost",
    "withdrawn",
    "written",
    "parity",
    "fetched",
    "worth",
)


class Notifier:
    """Logs notices and forwards them; buffers them while no supervisor is connected."""

    def __init__(
        self, events: EventLog, launch: str, name: Callable[[Notice], Notice] = replace
    ) -> None:
        """``name`` gives a notice the nodes' hosts and own steps, once for each place it goes."""
        self._name = name
        self._events = events
        self._launch = launch
        self._watchers: list[Channel] = []
        self._backlog: deque[Notice] = deque(maxlen=_BACKLOG_MAX)
        self._repeats = RepeatedNotices()
        self._end: Notice | None = None  # also for supervisors that connect later

    def announce(self, notice: Notice, node: int | None = None) -> None:
        """Log a notice and show it on all hosts; in a large job, only on node 0 and ``node``."""
        write_notice(self._events, self._name(notice), self._launch)
        if notice.kind in _LOG_ONLY_KINDS or (notice.kind == "spares" and not notice.text):
            return
        if node is None or self._repeats.is_new(notice, node, time.monotonic()):
            self.show(notice, node)

    async def announce_last(self, notice: Notice, queue: FileQueue) -> None:
        """Announce what ends this process, once the log's ``queue`` is written."""
        write_notice(self._events, self._name(notice), self._launch)
        await off_loop(queue.flush, _FLUSH_S)
        self.show(replace(notice, text="", data={**notice.data, "launch": self._launch}))

    def show(self, notice: Notice, node: int | None = None) -> None:
        """Show a notice without logging it: the event log has it in another form, or not at all."""
        notice, watchers = self._name(notice), self._watchers
        if notice.kind == "end":
            self._end = notice
        if node is not None and len(watchers) > _BROADCAST_HOSTS_MAX:
            watchers = [c for c in watchers if c.peer.node in (0, node)]
        supervisors = [c for c in watchers if c.peer.role == "front" and not c.closed]
        if not supervisors:
            self._backlog.append(notice)
        payload = wire.encode(notice)
        for channel in supervisors:
            with suppress(PeerLostError):
                channel.post_encoded(payload)

    def watch(self, channel: Channel) -> None:
        """Add a supervisor or CLI connection; the first supervisor gets the buffered notices."""
        self._watchers.append(channel)
        if channel.peer.role == "front":
            if self._end is not None and not self._backlog:
                channel.post(self._end)
            while self._backlog:
                channel.post(self._backlog.popleft())

    def unwatch(self, channel: Channel) -> None:
        """Remove a connection that has ended."""
        self._watchers.remove(channel)
