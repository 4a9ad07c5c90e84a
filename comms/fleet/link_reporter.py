"""Decides when a peer reports the counters of its outgoing ring link to the coordinator."""

from __future__ import annotations

from ftrain.comms.fleet.protocol.messages import LinkCounters
from ftrain.comms.fleet.ring.counters import LinkTraffic

_BYTES_MIN = 256 * 1024  # between reports; the time for less is mostly latency


class LinkReporter:
    """Reports a TCP link at most every ``interval_s``, and only while it carries data."""

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._last = LinkCounters(0, 0, 0.0, 0.0)

    def due(self, view: int, links: LinkTraffic, now_s: float) -> LinkCounters | None:
        """The report to send now, if any."""
        last, sent_bytes = self._last, links.sent.nbytes
        if not links.tcp.connections:
            return None
        if view == last.view and (
            now_s < last.at_s + self._interval_s or sent_bytes < last.sent_bytes + _BYTES_MIN
        ):
            return None
        self._last = LinkCounters(view, sent_bytes, links.tcp.busy_s, now_s)
        return self._last
