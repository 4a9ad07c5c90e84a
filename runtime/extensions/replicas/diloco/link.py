"""A rank's dealings with the other DiLoCo groups.  Nothing here is a collective of its group."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection
from concurrent.futures import Future, wait
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial

from ftrain.comms.fleet.protocol.messages import MatchingSettings
from ftrain.comms.fleet.ring.rendezvous import RingSettings
from ftrain.comms.fleet.settings import FleetSettings
from ftrain.configs.schema import DilocoConfig
from ftrain.runtime.extensions.replicas.connection import FleetConnection, FleetPlace
from ftrain.runtime.extensions.replicas.diloco.exchange import Exchanger, in_background
from ftrain.runtime.extensions.replicas.diloco.outer import OuterState
from ftrain.runtime.extensions.replicas.diloco.polling import Poller
from ftrain.runtime.extensions.replicas.diloco.protocol.pacing import Attendance
from ftrain.runtime.extensions.replicas.diloco.protocol.rounds import (
    Header,
    Progress,
    Purpose,
    Record,
    Trainer,
)
from ftrain.runtime.extensions.replicas.diloco.protocol.schedule import Schedule
from ftrain.runtime.extensions.replicas.diloco.transfer import Donor, Joiner, Tensors

_QUANTISED_RING = RingSettings(starts=8)  # a long link needs many of its small chunks in flight
_LEAVE_S = 1.0
_STOP_SKEW_S = 0.5  # between the stop requests of groups that are stopped together
_POLL_S = 0.02


@dataclass(frozen=True, slots=True)
class Entry:
    """How a group has entered the fleet."""

    progress: Progress  # its own
    forming: bool  # a roll call follows
    position: bytes | None = None  # of another group, from which this one continues
    fetched_bytes: int = 0
    branch: int = 0  # the number of the branch, if the fleet starts from this group's state


class DilocoLink:
    """Call :meth:`enter`, :meth:`settle` and :meth:`start`, then exchange, then :meth:`close`.

    Args:
        untrained: for joining groups, the parameters that have no outer state.
        stopping: whether a graceful stop was requested.
        step: returns the step of the newest exchange in this group's outer state.
    """

    def __init__(
        self,
        place: FleetPlace,
        terms: MatchingSettings,
        config: DilocoConfig,
        outer: OuterState,
        own: Trainer,
        untrained: Callable[[], Tensors | None],
        stopping: Callable[[], bool],
        step: Callable[[], int] = lambda: -1,
    ) -> None:
        self._config, self._outer, self._group = config, outer, place.group
        self._untrained, self._stopping = untrained, stopping
        self._end_s = math.inf  # when this group leaves at the latest
        settings = FleetSettings(_QUANTISED_RING if outer.quantisation else RingSettings())
        self.connection = FleetConnection(place, terms, self._ending, settings, step)
        paced_steps = config.inner_steps if config.own_pace else 0
        self.exchanger = Exchanger(self.connection, outer, own, paced_steps)
        self.donor = Donor(self.exchanger, untrained)
        self.poller: Poller | None = None
        self._exchange: Future[Record] | None = None

    def enter(self, progress: Progress, step: int, note: Callable[[str], None]) -> Entry:
        """Get the fleet's outer state, unless this group is the one that has it."""
        link, exchanger = self.connection, self.exchanger
        link.server.find_other = self.donor.find
        newness = step + (progress.record.count << 32) + bool(progress.roster)
        link.server.came(newness)
        link.enter(note)
        link.fleet.begin_round()
        joiner = Joiner(exchanger, self._stopping)
        found = joiner.find_fleet(newness)
        link.formation.require_equal("outer step", -1 if found is None else found[0].count)
        record, forming = found or (progress.record, True)
        if found is None:
            incarnation = link.fleet.access.identity.incarnation
            history = record.history or f"{incarnation:x}"
            progress.record = exchanger.record = replace(record, history=history)
            return Entry(progress, forming, branch=incarnation)
        if progress.can_resume(self._group, record):
            if progress.record.history != record.history:
                self._keep_preview(progress.pending)
                progress.record, progress.applied = record, True
            joiner.fetch_outer()
            joiner.wait_for_ranks()
            return Entry(progress, forming)
        if record.roster:  # else nobody has trained yet, and the roll call waits for this group
            joiner.follow(forming=forming)
            forming = False
        joiner.fetch_untrained(self._untrained() or {})
        joiner.fetch_outer()
        joiner.wait_for_ranks()
        position = joiner.fetch_position(0 if forming else joiner.wait_for_admission().round)
        return Entry(progress, forming, position, link.fetched_bytes)

    def settle(self, *, forming: bool) -> tuple[Record, Record] | None:
        """Serve the state from now on.  In a new fleet: its roll call, and the newest record."""
        self.exchanger.announce(forming=forming)
        self.connection.settle()
        if not forming:
            return None
        return self.exchanger.run(Header(Purpose.ROLL_CALL)), self.exchanger.record

    def start(self, schedule: Schedule, pending: Header | None) -> None:
        """Training begins; ``pending``: a restored contribution, which is sent again."""
        if self._config.own_pace:
            known = self._config.deadline_s, self.exchanger.record, time.monotonic()
            self.poller = Poller(self.exchanger, Attendance(self._group, schedule, *known))
        if pending is not None:
            self.send(pending)
        if self.poller is not None:
            self.poller.start()

    def claim(self, *, may_stop: bool) -> bool | None:
        """With ``diloco.own_pace``, before a contribution is computed: whether this group is in
        time for the exchange; None if it stops first."""
        assert self.poller is not None
        found = self.poller.claim(lambda: may_stop and self._stopping())
        if isinstance(found, bool):
            return found or None
        self._exchange = Future()
        self._exchange.set_result(found)
        return False

    def must_hurry(self, steps_left: int) -> bool:
        """See :meth:`Attendance.must_hurry`."""
        return self.poller is not None and self.poller.must_hurry(steps_left)

    def send(self, header: Header) -> None:
        """Start an exchange in the background."""
        if self.poller is not None:
            self._exchange = self.poller.submit(header)
        else:
            run = partial(self.exchanger.run, header)
            self._exchange = in_background(run, self.connection.close)

    def receive(self, groups: Collection[int], *, may_stop: bool) -> Record | None:
        """The record of the exchange that ``groups`` have begun; None if this group stops first.

        The exchange may lack groups that stopped first.  Repeating it after the resume gives the
        result of an uninterrupted run.
        """
        exchange = self._exchange
        assert exchange is not None

        def stops() -> bool:
            return may_stop and self._stopping()

        with ExitStack() as stack:
            if self.poller is None:  # which has a deadline for each poll
                stack.enter_context(self.connection.fleet.deadline(self._config.deadline_s))
            while not (exchange.done() or stops()):
                wait([exchange], _POLL_S)
        if may_stop and not stops():
            record, until = exchange.result(), time.monotonic() + _STOP_SKEW_S
            left = {*groups} - {*record.groups} - {*record.lost} - {*record.following}
            while left and not stops() and time.monotonic() < until:
                time.sleep(_POLL_S)  # a field in shared memory has no event to wait for
        return None if stops() else exchange.result()

    def apply(self, sent: Header, *, missed: bool) -> None:
        """Bring the outer state to the result of the received exchange."""
        self._exchange = None
        if missed:
            self.exchanger.catch_up(sent.fragment)
        else:
            self._keep_preview(sent)
            self.exchanger.apply()

    def _keep_preview(self, sent: Header | None) -> None:
        if self._config.eager and sent is not None:
            self._outer.keep_preview(sent.fragment, sent.weight)

    def raise_if_removed(self) -> None:
        """Raise the error that has ended this group's part in the fleet, if one has."""
        if self._exchange is not None and self._exchange.done():
            self._exchange.result()
        if self.poller is not None:
            self.poller.raise_if_failed()
        self.connection.fleet.raise_if_over()

    def end_run(self, wait_s: float) -> None:
        """The final sync is done.  Wait at most ``wait_s`` for missing groups or a coordinator."""
        self.connection.fleet.ended_s, self._end_s = time.time(), time.monotonic() + wait_s

    def roll_call(self) -> Record:
        """Learn who is present, and admit the groups that have fetched the state."""
        if self.poller is not None:
            return self.poller.submit(Header(Purpose.ROLL_CALL)).result()
        with self.connection.fleet.deadline(self._config.deadline_s):
            return self.exchanger.run(Header(Purpose.ROLL_CALL))

    def close(self) -> None:
        """Leave the fleet in order."""
        self.exchanger.closed = True
        self.connection.close(_LEAVE_S)
        if self.poller is not None:  # a thread inside torch would abort the exiting process
            self.poller.join()
        elif self._exchange is not None:
            wait([self._exchange])

    def _ending(self) -> bool:
        return self._stopping() or time.monotonic() > self._end_s
