"""Builds each node's directive and resends it until the node's report shows compliance."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from ftrain.comms.protocol.messages import Directive, Formation, NodeReport, NodeState, Order, Park
from ftrain.recovery.protocol.membership.flush import FlushRound
from ftrain.recovery.protocol.membership.records import EXIT_SAVED, MembershipHard
from ftrain.recovery.protocol.membership.roster import is_at_rest
from ftrain.recovery.protocol.membership.transitions import Phase

AS_SPARE = "it waits as a spare"
_FOLLOWED_PACE = 10  # a directive that is followed is said again this much more rarely


class Outbox:
    """Remembers what each node was told, and how long ago."""

    def __init__(self, resend_ticks: int) -> None:
        self._resend_ticks = resend_ticks
        self._sent: dict[int, tuple[int, Directive]] = {}  # incarnation, what
        self._ticks_ago: dict[int, int] = {}
        self._directives: list[Directive] = []  # the previous call's, without per-node ones

    def tick(self) -> None:
        """One unit of logical time has passed."""
        for node in self._ticks_ago:
            self._ticks_ago[node] += 1

    def due(
        self, told: Sequence[tuple[NodeReport, Directive]], *, flush_answered: set[int]
    ) -> Iterator[tuple[int, Directive]]:
        """Yield the (node, directive) pairs of ``told`` that are new or due for a resend."""
        # A formation is as large as the job, so each is compared once, and then by identity.
        earlier, self._directives = self._directives, []
        same: dict[int, Directive] = {}
        for report, given in told:
            node = report.node
            if given.order is Order.WAIT:
                continue
            directive = same.get(id(given))
            if directive is None:
                directive = same[id(given)] = next((d for d in earlier if d == given), given)
                if directive.formation is not None or not self._directives:
                    self._directives.append(directive)
            if self._sent.get(node) == (report.incarnation, directive):
                ago = self._ticks_ago[node]
                if ago < self._resend_ticks or (
                    ago < self._resend_ticks * _FOLLOWED_PACE
                    and followed(report, directive, flush_answered=node in flush_answered)
                ):
                    continue
            self._sent[node] = (report.incarnation, directive)
            self._ticks_ago[node] = 0
            yield node, directive


class Addresses:
    """:func:`with_addresses` that keeps its result, since every input of the machine asks."""

    def __init__(self) -> None:
        self._kept: tuple[Formation, list[tuple[int, str]], Formation] | None = None

    def apply(self, formation: Formation, reports: Sequence[NodeReport]) -> Formation:
        """The formation with current addresses; the same object until either changes."""
        now, kept = [(report.node, report.smp_address) for report in reports], self._kept
        if kept is None or kept[0] is not formation or kept[1] != now:
            kept = self._kept = formation, now, with_addresses(formation, reports)
        return kept[2]


def directive_of(
    phase: Phase,
    hard: MembershipHard,
    reports: Sequence[NodeReport],
    flush: FlushRound | None,
    reason: str,
    addresses: Addresses | None = None,
) -> Directive:
    """What every member is to do while the coordinator is in ``phase``."""
    addresses = addresses or Addresses()
    if phase is Phase.FINISHED:
        return Directive(hard.epoch, Order.FINISH, exit_code=hard.ended, reason=reason)
    if phase in (Phase.GATHERING, Phase.STOPPING):
        newest = max((r.epoch for r in reports), default=0)
        return Directive(max(hard.epoch, newest), Order.STOP, reason=reason)
    if phase is Phase.PAUSING:
        order = Order.PAUSE if hard.stop_step < 0 else Order.STOP_AT
        park = Park.MOVE if hard.leaving else Park.NO  # the script must not take a swap for its end
        pause = Directive(hard.epoch, order, stop_step=hard.stop_step, reason=reason, park=park)
        return replace(pause, signal=hard.stop_signal)
    if phase in (Phase.SAVING, Phase.STARTING, Phase.RUNNING) and flush is not None:
        # What is to be written may wait for managers that do not know of each other yet.
        return Directive(
            hard.epoch,
            Order.FLUSH,
            hard.formation and addresses.apply(hard.formation, reports),
            flush=flush.target,
            flush_attempt=flush.attempt,
            fence=flush.fence,
            full_copies=flush.full_copies,
            launch=hard.launch,
            bucket=hard.bucket,
        )
    if phase in (Phase.STARTING, Phase.RUNNING) and hard.formation is not None:
        return Directive(hard.epoch, Order.RUN, addresses.apply(hard.formation, reports))
    return Directive(hard.epoch, Order.WAIT, reason=reason)


def for_spares(
    directive: Directive, hard: MembershipHard, reports: Sequence[NodeReport]
) -> Directive:
    """What nodes without a seat are told while members are told ``directive``.

    They must have no ranks; a node that was replaced while it was silent may still have some.
    """
    if directive.order in (Order.STOP, Order.FINISH):
        return directive
    newest = max((r.epoch for r in reports), default=0)
    return Directive(max(hard.epoch, newest), Order.STOP, reason=AS_SPARE)


def for_leavers(aside: Directive) -> Directive:
    """What a draining node is told instead of ``aside`` once the job can do without it."""
    if aside.order is Order.FINISH:
        return aside
    return Directive(aside.epoch, Order.LEAVE, exit_code=EXIT_SAVED, reason="it is drained")


def with_health_check(directive: Directive, number: int) -> Directive:
    """A node that is told to stop is also told which health check to pass; 0: none."""
    wanted = number and directive.order is Order.STOP
    return replace(directive, health_check=number) if wanted else directive


def followed(report: NodeReport, directive: Directive, *, flush_answered: bool) -> bool:
    """Whether a node's report shows that it does what the directive says."""
    order = directive.order
    if directive.park and report.state is NodeState.PARKED:
        return report.epoch == directive.epoch
    if order is Order.STOP:
        return is_at_rest(report, directive.epoch) and report.health_check >= directive.health_check
    if report.epoch != directive.epoch:
        return False
    if order is Order.PAUSE:
        return report.pausing
    if order is Order.STOP_AT:
        return report.state in (NodeState.DONE, NodeState.PARKED)
    if order is Order.FLUSH:
        return flush_answered
    return order is Order.RUN


def with_addresses(formation: Formation, reports: Sequence[NodeReport]) -> Formation:
    """The formation with the snapshot managers' present addresses: one may be a new one."""
    now = {r.node: r.smp_address for r in reports}
    if all(now.get(p.node) in (None, "", p.smp_address) for p in formation.places):
        return formation
    places = (replace(p, smp_address=now.get(p.node) or p.smp_address) for p in formation.places)
    return replace(formation, places=tuple(places))
