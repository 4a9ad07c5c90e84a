"""Publishes in the telemetry pages which snapshot is committed and which has parity, and since
when.  Readers such as the metrics exporter then need no coordinator."""

from __future__ import annotations

import time
from collections.abc import Sequence

from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.messages import Formation, MemoryLevel, NodeReport, VersionId


class CopyTimes:
    """Remembers the times, because a restart of the ranks clears their pages."""

    def __init__(self) -> None:
        self._newest: dict[tuple[Word, Word], tuple[VersionId, int]] = {}
        self._rebuilt_in = 0  # the newest generation that began with a rebuild

    def follow(self, formation: Formation) -> None:
        """Forget what was freed, and older parity after a rebuild: the lost node held a part."""
        if not formation.snapshots:
            self._newest.clear()
        if formation.restore.rebuilds and formation.epoch > self._rebuilt_in:
            self._rebuilt_in = formation.epoch
            self._newest.pop((Word.PARITY_STEP, Word.PARITY_NS), None)

    def publish(
        self, report: NodeReport, pages: Sequence[TelemetryPage], replicated: bool = False
    ) -> None:
        """Write what the node's newest report says, and whether its snapshot is on other nodes."""
        protected = report.protected if report.protected_in >= self._rebuilt_in else None
        if report.memory.level <= MemoryLevel.NO_PARITY:
            self._newest.pop((Word.PARITY_STEP, Word.PARITY_NS), None)
        for page in pages:
            page[Word.REPLICATED] = int(replicated)
            if (Word.PARITY_STEP, Word.PARITY_NS) not in self._newest:
                page[Word.PARITY_STEP] = 0  # a rank that stays in place keeps its page
        for words, version in (
            ((Word.COMMITTED_STEP, Word.COMMITTED_NS), report.committed),
            ((Word.PARITY_STEP, Word.PARITY_NS), protected),
        ):
            if version is not None and version not in self._newest.get(words, ()):
                self._newest[words] = version, time.monotonic_ns()
        for (step_word, time_word), (version, seen_ns) in self._newest.items():
            for page in pages:
                page[time_word], page[step_word] = seen_ns, version.step + 1
