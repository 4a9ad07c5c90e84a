"""One peer's side of the fault-tolerant collectives: runs operations and follows view changes.

``__init__.py`` defines member, peer, lane, view and operation, and follows one all-reduce.

While the membership is stable, the ring alone carries an operation.  The coordinator changes the
view by sending directives to the peer's state machine (:class:`FleetPeer`).  That turns them into
*effects*, which :class:`Fleet` performs and answers.

After a failure:

1. ``Halt``: stop the ring, and report which chunks of each running operation are here.
2. ``Install``: apply the coordinator's verdict on each operation (:mod:`.protocol.verdicts`),
   connect the survivors' ring, and repair or retry the unfinished operations in it.

So an operation ends in the same way on all survivors.  :meth:`FleetHandle.wait` either returns, or
raises FleetChangedError with the inputs restored.

For a planned join, leave or reordering, which interrupts no operation:

1. ``Build``: connect the next view's ring while the current ring keeps running.
2. ``Hold``: start no further operation, and report which operations have been started.
3. ``Switch``: the coordinator names the next view's first operations.  Finish the earlier ones in
   the old ring, and then move to the new ring.

``Release`` ends a hold without a switch, if the change is cancelled or the coordinator is silent.

Four kinds of thread run this code:

- The *caller's* threads open operations and wait for their handles.
- The *link thread* (:class:`FleetLink`) runs the state machine and must not block.  Other threads
  reach the machine through :meth:`FleetLink.call`.
- Each effect that may block gets a short-lived *effect thread*.
- Each ring has a *ring thread*, which moves the data and completes the operations.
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
"""Builds one part of an operation from this peer's rank in the ring and the ring's size.

It is called again for each retry, because both numbers may have changed.
"""

_CHECK_MEMBERS_S = 3.0  # how long one check_members() lasts; callers repeat the call sooner
_EVICTION_ERRORS: Mapping[Farewell, type[FtrainError]] = {
    Farewell.COME_AGAIN: FleetLeftError,
    Farewell.UNFIT: UsageError,  # only the user can fix the cause
    Farewell.OVER: RunEndedError,
}


class Fleet:
    """One peer's connection to a fleet.

    Each rank of each member creates one, and passes it to the collectives. It talks to the
    coordinator and moves data in background threads, until :meth:`leave` or :meth:`close`.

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
        rank, ranks: this peer's rank within its member, and the member's number of ranks.
            Several ranks have to call :meth:`meet`.
        ways: addresses of this host's other network interfaces, for additional network paths.
        terms: the settings that must match, as pairs of a name and a value in text. A member
            whose pairs differ is refused.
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
        self.ended_s = 0.0  # 0 while the run goes on
        self.backups = BufferPool()
        self._settings = settings or FleetSettings()
        self._is_ending = ending
        # Returns the replica group's training step, from which the coordinator learns which group
        # has the newest state.
        self._group_state = group_state
        self._traffic = TrafficTotals()
        self._on_traffic = on_traffic

        identity = Identity(run_id, "rank", peer, incarnation)
        self._rendezvous = RingRendezvous(
            identity, secret, bind, host, state, ways, port=port, encrypt=encrypt
        )
        self.place = self._rendezvous.place  # the addresses at which other peers reach this one
        self.access = Access(identity, secret, bind, host, port, encrypt)
        self._group_peers = (
            GroupPeers(self.access, rank, ranks, self._terminate) if ranks > 1 else None
        )

        self._init_view_state()
        self._stall_detector = StallDetector(self._settings.stall_s)  # used under `_lock`
        self._check_members_until_s = 0.0
        self._link_reporter = LinkReporter(self._settings.report_s)
        self._machine = self._new_machine(terms, launch)
        self._link = self._new_link(coordinator)

        # A member of several ranks joins in meet(), once its ranks are connected to each other.
        if self._group_peers is None:
            self._link.start()

    def _init_view_state(self) -> None:
        """Create the locks, and the fields that all threads share under ``_lock``."""
        # Held from stopping the rings until their operations are dealt with, so that a second
        # thread does not act on half-recorded progress.  It is taken before `_lock`.
        self._halt_lock = threading.Lock()
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._ops = Operations()

        # The current view.
        self._view = 0  # 0 before the first
        self._members: tuple[int, ...] = ()
        self._lost_members: frozenset[int] = frozenset()  # they have failed and not rejoined
        self._last_lost_view: dict[int, int] = {}  # member -> newest view that listed it as lost
        self._ring: Ring | None = None  # None while halted, and outside a view
        self._places: dict[int, Place] = {}  # peer -> addresses, as far as the coordinator told
        self._ring_order: tuple[int, ...] = ()  # the peers of this lane

        # A view change in progress.  An effect thread discards its ring unless that is still for
        # `_building_view`, which is 0 if no ring is wanted.
        self._building_view = 0
        self._prepared: tuple[Build, Ring] | None = None  # the next ring of a planned change
        self._pending_switch: Switch | None = None  # waits for the old view's last operations

        # Why no operation may start.
        self._holding = True  # before the first view, and after a Hold or a Halt
        self._too_few = False  # the view has fewer members than the coordinator's minimum
        self._error: FtrainError | None = None  # this peer has left the fleet for good

    def _new_link(self, coordinator: str | Callable[[], Awaitable[str]]) -> FleetLink:
        return FleetLink(
            self._machine,
            self.access.identity,
            self.access.secret,
            find=coordinator if callable(coordinator) else finder(coordinator),
            perform=self._perform,
            on_tick=self._on_tick,
            refused=self._terminate,
            tick_s=self._settings.tick_s,
            encrypt=self.access.encrypt,
            from_inside=self.access.from_inside,
        )

    def _new_machine(self, matching_settings: MatchingSettings, launch: str) -> FleetPeer:
        return FleetPeer(
            self._rendezvous.place,
            terms=matching_settings,
            launch=launch,
            resend_ticks=self._settings.ticks(self._settings.resend_s),
            hold_ticks=self._settings.ticks(self._settings.hold_s),
            state=self._group_state(),
        )

    # ------------------------------------------------------------------ the caller's interface

    @property
    def address(self) -> str:
        """This rank's address for :meth:`meet`; empty if the member has only one rank."""
        return self._group_peers.address if self._group_peers is not None else ""

    def meet(self, addresses: Sequence[str]) -> None:
        """Connect to the other ranks of the member, and then ask to join the fleet.

        Every rank of a member with several ranks calls this once, with each rank's ``address`` in
        rank order. Raises PeerLostError if a rank can't be reached.
        """
        assert self._group_peers is not None
        self._group_peers.connect(addresses)
        self._link.start()

    @property
    def absent_s(self) -> float:
        """The seconds for which the coordinator has been unreachable; 0 while connected."""
        return self._link.absent_s

    @property
    def too_few(self) -> bool:
        """Whether this peer's view has fewer members than an operation needs."""
        return self._too_few

    def report_state(self) -> None:
        """Give the state machine the current ``group_state()`` without waiting for a tick."""
        self._link.call(partial(self._machine.holds, self._group_state()))

    def tell_of_absence(self, tell: Callable[[str], None]) -> None:
        """Have the link thread call ``tell`` when a coordinator outage lasts long, and ends."""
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
        """The view number, and the known addresses of this lane's peers in ring order.

        A peer that has just joined knows all of them, so it can ask any peer for the state.
        """
        with self._lock:
            places = self._places
            return self._view, tuple(places[peer] for peer in self._ring_order if peer in places)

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
        """Limit how long this peer waits for late members during a ``with`` block.

        Once the block has lasted ``seconds``, the coordinator removes the members that have not
        begun an operation which this peer waits for.
        """
        with self._lock:
            self._stall_detector.set_deadline(seconds)
        try:
            yield
        finally:
            with self._lock:
                self._stall_detector.set_deadline(math.inf)

    def check_members(self) -> None:
        """Make the coordinator ping all members for a few seconds, and remove the dead ones.

        Otherwise a hung or silent member is noticed only while an operation waits for it.  A
        joining peer calls this when it can't reach a peer from which it wants the state.
        """
        self._check_members_until_s = time.monotonic() + _CHECK_MEMBERS_S

    def next_number(self, tag: int = 0) -> int:
        """Return the number that the next operation with ``tag`` will get."""
        with self._lock:
            return self._ops.next(tag)

    def is_awaited(self, tag: int = 0) -> bool:
        """Whether the left neighbour in the ring has already begun the next operation."""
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
                link_error = self._link.error
                why = str(link_error or self._machine.why_waiting)
                why = why or "its coordinator has not answered yet"
                raise TimeoutError(
                    f"the fleet has not let this peer in within {timeout_s:g} s: {why}"
                ) from link_error
            return self._view

    def stayed(self, member: int, view: int) -> bool:
        """Whether ``member`` has been in the fleet since ``view`` without restarting."""
        with self._lock:
            return member in self._members and self._last_lost_view.get(member, 0) <= view

    def wait_for_members(self, members: Collection[int], timeout_s: float) -> bool:
        """Wait until all of ``members`` are in the view; return False after ``timeout_s``."""
        with self._changed:
            return self._changed.wait_for(lambda: {*members} <= {*self._members}, timeout_s)

    def begin_round(self) -> None:
        """Start a round: a sequence of operations in the middle of which no member joins.

        After the first call, members can join only at the start of a round. They can still fail at
        any time. Every peer calls this between the same operations.
        """
        with self._changed:
            self._require_view()
            self._ops.begin_round()
            self._switch_if_drained()

    def begin(self, make: Make, *, tag: int = 0, retry: bool = True) -> FleetHandle:
        """Begin an operation that has a single part, and return its handle.

        This is :meth:`open` followed by :meth:`add`.  The part's memory belongs to the fleet until
        the handle has ended.
        """
        op = self.open(tag=tag, retry=retry)
        self.add(op, make, last=True)
        return op.handle

    def open(self, *, tag: int = 0, retry: bool = True) -> FleetOp:
        """Give the next operation its number; :meth:`add` then supplies its parts.

        The operation belongs to the current view from here on.  So this call blocks while the view
        is about to change, and while there are too few members.  If this peer has left the fleet,
        or the operation was aborted in advance, the error comes from the operation's handle.

        Args:
            tag: every peer of the lane opens the same operations, and those with the same tag in
                the same order.
            retry: if a failure aborts the operation, repeat it among the survivors.

        Raises:
            UsageError: the tag is invalid, there is no view yet, or too many operations are open.
        """
        if not 0 <= tag < 65536:
            raise UsageError(f"a tag is a number from 0 to 65535, not {tag}")

        with self._lock:
            self._require_view()
            self._changed.wait_for(lambda: self._error or self._may_open(tag))
            if len(self._ops.running) >= OPS_MAX:
                raise UsageError(f"{OPS_MAX} operations are under way: wait for some of them")
            op = self._ops.open(tag, retry=retry)

            # Faster peers may have begun this operation and seen it aborted.  Without `retry` they
            # will not take part in it again, so it has to fail here as well.
            error = self._error
            if error is None and op.op in self._ops.undone:
                error = op.undone()
            if error is not None:
                self._ops.close(op)
                op.handle.end(error)
                self._switch_if_drained()  # it may have been the old view's last operation
            return op

    def _require_view(self) -> None:
        if not (self._view or self._error):
            raise UsageError("the fleet has not let this peer in yet: wait_for_view first")

    def _may_open(self, tag: int) -> bool:
        """Whether the next operation with ``tag`` can run in the current view."""
        op_id = OpId(tag, self._ops.next(tag))
        switch = self._pending_switch
        is_for_next_view = switch is not None and not is_before(op_id, switch.first)
        return not (self._holding or self._waits_for_members or is_for_next_view)

    @property
    def _waits_for_members(self) -> bool:
        """Whether operations must wait because the view has too few members.

        A round that has begun is finished anyway, and so are the operations before a pending
        switch, because joining members are admitted only after them.
        """
        return self._too_few and not self._ops.in_round and self._pending_switch is None

    def add(self, op: FleetOp, make: Make, *, last: bool) -> None:
        """Add a part to an open operation, and start it if the ring is running.

        Gradient averaging calls this for each bucket, during the backward pass.  The operation can
        end only after the ``last`` part.  An invalid part ends its handle with UsageError.
        """
        with self._lock:
            op.works.append(make)
            op.complete = last
            self._start_ready_ops()

    def take_back(self, op: FleetOp) -> None:
        """Cancel an open operation, unless it has parts or is not the newest of its tag."""
        with self._lock:
            self._ops.take_back(op)

    def leave(self, timeout_s: float = 10.0) -> None:
        """Finish the open operations and leave, or disconnect after ``timeout_s``.

        The other members continue without this one from the first operation that nobody has
        started.
        """
        self.report_state()
        self._link.call(partial(self._machine.leave, ended_s=self.ended_s))

        # The coordinator's last directive to this peer is to leave, which sets `_error`.
        with self._changed:
            self._changed.wait_for(lambda: self._error is not None, timeout_s)
        self.close()

    def close(self) -> None:
        """Disconnect at once. Open operations end with FleetLeftError."""
        self._terminate(FleetLeftError("the fleet was closed here"))
        self._link.stop()
        self._rendezvous.close()
        if self._group_peers is not None:
            self._group_peers.close()

    # ------------------------------------------------------------------ view changes

    def _perform(self, effect: object) -> None:
        """Perform an effect of the state machine, or a link measurement, for the link thread."""
        # Effect threads may run in any order.  Recording here which ring is wanted makes the
        # threads of earlier effects discard their work.
        if isinstance(effect, Build | Install | Halt):
            with self._lock:
                self._building_view = 0 if isinstance(effect, Halt) else effect.view

        if isinstance(effect, Build):
            self._spawn(self._build_ring, effect)
        elif isinstance(effect, Hold):
            with self._lock:
                self._holding = True
                leaving = self._machine.status.leaving
                started = self._ops.started(waiting=self._too_few, leaving=leaving)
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
            self._spawn(self._terminate, eviction_error(effect))
        elif isinstance(effect, MeasureLink):
            self._spawn(self._measure_link, effect)

    def _measure_link(self, request: MeasureLink) -> None:
        self._link.say(measure_link(self.access, request))

    def _spawn(self, function: Callable[..., object], *args: object) -> None:
        """Call ``function`` in a new effect thread.  If it raises, this peer leaves the fleet."""
        run_in_thread(partial(function, *args), failed=self._terminate)

    def _build_ring(self, effect: Build | Install) -> Ring | None:
        """Connect to the neighbours of the effect's view, in an effect thread.

        The ring of a ``Build`` is kept for the later ``Switch``.  Returns None if connecting
        failed, or if a newer effect has made the ring obsolete.
        """
        places = {place.node: place for place in effect.places}
        try:
            ring = self._rendezvous.join(
                effect.view,
                [places.get(peer) for peer in effect.ring],
                self._settings.ring,
                timeout_s=self._settings.build_s,
                failed=partial(self._report_ring_failure, effect.view, reached=True),
            )
        except FtrainError as error:
            self._report_ring_failure(effect.view, error, reached=False)
            return None

        with self._lock:
            is_wanted = self._building_view == effect.view and self._error is None
            if is_wanted and isinstance(effect, Build):
                self._prepared = effect, ring
        if not is_wanted:
            ring.close()
            return None

        if isinstance(effect, Build):
            self._link.call(partial(self._machine.built, effect.view))
        return ring

    def _report_ring_failure(self, view: int, error: FtrainError, *, reached: bool) -> None:
        """Tell the coordinator, from any thread, that the ring of ``view`` has failed.

        ``reached`` is True if the ring was connected and broke, and False if connecting failed.
        """
        # An error that is not about a neighbour, such as a lack of memory, is this peer's own.
        suspect = error.node if isinstance(error, PeerLostError) else self.peer
        garbled = isinstance(error, PeerGarbledError)
        details = {"reached": reached or garbled, "garbled": garbled}
        self._link.call(partial(self._machine.lost, view, suspect, str(error), **details))

    def _release(self, effect: Release) -> None:
        """End a hold and go on in the current view; with ``drop``, discard the prepared ring."""
        dropped = None
        with self._lock:
            if effect.drop:
                dropped = self._prepared
                self._prepared = None
                self._building_view = 0
            self._holding = not self._view  # a joiner has no view in which to go on
            self._changed.notify_all()
            self._start_ready_ops()

        if dropped is not None:
            _, ring = dropped
            self._spawn(ring.close)

    def _halt(self, effect: Halt) -> None:
        """Stop the rings and report each operation's progress, in an effect thread."""
        with self._halt_lock:
            self._stop_rings()
            with self._lock:
                # _terminate() drops unfinished operations.  The coordinator would conclude from
                # their absence that this peer has returned from them, and so that they are done.
                if self._error is not None:
                    return
                counts = self._ops.begun()
                states = self._ops.states()
                self._link.call(lambda: self._machine.halted(effect.number, counts, states))

    def _stop_rings(self) -> None:
        """Halt the current and the prepared ring, and keep the interrupted parts for the verdict.

        The caller holds ``_halt_lock``.
        """
        with self._lock:
            ring = self._ring
            prepared = self._prepared
            self._ring = None
            self._prepared = None
            self._pending_switch = None
            self._holding = True

        # Halting joins the ring thread, which may need `_lock` to complete an operation.
        interrupted = ring.halt() if ring is not None else {}
        if prepared is not None:
            _, prepared_ring = prepared
            prepared_ring.halt()

        with self._lock:
            for op in self._ops.running.values():
                if op.op in interrupted:
                    op.halted(interrupted[op.op])

    def _install(self, effect: Install) -> None:
        """Apply the verdicts after a halt and continue in the new view, in an effect thread."""
        decisions = {decision.op: decision for decision in effect.decisions}

        # 1. Complete or abort the interrupted operations.  This needs no ring.
        with self._lock:
            if self._building_view != effect.view:  # another change has begun meanwhile
                return
            if self._group_peers is not None:
                self._group_peers.forget_before(effect.view)
            verdicts = {op_id: decision.verdict for op_id, decision in decisions.items()}
            not_retried = self._ops.settle(verdicts)
            for op in list(self._ops.running.values()):
                self._apply_verdict(op, decisions.get(op.op))
            for op in not_retried:
                self._ops.close(op)
                op.handle.end(op.undone())

        # 2. Connect the new ring, unless this peer has no place in it.
        if not effect.ring:
            self._link.call(lambda: self._machine.moved(effect.view))
            return
        ring = self._build_ring(effect)
        if ring is None:
            return

        # 3. Enter the view, and start the repairs and the retries.
        with self._lock:
            if self._building_view != effect.view:
                self._spawn(ring.close)
                return
            self._enter_view(effect, effect, ring)
            for op in list(self._ops.running.values()):
                # After step 1, only the operations that need a repair still have an attempt.
                if op.attempt and op.op in decisions:
                    self._repair(op, ring, decisions[op.op], effect)
            self._start_ready_ops()
            self._link.call(lambda: self._machine.moved(effect.view))

    def _apply_verdict(self, op: FleetOp, decision: Decision | None) -> None:
        """Abort or complete ``op``.  A repair (``Verdict.MEND``) has to wait for the new ring.

        An operation has no decision if no survivor had begun it.
        """
        if decision is None or decision.verdict is Verdict.UNDONE:
            op.undo(self.backups)
        elif decision.verdict is Verdict.DONE:
            self._ops.close(op)
            op.finish(self.backups)

    def _repair(self, op: FleetOp, ring: Ring, decision: Decision, effect: Install) -> None:
        """Start passing round the new ring the result chunks that some survivor lacks."""
        sources = op.sources(decision, effect.ring)
        parts = op.parts
        op.parts = {}  # the ring owns them again
        for number, part in parts.items():
            ring.mend(
                op.op,
                number,
                part,
                sources[number],
                last=number == max(parts),
                over=partial(self._on_op_complete, op),
                ask=self._group_barrier_for(op, ring, effect.view),
            )

    def _switch(self, effect: Switch) -> None:
        """End the hold, and move to the prepared ring once the old view's operations have ended.

        If this peer is already past the agreed first operations, it refuses.  The coordinator then
        treats the change as a failure, and halts the rings.
        """
        with self._lock:
            if self._view and not self._withdraw_from(effect.first):
                self._machine.refused(effect.view)
                return
            self._pending_switch = effect
            self._holding = False
            self._changed.notify_all()
            self._start_ready_ops()
            self._switch_if_drained()

    def _withdraw_from(self, first: Counts) -> bool:
        """Take the next view's operations, from ``first`` on, off the old ring.

        They can be there if the hold timed out, or if a leaving member never began them.  Returns
        False if one of them has already ended, or has been begun by all peers.
        """
        if self._ops.over_beyond(first):
            return False

        on_old_ring = [op for op in self._ops.beyond(first) if op.attempt]
        ring = self._ring
        if ring is None:
            return not on_old_ring
        for op in on_old_ring:
            if not ring.withdraw(op.op):
                return False
            op.undo(self.backups)
        return True

    def _switch_if_drained(self) -> None:
        """Carry out the pending switch, if any, once the old view's operations have all ended.

        Any thread that ends or skips an operation calls this, with ``_lock`` held.
        """
        switch = self._pending_switch
        if switch is None:
            return
        if self._view and not self._ops.drained(switch.first):
            return

        # A peer that leaves with this switch has prepared no ring.
        old_ring = self._ring
        build, new_ring = self._prepared or (None, None)
        self._pending_switch = None
        self._prepared = None
        self._enter_view(switch, build, new_ring)
        self._start_ready_ops()

        # Closing joins the old ring's thread, which may be the current thread.
        if old_ring is not None:
            self._spawn(old_ring.close)
        self._link.call(lambda: self._machine.moved(switch.view))

    def _enter_view(
        self, effect: Install | Switch, built_for: Build | Install | None, ring: Ring | None
    ) -> None:
        """Make the effect's view the current one, and wake the callers.  ``_lock`` is held.

        ``built_for`` is the effect for which ``ring`` was connected, and has its order and
        addresses.  Both are None if this peer is not in the view.
        """
        if not self._view:  # a joiner takes over the fleet's numbering of operations
            self._ops.begin_at(effect.first)
        if ring is not None:
            self._traffic.follow(ring.links())

        # A running deadline starts again, so that a new member gets the full time.
        if {*effect.members} - {*self._members}:
            self._stall_detector.set_deadline(self._stall_detector.deadline_s)

        self._lost_members = frozenset(effect.lost)
        self._last_lost_view |= dict.fromkeys(effect.lost, effect.view)
        self._view = effect.view
        self._members = effect.members
        self._ring = ring
        if built_for is None:
            self._ring_order = ()
        else:
            self._ring_order = built_for.ring
            for place in built_for.places:
                self._places[place.node] = place

        self._holding = False
        self._too_few = effect.waiting
        self._stall_detector.begin()
        self._changed.notify_all()

    # ------------------------------------------------------------------ operations on the ring

    def _start_ready_ops(self) -> None:
        """Give the ring every part that may start in the current view.  ``_lock`` is held."""
        ring = self._ring
        if ring is None or self._holding or self._waits_for_members:
            return

        for _, op in sorted(self._ops.running.items()):
            # Skip an operation that has no part yet, or whose halted parts await a verdict.
            if not op.works or op.parts:
                continue
            switch = self._pending_switch
            if switch is not None and not is_before(op.op, switch.first):
                continue  # it belongs to the next view
            # An attempt from an earlier view is being repaired, and is on the ring already.
            if op.attempt in (0, self._view):
                self._start_parts(op, ring)

        self._switch_if_drained()  # the old view's last operation may have failed to start

    def _start_parts(self, op: FleetOp, ring: Ring) -> None:
        """Build the parts of ``op`` that are not on the ring yet, and put them there."""
        op.attempt = self._view
        op.members = self._members
        op.lost = self._lost_members

        while op.put < len(op.works):
            number = op.put
            op.put += 1
            try:
                work = op.works[number](ring.rank, ring.ranks)
                if work.backup is not None:
                    op.backups.append(work.backup)
                last = op.complete and number == len(op.works) - 1
                on_complete = partial(self._on_op_complete, op)
                group_barrier = self._group_barrier_for(op, ring, self._view)
                ring.put(op.op, number, work, last=last, over=on_complete, ask=group_barrier)
            except FtrainError as error:
                # Record it as aborted, or a report after a halt would imply that it completed.
                self._ops.undone.add(op.op)
                self._ops.close(op)
                op.handle.end(error)
                return
            except Exception as error:  # from the caller's `Make`, perhaps during backward
                failure = FleetLeftError(f"an operation could not begin: {error!r}")
                self._spawn(self._terminate, failure)
                return

    def _group_barrier_for(self, op: FleetOp, ring: Ring, view: int) -> Callable[[], None] | None:
        """Return what the ring calls when this rank has the whole result; None for a single rank.

        The call enters a barrier among the member's ranks.  Only when that is passed may the ring
        tell the other members that this rank has the result (see :mod:`.group_peers`).
        """
        if self._group_peers is None:
            return None
        return partial(self._group_peers.reach, view, op.op, partial(ring.allow, op.op))

    def _on_op_complete(self, op: FleetOp) -> None:
        """End ``op`` successfully.  The ring thread calls this once all peers have the result."""
        with self._lock:
            self._ops.returned(op)
            op.finish(self.backups)
            self._switch_if_drained()

    # ------------------------------------------------------------------ monitoring and ending

    def _on_tick(self) -> None:
        """Report the group's state, stalls and traffic.  The link thread calls this every tick."""
        self._machine.holds(self._group_state())

        with self._lock:
            ring = self._ring
            stall = self._machine.status.stall
            if ring is not None:
                stall = self._stall_detector.stall(ring)
            # The coordinator pings all members while any peer reports that it waits.
            if stall is Stall.NO and time.monotonic() < self._check_members_until_s:
                stall = Stall.WAITS

            # A peer that is about to end does not wait for new members or for a new coordinator.
            needs_members = self._waits_for_members and not any(
                op.attempt for op in self._ops.running.values()
            )
            is_blocked = self._holding or stall is not Stall.NO
            needs_coordinator = is_blocked and self._link.absent_s > self._settings.alone_s
            if (needs_members or needs_coordinator) and self._error is None and self._is_ending():
                self._machine.leave(ended_s=self.ended_s)
                why = "it was to end while the fleet waited for more members or its coordinator"
                self._spawn(self._terminate, FleetLeftError(why))

        self._machine.stall(stall)
        self._report_outgoing_link()
        self._on_traffic(*self.traffic())

    def _report_outgoing_link(self) -> None:
        """Give the coordinator its evidence of a dead or slow link to the right neighbour."""
        with self._lock:
            view = self._view
            links = self.links()
        if links is None:
            self._machine.unacknowledged(None)
            return

        self._machine.unacknowledged(links.right.node if links.tcp.unacknowledged else None)
        if counters := self._link_reporter.due(view, links, time.monotonic()):
            self._link.say(counters)

    def _terminate(self, error: FtrainError) -> None:
        """Leave the fleet for good: stop the rings, restore the inputs and fail all operations.

        If this is called several times, the first error counts.  A ring thread must not call it,
        because it joins that thread.
        """
        with self._changed:
            self._error = self._error or error
            self._building_view = 0
        self._link.cancel()

        with self._halt_lock:
            self._stop_rings()
            with self._changed:
                for op in self._ops.running.values():
                    op.undo(self.backups)
                self._ops.fail(self._error)
                self._changed.notify_all()

    def raise_if_over(self) -> None:
        """Raise a copy of the error with which this peer has left the fleet, if it has."""
        if self._error is not None:
            raise type(self._error)(*self._error.args)


def eviction_error(effect: Leave) -> FtrainError:
    """Return the error that callers get after the coordinator has removed this peer."""
    return _EVICTION_ERRORS[effect.farewell](effect.reason)


def run_in_thread(step: Callable[[], object], failed: Callable[[FtrainError], object]) -> None:
    """Call ``step`` in a daemon thread, and pass any exception to ``failed`` as FleetLeftError."""

    def run() -> None:
        try:
            step()
        except Exception as error:  # unreported, it would leave the callers waiting for ever
            failed(FleetLeftError(f"a step of the fleet failed: {error!r}"))

    threading.Thread(target=run, name="ftrain-fleet-step", daemon=True).start()
