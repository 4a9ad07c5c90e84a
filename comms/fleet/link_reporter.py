"""Decides when a peer reports the counters of its outgoing ring link to the coordinator.

The coordinator computes each link's rate from consecutive reports, and compares the links to find
a slow one (:mod:`.protocol.slow_links`).
"""

from __future__ import annotations

from ftrain.comms.fleet.protocol.messages import LinkCounters
from ftrain.comms.fleet.ring.counters import LinkTraffic

# The least data between two reports.  The time for less is mostly latency, and tells no rate.
_BYTES_MIN = 256 * 1024


class LinkReporter:
    """Reports a TCP link at most every ``interval_s``, and only while it carries data.

    Each ``Fleet`` owns one, and its link thread calls :meth:`due` on every tick.
    """

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._last_report = LinkCounters(0, 0, 0.0, 0.0)  # no view has the number 0

    def due(self, view: int, links: LinkTraffic, now_s: float) -> LinkCounters | None:
        """Return the report to send now, if any, given the counters of the ring of ``view``."""
        last = self._last_report
        sent_bytes = links.sent.nbytes
        if not links.tcp.connections:  # the link is in shared memory, or there is no neighbour
            return None

        # A new view has a new ring with new counters, so its first report is due at once.
        if view == last.view:
            is_too_soon = now_s < last.at_s + self._interval_s
            if is_too_soon or sent_bytes < last.sent_bytes + _BYTES_MIN:
                return None

        self._last_report = LinkCounters(view, sent_bytes, links.tcp.busy_s, now_s)
        return self._last_report
