"""Membership of a job whose number of nodes may change: ``--nnodes MIN:MAX``.

The size changes only between generations, and only through a checkpoint:

1. No rank is alive.  Unless one has failed, they first paused and saved at a step boundary.
2. The nodes that are present write the newest snapshot that they can complete, lost nodes' parts
   included (``handover.py``).
3. The next epoch is granted with the new node ranks.  The same persisted state says that all older
   snapshots are of another size.  They are ignored from then on, so the ranks restore the
   checkpoint, which reshards.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from ftrain.comms.protocol.messages import (
    FailureKind,
    Formation,
    NodeReport,
    NodeState,
    VersionId,
)
from ftrain.recovery.protocol.membership.effects import Obstacle
from ftrain.recovery.protocol.membership.handover import TRIES, keeping
from ftrain.recovery.protocol.membership.membership import Membership
from ftrain.recovery.protocol.membership.records import (
    EXIT_FAILED,
    EXIT_SAVED,
    begin_incident,
    end_on_purpose,
)
from ftrain.recovery.protocol.membership.roster import Trouble, is_at_rest, name_some
from ftrain.recovery.protocol.membership.step_down import after_resize
from ftrain.recovery.protocol.membership.transitions import Event, Phase


@dataclass(frozen=True, slots=True, kw_only=True)
class ElasticPolicy:
    """The user's settings, with times in ticks."""

    nodes_min: int
    last_call_ticks: int  # how long more nodes are waited for, once there are enough
    timeout_ticks: int  # how long the job waits for ``nodes_min`` nodes, or for a handover
    sizes: tuple[int, ...] = ()  # the numbers of nodes that keep the global batch; (): any will do


class ElasticMembership(Membership):
    """A :class:`Membership` that runs on ``policy.nodes_min`` to ``nodes`` nodes."""

    def __init__(self, *, policy: ElasticPolicy, **settings: Any) -> None:
        super().__init__(**settings)
        self._policy = policy
        self._nodes_max, self._nodes = self._nodes, len(self._hard.seats) or self._nodes
        self._blames_nodes = self._quarantine.policy.failures_max > 0
        self._quarantine.nodes_min = self._limits()[0]
        self._final.retry_ticks = policy.timeout_ticks
        self._final.exit_with_older_checkpoint = EXIT_SAVED
        self._now = 0
        self._since: dict[str, int] = {}  # when each wait began
        self._grows_from = 0  # no growth before this time

    # ------------------------------------------------------------------ inputs

    def tick(self) -> None:
        """One unit of logical time has passed."""
        self._now += 1
        self._watch_arrivals()
        super().tick()

    def formed(self, epoch: int, formation: Formation | Obstacle) -> None:
        """Answer to :class:`Form`."""
        current = self._phase is Phase.FORMING and epoch == self._hard.epoch
        if current and isinstance(formation, Formation) and self._nodes != self._hard.size.formed:
            self._announce_size(formation)
            self._change_size(formed=self._nodes)
        super().formed(epoch, formation)

    def _hear(self, report: NodeReport) -> None:
        super()._hear(self._of_this_size(report))

    def _of_this_size(self, report: NodeReport) -> NodeReport:
        """The report without the snapshots and parity of other sizes."""
        first = self._hard.size.first_epoch
        return keeping(report, lambda version: version.epoch >= first)

    # ------------------------------------------------------------------ choosing the size

    def _limits(self) -> tuple[int, int]:
        size = self._hard.size
        if size.pinned:
            return size.proven, size.proven
        sizes = self._policy.sizes
        return (min(sizes), max(sizes)) if sizes else (self._policy.nodes_min, self._nodes_max)

    def _size_for(self, nodes: int) -> int:
        """How many of so many nodes can train.  The others wait as spares."""
        return max((size for size in self._policy.sizes if size <= nodes), default=nodes)

    def _change_size(self, **changes: Any) -> None:
        self._hard = replace(self._hard, size=replace(self._hard.size, **changes))

    def _waited(self, what: str) -> int:
        """Ticks since this was first asked in the present generation."""
        return self._now - self._since.setdefault(what, self._now)

    def _gathering(self) -> None:
        """No rank is alive: go on with as many nodes as there are."""
        if self._hard.ending:
            super()._gathering()
            return
        self._final.final_step = 0  # a smaller job saves the end of the run
        present, seats = self._staying(), self._hard.seats
        self._quarantine.review(present, self._hard.epoch)
        admitted = self._quarantine.admitted(present)
        low, high = self._limits()
        if len(seats) >= low and self._now < self._grows_from:
            high = min(high, len(seats))
        size = self._size_for(min(high, len(admitted)))
        checking = self._quarantine.checking(present)
        if size == len(seats) >= low and not (checking and size < high):
            self._wait_ticks = 0 if self._final.handover.failed else self._wait_ticks  # no retry
            super()._gathering()
            return
        self._in_place.cancel("the number of nodes may change")
        # A new coordinator has not heard of all nodes yet.
        unknown = [*checking, *(self._roster.unheard() if seats else ())]
        self._vacancies = 0 if unknown else max(0, low - size)
        if size < low:
            self._wait_for_minimum(size, low, known=not unknown)
        elif size < high and (unknown or self._in_last_call(size)):
            what = f"up to {high} nodes: {self._describe_nodes(size)}"
            self._await_nodes(what, *self._last_call_deadline(checking, unknown))
        elif not seats and size == high > min(self._roster.unheard(), default=high):
            ticks = self._roster.return_ticks(self._roster.unheard())
            what = "the first nodes, so that the last ones are the spares"
            self._await_nodes(what, ticks, "detection.node_lease_s")
        elif self._hand_over():
            self._resize(_new_node_ranks(seats, admitted, size))

    def _last_call_deadline(
        self, checking: Sequence[int], unknown: Sequence[int]
    ) -> tuple[int, str]:
        if checking:
            return self._quarantine.policy.health_ticks, "detection.health_timeout_s"
        if unknown:
            return self._roster.return_ticks(unknown), "detection.node_lease_s"
        return self._policy.last_call_ticks - self._waited("last call"), "launch.last_call_s"

    def _in_last_call(self, size: int) -> bool:
        """Whether more nodes are still waited for.  One that is drained or quarantined is not."""
        seats = self._hard.seats
        missing = size < len(seats) and any(map(self._roster.absence, seats))
        waits = self._waited("last call") < self._policy.last_call_ticks
        return waits and (missing or not seats)

    def _wait_for_minimum(self, size: int, low: int, *, known: bool) -> None:
        self._since.pop("last call", None)
        waited, policy = self._waited("minimum"), self._policy
        what = f"at least {low} nodes: {self._describe_nodes(size)}"
        self._await_nodes(what, policy.timeout_ticks - waited, "launch.join_timeout_s")
        # The survivors may be lost too while the job waits, so their state is saved first.
        due = known and waited >= min(policy.last_call_ticks, policy.timeout_ticks)
        if not (due and self._hand_over() and waited >= policy.timeout_ticks):
            return
        why = (
            f"the job needs {low} nodes, and no more came within launch.join_timeout_s: "
            f"{self._describe_nodes(size)}"
        )
        why += f" ({self._hard.size.pinned})" if self._hard.size.pinned else ""
        if self._hard.formations and (durable := self._hard.durable) is not None:
            self._end(EXIT_SAVED, f"{why}; step {durable.step} is saved")
        else:
            self._end(EXIT_FAILED, f"{why}; no snapshot is saved")

    def _describe_nodes(self, size: int) -> str:
        admitted = set(self._quarantine.admitted(self._staying()))
        missing = [self._why_missing(node) for node in self._hard.seats if node not in admitted]
        return name_some([f"{size} {'is' if size == 1 else 'are'} there", *missing], "; ")

    def _resize(self, seats: tuple[int, ...]) -> None:
        epoch = max(self._hard.epoch, *(report.epoch for report in self._roster.present()))
        self._nodes, self._hard = len(seats), replace(after_resize(self._hard), seats=seats)
        self._change_size(first_epoch=epoch + 1)
        self._roster.amend(self._of_this_size)
        self._grant()

    def _announce_size(self, formation: Formation) -> None:
        nodes, before, ranks = self._nodes, self._hard.size.formed, formation.world_size
        ranks_before = ranks // nodes * before
        step = formation.restore.version.step if formation.restore.version else 0
        if before:
            text = (
                f"ftrain: resized from {before} to {nodes} nodes: the world size is {ranks} "
                f"instead of {ranks_before}"
            )
            if self._policy.sizes:
                text += ", and gradient accumulation keeps the global batch size"
        else:
            low, high = self._limits()
            text = f"ftrain: starting with {nodes} nodes ({low} to {high}), world size {ranks}"
        data: dict[str, object] = {"epoch": formation.epoch, "step": step}
        data |= {"nodes": nodes, "nodes_before": before}
        self._say("resize", text, data | {"world_size": ranks, "world_size_before": ranks_before})

    # ------------------------------------------------------------------ the handover

    def _handover_failed(self, version: VersionId | None, why: str) -> None:
        super()._handover_failed(version, why)
        if self._hard.ending:
            return
        tries, waited = len(self._final.handover.failed), self._final.handover.failing_ticks
        why = f"the newest snapshot could not be saved: {why}"
        if tries >= TRIES and self._can_keep_size():
            self._grows_from, self._wait_ticks = self._now + self._policy.timeout_ticks, 0
            self._say("warning", f"the job does not grow for now, because {why}", {})
        elif version is None and waited >= self._policy.timeout_ticks:
            self._end(EXIT_FAILED, f"the job can't be resized, because {why}")
        elif tries == TRIES:
            self._say("warning", f"the job can't be resized yet, because {why}", {})

    def _can_keep_size(self) -> bool:
        low, high = self._limits()
        return low <= self._nodes <= min(high, len(self._quarantine.admitted(self._staying())))

    def _enter(self, event: Event, reason: str) -> None:
        paused = self._phase is Phase.PAUSING and event in (Event.ENDED, Event.BROKEN)
        if paused and not (self._hard.ending or self._hard.incident):  # to grow, and nothing failed
            hard = end_on_purpose(self._hard, self._committed.newest)
            step = max(self._reached, self.counted_step)
            self._hard = begin_incident(hard, self._arrivals(), self._places, step)
            self._quarantine.check_all(self._roster.present())
        super()._enter(event, reason)
        if event is Event.COMPLETE:
            self._since.clear()
            self._change_size(growing=False)
        if self._phase is Phase.RUNNING and self._hard.size.proven != self._nodes:
            self._change_size(proven=self._nodes, proven_before=self._hard.size.proven)

    # ------------------------------------------------------------------ growing

    def _newcomers(self) -> list[int]:
        """The nodes that could be added, and would not keep the others waiting."""
        members = set(self.members)
        others = (r for r in self._staying() if r.node not in members)
        idle = [r for r in others if is_at_rest(r, 0) and not r.warming]
        admitted = self._quarantine.admitted(idle)
        size = self._size_for(min(self._limits()[1], self._nodes + len(admitted)))
        return admitted[: max(0, size - self._nodes)]

    def _arrivals(self) -> Trouble:
        joined = tuple((node, "joined the job") for node in self._newcomers())
        return Trouble(nodes=joined or ((self.members[0], "paused for a node that left again"),))

    def _watch_arrivals(self) -> None:
        """Once per tick: grow when the job can be filled, or the last call is over."""
        room = self._limits()[1] - self._nodes
        active = self._phase in (Phase.STARTING, Phase.RUNNING) and not self._hard.ending
        if not (room > 0 and active) or self._hard.size.growing or self._now < self._grows_from:
            return
        newcomers, states = self._newcomers(), {r.state for r in self.member_reports()}
        restoring = self._phase is Phase.STARTING and any(
            one.bytes_per_s for report in self.member_reports() for one in report.transfers
        )
        if not newcomers or NodeState.DONE in states or restoring:
            self._since.pop("arrival", None)
            return
        late = self._waited("arrival") >= self._policy.last_call_ticks
        if self._phase is Phase.RUNNING and (late or len(newcomers) == room):
            self._change_size(growing=True)
        elif late and NodeState.RUNNING not in states:  # a script may never report a step
            self._begin_swap(self._arrivals())

    def _running(self) -> None:
        super()._running()
        if self._phase is not Phase.RUNNING or not self._hard.size.growing:
            return
        if not self._all_done() or any(r.stopped_at >= 0 for r in self.member_reports()):
            self._enter(Event.RESIZE, "pausing at a step boundary to add nodes")

    def _pausing(self) -> None:
        # A script without a Session got SIGTERM, which it may ignore.
        terminated = self.counted_step >= 0 and not self._hard.ending
        if terminated and self._waited("exit") > self._clock.grace_ticks // 2:
            self._enter(Event.BROKEN, "the script did not exit on SIGTERM")
        else:
            super()._pausing()

    # ------------------------------------------------------------------ shrinking

    def _can_shrink(self) -> bool:
        usable = [r for r in self._staying() if not (r.unhealthy or self._quarantine.entry(r.node))]
        return len(usable) >= self._limits()[0] and self._hard.takes_snapshots

    def _can_drain(self) -> bool:
        return self._can_shrink() or super()._can_drain()

    def _needed(self, nodes: Iterable[int]) -> list[int]:
        """A job that can shrink saves in a handover anyway, so it need not stop for a member."""
        if self._can_shrink():
            return [node for node in nodes if node in self._donors()]
        return super()._needed(nodes)

    # ------------------------------------------------------------------ sizes that do not work

    def _trouble(self, *, started: bool) -> Trouble:
        """A usage error at a new size does not end the job: the state may not be reshardable.
        A failed resize does end it if there is no size to return to."""
        trouble = super()._trouble(started=started)
        if self._hard.size.proven not in (0, self._nodes):
            old, new = FailureKind.USAGE, FailureKind.RESIZE
        elif not self._hard.size.proven_before:
            old, new = FailureKind.RESIZE, FailureKind.USAGE
        else:
            return trouble
        failures = (replace(f, kind=new) if f.kind == old else f for f in trouble.failures)
        return replace(trouble, failures=tuple(failures))

    def _break(self, trouble: Trouble) -> None:
        self._pin_size(trouble)
        super()._break(trouble)

    def _judge(self) -> None:
        self._pin_size(self._trouble(started=False))
        super()._judge()

    def _pin_size(self, trouble: Trouble) -> None:
        """Return to the last size that worked, for the rest of the launch."""
        cause = next((f.cause for f in trouble.failures if f.kind == FailureKind.RESIZE), "")
        if not cause or self._hard.size.pinned:
            return
        if self._hard.size.proven == self._nodes:  # the damage has shown after the first step
            self._change_size(proven=self._hard.size.proven_before)
        self._change_size(proven_before=0, pinned=f"it can't run on {self._nodes} nodes: {cause}")
        self._hard = replace(self._hard, judged_epoch=self._hard.epoch, failures_in_row=0)
        size = self._hard.size
        self._quarantine.nodes_min = size.proven
        self._quarantine.check_all(self._roster.present())
        self._say("warning", f"the job stays at {size.proven} nodes, because {size.pinned}", {})


def _new_node_ranks(last: Sequence[int], admitted: Sequence[int], size: int) -> tuple[int, ...]:
    """The nodes that stay, in their order, and then the new ones."""
    there = set(admitted)
    return tuple(dict.fromkeys((*(node for node in last if node in there), *admitted)))[:size]
