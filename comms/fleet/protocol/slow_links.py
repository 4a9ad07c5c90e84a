"""Finds a ring link that is clearly slower than the others, from the peers' link counters.

All links of a ring carry the same bytes in the same wall time, so their throughput says nothing.  A
link's *rate* here is its bytes per second of *busy* time, in which the sender's kernel had
unacknowledged data and the receiver's window was open.  A peer that is late adds no busy time,
because no data is sent before all have begun.  Nor does a peer that reads slowly, because its
window shrinks or closes.  But a receiver that is starved of CPU may acknowledge late with an open
window, which the sender's counters can't tell from a slow link.

A slow link is only reported to the user.  ``topology.py`` reorders the ring, from its own probes.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from itertools import pairwise

from ftrain.comms.fleet.protocol.messages import LinkCounters, View
from ftrain.comms.fleet.protocol.notices import link_recovered_notice, slow_link_notice
from ftrain.comms.fleet.protocol.routing import Link
from ftrain.comms.fleet.protocol.traffic.ring_links import ring_pairs
from ftrain.comms.protocol.messages import Notice

_INTERVALS = 3  # a link must be slow, or fast again, in this many reporting intervals in a row
_SLOW_RATIO = 4.0  # a link is slow if the others are at least this many times faster
_RECOVERED_RATIO = 2.0  # and it has recovered if they are less than this many times faster
_BUSY_SHARE_MIN = 0.2  # a link that is busy for less of the wall time does not hold training back
_BUSY_S_MIN = 0.004  # the kernel counts busy time in jiffies, so a short interval can read as 0


@dataclass(slots=True)
class _Samples:
    """The newest reports of one sender in one view."""

    reports: deque[LinkCounters] = field(default_factory=lambda: deque(maxlen=_INTERVALS + 1))

    def rates(self) -> list[float]:
        """Return the rate in each interval between two reports."""
        return [_rate(*interval) for interval in pairwise(self.reports)]

    def rate(self) -> float:
        """Return the rate from the oldest report to the newest."""
        return _rate(self.reports[0], self.reports[-1])

    def busy_share(self) -> float:
        """Return the fraction of wall time for which the link was busy."""
        first = self.reports[0]
        last = self.reports[-1]
        return min(1.0, (last.busy_s - first.busy_s) / (last.at_s - first.at_s))


def _rate(before: LinkCounters, after: LinkCounters) -> float:
    """Return the bytes per second of busy time between two reports."""
    return (after.sent_bytes - before.sent_bytes) / max(after.busy_s - before.busy_s, _BUSY_S_MIN)


class SlowLinks:
    """Compares the TCP links within each lane's ring.  ``FleetCoordinator`` owns it.

    ``width`` is the number of ranks in a replica group, and so of lanes.
    """

    def __init__(self, width: int) -> None:
        self._width = width
        self._view = 0  # the view that the samples belong to
        self._samples: dict[int, _Samples] = {}  # by sending peer
        # The links reported as slow, each with the lane that showed it.
        self._slow: dict[Link, int] = {}
        self._changed = False  # a report has arrived since the last comparison

    def receive(self, view: View, peer: int, counters: LinkCounters) -> None:
        """Record a peer's counters, unless they are stale or from another ring than ``view``'s."""
        if counters.view != view.number:
            return
        if view.number != self._view:
            self._view = view.number
            self._samples = {}
        reports = self._samples.setdefault(peer, _Samples()).reports
        if reports and (counters.busy_s < reports[-1].busy_s or counters.at_s <= reports[-1].at_s):
            return
        # An interval without traffic says nothing about the rate.
        if not reports or counters.sent_bytes > reports[-1].sent_bytes:
            reports.append(counters)
            self._changed = True

    def notices(self, view: View) -> list[Notice]:
        """Return a notice for each link that has become slow or recovered since the last call."""
        if not self._changed or view.number != self._view:
            return []
        self._changed = False
        return [notice for lane in range(self._width) for notice in self._compare(view, lane)]

    def _compare(self, view: View, lane: int) -> list[Notice]:
        """Compare the links of one lane, update the slow ones, and return the notices."""
        links: dict[Link, _Samples] = {}  # those with enough reports
        for link in ring_pairs(view.numbers):
            samples = self._samples.get(link[0] * self._width + lane)
            if samples and len(samples.reports) > _INTERVALS:
                links[link] = samples
        if len(links) < 2:
            return []

        # For a link in the slower half, this is the upper median of the others.
        usual = sorted(samples.rate() for samples in links.values())[(len(links) + 1) // 2]
        notices = []
        for link, samples in links.items():
            rates = samples.rates()
            share = samples.busy_share()
            if link not in self._slow:
                slow = max(rates) * _SLOW_RATIO <= usual and share >= _BUSY_SHARE_MIN
                if slow and not self._receiver_is_slower(link, lane, samples.rate()):
                    self._slow[link] = lane
                    notices.append(
                        slow_link_notice(link, view.number, samples.rate(), usual, share)
                    )
            elif self._slow[link] == lane and min(rates) * _RECOVERED_RATIO > usual:
                del self._slow[link]
                notices.append(link_recovered_notice(link, "is no longer slow"))
        return notices

    def _receiver_is_slower(self, link: Link, lane: int, rate: float) -> bool:
        """Return whether the link's receiver sends on even more slowly than ``rate``.

        Acknowledgements queue behind the receiver's own data, so the link into a slow sender looks
        slow too, and must not be blamed.
        """
        onward = self._samples.get(link[1] * self._width + lane)
        return onward is not None and min(onward.rates(), default=rate) < rate
