"""Decides which link is probed when, so that a ring's order can rest on measured rates.

A *probe* is a short transfer from one member to another, limited in bytes and time.  The rules:

- No member takes part in two probes at once, because they would slow each other down.
- In any ``window_ticks`` consecutive ticks, all probes of the fleet that overlap those ticks carry
  at most ``window_bytes`` together.
- Links without a known rate go first, and among them those of the current ring.  Then comes the
  link that has been due for longest.  The ring's links become due more often than the others, but
  neither kind can starve the other.
- A link's rate is the median of its last results.  Of two middle values the higher is taken,
  because a disturbance only makes a probe slower.  After ``failures_max`` failures in a row the
  rate is 0, which means broken.
- A link's results are forgotten when either member leaves or restarts.

If the budget allows a probe for every pair of idle members, all links of n members have been tried
after 4n - 6 rounds of probes.  That is because a link waits a round only for another untried link
of one of its two members, and there are 4n - 7 of those.  (Any schedule needs 2n - 2 rounds.)  If
the budget allows only c probes a round, it takes at most n (n - 1) / c rounds more.

There is a record for each ordered pair of members.  So ``comms/fleet/protocol/topology.py``, the
only caller, passes in one member of each host.
"""

from __future__ import annotations

import heapq
import math
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from statistics import median_high

from ftrain.comms.errors import ConfigError, RemoteProtocolError

_BACK_OFF_DOUBLINGS_MAX = 6
_SECONDS_MIN = 1e-9  # a probe that claims less time could give an infinite rate


@dataclass(frozen=True, slots=True)
class ProbingConfig:
    """The limits of probing.  Raises ConfigError if they allow no probe.

    Args:
        bytes_max, probe_ticks: a probe ends at this size or duration.
        answer_ticks: extra time for the request and the result to travel, before a probe fails.
        window_ticks, window_bytes: the byte budget of all probes that overlap any such window.
        ring_ticks, other_ticks: the probe interval of the ring's links, and of other links.
        results_kept: results per link for the median.
        failures_max: consecutive failures that mark a link as broken.
        retry_ticks: the delay after a failure, doubled with each consecutive one.
    """

    bytes_max: int = 8 << 20
    probe_ticks: int = 20
    answer_ticks: int = 20
    window_ticks: int = 100
    window_bytes: int = 64 << 20
    ring_ticks: int = 600
    other_ticks: int = 6000
    results_kept: int = 3
    failures_max: int = 2
    retry_ticks: int = 100

    def __post_init__(self) -> None:
        for name in self.__dataclass_fields__:
            if getattr(self, name) < 1:
                raise ConfigError(
                    f"probing: {name} is {getattr(self, name)}, and has to be 1 or more"
                )
        if self.window_bytes < self.bytes_max:
            raise ConfigError(
                f"probing: one probe of {self.bytes_max:,} bytes is more than the"
                f" {self.window_bytes:,} of a window: raise window_bytes or lower bytes_max"
            )


@dataclass(frozen=True, slots=True, order=True)
class Member:
    """One incarnation of a member.  ``incarnation`` rises with each restart."""

    number: int
    incarnation: int


Link = tuple[Member, Member]  # the sender and the receiver


@dataclass(frozen=True, slots=True)
class Probe:
    """A request that ``source`` send ``bytes_max`` bytes to ``target``, for at most ``ticks``."""

    number: int
    source: Member
    target: Member
    bytes_max: int
    ticks: int


@dataclass(slots=True)
class _LinkRecord:
    """One directed link's results, and its place in the probe schedule."""

    # Breaks ties in the queue.  Links with the same batch have no member in common, so they can be
    # probed at the same time.
    batch: int
    results: deque[float]  # the newest rates, in bytes/s
    tried: bool = False  # a probe of it has ended, with or without success
    failures: int = 0  # consecutive failed probes
    last_tick: int = 0  # when its last probe ended
    due_tick: int = 0
    entry: int = -1  # identifies its valid entry in the queues; -1 while it is being probed


@dataclass(slots=True)
class _Charge:
    """What one probe counts against the byte budget."""

    bytes_max: int  # the probe's limit, replaced by the real size once that is known
    until_tick: int  # from this tick on, no window overlaps the probe


@dataclass(slots=True)
class Probing:
    """The probe schedule of a whole fleet.  ``Topology`` owns it, in the coordinator's process.

    :meth:`tick` returns the probes to start, and their results come back through :meth:`measured`
    and :meth:`failed`.  Results are ignored if the probe has timed out, or one of its members is
    gone.
    """

    config: ProbingConfig = field(default_factory=ProbingConfig)
    now: int = 0
    _members: dict[int, Member] = field(default_factory=dict)  # by member number
    _indexes: dict[Member, int] = field(default_factory=dict)  # small, and reused after a leave
    _links: dict[Link, _LinkRecord] = field(default_factory=dict)
    _ring: frozenset[Link] = frozenset()  # the links of the current ring
    # Two heaps: of (due tick, entry, link) for the links that are due later, and of (*priority,
    # entry, link) for those that are due.  An item is void if its entry is not the link's newest.
    _waiting: list[tuple[int, int, Link]] = field(default_factory=list)
    _ready: list[tuple[int, int, int, int, Link]] = field(default_factory=list)
    _entry_count: int = 0
    # By probe number: the probe, the tick at which it times out, and its charge.
    _running: dict[int, tuple[Probe, int, _Charge]] = field(default_factory=dict)
    _charges: deque[_Charge] = field(default_factory=deque)
    _probe_count: int = 0
    # The highest incarnation seen, by member number.
    _newest: dict[int, int] = field(default_factory=dict)

    def joined(self, member: Member) -> None:
        """Add a member and queue its links.  It replaces an older incarnation of itself."""
        if member.incarnation <= self._newest.get(member.number, -1):
            return
        if old := self._members.get(member.number):
            self.left(old)
        self._newest[member.number] = member.incarnation

        taken = set(self._indexes.values())
        index = next(n for n in range(len(taken) + 1) if n not in taken)
        others = list(self._indexes.items())
        self._members[member.number] = member
        self._indexes[member] = index

        for other, other_index in others:
            for link, is_inbound in (((member, other), False), ((other, member), True)):
                # Two different pairs with the same sum of indexes share no member.  The lowest bit
                # separates the two directions of a pair.
                batch = 2 * (index + other_index) + ((index < other_index) ^ is_inbound)
                record = _LinkRecord(
                    batch, deque(maxlen=self.config.results_kept), due_tick=self.now
                )
                self._links[link] = record
                self._enqueue(link, record)

    def left(self, member: Member) -> None:
        """Remove a member, and everything that was known of its links."""
        if self._members.get(member.number) != member:
            return
        del self._members[member.number]
        del self._indexes[member]
        for other in self._indexes:
            self._links.pop((member, other), None)
            self._links.pop((other, member), None)

    def ring(self, order: Sequence[Member]) -> None:
        """Set the current ring, and reschedule the links that have entered or left it."""
        new = frozenset(zip(order, (*order[1:], *order[:1]), strict=True))
        changed = new ^ self._ring
        self._ring = new
        for link in sorted(changed & self._links.keys()):
            record = self._links[link]
            if record.entry >= 0:
                self._set_due(link, record)
                self._enqueue(link, record)

    def tick(self) -> tuple[Probe, ...]:
        """Advance the clock by one tick, and return the probes to start now."""
        self.now += 1
        for number, (_, deadline, _) in list(self._running.items()):
            if self.now >= deadline:
                self.failed(number)
        self._charges = deque(charge for charge in self._charges if charge.until_tick > self.now)

        # Move the links that have become due to the other heap.
        while self._waiting and self._waiting[0][0] <= self.now:
            _, entry, link = heapq.heappop(self._waiting)
            record = self._links.get(link)
            if record and record.entry == entry:
                self._enqueue(link, record)
        return tuple(self._start_due())

    def source(self, number: int) -> Member | None:
        """Return the member that sends probe ``number``, or None if the probe has ended."""
        return self._running[number][0].source if number in self._running else None

    def measured(self, number: int, sent_bytes: int, seconds: float) -> None:
        """Record a probe's result.  Raises RemoteProtocolError for impossible numbers."""
        if number not in self._running:
            return
        probe, _, charge = self._running[number]
        possible = 0 < sent_bytes <= probe.bytes_max and _SECONDS_MIN < seconds < math.inf
        if not possible:
            raise RemoteProtocolError(
                f"probe {number} claims {sent_bytes} bytes in {seconds} s, and was to send from 1"
                f" to {probe.bytes_max}: its members run another version, or something is broken"
            )

        charge.bytes_max = sent_bytes
        if record := self._end_probe(number):
            if record.failures >= self.config.failures_max:
                record.results.clear()  # its rate from before it broke says nothing
            record.failures = 0
            record.results.append(sent_bytes / seconds)
            self._reschedule(probe, record)

    def failed(self, number: int) -> None:
        """Record that a probe could not be made, or that nothing arrived."""
        if number not in self._running:
            return
        probe = self._running[number][0]
        if record := self._end_probe(number):
            record.failures += 1
            self._reschedule(probe, record)

    def rates(self) -> dict[Link, float]:
        """Return the bytes/s of each link whose rate is known, with 0 for a broken link."""
        estimates = {link: self._estimate(record) for link, record in self._links.items()}
        return {link: rate for link, rate in estimates.items() if rate is not None}

    @property
    def untried(self) -> int:
        """The number of links of which no probe has ended yet."""
        return sum(not record.tried for record in self._links.values())

    def _estimate(self, record: _LinkRecord) -> float | None:
        """Return a link's rate in bytes/s, 0 if it is broken, or None if it is unknown."""
        if record.failures >= self.config.failures_max:
            return 0.0
        return median_high(record.results) if record.results else None

    def _start_due(self) -> Iterator[Probe]:
        """Start probes of the due links in order of priority, while the budget lasts."""
        busy = {m for probe, _, _ in self._running.values() for m in (probe.source, probe.target)}
        postponed = []
        idle = self._indexes.keys() - busy
        while self._ready and self._has_budget() and len(idle) >= 2:
            item = heapq.heappop(self._ready)
            *_, entry, link = item
            record = self._links.get(link)
            if record is None or record.entry != entry:
                continue
            if not self._both_idle(link, idle):
                postponed.append(item)
                continue
            idle.difference_update(link)
            record.entry = -1
            yield self._start(link)
        for item in postponed:
            heapq.heappush(self._ready, item)

    def _start(self, link: Link) -> Probe:
        """Start a probe, and charge its full size to the budget until its result is known."""
        config = self.config
        probe = Probe(self._probe_count, *link, config.bytes_max, config.probe_ticks)
        self._probe_count += 1
        deadline = self.now + config.probe_ticks + config.answer_ticks
        charge = _Charge(config.bytes_max, deadline + config.window_ticks)
        self._running[probe.number] = probe, deadline, charge
        self._charges.append(charge)
        return probe

    def _end_probe(self, number: int) -> _LinkRecord | None:
        """End a running probe, and return its link's record, or None if a member has left."""
        probe, _, charge = self._running.pop(number)
        charge.until_tick = min(charge.until_tick, self.now + self.config.window_ticks)
        return self._links.get((probe.source, probe.target))

    def _reschedule(self, probe: Probe, record: _LinkRecord) -> None:
        """Schedule the next probe of a link that was just probed."""
        link = probe.source, probe.target
        record.tried = True
        record.last_tick = self.now
        self._set_due(link, record)
        self._enqueue(link, record)

    def _has_budget(self) -> bool:
        """Return whether one more probe stays within the budget of every window it overlaps."""
        charged_bytes = sum(charge.bytes_max for charge in self._charges)
        return charged_bytes + self.config.bytes_max <= self.config.window_bytes

    def _both_idle(self, link: Link, idle: set[Member]) -> bool:
        return idle.issuperset(link)

    def _set_due(self, link: Link, record: _LinkRecord) -> None:
        """Set when a link is probed next.  An untried link stays due."""
        if record.tried:
            record.due_tick = record.last_tick + self._interval_ticks(link, record)

    def _interval_ticks(self, link: Link, record: _LinkRecord) -> int:
        """Return the time between two probes of a link, with a back-off after failures."""
        config = self.config
        normal = config.ring_ticks if link in self._ring else config.other_ticks
        if not record.failures:
            return normal
        doublings = min(record.failures - 1, _BACK_OFF_DOUBLINGS_MAX)
        return min(config.retry_ticks << doublings, max(normal, config.retry_ticks))

    def _enqueue(self, link: Link, record: _LinkRecord) -> None:
        """Put a link on the heap that fits its due tick, which voids its earlier entries."""
        self._entry_count += 1
        record.entry = self._entry_count
        if record.due_tick > self.now:
            heapq.heappush(self._waiting, (record.due_tick, record.entry, link))
        else:
            heapq.heappush(self._ready, (*self._priority(link, record), record.entry, link))

    def _priority(self, link: Link, record: _LinkRecord) -> tuple[int, int, int]:
        """Return a due link's sort key.  The lowest goes first, and unknown links begin with 0."""
        if not record.results and record.failures < self.config.failures_max:
            return 0, link not in self._ring, record.batch
        return 1, record.due_tick, record.batch
