"""Collectives among replica groups that come and go: one peer's side.

A peer meets the others of its lane in a ring, and has a thread that talks to the coordinator.
While nothing changes, the ring alone carries an operation.  When a member is lost, all rings are
halted; the coordinator says what became of what was under way (:mod:`.protocol.verdicts`), and the
rest is tried again among those that are left.  So an operation ends the same way for everybody:
:meth:`FleetHandle.wait` returns, or raises FleetChangedError with the inputs restored.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial

from ftrain.comms.errors import (
    FleetLeftError,
    FtrainError,
    PeerGarbledError,
    PeerLostError,
    RunEndedError,
    UsageError,
)
from ftrain.comms.fleet.access import Access
from ftrain.comms.fleet.group_peers import GroupPeers
from ftrain.comms.fleet.leader_file import finder
from ftrain.comms.fleet.link import FleetLink, OutageReporter
from ftrain.comms.fleet.link_probe import measure_link
from ftrain.comms.fleet.link_reporter import LinkReporter
from ftrain.comms.fleet.operations import (
    BufferPool,
    FleetHandle,
    FleetOp,
    Operations,
    StallDetector,
    is_before,
)
from ftrain.comms.fleet.protocol.messages import (
    OPS_MAX,
    Counts,
    Decision,
    Farewell,
    GroupState,
    MatchingSettings,
    MeasureLink,
    Stall,
    Verdict,
)
from ftrain.comms.fleet.protocol.peer import (
    Build,
    FleetPeer,
    Halt,
    Hold,
    Install,
    Leave,
    Release,
    Switch,
)
from ftrain.comms.fleet.protocol.place import Place
from ftrain.comms.fleet.protocol.ring.ring import OpId
from ftrain.comms.fleet.ring.counters import LinkTraffic, TrafficTotals
from ftrain.comms.fleet.ring.rendezvous import RingRendezvous
from ftrain.comms.fleet.ring.ring import Ring
from ftrain.comms.fleet.ring.work import Work
from ftrain.comms.fleet.settings import FleetSettings
from ftrain.comms.protocol.handshake import Identity

Make = Callable[[int, int], Work]
"""A part of an operation, given this peer's rank and the number of ranks."""

_CHECK_S = 3.0  # how long check_members() reports a wait; callers repeat it sooner
_EVICTION_ERRORS: Mapping[Farewell, type[FtrainError]] = {
    Farewell.COME_AGAIN: FleetLeftError,
    Farewell.UNFIT: UsageError,  # only the user can fix it
    Farewell.OVER: RunEndedError,
}


class Fleet:
    """One peer's connection to a fleet.

    Args:
        coordinator: its address, a file that holds the address, or a function that finds it.
        run_id, secret: the fleet's name and its shared secret, the same as the coordinator's.
        peer: the member's number times the ranks per member, plus this rank.
        incarnation: higher at each start of the member, and equal on all its ranks.
        bind: the address on which to listen for other peers.
        host: the address at which other peers reach this one; by default that of ``bind``.
            Behind a port mapping it is ``name:port``.
        port: the ``fleet.port`` of the launch that runs this peer; 0: any free ports.
        encrypt: use TLS between hosts. It must be equal on all peers and the coordinator.
        state: the address at which this peer serves its state to joining members.
        rank, ranks: within the member. Several ranks have to call :meth:`meet`.
        ways: addresses of this host's other network interfaces.
        terms: pairs of a name and a value, as text. A member whose pairs differ is refused.
        launch: identifies this peer's launch. Another launch can't replace a live peer.
        ending: returns whether this peer is about to leave, and so waits for no more members.
        settings: internal.
        on_traffic: called with :meth:`traffic` on every tick, from another thread.
        group_state: internal.

    Attributes:
        ended_s: set it to the Unix time of the run's last step before leaving, so that later
            joiners get RunEndedError.
    """

    def __init__(
        self,
        coordinator: str | Callable[[], Awaitable[str]],
        run_id: str,
        secret: bytes,
        peer: int,
        incarnation: int,
        *,
        bind: str = "127.0.0.1",
        host: str = "",
        port: int = 0,
        encrypt: bool = True,
        state: str = "",
        rank: int = 0,
        ranks: int = 1,
        ways: Sequence[str] = (),
        terms: MatchingSettings = (),
        launch: str = "",
        ending: Callable[[], bool] = lambda: False,
        settings: FleetSettings | None = None,
        on_traffic: Callable[[int, int], None] = lambda sent, received: None,
        group_state: Callable[[], GroupState] = GroupState,
    ) -> None:
        self.peer = peer
        self.ended_s = 0.0  # unix time of the run's last step: whoever comes later is told so
        self.backups = BufferPool()
        self._settings = settings or FleetSettings()
        self._ending = ending
        self._group_state = group_state
        self._traffic, self._on_traffic = TrafficTotals(), on_traffic
        identity = Identity(run_id, "rank", peer, incarnation)
        self._rendezvous = RingRendezvous(
            identity, secret, bind, host, state, ways, port=port, encrypt=encrypt
        )
        self.place = self._rendezvous.place
        self.access = Access(identity, secret, bind, host, port, encrypt)
        self._group_peers = GroupPeers(self.access, rank, ranks, self._end) if ranks > 1 else None
        self._one_halt = threading.Lock()
        self._lock = threading.RLock()  # of everything below
        self._changed = threading.Condition(self._lock)
        self._ops = Operations()
        self._view = 0
        self._members: tuple[int, ...] = ()
        self._lost: frozenset[int] = frozenset()  # members that are not back yet
        self._lost_in: dict[int, int] = {}  # member: newest view in which it was lost
        self._ring: Ring | None = None
        self._beside: tuple[Build, Ring] | None = None
        self._places: dict[int, Place] = {}  # of peers that it was told of
        self._order: tuple[int, ...] = ()  # the lane's peers in the ring's order
        self._building = 0  # view that a ring is being made for
        self._switching: Switch | None = None
        self._holding = True  # until there is a view
        self._waiting = False
        self._error: FtrainError | None = None
        self._stalls, self._checking_until_s = StallDetector(self._settings.stall_s), 0.0
        self._link_reporter = LinkReporter(self._settings.report_s)
        self._machine = self._new_machine(terms, launch)
        self._link = self._new_link(coordinator)
        if self._group_peers is None:
            self._link.start()

    def _new_link(self, coordinator: str | Callable[[], Awaitable[str]]) -> FleetLink:
        return FleetLink(
            self._machine,
            self.access.identity,
            self.access.secret,
            find=coordinator if callable(coordinator) else finder(coordinator),
            perform=self._perform,
            on_tick=self._watch,
            refused=self._end,
            tick_s=self._settings.tick_s,
            encrypt=self.access.encrypt,
            from_inside=self.access.from_inside,
        )

    def _new_machine(self, terms: MatchingSettings, launch: str) -> FleetPeer:
        return FleetPeer(
            self._rendezvous.place,
            terms=terms,
            launch=launch,
            resend_ticks=self._settings.ticks(self._settings.resend_s),
            hold_ticks=self._settings.ticks(self._settings.hold_s),
            state=self._group_state(),
        )

    # ------------------------------------------------------------------ for its user

    @property
    def address(self) -> str:
        """Where the other ranks of the member reach this one; "": there are none."""
        return self._group_peers.address if self._group_peers is not None else ""

    def meet(self, addresses: Sequence[str]) -> None:
        """Connect to the other ranks of the member, given all their addresses in order, and join.

        Raises PeerLostError.
        """
        assert self._group_peers is not None
        self._group_peers.connect(addresses)
        self._link.start()

    @property
    def absent_s(self) -> float:
        """For how long there has been no coordinator."""
        return self._link.absent_s

    @property
    def too_few(self) -> bool:
        """Whether this peer's view has fewer members than an operation needs."""
        return self._waiting

    def report_state(self) -> None:
        """Pass ``group_state`` on now, instead of at the next tick."""
        self._link.call(partial(self._machine.holds, self._group_state()))

    def tell_of_absence(self, tell: Callable[[str], None]) -> None:
        """Report from another thread when an outage lasts long, and when it ends."""
        self._link.outage_reporter = OutageReporter(tell, self._settings.alone_s)

    @property
    def view(self) -> int:
        """The number of the current view; 0 before the first."""
        return self._view

    @property
    def members(self) -> tuple[int, ...]:
        """The current members, in ring order."""
        return self._members

    @property
    def ring(self) -> tuple[int, tuple[Place, ...]]:
        """The view number and the lane's known places, in ring order; newcomers know them all."""
        with self._lock:
            places = self._places
            return self._view, tuple(places[peer] for peer in self._order if peer in places)

    def links(self) -> LinkTraffic | None:
        """The traffic to and from this peer's neighbours in the current ring; None without one."""
        with self._lock:
            return self._ring.links() if self._ring is not None else None

    def traffic(self) -> tuple[int, int]:
        """Bytes that this peer's collectives have sent and received, without frame headers."""
        with self._lock:
            return self._traffic.read()

    @contextmanager
    def deadline(self, seconds: float) -> Iterator[None]:
        """Once the block has lasted ``seconds``, the coordinator removes the members that have not
        begun an operation which this peer waits for."""
        with self._lock:
            self._stalls.set_deadline(seconds)
        try:
            yield
        finally:
            with self._lock:
                self._stalls.set_deadline(math.inf)

    def check_members(self) -> None:
        """Have the coordinator find out whether all members are alive.

        Otherwise a failure is noticed only while an operation waits for the failed member.
        """
        self._checking_until_s = time.monotonic() + _CHECK_S

    def next_number(self, tag: int = 0) -> int:
        """Number of the next operation with a tag."""
        with self._lock:
            return self._ops.next(tag)

    def is_awaited(self, tag: int = 0) -> bool:
        """Whether the member before this one in the ring has begun the next operation."""
        with self._lock:
            return self._ring is not None and self._ring.awaits(OpId(tag, self._ops.next(tag)))

    def wait_for_view(self, timeout_s: float) -> int:
        """Wait until this peer is in a view, and return the view's number.

        Raises TimeoutError, with the reason if it is known, or FleetLeftError.
        """
        with self._changed:
            self._changed.wait_for(lambda: self._view or self._error, timeout_s)
            self.raise_if_over()
            if not self._view:
                trouble = self._link.error
                why = str(trouble or self._machine.why_waiting)
                why = why or "its coordinator has not answered yet"
                raise TimeoutError(
                    f"the fleet has not let this peer in within {timeout_s:g} s: {why}"
                ) from trouble
            return self._view

    def stayed(self, member: int, view: int) -> bool:
        """Whether ``member`` has been in the fleet since ``view`` without restarting."""
        with self._lock:
            return member in self._members and self._lost_in.get(member, 0) <= view

    def wait_for_members(self, members: Collection[int], timeout_s: float) -> bool:
        """Whether all of these are in the fleet, within so long."""
        with self._changed:
            return self._changed.wait_for(lambda: {*members} <= {*self._members}, timeout_s)

    def begin_round(self) -> None:
        """Start a round. After the first call, members can join only at the start of a round.

        Members can still fail at any time. Every peer calls it between the same operations.
        """
        with self._changed:
            self._require_view()
            self._ops.begin_round()
            self._go_on_switching()

    def begin(self, make: Make, *, tag: int = 0, retry: bool = True) -> FleetHandle:
        """Begin an operation of one part.

        Every peer of the lane begins the same operations; those of one tag in the same order.  With
        ``retry`` it is tried again among the rest when a change undoes it.  Its memory is the
        fleet's until the handle is over.
        """
        op = self.open(tag=tag, retry=retry)
        self.add(op, make, last=True)
        return op.handle

    def open(self, *, tag: int = 0, retry: bool = True) -> FleetOp:
        """Begin an operation of several parts: from here on it belongs to the present membership,
        so this waits while that is about to change, and while there are too few members."""
        if not 0 <= tag < 65536:
            raise UsageError(f"a tag is a number from 0 to 65535, not {tag}")
        with self._lock:
            self._require_view()
            self._changed.wait_for(lambda: self._error or self._may_open(tag))
            if len(self._ops.running) >= OPS_MAX:
                raise UsageError(f"{OPS_MAX} operations are under way: wait for some of them")
            op = self._ops.open(tag, retry=retry)
            error = self._error or (op.undone() if op.op in self._ops.undone else None)
            if error is not None:
                self._ops.close(op)
                op.handle.end(error)
                self._go_on_switching()  # perhaps it was the last one before that
            return op

    def _require_view(self) -> None:
        if not (self._view or self._error):
            raise UsageError("the fleet has not let this peer in yet: wait_for_view first")

    def _may_open(self, tag: int) -> bool:
        number = OpId(tag, self._ops.next(tag))
        later = self._switching is not None and not is_before(number, self._switching.first)
        return not (self._holding or self._idle or later)

    @property
    def _idle(self) -> bool:
        """Whether too few members are left.  A begun round still ends, as joiners wait for it."""
        return self._waiting and not self._ops.in_round and self._switching is None

    def add(self, op: FleetOp, make: Make, *, last: bool) -> None:
        """Give an operation its next part; raises UsageError for what can't be one."""
        with self._lock:
            op.works.append(make)
            op.complete = last
            self._put_all()

    def take_back(self, op: FleetOp) -> None:
        """Cancel an opened operation, unless it has parts or is not the newest of its tag."""
        with self._lock:
            self._ops.take_back(op)

    def leave(self, timeout_s: float = 10.0) -> None:
        """Finish the open operations and leave. The other members continue without this one from
        the first operation that nobody has started.
        """
        self.report_state()
        self._link.call(partial(self._machine.leave, ended_s=self.ended_s))
        with self._changed:
            self._changed.wait_for(lambda: self._error is not None, timeout_s)
        self.close()

    def close(self) -> None:
        """Disconnect at once. Open operations end with FleetLeftError."""
        self._end(FleetLeftError("the fleet was closed here"))
        self._link.stop()
        self._rendezvous.close()
        if self._group_peers is not None:
            self._group_peers.close()

    # ------------------------------------------------------------------ what the machine wants

    def _perform(self, effect: object) -> None:
        if isinstance(effect, Build | Install | Halt):
            with self._lock:  # from here on nothing that was wanted before may take effect
                self._building = 0 if isinstance(effect, Halt) else effect.view
        if isinstance(effect, Build):
            self._spawn(self._build, effect)
        elif isinstance(effect, Hold):
            with self._lock:
                self._holding = True
                leaving = self._machine.status.leaving
                started = self._ops.started(waiting=self._waiting, leaving=leaving)
            self._machine.held(effect.number, started)
        elif isinstance(effect, Release):
            self._release(effect)
        elif isinstance(effect, Halt):
            self._spawn(self._halt, effect)
        elif isinstance(effect, Install):
            self._spawn(self._install, effect)
        elif isinstance(effect, Switch):
            self._switch(effect)
        elif isinstance(effect, Leave):
            self._spawn(self._end, eviction_error(effect))
        elif isinstance(effect, MeasureLink):
            self._spawn(self._measure, effect)

    def _measure(self, wanted: MeasureLink) -> None:
        self._link.say(measure_link(self.access, wanted))

    def _spawn(self, what: Callable[..., object], *args: object) -> None:
        run_in_thread(partial(what, *args), failed=self._end)

    def _build(self, effect: Build | Install) -> Ring | None:
        """Make a ring; None when it could not be made or is not wanted any more."""
        places = {place.node: place for place in effect.places}
        try:
            ring = self._rendezvous.join(
                effect.view,
                [places.get(peer) for peer in effect.ring],
                self._settings.ring,
                timeout_s=self._settings.build_s,
                failed=partial(self._lose, effect.view, reached=True),
            )
        except FtrainError as error:
            self._lose(effect.view, error, reached=False)
            return None
        with self._lock:
            wanted = self._building == effect.view and self._error is None
            if wanted and isinstance(effect, Build):
                self._beside = effect, ring
        if not wanted:
            ring.close()
            return None
        if isinstance(effect, Build):
            self._link.call(partial(self._machine.built, effect.view))
        return ring

    def _lose(self, view: int, error: FtrainError, *, reached: bool) -> None:
        """Report that a ring broke or could not be built; thread-safe."""
        node = error.node if isinstance(error, PeerLostError) else self.peer
        garbled = isinstance(error, PeerGarbledError)
        how = {"reached": reached or garbled, "garbled": garbled}
        self._link.call(partial(self._machine.lost, view, node, str(error), **how))

    def _release(self, effect: Release) -> None:
        with self._lock:
            beside, self._beside = (self._beside, None) if effect.drop else (None, self._beside)
            if effect.drop:
                self._building = 0
            self._holding = not self._view
            self._changed.notify_all()
            self._put_all()
        if beside is not None:
            self._spawn(beside[1].close)

    def _halt(self, effect: Halt) -> None:
        with self._one_halt:  # a second caller finds what the first one left
            self._stop_rings()
            with self._lock:
                if self._error is not None:  # what is gone from here was not over
                    return
                counts, states = self._ops.begun(), self._ops.states()
                self._link.call(lambda: self._machine.halted(effect.number, counts, states))

    def _stop_rings(self) -> None:
        with self._lock:
            ring, self._ring = self._ring, None
            beside, self._beside = self._beside, None
            self._switching, self._holding = None, True
        under_way = ring.halt() if ring is not None else {}
        if beside is not None:
            beside[1].halt()
        with self._lock:
            for op in self._ops.running.values():
                if op.op in under_way:
                    op.halted(under_way[op.op])

    def _install(self, effect: Install) -> None:
        decisions = {decision.op: decision for decision in effect.decisions}
        with self._lock:
            if self._building != effect.view:
                return
            if self._group_peers is not None:
                self._group_peers.forget_before(effect.view)
            ended = self._ops.settle({op: one.verdict for op, one in decisions.items()})
            for op in list(self._ops.running.values()):
                self._settle(op, decisions.get(op.op))
            for op in ended:
                self._ops.close(op)
                op.handle.end(op.undone())
        if not effect.ring:
            self._link.call(lambda: self._machine.moved(effect.view))
            return
        ring = self._build(effect)
        if ring is None:
            return
        with self._lock:
            if self._building != effect.view:  # another change has begun meanwhile
                self._spawn(ring.close)
                return
            self._enter(effect, effect, ring)
            for op in list(self._ops.running.values()):
                if op.attempt and op.op in decisions:
                    self._repair(op, ring, decisions[op.op], effect)
            self._put_all()
            self._link.call(lambda: self._machine.moved(effect.view))

    def _settle(self, op: FleetOp, decision: Decision | None) -> None:
        if decision is None or decision.verdict is Verdict.UNDONE:
            op.undo(self.backups)
        elif decision.verdict is Verdict.DONE:
            self._finish(op)

    def _repair(self, op: FleetOp, ring: Ring, decision: Decision, effect: Install) -> None:
        sources = op.sources(decision, effect.ring)
        parts, op.parts = op.parts, {}
        for number, part in parts.items():
            ring.mend(
                op.op,
                number,
                part,
                sources[number],
                last=number == max(parts),
                over=partial(self._over, op),
                ask=self._ask(op, ring, effect.view),
            )

    def _switch(self, effect: Switch) -> None:
        with self._lock:
            if self._view and not self._take_back(effect.first):
                self._machine.refused(effect.view)
                return
            self._switching = effect
            self._holding = False
            self._changed.notify_all()
            self._put_all()
            self._go_on_switching()

    def _take_back(self, first: Counts) -> bool:
        """Withdraw the operations from ``first`` on; False if one has ended or must stay."""
        late = [op for op in self._ops.beyond(first) if op.attempt]
        ring = self._ring
        if self._ops.over_beyond(first) or ring is None:
            return not late and not self._ops.over_beyond(first)
        for op in late:
            if not ring.withdraw(op.op):
                return False
            op.undo(self.backups)
        return True

    def _go_on_switching(self) -> None:
        """Switch to the prepared ring once all earlier operations have ended; the lock is held."""
        effect = self._switching
        if effect is None or (self._view and not self._ops.drained(effect.first)):
            return
        self._switching = None
        old, beside = self._ring, self._beside
        self._beside = None
        self._enter(effect, beside[0] if beside else None, beside[1] if beside else None)
        self._put_all()
        if old is not None:
            self._spawn(old.close)
        self._link.call(lambda: self._machine.moved(effect.view))

    def _enter(
        self, effect: Install | Switch, made: Build | Install | None, ring: Ring | None
    ) -> None:
        if not self._view:
            self._ops.begin_at(effect.first)
        if ring is not None:
            self._traffic.follow(ring.links())
        if {*effect.members} - {*self._members}:  # a new member gets the whole time
            self._stalls.set_deadline(self._stalls.deadline_s)
        self._lost = frozenset(effect.lost)
        self._lost_in |= dict.fromkeys(effect.lost, effect.view)
        self._view, self._members, self._ring = effect.view, effect.members, ring
        self._order = made.ring if made is not None else ()
        for place in made.places if made is not None else ():
            self._places[place.node] = place
        self._holding, self._waiting = False, effect.waiting
        self._stalls.begin()
        self._changed.notify_all()

    # ------------------------------------------------------------------ operations

    def _put_all(self) -> None:
        """Put every operation that may start on the ring; the lock is held."""
        ring = self._ring
        if ring is None or self._holding or self._idle:
            return
        for _, op in sorted(self._ops.running.items()):
            limit = self._switching.first if self._switching is not None else None
            if not op.works or op.parts or (limit is not None and not is_before(op.op, limit)):
                continue
            if op.attempt in (0, self._view):
                self._put(op, ring)
        self._go_on_switching()  # perhaps the last one before that could not begin

    def _put(self, op: FleetOp, ring: Ring) -> None:
        op.attempt, op.members, op.lost = self._view, self._members, self._lost
        while op.put < len(op.works):
            number, op.put = op.put, op.put + 1
            try:
                work = op.works[number](ring.rank, ring.ranks)
                if work.backup is not None:
                    op.backups.append(work.backup)
                last = op.complete and number == len(op.works) - 1
                over, ask = partial(self._over, op), self._ask(op, ring, self._view)
                ring.put(op.op, number, work, last=last, over=over, ask=ask)
            except FtrainError as error:
                self._ops.undone.add(op.op)
                self._ops.close(op)
                op.handle.end(error)
                return
            except Exception as error:  # the caller's, perhaps in the middle of backward
                self._spawn(self._end, FleetLeftError(f"an operation could not begin: {error!r}"))
                return

    def _ask(self, op: FleetOp, ring: Ring, view: int) -> Callable[[], None] | None:
        """The group barrier to pass before the ring hears that this rank has the whole result."""
        if self._group_peers is None:
            return None
        return partial(self._group_peers.reach, view, op.op, partial(ring.allow, op.op))

    def _over(self, op: FleetOp) -> None:
        """Finish an operation whose result all ranks have; called by the ring's thread."""
        with self._lock:
            self._ops.returned(op)
            op.finish(self.backups)
            self._go_on_switching()

    def _finish(self, op: FleetOp) -> None:
        self._ops.close(op)
        op.finish(self.backups)

    # ------------------------------------------------------------------ inside

    def _watch(self) -> None:
        """Report on every tick whether operations make progress."""
        self._machine.holds(self._group_state())
        with self._lock:
            ring, stall = self._ring, self._machine.status.stall
            stall = self._stalls.stall(ring) if ring is not None else stall
            if stall is Stall.NO and time.monotonic() < self._checking_until_s:
                stall = Stall.WAITS
            waits = self._idle and not any(op.attempt for op in self._ops.running.values())
            blocked = self._holding or stall is not Stall.NO
            alone = blocked and self._link.absent_s > self._settings.alone_s
            if (waits or alone) and self._error is None and self._ending():
                self._machine.leave(ended_s=self.ended_s)
                why = "it was to end while the fleet waited for more members or its coordinator"
                self._spawn(self._end, FleetLeftError(why))
        self._machine.stall(stall)
        self._report_link()
        self._on_traffic(*self.traffic())

    def _report_link(self) -> None:
        with self._lock:
            view, links = self._view, self.links()
        silent = links is not None and links.tcp.unacknowledged
        self._machine.unacknowledged(links.right.node if links is not None and silent else None)
        if links is not None and (due := self._link_reporter.due(view, links, time.monotonic())):
            self._link.say(due)

    def _end(self, error: FtrainError) -> None:
        """Stop the rings and fail all operations; never call this from a ring's thread."""
        with self._changed:
            self._error, self._building = self._error or error, 0
        self._link.cancel()
        with self._one_halt:
            self._stop_rings()
            with self._changed:
                for op in self._ops.running.values():
                    op.undo(self.backups)
                self._ops.fail(self._error)
                self._changed.notify_all()

    def raise_if_over(self) -> None:
        """Raise what ended this peer's part in the fleet, if something has."""
        if self._error is not None:
            raise type(self._error)(*self._error.args)


def eviction_error(effect: Leave) -> FtrainError:
    """The error that callers get after the coordinator has removed this peer."""
    return _EVICTION_ERRORS[effect.farewell](effect.reason)


def run_in_thread(step: Callable[[], object], failed: Callable[[FtrainError], object]) -> None:
    """Run ``step`` in a daemon thread and report any exception to ``failed``."""

    def take() -> None:
        try:
            step()
        except Exception as error:  # whatever it is, nobody may wait for this peer for ever
            failed(FleetLeftError(f"a step of the fleet failed: {error!r}"))

    threading.Thread(target=take, name="ftrain-fleet-step", daemon=True).start()
