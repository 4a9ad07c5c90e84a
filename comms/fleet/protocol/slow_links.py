"""Names a ring link that is clearly slower than the others, from the peers' link counters.

All links of a ring carry the same bytes in the same wall time, so throughput says nothing.  The
rules use bytes per second *in flight*: the time for which the sender's kernel had unacknowledged
data and the receiver's window was open.  A peer that is late adds nothing to that time, because no
data is sent before all have begun.  Nor does one that reads slowly: its window shrinks or closes.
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

_INTERVALS = 3  # between reports; all of them must agree
_SLOW_RATIO, _RECOVERED_RATIO = 4.0, 2.0  # the other links' rate over this one's
_BUSY_SHARE_MIN = 0.2  # of wall time; a link that takes less does not hold training back
_BUSY_S_MIN = 0.004  # the kernel counts in jiffies


@dataclass(slots=True)
class _Samples:
    """The newest reports of one sender in one view."""

    reports: deque[LinkCounters] = field(default_factory=lambda: deque(maxlen=_INTERVALS + 1))

    def rates(self) -> list[float]:
        return [_rate(*interval) for interval in pairwise(self.reports)]

    def rate(self) -> float:
        return _rate(self.reports[0], self.reports[-1])

    def busy_share(self) -> float:
        first, last = self.reports[0], self.reports[-1]
        return min(1.0, (last.busy_s - first.busy_s) / (last.at_s - first.at_s))


def _rate(before: LinkCounters, after: LinkCounters) -> float:
    return (after.sent_bytes - before.sent_bytes) / max(after.busy_s - before.busy_s, _BUSY_S_MIN)


class SlowLinks:
    """Compares the TCP links of each ring in a fleet whose members have ``width`` ranks."""

    def __init__(self, width: int) -> None:
        self._width = width
        self._view = 0
        self._samples: dict[int, _Samples] = {}  # by sending peer
        self._slow: dict[Link, int] = {}  # the lane in which it was found
        self._changed = False

    def receive(self, view: View, peer: int, counters: LinkCounters) -> None:
        """Take a peer's report, unless it is stale or about another ring than ``view``'s."""
        if counters.view != view.number:
            return
        if view.number != self._view:
            self._view, self._samples = view.number, {}
        reports = self._samples.setdefault(peer, _Samples()).reports
        if reports and (counters.busy_s < reports[-1].busy_s or counters.at_s <= reports[-1].at_s):
            return
        if not reports or counters.sent_bytes > reports[-1].sent_bytes:
            reports.append(counters)
            self._changed = True

    def notices(self, view: View) -> list[Notice]:
        """The links that have become slow or have recovered since the last call."""
        if not self._changed or view.number != self._view:
            return []
        self._changed = False
        return [notice for lane in range(self._width) for notice in self._compare(view, lane)]

    def _compare(self, view: View, lane: int) -> list[Notice]:
        links = {
            link: samples
            for link in ring_pairs(view.numbers)
            if (samples := self._samples.get(link[0] * self._width + lane))
            and len(samples.reports) > _INTERVALS
        }
        if len(links) < 2:
            return []
        # For a link in the slower half, this is the upper median of the others.
        usual = sorted(samples.rate() for samples in links.values())[(len(links) + 1) // 2]
        found = []
        for link, samples in links.items():
            rates, share = samples.rates(), samples.busy_share()
            if link not in self._slow:
                slow = max(rates) * _SLOW_RATIO <= usual and share >= _BUSY_SHARE_MIN
                if slow and not self._receiver_is_slower(link, lane, samples.rate()):
                    self._slow[link] = lane
                    found.append(slow_link_notice(link, view.number, samples.rate(), usual, share))
            elif self._slow[link] == lane and min(rates) * _RECOVERED_RATIO > usual:
                del self._slow[link]
                found.append(link_recovered_notice(link, "is no longer slow"))
        return found

    def _receiver_is_slower(self, link: Link, lane: int, rate: float) -> bool:
        """Acknowledgements queue behind the receiver's own data, so the link into a slow sender
        looks slow too."""
        onward = self._samples.get(link[1] * self._width + lane)
        return onward is not None and min(onward.rates(), default=rate) < rate
