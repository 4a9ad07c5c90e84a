"""The fleet coordinator's state machine: it decides which replica groups are in each view.

``messages.py`` defines the terms, and ``peer.py`` is the other side.  Operations don't involve the
coordinator: while nothing changes or stalls, it receives only link counters and sends nothing.

**The start.**  GATHERING waits for enough groups, and then admits them by an orderly change.  It
also waits up to ``join_ticks`` for an absent group that has newer state than all present ones
(``known_steps.py``).  If such a group first reports during that change, gathering starts again.

**An orderly change** (a join, a leave or a new ring order) lets the running operations go on:

1. STEADY: a change is wanted.  The coordinator gives it the next number.
2. PREPARING: the next view's peers connect its ring beside the running one.
3. HOLDING: the peers start no more operations, and report which they have begun.
4. INSTALLING: the view is *granted*, which means stored and announced.  It starts with the first
   operation that nobody has begun.  When all peers use it, the phase is STEADY again.

Trouble with the new ring in steps 2 and 3 only abandons the change, which is tried again later.
Only a leave that no ring order allows ends in a halt.

**A failure** of the running ring interrupts any of those phases:

1. A peer reports a lost neighbour, or the coordinator finds a member gone or a link dead.
2. HALTING: all peers stop their rings, and report the progress of their open operations.  The
   coordinator waits until every member has either done so or is gone.
3. INSTALLING: a view of the survivors is granted, with a verdict on each open operation
   (``verdicts.py``).  Another failure leads back to step 2.

Failures that break no connection are found as follows:

- **Silence.**  While a peer reports a stall, all peers are pinged.  One that does not answer for
  ``silence_ticks`` is gone.  If all answer and operations stay stuck, a halt reconnects the rings.
- **A dead link** between two members that both answer causes a halt, and the next ring avoids it
  (``routing.py``).  If no order does, one of the two is evicted after two failures to connect.
- **Deadlines.**  While a peer reports that its wait is overdue, a member that waits for nothing has
  not begun the operation.  It is evicted after ``silence_ticks``.

**If the coordinator dies,** its successor starts in RECOVERING, from the stored state, and waits
for the peers' reports.  If a member has failed, or a halt or a granted view was unfinished, it
halts the rings once.  Otherwise it goes to STEADY, and drops any change that was not granted yet.

Two rules keep old processes and messages harmless.  A change's number is stored before it is sent,
so no number is used twice.  And an incarnation that has dropped out of a view is never admitted
again: a process that was paused and wakes up is told to LEAVE.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from enum import Enum

from ftrain.comms.fleet.protocol.directives import FleetOutbox
from ftrain.comms.fleet.protocol.join_retries import JoinRetries
from ftrain.comms.fleet.protocol.known_steps import KnownSteps
from ftrain.comms.fleet.protocol.link_faults import LinkFaults, SilentLinks
from ftrain.comms.fleet.protocol.messages import (
    AHEAD_MAX,
    Farewell,
    FleetHard,
    LinkCounters,
    Member,
    Order,
    PeerStatus,
    Stage,
    Stall,
    View,
)
from ftrain.comms.fleet.protocol.notices import (
    dead_link_notice,
    link_recovered_notice,
    missing_text,
    refusal,
    view_change_notice,
)
from ftrain.comms.fleet.protocol.peers import Limits, Peers
from ftrain.comms.fleet.protocol.plausible import NUMBER_MAX, ahead
from ftrain.comms.fleet.protocol.routing import Link, RingRouter
from ftrain.comms.fleet.protocol.slow_links import SlowLinks
from ftrain.comms.fleet.protocol.verdicts import decide, first_of
from ftrain.comms.protocol.messages import Notice
from ftrain.comms.protocol.ready import Announce, Ready
from ftrain.comms.protocol.waits import Wait


class Phase(Enum):
    """The coordinator's phase.  The module's docstring describes the transitions."""

    RECOVERING = "recovering"  # it has taken over a stored view, and waits for the peers' reports
    GATHERING = "gathering"  # the fleet has no members, and waits for enough groups to start
    STEADY = "steady"  # all members use the newest view
    PREPARING = "preparing"  # the next view's ring is being built
    HOLDING = "holding"  # the peers report which operations they have begun
    HALTING = "halting"  # the rings are being stopped after a failure
    INSTALLING = "installing"  # a view is granted, and some peers don't use it yet


# The order that the peers of a change get in each of its phases.
_CHANGE_ORDERS = {
    Phase.PREPARING: Order.PREPARE,
    Phase.HOLDING: Order.HOLD,
    Phase.HALTING: Order.HALT,
}
# Tells the user what a fleet without any of its founders is waiting for.
_FOUNDERS = "a replica group of the coordinator's launch, which may have the newest state"


class FleetCoordinator:
    """The state machine that decides a fleet's views.

    ``comms/fleet/server.py`` owns it, and drives it from one event loop.  It receives
    :class:`PeerStatus`, and sends :class:`FleetDirective` to peer numbers.  Its only effect is
    :class:`Announce`.

    Args:
        hard: the state that an earlier coordinator of this fleet has stored, if any.
        width: the number of ranks in each replica group.
        members_min: with fewer members, no operation begins.
        members_expected: the number of groups to wait for before the first view.
        gather_ticks: the longest time to wait for ``members_expected``.
        limits: the other timeouts.
        founders: the groups of the coordinator's own launch, if any.  Only they count as expected.
            The fleet does not start without one, because it would adopt a joiner's older state.
    """

    def __init__(
        self,
        *,
        hard: FleetHard | None = None,
        width: int = 1,
        members_min: int = 1,
        members_expected: int = 1,
        gather_ticks: int = 100,
        limits: Limits | None = None,
        founders: Collection[int] = (),
    ) -> None:
        self._hard = hard or FleetHard()
        self._stored_hard = hard  # the newest hard state that was handed out for storing
        self._width = width
        self._members_min = members_min
        self._members_expected = members_expected
        self._founders = frozenset(founders)
        self._gather_ticks = gather_ticks
        self._limits = limits or Limits()
        self._router = RingRouter(self._limits.retry_ticks)
        self._peers = Peers(width, self._limits)

        self._phase = Phase.RECOVERING if self._hard.view.number else Phase.GATHERING
        self._next = View()  # the view that is being prepared, if any
        self._ticks = 0  # time in this phase
        self._stuck_ticks = 0  # time for which some peer has reported Stall.STUCK

        # What GATHERING has found so far.
        self._gathered_count = 0  # groups that wait for the first view
        self._expected_count = 0  # how many of them count towards members_expected
        self._steps = KnownSteps(self._hard.steps)
        self._missing_text = ""  # names the absent groups that have newer state, if any
        self._only_founders_missing = False  # our own launch starts those, so they will come

        self._join_retries = JoinRetries(self._limits.change_ticks, self._limits.join_ticks)
        self._late_ticks: dict[Member, int] = {}  # time for which each has kept a peer overdue
        self._has_new_input = False  # ready() has to run the phase's handler
        self._member_sets: dict[int, frozenset[Member]] = {}  # _is_in's cache, by view number
        self._link_faults = LinkFaults(self._peers, width)
        self._silent_links = SilentLinks(self._peers, width, self._limits.silence_ticks)
        self._slow_links = SlowLinks(width)
        self._outbox = FleetOutbox(self._peers, width, members_min, self._is_in, self._why_waiting)
        self._halt_reason = ""
        self._effects: list[object] = []

    @property
    def phase(self) -> Phase:
        """The coordinator's current phase."""
        return self._phase

    @property
    def hard(self) -> FleetHard:
        """The newest state to persist.  It is stored once the server has acted on :meth:`ready`."""
        return self._hard

    def waits(self, tick_s: float) -> list[Wait]:
        """Return what keeps the present groups from training, for display.  This changes nothing.

        ``tick_s`` is the length of a tick in seconds.
        """
        gathering = self._phase is Phase.GATHERING
        present = self._gathered_count if gathering else len(self._hard.view.members)
        if self._hard.ended_s or not present:
            return []
        if present < self._members_min:
            what = f"{self._members_min} replica groups (fleet.groups_min), with {present} present"
            return [Wait("groups", what, routine=gathering and self._ticks < self._gather_ticks)]
        if not gathering:
            return []

        expected = self._expected_count
        if not expected:
            return [Wait("groups", _FOUNDERS, routine=self._ticks < self._gather_ticks)]
        if self._missing_text:
            what = self._missing_text
            left_s = (self._limits.join_ticks - self._ticks) * tick_s
            routine = self._only_founders_missing and self._ticks < self._gather_ticks
            return [Wait("groups", what, left_s, "fleet.join_timeout_s", routine=routine)]
        what = f"all {self._members_expected} replica groups, with {expected} present"
        left_s = (self._gather_ticks - self._ticks) * tick_s
        return [Wait("groups", what, left_s, "fleet.gather_s", routine=True)]

    # ------------------------------------------------------------------ inputs

    def tick(self) -> None:
        """Advance all timers by one tick, and act on those that have expired."""
        self._ticks += 1
        self._peers.tick()
        self._peers.forget(self._is_in_any_view)
        members = self._hard.view.members
        self._stuck_ticks += any(s.stall is Stall.STUCK for s in self._peers.statuses_of(members))
        self._router.tick()
        self._join_retries.tick()
        self._silent_links.tick(members)
        self._effects += map(Announce, self._slow_links.notices(self._hard.view))
        self._evict_late()
        self._advance()

    def receive(self, message: object) -> None:
        """Record a peer's status.  The next :meth:`ready` acts on it."""
        if isinstance(message, PeerStatus):
            # Answer even a repeated status: the peer repeats it because it has missed the answer.
            self._outbox.add(message.peer)
            if self._peers.accept(message):
                self._check_number(message)
                self._record_step(message)
                if message.ended_s > self._hard.ended_s:
                    self._hard = replace(self._hard, ended_s=message.ended_s)
        self._has_new_input = True

    def link_counters(self, peer: int, counters: LinkCounters) -> None:
        """Record a peer's counters for the link to its right neighbour, to find slow links."""
        self._slow_links.receive(self._hard.view, peer, counters)

    def refuse(self, peer: int, incarnation: int, why: str) -> None:
        """Evict for good an incarnation that has sent an impossible message."""
        self._peers.evict(peer, incarnation, f"it is broken: {why}")
        self._has_new_input = True

    def reorder(self, order: Sequence[int]) -> None:
        """Prefer this ring order of member numbers; unlisted members come last."""
        self._router.prefer(order)

    def connected(self, peer: int, incarnation: int) -> None:
        """Record that a peer has connected."""
        self._peers.connected(peer, incarnation)

    def disconnected(self, peer: int, incarnation: int) -> None:
        """Record that a peer's connection has ended."""
        self._peers.disconnected(peer, incarnation)
        self._has_new_input = True

    def ready(self) -> Ready[FleetHard]:
        """Take the state to store, the directives to send after that, and the notices to announce.

        The server calls this after each tick and each batch of messages.
        """
        # A phase's handler looks at every member, so it runs once for a whole batch of inputs.
        if self._has_new_input:
            self._advance()
        steps = self._steps.to_store()
        if steps is not self._hard.steps:
            self._hard = replace(self._hard, steps=steps)

        messages = self._outbox.take(self._hard, self._next, _CHANGE_ORDERS.get(self._phase))
        hard = self._hard if self._hard != self._stored_hard else None
        self._stored_hard = self._hard
        effects = tuple(self._effects)
        self._effects = []
        return Ready(hard, messages, effects)

    # ------------------------------------------------------------------ bookkeeping

    def _check_number(self, status: PeerStatus) -> None:
        """Handle a status that names a change with a higher number than the stored one.

        Numbers are stored before they are sent.  So before the first view this means that the
        stored state was lost, and the number is adopted.  Later it means that the peer is broken.
        """
        claimed = (status.number, status.view, *(lost.number for lost in status.lost))
        if max(claimed) <= self._hard.number:
            return
        if self._hard.view.number or self._phase is not Phase.GATHERING:
            self.refuse(status.peer, status.incarnation, "it speaks of a change that never was")
        else:
            # The cap leaves room for later changes, even if the claim is absurd.
            self._hard = replace(self._hard, number=min(max(claimed), NUMBER_MAX // 2))

    def _record_step(self, status: PeerStatus) -> None:
        """Record a group's training step.  Only its rank 0 speaks for the group."""
        if status.peer % self._width:
            return
        group = Member(status.peer // self._width, status.incarnation)
        began_training = self._steps.hear(group, status.state, leaving=status.leaving)
        if began_training and self._is_in(group, self._hard.view):
            self._steps.view_changed((), {*self._hard.view.numbers})

    def _is_in_any_view(self, member: Member) -> bool:
        """Return whether a member is in the current, the previous or the prepared view."""
        return any(
            self._is_in(member, view) for view in (self._hard.view, self._hard.before, self._next)
        )

    def _is_in(self, member: Member, view: View) -> bool:
        """Return whether this incarnation is in the view, in constant time."""
        members = self._member_sets.get(view.number)
        if members is None:
            members = frozenset(view.members)
            self._member_sets[view.number] = members
        return member in members

    # ------------------------------------------------------------------ phases

    def _advance(self) -> None:
        """Run the current phase's handler, and that of each phase to which it leads."""
        self._has_new_input = False
        handlers = {
            Phase.RECOVERING: self._recovering,
            Phase.GATHERING: self._gathering,
            Phase.STEADY: self._steady,
            Phase.PREPARING: self._preparing,
            Phase.HOLDING: self._holding,
            Phase.HALTING: self._halting,
            Phase.INSTALLING: self._installing,
        }
        # One input can lead through several phases.  The bound rules out an endless cycle.
        for _ in handlers:
            before = self._phase
            handlers[before]()
            if self._phase is before:
                return

    def _enter(self, phase: Phase, why: str = "") -> None:
        """Enter a phase, queue a directive for every peer, and announce ``why`` if it is given."""
        self._phase = phase
        self._ticks = 0
        self._stuck_ticks = 0
        self._member_sets.clear()
        if phase is not Phase.HALTING:  # silence timers keep running in a halt
            self._peers.stop_pinging()
        self._peers.accuse(set())
        self._outbox.add_all()
        if why:
            self._announce("fleet", why, view=self._hard.view.number)

    def _recovering(self) -> None:
        """Wait until each stored member has reported or is gone, then carry on or halt."""
        view = self._hard.view
        broken = self._hard.halting or self._why_ring_broke(view)
        self._peers.ping_if_due(patiently=not broken and self._peers.all_running_in(view.number))
        reported = len(self._peers.statuses_of(view.members))
        awaited = len(self._peers.present(view.members)) * self._width
        if reported < awaited:
            return
        if why := self._why_failed(view):
            self._halt(why)
        elif self._hard.halting or self._hard.before.number or self._any_behind(view.members):
            self._halt("the coordinator is new, and a change was under way")
        else:
            unchanged = "the coordinator is new, the fleet stands as it left it"
            self._enter(Phase.STEADY, unchanged if view.members else "")

    def _gathering(self) -> None:
        """Start the fleet once enough groups are there, and no newer state is worth a wait."""
        joiners = self._joiners()
        present = {joiner.member for joiner in joiners}
        old_reason = self._why_gathering()

        self._gathered_count = len(joiners)
        expected = sum(map(self._is_expected, joiners))
        if expected and not self._expected_count and self._founders:
            self._ticks = 0  # the timeouts count from the first founder's arrival
        self._expected_count = expected

        missing = self._steps.missing(present)
        self._missing_text = missing_text(missing, self._steps.highest(present)) if missing else ""
        self._only_founders_missing = all(group.member in self._founders for group in missing)
        if old_reason != self._why_gathering():
            self._outbox.add_all()  # the waiting peers show the reason to their users

        timed_out = self._ticks >= self._gather_ticks
        enough = 1 if timed_out else self._members_expected
        awaits_state = missing and self._ticks < self._limits.join_ticks
        if expected >= enough and len(joiners) >= self._members_min and not awaits_state:
            self._start_fleet(joiners)
        elif not joiners:
            self._ticks = 0

    def _start_fleet(self, joiners: tuple[Member, ...]) -> None:
        """Prepare the first view of a fleet that has no members."""
        if self._missing_text:
            text = f"after fleet.join_timeout_s, the fleet no longer waits for {self._missing_text}"
            self._announce("warning", text)
        self._steps.begin({joiner.member for joiner in joiners})
        self._prepare(joiners)

    def _is_expected(self, joiner: Member) -> bool:
        """Return whether a joiner counts towards ``members_expected``."""
        return not self._founders or joiner.member in self._founders

    def _why_waiting(self, joiner: Member) -> str:
        """Return the reason that a WAIT directive gives to a joiner."""
        if why := self._join_retries.why(joiner):
            return why
        if self._phase is Phase.GATHERING:
            return self._why_gathering()
        return "it admits a group once its members have answered"

    def _why_gathering(self) -> str:
        """Return what the fleet needs before it can start, in words for the user."""
        if self._founders and not self._expected_count:
            return f"it waits for {_FOUNDERS}"
        if self._gathered_count < self._members_min:
            return "it waits for more members (fleet.groups_min)"
        if self._missing_text:
            return f"it waits for {self._missing_text}"
        return "it waits for the other groups of the coordinator's launch (fleet.gather_s)"

    def _steady(self) -> None:
        """Halt after a failure.  Otherwise prepare any leave, join or new order that is due."""
        members = self._hard.view.members
        if why := self._why_failed(self._hard.view) or self._check_stalls(members):
            self._halt(why)
            return
        if not members:
            self._enter(Phase.GATHERING)
            return

        staying = tuple(member for member in members if not self._peers.leaves(member))
        joiners = self._joiners()
        if staying and len(staying) < len(members):
            # A leave gets a change of its own.  It may take effect in the middle of a round
            # (``rounds.py``), where nobody can join.
            self._prepare(staying)
        elif joiners and (staying or not self._lacks_state(joiners)):
            # Joiners replace the last members only if that loses no newer state.
            self._prepare((*staying, *joiners))
        elif (wanted := self._router.wanted(staying)) != members:
            self._prepare(wanted, ordered=True)

    def _preparing(self) -> None:
        """Go on to HOLDING once every peer of the next view has built its ring."""
        if self._abandon_if_failed():
            return
        if self._all_at(self._next.members, Stage.BUILT, Stage.HELD):
            self._enter(Phase.HOLDING)

    def _holding(self) -> None:
        """Grant the next view once every peer of the old and the new view is holding."""
        holders = tuple({*self._hard.view.members, *self._next.members})
        if self._abandon_if_failed() or not self._all_at(holders, Stage.HELD):
            return

        shrinks = len(self._next.members) < len(self._hard.view.members)
        if shrinks and self._send_back(self._next.members):
            self._halt("the replica groups with the fleet's state leave")
            return

        # An absurd count would put the view's start where the other peers never arrive.
        if too_far_ahead := ahead(self._peers.statuses_of(self._hard.view.members)):
            why = f"it has begun more than {AHEAD_MAX} operations before the others"
            self.refuse(too_far_ahead[0].peer, too_far_ahead[0].incarnation, why)
            return

        first = first_of(self._peers.statuses_of(holders))
        self._grant(replace(self._next, first=first), before=self._hard.view)

    def _halting(self) -> None:
        """Once all survivors have halted, decide their open operations and grant their view."""
        # 1. Wait until each member has halted, is gone or is leaving.  The verdicts are safe only
        # if they rest on the report of every survivor.
        self._peers.ping_if_due()
        base = self._base_view()
        reports = self._peers.statuses_of(base.members)
        self._peers.accuse({lost.peer for report in reports for lost in report.lost})
        survivors = tuple(m for m in self._peers.present(base.members) if not self._peers.leaves(m))
        if not self._all_at(survivors, Stage.HALTED):
            self._evict_unhalted(survivors)
            return

        # 2. If the newest state has gone with the missing members, nobody continues.
        if len(survivors) < len(base.members) and self._send_back(survivors):
            survivors = ()

        # 3. A missing member explains broken connections.  If none is missing, blame the links.
        trusted = True
        unconnected: list[Link] = []
        if len(survivors) == len(base.members):
            corrupt = self._link_faults.corrupt_links(survivors, self._hard.view.number)
            trusted = not corrupt
            unconnected = self._link_faults.unconnected_links(self._hard.view)
            survivors = self._link_faults.evict_corrupting(survivors, corrupt)
        survivors = self._route(survivors, unconnected)

        # 4. Grant the view, with the verdicts.
        reports = self._peers.statuses_of(survivors)
        view = View(
            self._hard.number,
            survivors,
            tuple(report.place for report in reports),
            first=self._hard.view.first,
            halted=True,
            decisions=decide(reports, self._width, joint=self._width > 1, trusted=trusted),
        )
        self._grant(view, before=View())

    def _route(self, members: tuple[Member, ...], unconnected: list[Link]) -> tuple[Member, ...]:
        """Return the ring order after a halt, which avoids the failed links if possible.

        If no order does, a member that has failed to connect twice in a row is evicted and left
        out.
        """
        view = self._hard.view
        router = self._router
        silent = self._silent_links.of(view) + self._silent_links.of(self._hard.before)
        self._silent_links.clear()
        dead = router.failed(silent, unconnected)

        detour = router.repair(members)
        unavoidable = self._link_faults.unbuilt(view) + ([] if detour else unconnected)
        ring = self._link_faults.evict_unreachable(
            detour or members, unavoidable, (view.number, self._hard.number), router.failed_links()
        )
        self._report_dead(dead, silent, ring, avoided=bool(detour))
        if len(ring) == len(members):
            return ring
        # An eviction makes new neighbours, whose link may have failed too.
        return router.repair(ring) or ring

    def _report_dead(
        self, dead: list[Link], silent: list[Link], ring: Sequence[Member], *, avoided: bool
    ) -> None:
        """Announce each ``dead`` link.  ``avoided`` says whether ``ring`` does without them."""
        numbers = [member.member for member in ring]
        for link in dead:
            notice = dead_link_notice(link, numbers, avoided=avoided, silent=link in silent)
            self._effects.append(Announce(notice))

    def _installing(self) -> None:
        """Go to STEADY once every peer has moved to the granted view, or halt if that fails."""
        view = self._hard.view
        before = self._hard.before
        leavers = (member for member in before.members if not self._is_in(member, view))
        movers = (*view.members, *leavers)
        stayers = (member for member in before.members if self._is_in(member, view))
        late_leavers = [m for m in stayers if self._peers.leaves(m) and self._any_behind((m,))]

        if why := self._why_failed(view) or self._why_failed(before):
            self._halt(why)
        elif late_leavers:
            # This member asked to leave after the grant.  It begins no more operations, so it would
            # never reach the one with which the view starts.
            self._halt(f"replica group {late_leavers[0].member} leaves")
        elif not self._any_behind(self._peers.present(movers)):
            self._hard = replace(self._hard, before=View())
            self._enter(Phase.STEADY)
            for link in self._router.connected(view.numbers):
                self._effects.append(Announce(link_recovered_notice(link, "works again")))
        else:
            # Some peers may have yet to reach the view's first operation, which can take long.  So
            # only the time for which operations are stuck counts towards a halt.
            stuck = any(status.stall is Stall.STUCK for status in self._peers.statuses_of(movers))
            if not stuck:
                self._stuck_ticks = 0
            self._peers.ping_if_due(patiently=self._ticks > self._limits.change_ticks and not stuck)

            # After a halt the peers reconnect, and report a failure only after their own timeout.
            ticks_max = self._limits.change_ticks if view.halted else self._limits.link_ticks
            if self._stuck_ticks > ticks_max:
                self._halt("a new membership does not come about though every member answers")

    # ------------------------------------------------------------------ changes

    def _prepare(self, members: tuple[Member, ...], *, ordered: bool = False) -> None:
        """Begin an orderly change to a view of ``members``.

        With ``ordered``, the ring has exactly their order.  Otherwise it avoids failed links.
        """
        number = self._hard.number + 1
        self._hard = replace(self._hard, number=number)
        ring = members if ordered else (self._router.detour(members) or members)
        places = tuple(status.place for status in self._peers.statuses_of(ring))
        self._next = View(number, ring, places)
        self._enter(Phase.PREPARING)

    def _abandon_if_failed(self) -> bool:
        """Abandon the orderly change if it can't succeed, and return whether that happened.

        PREPARING and HOLDING call this first.  After True, the coordinator is in another phase.
        """
        view = self._hard.view
        joiners = [member for member in self._next.members if not self._is_in(member, view)]
        reorders = not joiners and len(self._next.members) == len(view.members)
        stuck = any(status.stall is Stall.STUCK for status in self._peers.statuses_of(view.members))
        # Retrying a dead link takes a connection timeout, in which nobody waits for an answer.
        self._peers.ping_if_due(patiently=reorders and self._phase is Phase.PREPARING and not stuck)

        # 1. A failure of the running ring takes precedence.
        if why := self._why_failed(view):
            self._halt(why)
            return True

        # 2. Look for a reason to give up the next view.
        gone_joiners = [joiner for joiner in joiners if not self._peers.present((joiner,))]
        timed_out = self._ticks > self._limits.change_ticks
        ring_failed = timed_out or self._link_faults.has_failed(self._next)
        has_leaver = any(self._peers.leaves(member) for member in self._next.members)
        outdated = not view.members and self._steps.found_newer_state(self._next.numbers)
        if not (gone_joiners or ring_failed or has_leaver or outdated):
            return False
        if outdated:
            self._steps.cancel_begin(self._next.numbers)

        # 3. Remember the links that failed, so that the next attempt can take a detour.
        unconnected = [] if gone_joiners else self._link_faults.unconnected_links(self._next)
        dead = self._router.failed((), unconnected)
        detour = self._router.detour(self._next.members) if unconnected else None
        self._report_dead(dead, [], detour or view.members, avoided=bool(detour))
        if unconnected and not (detour or joiners or reorders):
            # The change is a leave, which can't be postponed for ever.
            self._halt("the members that stay can't connect")
            return True
        if reorders or not detour:
            self._router.end_attempt()
        if reorders and not detour:
            self._router.abandon(self._next.numbers)

        # 4. Keep the joiners that failed out of the next attempt.
        if gone_joiners:
            self._refuse_joiners(gone_joiners)
        elif ring_failed and not detour and self._limits.join_ticks:
            self._postpone_joiners(joiners, unconnected)
        elif ring_failed and not detour:
            self._refuse_joiners(joiners)

        # 5. A new change number makes the peers discard the prepared ring and end their hold.
        self._next = View()
        self._hard = replace(self._hard, number=self._hard.number + 1)
        self._enter(Phase.STEADY if self._hard.view.number else Phase.GATHERING)
        return True

    def _lacks_state(self, members: Sequence[Member]) -> bool:
        """Return whether a fleet of only ``members`` would wait for a group with newer state."""
        may_wait = self._limits.join_ticks and not self._hard.ended_s
        return bool(may_wait and self._steps.missing({group.member for group in members}))

    def _send_back(self, members: Sequence[Member]) -> bool:
        """Evict the remaining ``members`` if none has the newest state, and return whether so.

        That happens when joiners lose their last donor before the state transfer.  They would
        otherwise train on at once from their own older state.  When they rejoin, GATHERING makes
        them wait for the newer one.
        """
        if not self._lacks_state(members):
            return False
        for member in members:
            for peer in self._peers.numbers(member):
                why = "the groups with the fleet's state went before it had that: it joins again"
                self._peers.evict(peer, member.incarnation, why)
        return True

    def _refuse_joiners(self, joiners: Sequence[Member]) -> None:
        """Evict these joiners.  Each has to come back as a new incarnation."""
        for joiner in joiners:
            for peer in self._peers.numbers(joiner):
                why = "it could not be connected with the others: it has to join again"
                self._peers.evict(peer, joiner.incarnation, why)

    def _postpone_joiners(self, joiners: Sequence[Member], unconnected: Sequence[Link]) -> None:
        """Make the joiners at the failed links try again later, so that the others can join now.

        If no joiner is at a failed link, all are suspects.  Founders are postponed only if no other
        group is a suspect.  A joiner that has failed for ``join_ticks`` is refused for good.
        """
        members = {member.member: member for member in self._next.members}
        other_end = {a: members[b] for link in unconnected for a, b in (link, link[::-1])}
        suspects = [joiner for joiner in joiners if joiner.member in other_end] or joiners
        non_founders = [joiner for joiner in suspects if joiner.member not in self._founders]

        for joiner in non_founders or suspects:
            why = "it can't connect with the other groups in time: check their network"
            if other := other_end.get(joiner.member):
                why = self._link_faults.explain(joiner, other, self._next.number)
            if not self._join_retries.why(joiner):  # warn only of its first failure
                self._announce("warning", f"replica group {joiner.member} can't join yet: {why}")
            will_retry = self._join_retries.failed(joiner, why)
            if not will_retry:
                for peer in self._peers.numbers(joiner):
                    self._peers.evict(peer, joiner.incarnation, why, Farewell.UNFIT)

    def _halt(self, why: str) -> None:
        """Begin a change that stops all rings.  It replaces any change in progress."""
        self._hard = replace(self._hard, number=self._hard.number + 1, halting=True)
        self._next = View()
        self._halt_reason = why
        self._enter(Phase.HALTING)

    def _grant(self, view: View, before: View) -> None:
        """Make ``view`` the current one, and go to INSTALLING.

        ``before`` is the view in which operations are still finishing, or ``View()`` after a halt.
        """
        old = self._hard.view
        seen = {m.member: m for m in (*self._hard.seen, *view.members)}
        why = self._halt_reason if view.halted else ""

        # The members that drop out without having asked to leave, each with the reason.  They count
        # as lost until they rejoin, or until the fleet starts again without any members.
        failed = {
            member.member: self._peers.why_gone(member) or why
            for member in {*old.members} - {*view.members}
            if view.halted and not self._peers.leaves(member)
        }
        lost = {*old.lost, *failed} - {*view.numbers} if old.members else set()
        view = replace(view, lost=tuple(sorted(lost)))
        self._hard = replace(
            self._hard,
            number=view.number,
            view=view,
            before=before,
            seen=tuple(seen.values()),
            halting=False,
        )
        self._steps.view_changed({*old.numbers}, {*view.numbers})
        self._next = View()
        self._enter(Phase.INSTALLING)
        self._effects.append(
            Announce(view_change_notice(old, view, failed, why, self._members_min))
        )

    def _base_view(self) -> View:
        """Return the view from whose members the survivors of a halt are taken.

        If the halt has interrupted an orderly change before all staying members had switched, that
        is the old view.  Its operations may still be open, and a joiner has no part in them.
        """
        view = self._hard.view
        before = self._hard.before
        staying = self._peers.present([m for m in before.members if self._is_in(m, view)])
        return before if before.number and self._any_behind(staying) else view

    def _evict_unhalted(self, members: Sequence[Member]) -> None:
        """Evict the peers that have not stopped their rings within ``halt_ticks``."""
        if self._ticks <= self._limits.halt_ticks:
            return
        for status in self._peers.statuses_of(members):
            if self._stage_of(status.peer) is not Stage.HALTED:
                why = "it answers, but its ring does not stop"
                self._peers.evict(status.peer, status.incarnation, why)

    # ------------------------------------------------------------------ failures and joiners

    def _why_failed(self, view: View) -> str:
        """Return why a view can't go on as it is, or "" if it can."""
        silent = (
            f"no data gets from replica group {a} to {b}" for a, b in self._silent_links.of(view)
        )
        return self._why_absent(view.members) or self._why_ring_broke(view) or next(silent, "")

    def _why_absent(self, members: Sequence[Member]) -> str:
        """Describe the first of ``members`` that is gone, or return "" if none is."""
        for member in members:
            if why := self._peers.why_gone(member):
                return f"replica group {member.member} is gone: {why}"
        return ""

    def _why_ring_broke(self, view: View) -> str:
        """Describe the first report of a lost neighbour in the view's rings, or return ""."""
        for status in self._peers.statuses_of(view.members):
            for lost in status.lost:
                if lost.number == view.number:  # a ring that was only prepared does not count
                    return f"peer {status.peer} lost peer {lost.peer}: {lost.why}"
        return ""

    def _check_stalls(self, members: Sequence[Member]) -> str:
        """Ping the peers while any reports a stall.  Return a reason to halt, or "" if none."""
        stalls = {status.stall for status in self._peers.statuses_of(members)}
        if stalls <= {Stall.NO}:
            self._stuck_ticks = 0
            self._peers.stop_pinging()
            return ""

        # Waiting for a slow member to begin is normal, so it gets the longer timeout.
        self._peers.ping_if_due(patiently=Stall.STUCK not in stalls)
        if why := self._why_absent(members):
            return why
        if Stall.NO in stalls:  # some peers are not stalled, and the others may be waiting for them
            self._stuck_ticks = 0
        elif self._stuck_ticks > self._limits.link_ticks:
            return "operations stand still though every member answers"
        return ""

    def _evict_late(self) -> None:
        """Evict the members that keep another one waiting beyond its deadline."""
        # A member's count starts again unless it is late on every tick.
        previous_ticks = self._late_ticks
        self._late_ticks = {}
        statuses = self._peers.statuses_of(self._hard.view.members)
        overdue = next((status for status in statuses if status.stall is Stall.OVERDUE), None)
        if overdue is None or self._phase is Phase.HALTING:
            return

        for member in self._hard.view.members:
            # Peers that use another view do not take part in the overdue operation.
            stalls = {s.stall for s in self._peers.statuses_of((member,)) if s.view == overdue.view}
            # A member is late if one of its ranks waits for nothing, and none is overdue itself.
            if Stall.NO not in stalls or Stall.OVERDUE in stalls:
                continue
            self._late_ticks[member] = previous_ticks.get(member, 0) + 1
            if self._late_ticks[member] > self._limits.silence_ticks:
                for peer in self._peers.numbers(member):
                    why = "it kept the others waiting beyond their deadline"
                    self._peers.evict(peer, member.incarnation, why)

    def _joiners(self) -> tuple[Member, ...]:
        """Return the groups that may be admitted now, and refuse those that never can be.

        A candidate has all its ranks connected, in a newer incarnation than any that was in a view.
        """
        newest = {member.member: member.incarnation for member in self._hard.seen}
        candidates = [
            member
            for member in self._peers.connected_members()
            if member.incarnation > newest.get(member.member, -1) and not self._peers.leaves(member)
        ]
        # A joiner that came before the founders does not decide which settings are right.
        first_expected = next(filter(self._is_expected, candidates), None)
        fitting = [
            member for member in candidates if self._check_joiner(member, first_expected or member)
        ]
        return tuple(filter(self._join_retries.is_due, fitting))

    def _check_joiner(self, joiner: Member, first: Member) -> bool:
        """Return whether a joiner may be admitted, and refuse it if not.

        The run must not have ended, and the joiner's matching settings must equal the members'.  In
        a fleet without members, they must equal those of the joiner ``first``.
        """
        others = self._hard.view.members or (first,)
        reported = (self._peers.statuses_of((member,)) for member in others)
        reference = next((statuses[0] for statuses in reported if statuses), None)
        settings = self._peers.statuses_of((joiner,))[0].terms
        fleet_settings = reference.terms if reference is not None else settings
        run_ended = self._hard.ended_s > 0
        refused = refusal(joiner.member, settings, fleet_settings, run_ended=run_ended)
        if refused is None:
            return True

        why, farewell = refused
        for peer in self._peers.numbers(joiner):
            self._peers.evict(peer, joiner.incarnation, why, farewell)
            self._outbox.add(peer)
        self._announce("warning", f"replica group {joiner.member} is not let in: {why}")
        return False

    def _any_behind(self, members: Sequence[Member]) -> bool:
        """Return whether any peer of ``members`` does not use the newest view yet."""
        return any(s.view < self._hard.view.number for s in self._peers.statuses_of(members))

    def _all_at(self, members: Sequence[Member], *stages: Stage) -> bool:
        """Return whether every peer of ``members`` is at one of ``stages`` in this change."""
        return all(
            self._stage_of(peer) in stages for m in members for peer in self._peers.numbers(m)
        )

    def _stage_of(self, peer: int) -> Stage:
        return self._peers.stage(peer, self._hard.number)

    def _announce(self, kind: str, text: str, **data: object) -> None:
        self._effects.append(Announce(Notice(kind, text, data)))
