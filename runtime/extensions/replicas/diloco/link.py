"""One rank's link to the other DiLoCo groups: joining them, and starting and awaiting exchanges.

Nothing here is a collective of the rank's own process group.  So if the groups differ in size, rank
0 can use the link alone.  ``strategy.py`` defines *position*, *pending* and *roll call*.  A fleet
is *forming* from its start, when all of its groups are new, until their first roll call.
"""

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

# Quantised chunks are small, so a link with a high latency needs more of them in flight.
_QUANTISED_RING = RingSettings(starts=8)
_LEAVE_S = 1.0  # how long close() tries to leave gracefully
# Groups whose stop requests arrive within this time of each other count as stopped together.
_STOP_SKEW_S = 0.5
_STOP_CHECK_S = 0.02  # the time between checks for a stop request during a wait


@dataclass(frozen=True, slots=True)
class Entry:
    """How a group has entered the fleet.  A leading rank 0 sends this to the group's others."""

    progress: Progress  # the group's own, updated; one in `position` replaces it
    forming: bool  # the fleet is forming, and this group has to take part in its roll call
    position: bytes | None = None  # another group's, from which this one continues; None: its own
    fetched_bytes: int = 0  # of tensors, if it has taken a position
    # If the fleet starts from this group's state, the number of the branch that thereby begins in
    # the state's history (see adoption.py); otherwise 0.
    branch: int = 0


class DilocoLink:
    """Connects one rank's outer state to the fleet.

    ``DilocoStrategy`` owns it, and calls it from the training thread in this order:

    1. :meth:`enter`, :meth:`settle` and :meth:`start`, to join.
    2. For each exchange :meth:`send`, and at its merge :meth:`receive` and :meth:`apply`.  With
       ``diloco.own_pace``, :meth:`claim` comes first, and may leave nothing to send.
    3. After the final sync, :meth:`end_run` and some calls of :meth:`roll_call`.
    4. :meth:`close`.

    Args:
        place: this rank's group and number, and how to reach the fleet.
        terms: the matching settings.  The coordinator refuses a group whose settings differ.
        config: the ``diloco`` settings.
        outer: this rank's outer state.
        own: this group's batch size and samples per step.
        untrained: returns the parameters without outer state, which a joining group fetches too.
        stopping: returns whether a graceful stop was requested.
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
        self._config = config
        self._outer = outer
        self._group = place.group
        self._untrained = untrained
        self._stopping = stopping
        self._leave_by_s = math.inf  # a monotonic time, which end_run() sets

        settings = FleetSettings(_QUANTISED_RING if outer.quantisation else RingSettings())
        self.connection = FleetConnection(place, terms, self._ending, settings, step)
        paced_steps = config.inner_steps if config.own_pace else 0
        self.exchanger = Exchanger(self.connection, outer, own, paced_steps)
        self.donor = Donor(self.exchanger, untrained)
        self.poller: Poller | None = None  # with diloco.own_pace, it runs all exchanges
        self._exchange: Future[Record] | None = None  # the pending one, until it is applied

    # ---- joining

    def enter(self, progress: Progress, step: int, note: Callable[[str], None]) -> Entry:
        """Enter the fleet, and get its outer state unless the fleet starts from this group's.

        ``progress`` and ``step`` are those of this group's restored state, and ``note`` shows the
        user why admission takes long.  Raises as ``FleetConnection.enter`` does, and FleetLeftError
        if the state can't be fetched.
        """
        connection = self.connection
        exchanger = self.exchanger
        connection.server.find_other = self.donor.find
        # If all groups are new, the one with the most exchanges wins, and then the highest step.
        # Having a roster adds 1, so that a state which has used DiLoCo beats one that has not.
        recency = step + (progress.record.count << 32) + bool(progress.roster)
        connection.server.set_joining_step(recency)
        connection.enter(note)
        connection.fleet.begin_round()

        joiner = Joiner(exchanger, self._stopping)
        status = joiner.find_fleet(recency)
        connection.formation.require_equal("outer step", -1 if status is None else status[0].count)
        record, forming = status or (progress.record, True)

        # Case 1: the fleet starts from this group's state.  A new run gets a unique first history.
        if status is None:
            incarnation = connection.fleet.access.identity.incarnation
            history = record.history or f"{incarnation:x}"
            exchanger.record = replace(record, history=history)
            progress.record = exchanger.record
            return Entry(progress, forming, branch=incarnation)

        # Case 2: this group has missed no exchange, and keeps its local weights.  It fetches only
        # what differs in the outer state, such as the result of its pending exchange.
        if progress.can_resume(self._group, record):
            if progress.record.history != record.history:
                self._keep_preview(progress.pending)
                progress.record = record
                progress.applied = True
            joiner.fetch_outer()
            joiner.wait_for_ranks()
            return Entry(progress, forming)

        # Case 3: this group starts over from the fleet's state.  If the others train, it follows
        # their exchanges while it fetches.  If none has trained yet, the roll call waits for it.
        if record.roster:
            joiner.follow(forming=forming)
            forming = False
        joiner.fetch_untrained(self._untrained() or {})
        joiner.fetch_outer()
        joiner.wait_for_ranks()
        position = joiner.fetch_position(0 if forming else joiner.wait_for_admission().round)
        return Entry(progress, forming, position, connection.fetched_bytes)

    def settle(self, *, forming: bool) -> tuple[Record, Record] | None:
        """Start serving the state to joining groups, and hold the roll call of a ``forming`` fleet.

        Returns the records of that roll call and of the newest exchange; None if not ``forming``.
        """
        self.exchanger.announce(forming=forming)
        self.connection.settle()
        if not forming:
            return None
        roll_call = self.exchanger.run(Header(Purpose.ROLL_CALL))
        return roll_call, self.exchanger.record

    def start(self, schedule: Schedule, pending: Header | None) -> None:
        """Get ready for training, and send the restored ``pending`` contribution again, if any."""
        if self._config.own_pace:
            deadline_s = self._config.deadline_s
            record = self.exchanger.record
            attendance = Attendance(self._group, schedule, deadline_s, record, time.monotonic())
            self.poller = Poller(self.exchanger, attendance)
        # Submit before the poller starts, so that its first answer is already this contribution.
        if pending is not None:
            self.send(pending)
        if self.poller is not None:
            self.poller.start()

    # ---- exchanges

    def claim(self, *, may_stop: bool) -> bool | None:
        """Return whether this group is in time for the next exchange (``diloco.own_pace`` only).

        Call this before computing the contribution.  After True, :meth:`send` has to follow.  After
        False, :meth:`receive` returns the exchange that was missed.  The result is None if
        ``may_stop`` is set and a stop request comes first.
        """
        assert self.poller is not None
        outcome = self.poller.claim(lambda: may_stop and self._stopping())
        if isinstance(outcome, bool):
            return True if outcome else None
        self._exchange = Future()
        self._exchange.set_result(outcome)
        return False

    def must_hurry(self, steps_left: int) -> bool:
        """Return whether to skip the optimizer steps that are left before the next exchange."""
        return self.poller is not None and self.poller.must_hurry(steps_left)

    def send(self, header: Header) -> None:
        """Start exchanging the contribution that ``header`` describes, in the background."""
        if self.poller is not None:
            self._exchange = self.poller.submit(header)
        else:
            run = partial(self.exchanger.run, header)
            self._exchange = in_background(run, self.connection.close)

    def receive(self, groups: Collection[int], *, may_stop: bool) -> Record | None:
        """Wait for the pending exchange, and return its record or raise its error.

        ``groups`` is the current roster.  The coordinator removes groups that keep this one waiting
        beyond ``diloco.deadline_s``.

        With ``may_stop``, the result is None after a stop request, even if the exchange is
        complete.  Its sum may lack groups that stopped a moment earlier, whereas repeating it after
        the resume gives the result of an uninterrupted run.
        """
        exchange = self._exchange
        assert exchange is not None

        def stops() -> bool:
            return may_stop and self._stopping()

        with ExitStack() as stack:
            if self.poller is None:  # a poller sets the deadline itself, for each poll
                stack.enter_context(self.connection.fleet.deadline(self._config.deadline_s))
            while not (exchange.done() or stops()):
                wait([exchange], _STOP_CHECK_S)

        # If a group has left gracefully, the whole fleet may be stopping.  Give this group's own
        # stop request a moment to arrive.
        if may_stop and not stops():
            record = exchange.result()
            until_s = time.monotonic() + _STOP_SKEW_S
            departed = {*groups} - {*record.groups} - {*record.lost} - {*record.following}
            while departed and not stops() and time.monotonic() < until_s:
                time.sleep(_STOP_CHECK_S)  # the request is a flag with no event to wait for
        return None if stops() else exchange.result()

    def apply(self, sent: Header, *, missed: bool) -> None:
        """Bring the outer state to the result of the exchange that :meth:`receive` has returned.

        ``sent`` is this group's pending header, and ``missed`` says that the group was late.
        """
        self._exchange = None
        if missed:
            self.exchanger.catch_up(sent.fragment)
        else:
            self._keep_preview(sent)
            self.exchanger.apply()

    def _keep_preview(self, sent: Header | None) -> None:
        """With eager updates, save where the inner steps began, before the outer state changes."""
        if self._config.eager and sent is not None:
            self._outer.keep_preview(sent.fragment, sent.weight)

    def raise_if_removed(self) -> None:
        """Raise the error that has ended this group's part in the fleet, if any; don't block."""
        if self._exchange is not None and self._exchange.done():
            self._exchange.result()
        if self.poller is not None:
            self.poller.raise_if_failed()
        self.connection.fleet.raise_if_over()

    # ---- ending

    def end_run(self, wait_s: float) -> None:
        """Note that the final sync is done, so that groups which return too late are told so.

        After ``wait_s`` more seconds, this rank stops waiting for missing groups or a coordinator.
        """
        self.connection.fleet.ended_s = time.time()
        self._leave_by_s = time.monotonic() + wait_s

    def roll_call(self) -> Record:
        """Hold a roll call, which admits the groups that have the state, and return its record."""
        if self.poller is not None:
            return self.poller.submit(Header(Purpose.ROLL_CALL)).result()
        with self.connection.fleet.deadline(self._config.deadline_s):
            return self.exchanger.run(Header(Purpose.ROLL_CALL))

    def close(self) -> None:
        """Leave the fleet gracefully, and wait for the background thread."""
        self.exchanger.closed = True
        self.connection.close(_LEAVE_S)
        # A daemon thread that is still inside torch would abort the process when it exits.
        if self.poller is not None:
            self.poller.join()
        elif self._exchange is not None:
            wait([self._exchange])

    def _ending(self) -> bool:
        """Return whether to stop waiting for absent groups.  The fleet's thread calls this."""
        return self._stopping() or time.monotonic() > self._leave_by_s
