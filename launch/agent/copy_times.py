"""Publishes in the telemetry pages which snapshot is committed and which has parity, and since
when.  Readers such as the metrics exporter then need no coordinator."""

from __future__ import annotations

import time
from collections.abc import Sequence

from ftrain.comms.protocol.messages import NodeReport, VersionId
from ftrain.comms.telemetry import TelemetryPage, Word


class CopyTimes:
    """Remembers the times, because a restart of the ranks clears their pages."""

    def __init__(self) -> None:
        self._newest: dict[tuple[Word, Word], tuple[VersionId, int]] = {}

    def publish(
        self, report: NodeReport, pages: Sequence[TelemetryPage], replicated: bool = False
    ) -> None:
        """Write what the node's newest report says, and whether its snapshot is on other nodes."""
        for page in pages:
            page[Word.REPLICATED] = int(replicated)
        for words, version in (
            ((Word.COMMITTED_STEP, Word.COMMITTED_NS), report.committed),
            ((Word.PARITY_STEP, Word.PARITY_NS), report.protected),
        ):
            if version is not None and version not in self._newest.get(words, ()):
                self._newest[words] = version, time.monotonic_ns()
        for (step_word, time_word), (version, seen_ns) in self._newest.items():
            for page in pages:
                page[time_word], page[step_word] = seen_ns, version.step + 1
