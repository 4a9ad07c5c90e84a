"""The fleet coordinator's machine: which replica groups are in, and what becomes of operations.

While nothing changes it hears only link counters, and says nothing.  Theory of operation:

* A **view** is one membership, under a number that is never used twice: whatever number is said to
  anybody is in ``hard`` before.
* **A failure.**  A peer tells that it lost a neighbour.  All are told to HALT; when all that are
  not gone have said what they had under way, the next view is granted without the gone, together
  with the decisions (:mod:`.verdicts`).
* **Silence.**  Peers whose operations stand still say so; then everybody is pinged, and who does
  not answer for ``silence_ticks`` is gone.  If all answer and it stands still all the same, all
  connections are made anew.
* **A dead link** between members that both answer halts the rings too, and the next view has an
  order that avoids it (:mod:`.routing`).  Without one, a member goes after two failures to connect.
* **Deadlines.**  While a peer reports that its wait is overdue, members that answer but wait for
  nothing have not begun the operation.  They are removed after ``silence_ticks``.
* **An orderly join or leave** stops nobody: the next ring is built beside the present one
  (PREPARE), then all say what they have begun (HOLD), and the new view holds from the first
  operation that nobody has begun.  What disturbs that only puts it off.
* A member that was in a view never comes back in the same life (``incarnation``): a process that
  was stopped and wakes is told to LEAVE.
* **A new start.**  A fleet without members waits ``join_ticks`` for an absent group that has newer
  state than all that are there (:mod:`.known_steps`).  If it first hears of one while it prepares
  the view, it gathers again.
* A new coordinator waits for the peers' reports; where they all stand in the view of ``hard``
  nothing happens, else everybody halts once.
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
    """What the coordinator is busy with."""

    RECOVERING = "recovering"  # it is new, and waits for the peers' reports
    GATHERING = "gathering"  # there is no view yet
    STEADY = "steady"
    PREPARING = "preparing"
    HOLDING = "holding"
    HALTING = "halting"
    INSTALLING = "installing"  # a view is granted, and not everybody uses it yet


_CHANGE_ORDERS = {
    Phase.PREPARING: Order.PREPARE,
    Phase.HOLDING: Order.HOLD,
    Phase.HALTING: Order.HALT,
}
_FOUNDERS = "a replica group of the coordinator's launch, which may have the newest state"


class FleetCoordinator:
    """Decides for a fleet of replica groups with ``width`` ranks each.

    Args:
        hard: what an earlier coordinator of the fleet stored.
        members_min: with fewer no operation begins.
        members_expected: so many are waited for (``gather_ticks`` at most) before the first view.
        founders: the groups of the coordinator's launch, if any.  Only they count as expected, and
            the fleet does not begin without one: it would adopt an older state from a joiner.

    Receives :class:`PeerStatus` and :meth:`link_counters`; sends :class:`FleetDirective` to peer
    numbers; its effects are :class:`Announce`.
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
        self._stored = hard
        self._width = width
        self._members_min = members_min
        self._members_expected = members_expected
        self._founders = frozenset(founders)
        self._gather_ticks = gather_ticks
        self._limits = limits or Limits()
        self._router = RingRouter(self._limits.retry_ticks)
        self._peers = Peers(width, self._limits)
        self._phase = Phase.RECOVERING if self._hard.view.number else Phase.GATHERING
        self._next = View()  # that is being prepared
        self._ticks = 0  # in this phase
        self._stuck_ticks = 0
        self._gathered = 0  # members that wait for the first view
        self._gathered_expected = 0  # those among them that count as expected
        self._steps = KnownSteps(self._hard.steps)
        self._missing = ""  # in words, the absent groups that have newer state than those
        self._misses_founders = False  # all of these are the launch's own, and so are on their way
        self._join_retries = JoinRetries(self._limits.change_ticks, self._limits.join_ticks)
        self._late_ticks: dict[Member, int] = {}
        self._unheeded = False  # something came that :meth:`ready` has to look at
        self._sets: dict[int, frozenset[Member]] = {}  # by view
        self._link_faults = LinkFaults(self._peers, width)
        self._silent_links = SilentLinks(self._peers, width, self._limits.silence_ticks)
        self._slow_links = SlowLinks(width)
        self._outbox = FleetOutbox(self._peers, width, members_min, self._is_in, self._why_waiting)
        self._halted_for = ""
        self._effects: list[object] = []

    @property
    def phase(self) -> Phase:
        """The coordinator's current phase."""
        return self._phase

    @property
    def hard(self) -> FleetHard:
        """The newest hard state (persisted once :meth:`ready` was taken and done)."""
        return self._hard

    def waits(self, tick_s: float) -> list[Wait]:
        """Why the members that are there don't train.  Changes nothing."""
        gathering = self._phase is Phase.GATHERING
        there = self._gathered if gathering else len(self._hard.view.members)
        if self._hard.ended_s or not there:
            return []
        if there < self._members_min:
            what = f"{self._members_min} replica groups (fleet.groups_min), with {there} present"
            return [Wait("groups", what, routine=gathering and self._ticks < self._gather_ticks)]
        if not gathering:
            return []
        if not (there := self._gathered_expected):
            return [Wait("groups", _FOUNDERS, routine=self._ticks < self._gather_ticks)]
        if self._missing:
            left_s = (self._limits.join_ticks - self._ticks) * tick_s
            routine = self._misses_founders and self._ticks < self._gather_ticks
            return [Wait("groups", self._missing, left_s, "fleet.join_timeout_s", routine=routine)]
        what = f"all {self._members_expected} replica groups, with {there} present"
        left_s = (self._gather_ticks - self._ticks) * tick_s
        return [Wait("groups", what, left_s, "fleet.gather_s", routine=True)]

    # ------------------------------------------------------------------ inputs

    def tick(self) -> None:
        """One unit of logical time has passed."""
        self._ticks += 1
        self._peers.tick()
        self._peers.forget(self._concerns)
        members = self._hard.view.members
        self._stuck_ticks += any(s.stall is Stall.STUCK for s in self._peers.of(members))
        self._router.tick()
        self._join_retries.tick()
        self._silent_links.tick(members)
        self._effects += map(Announce, self._slow_links.notices(self._hard.view))
        self._remove_late()
        self._advance()

    def receive(self, message: object) -> None:
        """A peer's status."""
        if isinstance(message, PeerStatus):
            self._outbox.add(message.peer)  # if it says this again, it has not heard the answer
            if self._peers.accept(message):
                self._check_number(message)
                self._hear_step(message)
                if message.ended_s > self._hard.ended_s:
                    self._hard = replace(self._hard, ended_s=message.ended_s)
        self._unheeded = True

    def link_counters(self, peer: int, counters: LinkCounters) -> None:
        """A peer's report on the link to its right neighbour."""
        self._slow_links.receive(self._hard.view, peer, counters)

    def refuse(self, peer: int, incarnation: int, why: str) -> None:
        """Evict for good an incarnation that has sent an impossible message."""
        self._peers.give_up(peer, incarnation, f"it is broken: {why}")
        self._unheeded = True

    def reorder(self, order: Sequence[int]) -> None:
        """Prefer this ring order of member numbers; unlisted members come last."""
        self._router.prefer(order)

    def connected(self, peer: int, incarnation: int) -> None:
        """Record that a peer has connected."""
        self._peers.connected(peer, incarnation)

    def disconnected(self, peer: int, incarnation: int) -> None:
        """Record that a peer's connection has ended."""
        self._peers.disconnected(peer, incarnation)
        self._unheeded = True

    def ready(self) -> Ready[FleetHard]:
        """What has to be done now."""
        if self._unheeded:  # once for all that came: each costs a look at every member
            self._advance()
        if (steps := self._steps.to_store()) is not self._hard.steps:
            self._hard = replace(self._hard, steps=steps)
        messages = self._outbox.take(self._hard, self._next, _CHANGE_ORDERS.get(self._phase))
        hard = self._hard if self._hard != self._stored else None
        self._stored = self._hard
        effects, self._effects = tuple(self._effects), []
        return Ready(hard, messages, effects)

    # ------------------------------------------------------------------ phases

    def _check_number(self, status: PeerStatus) -> None:
        """Handle a view number above the stored one.  Numbers are stored before they are sent, so
        before the first view it means a lost store and is adopted; later, a broken peer."""
        claimed = (status.number, status.view, *(lost.number for lost in status.lost))
        if max(claimed) <= self._hard.number:
            return
        if self._hard.view.number or self._phase is not Phase.GATHERING:
            self.refuse(status.peer, status.incarnation, "it speaks of a change that never was")
        else:
            self._hard = replace(self._hard, number=min(max(claimed), NUMBER_MAX // 2))

    def _hear_step(self, status: PeerStatus) -> None:
        if status.peer % self._width:
            return
        group = Member(status.peer // self._width, status.incarnation)
        began = self._steps.hear(group, status.state, leaving=status.leaving)
        if began and self._is_in(group, self._hard.view):
            self._steps.view_changed((), {*self._hard.view.numbers})

    def _concerns(self, member: Member) -> bool:
        """Whether it matters that a member is gone."""
        return any(
            self._is_in(member, view) for view in (self._hard.view, self._hard.before, self._next)
        )

    def _is_in(self, member: Member, view: View) -> bool:
        found = self._sets.get(view.number)
        if found is None:
            found = self._sets[view.number] = frozenset(view.members)
        return member in found

    def _advance(self) -> None:
        self._unheeded = False
        handlers = {
            Phase.RECOVERING: self._recovering,
            Phase.GATHERING: self._gathering,
            Phase.STEADY: self._steady,
            Phase.PREPARING: self._preparing,
            Phase.HOLDING: self._holding,
            Phase.HALTING: self._halting,
            Phase.INSTALLING: self._installing,
        }
        for _ in handlers:  # as many as one input may pass through
            before = self._phase
            handlers[before]()
            if self._phase is before:
                return

    def _enter(self, phase: Phase, why: str = "") -> None:
        self._phase, self._ticks, self._stuck_ticks = phase, 0, 0
        self._sets.clear()
        if phase is not Phase.HALTING:  # silence timers keep running in a halt
            self._peers.rest()
        self._peers.accuse(set())
        self._outbox.add_all()
        if why:
            self._say("fleet", why, view=self._hard.view.number)

    def _recovering(self) -> None:
        view = self._hard.view
        broken = self._hard.halting or self._complaints(view)
        self._peers.ask(patiently=not broken and self._peers.at_ease(view.number))
        if len(self._peers.of(view.members)) < len(self._peers.present(view.members)) * self._width:
            return
        if why := self._failure(view):
            self._halt(why)
        elif self._hard.halting or self._hard.before.number or self._behind(view.members):
            self._halt("the coordinator is new, and a change was under way")
        else:
            stands = "the coordinator is new, the fleet stands as it left it"
            self._enter(Phase.STEADY, stands if view.members else "")

    def _gathering(self) -> None:
        joiners = self._joiners()
        present = {joiner.member for joiner in joiners}
        reason = self._why_gathering()
        self._gathered = len(joiners)
        expected = sum(map(self._is_expected, joiners))
        if expected and not self._gathered_expected and self._founders:
            self._ticks = 0  # the time to gather begins now
        self._gathered_expected = expected
        missing = self._steps.missing(present)
        self._missing = missing_text(missing, self._steps.highest(present)) if missing else ""
        self._misses_founders = all(one.member in self._founders for one in missing)
        if reason != self._why_gathering():
            self._outbox.add_all()
        late = self._ticks >= self._gather_ticks
        enough = 1 if late else self._members_expected
        awaits_state = missing and self._ticks < self._limits.join_ticks
        if expected >= enough and len(joiners) >= self._members_min and not awaits_state:
            self._begin(joiners)
        elif not joiners:
            self._ticks = 0

    def _begin(self, joiners: tuple[Member, ...]) -> None:
        if self._missing:
            text = f"after fleet.join_timeout_s, the fleet no longer waits for {self._missing}"
            self._say("warning", text)
        self._steps.begin({joiner.member for joiner in joiners})
        self._prepare(joiners)

    def _is_expected(self, joiner: Member) -> bool:
        return not self._founders or joiner.member in self._founders

    def _why_waiting(self, joiner: Member) -> str:
        if why := self._join_retries.why(joiner):
            return why
        if self._phase is Phase.GATHERING:
            return self._why_gathering()
        return "it admits a group once its members have answered"

    def _why_gathering(self) -> str:
        if self._founders and not self._gathered_expected:
            return f"it waits for {_FOUNDERS}"
        if self._gathered < self._members_min:
            return "it waits for more members (fleet.groups_min)"
        if self._missing:
            return f"it waits for {self._missing}"
        return "it waits for the other groups of the coordinator's launch (fleet.gather_s)"

    def _steady(self) -> None:
        members = self._hard.view.members
        if why := self._failure(self._hard.view) or self._stands_still(members):
            self._halt(why)
            return
        if not members:
            self._enter(Phase.GATHERING)
            return
        stays = tuple(member for member in members if not self._peers.leaves(member))
        joiners = self._joiners()
        if stays and len(stays) < len(members):
            self._prepare(stays)  # alone: who leaves may do so in the middle of a round
        elif joiners and (stays or not self._lacks_state(joiners)):
            self._prepare((*stays, *joiners))
        elif (wanted := self._router.wanted(stays)) != members:
            self._prepare(wanted, ordered=True)

    def _preparing(self) -> None:
        if not self._put_off() and self._all_at(self._next.members, Stage.BUILT, Stage.HELD):
            self._enter(Phase.HOLDING)

    def _holding(self) -> None:
        holders = tuple({*self._hard.view.members, *self._next.members})
        if not self._put_off() and self._all_at(holders, Stage.HELD):
            shrinks = len(self._next.members) < len(self._hard.view.members)
            if shrinks and self._send_back(self._next.members):
                self._halt("the replica groups with the fleet's state leave")
                return
            if liars := ahead(self._peers.of(self._hard.view.members)):
                why = f"it has begun more than {AHEAD_MAX} operations before the others"
                self.refuse(liars[0].peer, liars[0].incarnation, why)
                return
            first = first_of(self._peers.of(holders))
            self._grant(replace(self._next, first=first), before=self._hard.view)

    def _halting(self) -> None:
        self._peers.ask()
        base = self._base()
        reports = self._peers.of(base.members)
        self._peers.accuse({lost.peer for report in reports for lost in report.lost})
        survivors = tuple(m for m in self._peers.present(base.members) if not self._peers.leaves(m))
        if not self._all_at(survivors, Stage.HALTED):
            self._give_up_unstoppable(survivors)
            return
        if len(survivors) < len(base.members) and self._send_back(survivors):
            survivors = ()
        trusted, unconnected = True, []
        if len(survivors) == len(base.members):
            links = self._link_faults.corrupt_links(survivors, self._hard.view.number)
            trusted, unconnected = not links, self._link_faults.unconnected_links(self._hard.view)
            survivors = self._link_faults.evict_corrupting(survivors, links)
        survivors = self._route(survivors, unconnected)
        reports = self._peers.of(survivors)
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
        """The ring after a halt: around the failed links, or else without a member if need be."""
        view, router = self._hard.view, self._router
        silent = self._silent_links.of(view) + self._silent_links.of(self._hard.before)
        self._silent_links.clear()
        dead = router.failed(silent, unconnected)
        detour = router.repair(members)
        unavoidable = self._link_faults.unbuilt(view) + ([] if detour else unconnected)
        ring = self._link_faults.evict_unreachable(
            detour or members, unavoidable, (view.number, self._hard.number), router.failed_links()
        )
        self._report_dead(dead, silent, ring, avoided=bool(detour))
        return ring if len(ring) == len(members) else router.repair(ring) or ring

    def _report_dead(
        self, dead: list[Link], silent: list[Link], ring: Sequence[Member], *, avoided: bool
    ) -> None:
        numbers = [member.member for member in ring]
        for link in dead:
            notice = dead_link_notice(link, numbers, avoided=avoided, silent=link in silent)
            self._effects.append(Announce(notice))

    def _installing(self) -> None:
        view, before = self._hard.view, self._hard.before
        goers = (member for member in before.members if not self._is_in(member, view))
        movers = (*view.members, *goers)
        stayers = (member for member in before.members if self._is_in(member, view))
        late = [m for m in stayers if self._peers.leaves(m) and self._behind((m,))]
        if why := self._failure(view) or self._failure(before):
            self._halt(why)
        elif late:  # it begins nothing more, and so never comes to where the view begins
            self._halt(f"replica group {late[0].member} leaves")
        elif not self._behind(self._peers.present(movers)):
            self._hard = replace(self._hard, before=View())
            self._enter(Phase.STEADY)
            for link in self._router.connected(view.numbers):
                self._effects.append(Announce(link_recovered_notice(link, "works again")))
        else:  # perhaps some have yet to come to where it begins, which may take long
            stuck = any(status.stall is Stall.STUCK for status in self._peers.of(movers))
            self._stuck_ticks *= stuck
            self._peers.ask(patiently=self._ticks > self._limits.change_ticks and not stuck)
            # After a halt they connect anew, and who can't says so only when its time is over.
            ticks_max = self._limits.change_ticks if view.halted else self._limits.link_ticks
            if self._stuck_ticks > ticks_max:
                self._halt("a new membership does not come about though every member answers")

    # ------------------------------------------------------------------ changes

    def _prepare(self, members: tuple[Member, ...], *, ordered: bool = False) -> None:
        number = self._hard.number + 1
        self._hard = replace(self._hard, number=number)
        ring = members if ordered else self._router.detour(members) or members
        places = tuple(status.place for status in self._peers.of(ring))
        self._next = View(number, ring, places)
        self._enter(Phase.PREPARING)

    def _put_off(self) -> bool:
        """Whether the change that is being prepared had to be given up."""
        view = self._hard.view
        joiners = [member for member in self._next.members if not self._is_in(member, view)]
        reorders = not joiners and len(self._next.members) == len(view.members)
        stuck = any(status.stall is Stall.STUCK for status in self._peers.of(view.members))
        # Retrying a dead link takes a connection timeout, in which nobody waits for an answer.
        self._peers.ask(patiently=reorders and self._phase is Phase.PREPARING and not stuck)
        if why := self._failure(view):
            self._halt(why)
            return True
        broken = [joiner for joiner in joiners if not self._peers.present((joiner,))]
        late = self._ticks > self._limits.change_ticks or self._link_faults.has_failed(self._next)
        leaves = any(self._peers.leaves(member) for member in self._next.members)
        outdated = not view.members and self._steps.found_newer_state(self._next.numbers)
        if not (broken or late or leaves or outdated):
            return False
        if outdated:
            self._steps.cancel_begin(self._next.numbers)
        unconnected = [] if broken else self._link_faults.unconnected_links(self._next)
        dead = self._router.failed((), unconnected)
        detour = self._router.detour(self._next.members) if unconnected else None
        self._report_dead(dead, [], detour or view.members, avoided=bool(detour))
        if unconnected and not (detour or joiners or reorders):  # the leaver can't wait for ever
            self._halt("the members that stay can't connect")
            return True
        if reorders or not detour:
            self._router.end_attempt()
        if reorders and not detour:
            self._router.abandon(self._next.numbers)
        if broken:
            self._refuse_joiners(broken)
        elif late and not detour and self._limits.join_ticks:
            self._postpone_joiners(joiners, unconnected)
        elif late and not detour:
            self._refuse_joiners(joiners)
        self._next = View()
        self._hard = replace(self._hard, number=self._hard.number + 1)
        self._enter(Phase.STEADY if self._hard.view.number else Phase.GATHERING)
        return True

    def _lacks_state(self, members: Sequence[Member]) -> bool:
        """Whether a fleet of only these would have to wait for a group with newer state."""
        may_wait = self._limits.join_ticks and not self._hard.ended_s
        return bool(may_wait and self._steps.missing({one.member for one in members}))

    def _send_back(self, members: Sequence[Member]) -> bool:
        """Have the ``members`` that are left join again, if the newest state has gone before they
        got it.  They would go on from their own at once; returns whether that was so."""
        if not self._lacks_state(members):
            return False
        for member in members:
            for peer in self._peers.numbers(member):
                why = "the groups with the fleet's state went before it had that: it joins again"
                self._peers.give_up(peer, member.incarnation, why)
        return True

    def _refuse_joiners(self, joiners: Sequence[Member]) -> None:
        """A refused joiner has to come back as a new incarnation."""
        for joiner in joiners:
            for peer in self._peers.numbers(joiner):
                why = "it could not be connected with the others: it has to join again"
                self._peers.give_up(peer, joiner.incarnation, why)

    def _postpone_joiners(self, joiners: Sequence[Member], unconnected: Sequence[Link]) -> None:
        """The joiners at the failed links try again later, and the others at once without them."""
        members = {member.member: member for member in self._next.members}
        across = {a: members[b] for link in unconnected for a, b in (link, link[::-1])}
        suspects = [one for one in joiners if one.member in across] or joiners
        for joiner in [one for one in suspects if one.member not in self._founders] or suspects:
            why = "it can't connect with the other groups in time: check their network"
            if other := across.get(joiner.member):
                why = self._link_faults.explain(joiner, other, self._next.number)
            if not self._join_retries.why(joiner):
                self._say("warning", f"replica group {joiner.member} can't join yet: {why}")
            if not self._join_retries.failed(joiner, why):
                for peer in self._peers.numbers(joiner):
                    self._peers.give_up(peer, joiner.incarnation, why, Farewell.UNFIT)

    def _halt(self, why: str) -> None:
        self._hard = replace(self._hard, number=self._hard.number + 1, halting=True)
        self._next, self._halted_for = View(), why
        self._enter(Phase.HALTING)

    def _grant(self, view: View, before: View) -> None:
        old = self._hard.view
        seen = {m.member: m for m in (*self._hard.seen, *view.members)}
        why = self._halted_for if view.halted else ""
        dropped = {
            member.member: self._peers.why_gone(member) or why
            for member in {*old.members} - {*view.members}
            if view.halted and not self._peers.leaves(member)
        }
        lost = {*old.lost, *dropped} - {*view.numbers} if old.members else set()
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
            Announce(view_change_notice(old, view, dropped, why, self._members_min))
        )

    def _base(self) -> View:
        """The view that the survivors go on from; before all have switched, the old one."""
        view, before = self._hard.view, self._hard.before
        staying = self._peers.present([one for one in before.members if self._is_in(one, view)])
        return before if before.number and self._behind(staying) else view

    def _give_up_unstoppable(self, members: Sequence[Member]) -> None:
        if self._ticks <= self._limits.halt_ticks:
            return
        for status in self._peers.of(members):
            if self._stage_of(status.peer) is not Stage.HALTED:
                why = "it answers, but its ring does not stop"
                self._peers.give_up(status.peer, status.incarnation, why)

    # ------------------------------------------------------------------ who is there

    def _failure(self, view: View) -> str:
        """Why a view can't go on as it is; empty: it can."""
        silent = (
            f"no data gets from replica group {a} to {b}" for a, b in self._silent_links.of(view)
        )
        return self._absence(view.members) or self._complaints(view) or next(silent, "")

    def _absence(self, members: Sequence[Member]) -> str:
        for member in members:
            if why := self._peers.why_gone(member):
                return f"replica group {member.member} is gone: {why}"
        return ""

    def _complaints(self, view: View) -> str:
        for status in self._peers.of(view.members):
            for lost in status.lost:
                if lost.number == view.number:  # not one that was only prepared
                    return f"peer {status.peer} lost peer {lost.peer}: {lost.why}"
        return ""

    def _stands_still(self, members: Sequence[Member]) -> str:
        """Ask who is there while operations make no progress; why nothing helps but a halt."""
        stalls = {status.stall for status in self._peers.of(members)}
        if stalls <= {Stall.NO}:
            self._stuck_ticks = 0
            self._peers.rest()
            return ""
        self._peers.ask(patiently=Stall.STUCK not in stalls)
        if why := self._absence(members):
            return why
        if Stall.NO in stalls:  # some still move, and others wait for them
            self._stuck_ticks = 0
        elif self._stuck_ticks > self._limits.link_ticks:
            return "operations stand still though every member answers"
        return ""

    def _remove_late(self) -> None:
        """Remove the members that keep another one waiting beyond its deadline."""
        before, self._late_ticks = self._late_ticks, {}
        statuses = self._peers.of(self._hard.view.members)
        overdue = next((one for one in statuses if one.stall is Stall.OVERDUE), None)
        if overdue is None or self._phase is Phase.HALTING:
            return
        for member in self._hard.view.members:
            # Peers that use another view do not take part in that operation.
            stalls = {one.stall for one in self._peers.of((member,)) if one.view == overdue.view}
            if Stall.NO not in stalls or Stall.OVERDUE in stalls:
                continue
            self._late_ticks[member] = before.get(member, 0) + 1
            if self._late_ticks[member] > self._limits.silence_ticks:
                for peer in self._peers.numbers(member):
                    why = "it kept the others waiting beyond their deadline"
                    self._peers.give_up(peer, member.incarnation, why)

    def _joiners(self) -> tuple[Member, ...]:
        newest = {member.member: member.incarnation for member in self._hard.seen}
        found = [
            member
            for member in self._peers.complete()
            if member.incarnation > newest.get(member.member, -1) and not self._peers.leaves(member)
        ]
        # A joiner that came before the founders does not decide which settings are right.
        first = next(filter(self._is_expected, found), None)
        fitting = [member for member in found if self._fits(member, first or member)]
        return tuple(filter(self._join_retries.is_due, fitting))

    def _fits(self, joiner: Member, first: Member) -> bool:
        """Refuse a joiner whose settings differ from the fleet's (if empty, from ``first``'s)."""
        others = self._hard.view.members or (first,)
        model = next((found[0] for one in others if (found := self._peers.of((one,)))), None)
        terms = self._peers.of((joiner,))[0].terms
        wanted = model.terms if model is not None else terms
        run_ended = self._hard.ended_s > 0
        refused = refusal(joiner.member, terms, wanted, run_ended=run_ended)
        if refused is None:
            return True
        for peer in self._peers.numbers(joiner):
            self._peers.give_up(peer, joiner.incarnation, *refused)
            self._outbox.add(peer)
        self._say("warning", f"replica group {joiner.member} is not let in: {refused[0]}")
        return False

    def _behind(self, members: Sequence[Member]) -> bool:
        """Whether any of ``members`` does not use the newest view yet."""
        return any(s.view < self._hard.view.number for s in self._peers.of(members))

    def _all_at(self, members: Sequence[Member], *stages: Stage) -> bool:
        return all(
            self._stage_of(peer) in stages for m in members for peer in self._peers.numbers(m)
        )

    def _stage_of(self, peer: int) -> Stage:
        return self._peers.stage(peer, self._hard.number)

    def _say(self, kind: str, text: str, **data: object) -> None:
        self._effects.append(Announce(Notice(kind, text, data)))
