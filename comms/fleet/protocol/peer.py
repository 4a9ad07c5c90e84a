"""A peer's state machine: it follows the coordinator's directives, and reports its progress.

The machine has no ring and no operations.  Those belong to its *engine*, which is
:class:`ftrain.comms.fleet.fleet.Fleet` or a simulation.  The machine asks the engine for work
through *effects*, the dataclasses below, and the engine answers by calling the method that the
effect names.  ``messages.py`` defines the other terms.

An orderly change (a join, a leave or a new ring order) takes a peer through these steps:

1. PREPARE: :class:`Build` connects the next ring beside the running one.  The stage becomes BUILT.
   A peer that is leaving has no place in that ring, and skips this step.
2. HOLD: :class:`Hold` keeps new operations off the ring.  The stage becomes HELD, and the status
   says which operations have begun.  If no RUN follows within ``hold_ticks``, the peer releases the
   hold itself and is BUILT again, so that a dead coordinator does not stop training.
3. RUN: :class:`Switch` finishes the earlier operations in the old ring, and moves to the new one.
   The status has the new view, and the stage is NONE again.

A failure takes it through these, from any stage:

1. The engine calls :meth:`FleetPeer.lost` if it noticed the failure, and the status reports that.
2. HALT: :class:`Halt` stops the ring.  The stage becomes HALTED, and the status has the progress of
   each open operation.  A halt has no timeout, because only the coordinator can decide them.
3. RUN: :class:`Install` applies the verdicts, and connects the survivors' ring.  The status has the
   new view, and the stage is NONE again.

A directive with a higher change number abandons the change in progress.  LEAVE ends the machine.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from ftrain.comms.fleet.protocol.messages import (
    LOST_MAX,
    WHY_CHARS_MAX,
    Counts,
    Decision,
    Farewell,
    FleetDirective,
    GroupState,
    Lost,
    MatchingSettings,
    OpState,
    Order,
    PeerStatus,
    Stage,
    Stall,
)
from ftrain.comms.fleet.protocol.place import Place
from ftrain.comms.protocol.ready import Address, Ready

COORDINATOR = "coordinator"  # the address of every message that a peer sends


@dataclass(frozen=True, slots=True)
class Build:
    """Connect the next view's ring beside the running one.  Answer: ``built`` or ``lost``."""

    view: int
    ring: tuple[int, ...]  # the lane's peers, in ring order
    places: tuple[Place, ...]  # the addresses of at least this peer and its neighbours


@dataclass(frozen=True, slots=True)
class Hold:
    """Put no further operation on the ring.  Answer: ``held``, with the operations begun so far."""

    number: int  # the change that this hold belongs to


@dataclass(frozen=True, slots=True)
class Release:
    """End the hold.  With ``drop``, also discard the ring built for the next view.  No answer."""

    drop: bool


@dataclass(frozen=True, slots=True)
class Halt:
    """Stop the ring, and discard a prepared one.  Answer: ``halted``, with the open operations."""

    number: int  # the change that this halt belongs to


@dataclass(frozen=True, slots=True)
class Install:
    """After a halt: apply the ``decisions``, connect the view's ring, and continue in it.

    If ``ring`` is empty, this peer has no place in the view and connects nothing.  The fields are
    those of :class:`FleetDirective`.  Answer: ``moved`` or ``lost``.
    """

    view: int
    ring: tuple[int, ...]
    places: tuple[Place, ...]
    members: tuple[int, ...]
    first: Counts  # where a peer that was never in a view starts to number its operations
    decisions: tuple[Decision, ...]
    waiting: bool  # the view has too few members, so begin no operation
    lost: tuple[int, ...] = ()  # the members that have failed and not rejoined


@dataclass(frozen=True, slots=True)
class Switch:
    """After a hold: finish the operations before ``first``, then move to the prepared ring.

    Answer: ``moved``, or ``refused`` if an operation that belongs to the new view has ended here,
    or if all peers have begun it in the old ring.  That can happen only if its hold had timed out.
    """

    view: int
    members: tuple[int, ...]
    first: Counts
    waiting: bool  # the view has too few members, so begin no operation
    lost: tuple[int, ...] = ()  # the members that have failed and not rejoined


@dataclass(frozen=True, slots=True)
class Leave:
    """End this incarnation's part in the fleet for good.  No answer."""

    reason: str
    farewell: Farewell


class FleetPeer:
    """The state machine of one incarnation of a peer.

    It receives :class:`FleetDirective` and sends :class:`PeerStatus`.  A rank's ``Fleet`` owns it,
    and ``comms/fleet/link.py`` drives it from the thread that talks to the coordinator.  It is not
    thread-safe.

    Args:
        place: this peer's number, incarnation and addresses.
        terms: the settings that must match in all members.
        launch: identifies the launch that this peer belongs to.
        resend_ticks: the time after which an unacknowledged status is sent again.
        hold_ticks: the longest time for which a hold waits for the coordinator.
        state: the training state that the replica group starts with.
    """

    def __init__(
        self,
        place: Place,
        *,
        terms: MatchingSettings = (),
        launch: str = "",
        resend_ticks: int = 5,
        hold_ticks: int = 10,
        state: GroupState = GroupState(),  # noqa: B008 - it is frozen
    ) -> None:
        self._status = PeerStatus(
            place.node, place.incarnation, 1, place, terms=terms, launch=launch, state=state
        )
        self._state = state  # may be newer than the one in the status
        self._resend_ticks = resend_ticks
        self._hold_ticks = hold_ticks
        self._held_ticks = 0  # time spent in the stage HELD
        self._ticks_since_sent = 0
        self._acknowledged = 0  # the newest status sequence that the coordinator has confirmed
        self._send_due = True  # the status has changed since it was last sent
        self._directive: FleetDirective | None = None  # the newest one
        self._pending: object = None  # the effect that the engine has yet to answer
        self._over = False
        self.why_waiting = ""  # the coordinator's reason for not admitting this peer yet
        self._effects: list[object] = []

    @property
    def status(self) -> PeerStatus:
        """The status that this peer reports to the coordinator."""
        return self._status

    @property
    def over(self) -> bool:
        """Whether this peer was told to leave."""
        return self._over

    # ------------------------------------------------------------------ inputs

    def tick(self) -> None:
        """Advance the timers by one tick, and end a hold that has lasted too long."""
        self._ticks_since_sent += 1
        self._held_ticks = self._held_ticks + 1 if self._status.stage is Stage.HELD else 0
        if self._held_ticks > self._hold_ticks and self._pending is None:
            # The coordinator may be dead, and training must not wait for its successor.  The
            # prepared ring is kept, in case the change goes on.
            self._effects.append(Release(drop=False))
            self._update_status(stage=Stage.BUILT)

    def connected(self) -> None:
        """Send the status again, because a connection to a coordinator has just been made.

        The coordinator may be a new one, which counts its pings from zero.
        """
        self._update_status(pong=0)

    def receive(self, message: object) -> None:
        """Follow a directive of the coordinator, unless it is stale."""
        if not isinstance(message, FleetDirective) or self._over:
            return

        is_mine = (message.peer, message.incarnation) == (
            self._status.peer,
            self._status.incarnation,
        )
        # A step of a change is obsolete once this peer uses the view that the change led to.
        change_orders = (Order.PREPARE, Order.HOLD, Order.HALT)
        is_obsolete = message.order in change_orders and message.number <= self._status.view
        if message.order is Order.HALT and isinstance(self._pending, Install):
            # A late copy of the HALT that led to this Install would stop the new ring.
            is_obsolete = is_obsolete or message.number <= self._pending.view
        if not is_mine or message.number < self._status.number or is_obsolete:
            return

        self._acknowledged = max(self._acknowledged, message.heard)
        if message.ping > self._status.pong:
            self._update_status(pong=message.ping)
        if message.number > self._status.number:
            self._begin_change(message)
        if message.order is Order.WAIT:
            self.why_waiting = message.reason
        self._directive = message
        self._advance()

    def built(self, view: int) -> None:
        """Record that the engine has connected the ring of ``view``, as :class:`Build` asked."""
        if isinstance(self._pending, Build) and self._pending.view == view:
            self._pending = None
            self._update_status(stage=Stage.BUILT)
            self._advance()

    def held(self, number: int, counts: Counts) -> None:
        """Record that the engine holds for change ``number``, having begun ``counts``."""
        if isinstance(self._pending, Hold) and self._pending.number == number:
            self._pending = None
            self._update_status(stage=Stage.HELD, counts=counts)

    def halted(self, number: int, counts: Counts, ops: tuple[OpState, ...]) -> None:
        """Record that the engine has halted for change ``number``, with ``ops`` still open."""
        if isinstance(self._pending, Halt) and self._pending.number == number:
            self._pending = None
            self._update_status(stage=Stage.HALTED, counts=counts, ops=ops)

    def moved(self, view: int) -> None:
        """Record that the engine uses ``view``, as :class:`Install` or :class:`Switch` asked.

        The view is recorded even if a newer change has begun meanwhile, because the coordinator has
        to know which view each peer really uses.
        """
        if view <= self._status.view:
            return

        # Failures of older rings don't matter any more.
        lost = tuple(report for report in self._status.lost if report.number >= view)
        self._update_status(view=view, lost=lost, stall=Stall.NO, unacknowledged=None)
        if isinstance(self._pending, Install | Switch) and self._pending.view == view:
            self._pending = None
            self._update_status(stage=Stage.NONE, counts=(), ops=())
            self._advance()

    def refused(self, view: int) -> None:
        """Report that the engine can't obey a :class:`Switch` to ``view``.

        The peer reports itself as lost in that view, which makes the coordinator halt all rings.
        """
        self.lost(view, self._status.peer, "it began more than was agreed on")

    def lost(
        self, view: int, peer: int, why: str, *, reached: bool = True, garbled: bool = False
    ) -> None:
        """Report that the ring of ``view`` broke or could not be built, because of ``peer``.

        The engine calls this at any time, and as the answer to a failed :class:`Build` or
        :class:`Install`.  :class:`Lost` explains the arguments.
        """
        if view < self._status.view:
            return
        lost = Lost(peer, why[:WHY_CHARS_MAX], view, reached, garbled)
        if all((report.peer, report.number) != (peer, view) for report in self._status.lost):
            self._update_status(lost=(*self._status.lost, lost)[-LOST_MAX:])

    def stall(self, stall: Stall) -> None:
        """Record whether operations make progress.  The engine calls this on every tick."""
        if stall is not self._status.stall:
            self._update_status(stall=stall)

    def unacknowledged(self, neighbour: int | None) -> None:
        """Record the neighbour whose host acknowledges no data, or None if the link works."""
        if neighbour != self._status.unacknowledged:
            self._update_status(unacknowledged=neighbour)

    def holds(self, state: GroupState) -> None:
        """Record the training state that the replica group has.  This is unrelated to a hold.

        A new step alone sends no message, so training causes no traffic to the coordinator.  The
        step goes out with the next change of the status.
        """
        self._state = state
        if state.trains != self._status.state.trains:
            self._update_status()

    def leave(self, *, ended_s: float = 0.0) -> None:
        """Ask for an orderly leave.  The caller must begin no more operations.

        ``ended_s`` is the Unix time at which all groups finished the run's last step, or 0.
        """
        if not self._status.leaving:
            self._update_status(leaving=True, ended_s=ended_s)

    def ready(self) -> Ready[None]:
        """Take the status to send and the effects to perform.  Call this after each input."""
        is_unacknowledged = self._acknowledged < self._status.sequence
        must_resend = is_unacknowledged and self._ticks_since_sent >= self._resend_ticks
        messages: tuple[tuple[Address, object], ...] = ()
        if (self._send_due or must_resend) and not self._over:
            self._send_due = False
            self._ticks_since_sent = 0
            messages = ((COORDINATOR, self._status),)

        effects = tuple(self._effects)
        self._effects = []
        return Ready(None, messages, effects)

    # ------------------------------------------------------------------ transitions

    def _begin_change(self, directive: FleetDirective) -> None:
        """Start on a new change.  Discard the last one's ring and hold, unless a halt does that."""
        is_prepared = self._status.stage in (Stage.BUILT, Stage.HELD)
        is_preparing = isinstance(self._pending, Build | Hold)
        if directive.order is not Order.HALT and (is_prepared or is_preparing):
            self._effects.append(Release(drop=True))
        self._pending = None
        self._update_status(number=directive.number, stage=Stage.NONE)

    def _advance(self) -> None:
        """Start the next effect that the newest directive calls for.

        LEAVE and HALT interrupt a pending effect.  The other orders wait for its answer.
        """
        directive = self._directive
        stage = self._status.stage
        if directive is None or self._over:
            return
        if directive.order is Order.LEAVE:
            self._over = True
            self._effects.append(Leave(directive.reason, directive.farewell))
        elif directive.order is Order.HALT:
            if stage is not Stage.HALTED and not isinstance(self._pending, Halt):
                self._start_effect(Halt(directive.number))
        elif self._pending is not None:
            return
        elif directive.order in (Order.PREPARE, Order.HOLD):
            if stage is Stage.NONE and self._has_place(directive):
                self._start_effect(Build(directive.view, directive.ring, directive.places))
            elif directive.order is Order.HOLD and stage is not Stage.HELD:
                self._start_effect(Hold(directive.number))
        elif directive.order is Order.RUN:
            self._enter_view(directive)

    def _enter_view(self, directive: FleetDirective) -> None:
        """Follow a RUN: move to its view, by Install after a halt and by Switch after a hold."""
        ring = directive.ring if self._has_place(directive) else ()
        if directive.view > self._status.view and directive.halted:
            self._start_effect(
                Install(
                    directive.view,
                    ring,
                    directive.places,
                    directive.members,
                    directive.first,
                    directive.decisions,
                    directive.waiting,
                    directive.lost,
                )
            )
        elif directive.view > self._status.view:
            self._start_effect(
                Switch(
                    directive.view,
                    directive.members,
                    directive.first,
                    directive.waiting,
                    directive.lost,
                )
            )
        elif self._status.stage in (Stage.BUILT, Stage.HELD):
            # The coordinator confirms the current view, so the prepared one is not needed.
            self._effects.append(Release(drop=True))
            self._update_status(stage=Stage.NONE)

    def _has_place(self, directive: FleetDirective) -> bool:
        """Return whether this incarnation of the peer is in the directive's ring."""
        return self._status.peer in directive.ring and self._status.place in directive.places

    def _start_effect(self, effect: object) -> None:
        """Hand an effect to the engine, and remember that its answer is outstanding."""
        self._pending = effect
        self._effects.append(effect)

    def _update_status(self, **fields: object) -> None:
        """Set these fields and the newest group state in the status, and have it sent."""
        sequence = self._status.sequence + 1
        status = replace(self._status, sequence=sequence, state=self._state)
        self._status = replace(status, **fields)  # type: ignore[arg-type]
        self._send_due = True
