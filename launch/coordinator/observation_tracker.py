"""Keeps the coordinator's observations up to date, in memory and in their state file.

*Observations* (``observations.py``) are the facts from logged events that later decisions need,
such as the size of a snapshot. They have a file of their own because the event log drops old
events.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import msgspec

from ftrain.launch.common.run_files.events import EVENT_TYPES, parse_event
from ftrain.launch.coordinator.observations import OBSERVED_EVENTS, Observations
from ftrain.launch.coordinator.state import OBSERVATIONS
from ftrain.launch.coordinator.state_store import StateStore

_OBSERVED_KINDS = frozenset(
    kind for kind, event_type in EVENT_TYPES.items() if event_type in OBSERVED_EVENTS
)
# Every round of parity takes another time, and a smaller change than this is not worth a write.
_PARITY_CHANGE_S = 1.0


class ObservationTracker:
    """Holds the ``current`` observations, and writes them in the background when they change.

    It starts from the state file, and fills the gaps from ``logged``, the observations that were
    derived from the event log. If the file is damaged or missing, it starts from ``logged`` alone.
    """

    def __init__(self, store: StateStore, logged: Observations) -> None:
        self._store = store
        stored = store.read(OBSERVATIONS)

        # The event loop replaces this value, and the features read it.
        self.current = stored.completed_by(logged) if stored else logged

        # The file follows in the background.  At most one write waits in the queue, and it takes
        # the newest value when it runs, so a burst of events causes one write.
        self._stored = stored or Observations(logged.launch)
        self._is_write_queued = False
        self.store_changes()

    def hear(self, kind: str, fields: Mapping[str, Any]) -> None:
        """Updates the observations from a logged event, and queues a write if they have changed.

        ``kind`` and ``fields`` are the event's name and content. Events that are not in
        ``OBSERVED_EVENTS`` are ignored. No lock is needed, because only the event loop logs the
        observed events.
        """
        if kind in _OBSERVED_KINDS:
            line = {**fields, "kind": kind, "wall_s": time.time()}
            event = parse_event(msgspec.to_builtins(line, enc_hook=str))
            self.current = self.current.after(event)
            self.store_changes()

    def count_troubles(self, counts: Mapping[str, int]) -> None:
        """Stores ``counts`` in the observations, and queues a write if the file is then outdated.

        ``counts`` says how often each warning sign of a failure was seen, such as a hardware
        problem on one node. It replaces the earlier counts, and is used to estimate the failure
        rate.
        """
        self.current = replace(self.current, troubles=dict(counts))
        self.store_changes()

    def store_changes(self) -> None:
        """Queues a write of the observations if the file is outdated and none is queued yet.

        A failed write leaves the file out of date, so the next call tries again.
        """
        if not self._is_write_queued and self._is_file_outdated():
            self._is_write_queued = True
            self._store.queue.submit(self._write_newest)

    def _is_file_outdated(self) -> bool:
        stored = self._stored
        if abs(self.current.parity_s - stored.parity_s) >= _PARITY_CHANGE_S:
            return True
        return replace(self.current, parity_s=stored.parity_s) != stored

    def _write_newest(self) -> None:
        # The flag is cleared first, so that a change during this write queues another one.
        self._is_write_queued = False
        newest = self.current
        problem = self._store.write(OBSERVATIONS, newest)
        if not problem:
            self._stored = newest
