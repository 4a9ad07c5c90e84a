"""Changes the number of nodes as the job's :class:`SizePolicy` chooses.

The size changes only between generations, and only through a checkpoint:

1. No rank is alive.  Unless one has failed, they first paused and saved at a step boundary.
2. The nodes that are present write the newest snapshot that they can complete, lost nodes' parts
   included (``handover.py``).
3. The next generation is granted with the new node ranks.  The same persisted state says that all
   older snapshots are of another size.  They are ignored from then on, so the ranks restore the
   checkpoint, which reshards.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from ftrain.comms.protocol.messages import Formation, NodeState, VersionId
from ftrain.recovery.protocol.membership.decisions import Decision, End, Enter, Grant, Restart, Stay
from ftrain.recovery.protocol.membership.handover import TRIES
from ftrain.recovery.protocol.membership.job_nodes import JobNodes
from ftrain.recovery.protocol.membership.journal import Journal
from ftrain.recovery.protocol.membership.parking import InPlace
from ftrain.recovery.protocol.membership.records import (
    EXIT_FAILED,
    EXIT_SAVED,
    begin_incident,
    end_on_purpose,
)
from ftrain.recovery.protocol.membership.roster import Trouble, is_at_rest, name_some
from ftrain.recovery.protocol.membership.rules.handovers import Handovers
from ftrain.recovery.protocol.membership.rules.placement import Placement
from ftrain.recovery.protocol.membership.sizing import (
    AwaitFirstNodes,
    KeepSize,
    LastCall,
    Resize,
    SizePolicy,
    Supply,
    TooFew,
)
from ftrain.recovery.protocol.membership.step_down import after_resize
from ftrain.recovery.protocol.membership.transitions import Event, Phase


class Resizing:
    """Tells ``policy`` which nodes there are, and saves the state before it follows a choice.

    Without a policy, the job's size is fixed, and no method does anything.
    """

    def __init__(
        self,
        journal: Journal,
        nodes: JobNodes,
        handovers: Handovers,
        placement: Placement,
        in_place: InPlace,
        policy: SizePolicy | None,
    ) -> None:
        self._journal = journal
        self._nodes = nodes
        self._handovers = handovers
        self._placement = placement
        self._in_place = in_place
        self._policy = policy
        # This is the time since a script without a Session loop was told to exit, or else None.
        self._exit_ticks: int | None = None
        if policy is not None:
            nodes.quarantine.nodes_min, _ = policy.limits(journal.hard.size)
            handovers.allow_resizes(policy.timeout_ticks)

    def entered(self, before: Phase, event: Event) -> None:
        """``event`` has ended the phase ``before``."""
        if self._policy is None:
            return
        hard = self._journal.hard
        paused = before is Phase.PAUSING and event in (Event.ENDED, Event.BROKEN)
        # A pause that ends without a stop, a swap or a failure was one to add nodes.
        if paused and not (hard.ending or hard.incident):
            nodes = self._nodes
            hard = end_on_purpose(hard, nodes.committed.newest)
            arrivals = _arrivals(self._newcomers(self._policy), nodes.members)
            self._journal.hard = begin_incident(hard, arrivals, nodes.places, nodes.furthest_step)
            nodes.quarantine.check_all(nodes.roster.present())
        if event is Event.COMPLETE:
            self._policy.granted()
            self._exit_ticks = None
            self._journal.update_size(growing=False)

    # ------------------------------------------------------------------ while the ranks run

    def tick(self, phase: Phase) -> Restart | Enter | None:
        """Look for nodes to add.  A Session before its first step restarts without a pause."""
        policy = self._policy
        if policy is None:
            return None
        policy.tick()
        if self._exit_ticks is not None:
            self._exit_ticks += 1
        nodes = self._nodes
        hard = self._journal.hard
        active = phase in (Phase.STARTING, Phase.RUNNING) and not hard.ending
        if not active or hard.size.growing or not policy.may_grow(hard.size, nodes.size):
            return None
        reports = nodes.member_reports()
        trains = phase is Phase.RUNNING
        restoring = not trains and any(one.bytes_per_s for r in reports for one in r.transfers)
        newcomers = [] if restoring or nodes.any_done() else self._newcomers(policy)
        if not policy.is_growth_due(hard.size, nodes.size, len(newcomers), trains=trains):
            return None
        if trains:
            self._journal.update_size(growing=True)
            return None
        # A script may never report a step, so the job does not wait for the first one.
        if any(report.state is NodeState.RUNNING for report in reports):
            return None
        if not nodes.runs_without_session:
            return Restart(_arrivals(newcomers, nodes.members))
        # It may be training all the same, and save on SIGTERM.
        self._journal.update_size(growing=True)
        return self.pause_to_grow()

    def pause_to_grow(self) -> Enter | None:
        """Pause the running ranks if nodes are to be added."""
        if self._journal.hard.size.growing:
            return Enter(Event.RESIZE, "pausing at a step boundary to add nodes")
        return None

    def check_exit(self, ticks_max: int) -> Enter | None:
        """In a pause, a script without a Session loop gets SIGTERM, which it may ignore."""
        if self._policy is None or self._nodes.counted_step < 0 or self._journal.hard.ending:
            return None
        if self._exit_ticks is None:
            self._exit_ticks = 0
        if self._exit_ticks > ticks_max:
            return Enter(Event.BROKEN, "the script did not exit on SIGTERM")
        return None

    def _newcomers(self, policy: SizePolicy) -> list[int]:
        """The nodes that could be added, and would not keep the others waiting."""
        nodes = self._nodes
        members = set(nodes.members)
        others = (report for report in nodes.staying() if report.node not in members)
        idle = [report for report in others if is_at_rest(report, 0) and not report.warming]
        admitted = nodes.quarantine.admitted(idle)
        size = policy.size_for(self._journal.hard.size, nodes.size + len(admitted))
        return admitted[: max(0, size - nodes.size)]

    # ------------------------------------------------------------------ between two generations

    def gather(self) -> list[Decision]:
        """Go on with as many nodes as the policy chooses.  No decision: the size stays."""
        if self._policy is None or self._journal.hard.ending:
            return []
        roster = self._nodes.roster
        self._handovers.forget_finish()
        supply = self._supply()
        choice = self._policy.choose(self._journal.hard.size, supply)
        if isinstance(choice, KeepSize):
            self._handovers.cancel_retry()
            return []
        self._in_place.cancel("the number of nodes may change")
        self._placement.vacancies = 0
        match choice:
            case TooFew():
                return self._wait_for_minimum(choice, supply)
            case LastCall():
                return [self._last_call(choice, supply)]
            case AwaitFirstNodes():
                what = "the first nodes, so that the last ones are the spares"
                ticks = roster.return_ticks(supply.unheard)
                return [Stay.for_nodes(what, ticks, "detection.node_lease_s")]
            case Resize():
                return [self._handovers.save() or self._resize(choice.size)]

    def handover_failed(self, version: VersionId | None, why: str) -> End | None:
        """Keep the size if the job only wanted to grow.  Otherwise it has to keep trying."""
        policy = self._policy
        if policy is None or self._journal.hard.ending:
            return None
        failures = self._handovers.failures
        why = f"the newest snapshot could not be saved: {why}"
        low, high = policy.limits(self._journal.hard.size)
        can_keep_size = low <= self._nodes.size <= min(high, len(self._nodes.admitted()))
        if failures >= TRIES and can_keep_size:
            policy.postpone_growth()
            self._handovers.cancel_retry()
            self._journal.say("warning", f"the job does not grow for now, because {why}", {})
        elif version is None and self._handovers.failing_ticks >= policy.timeout_ticks:
            return End(EXIT_FAILED, f"the job can't be resized, because {why}")
        elif failures == TRIES:
            self._journal.say("warning", f"the job can't be resized yet, because {why}", {})
        return None

    def announce(self, formation: Formation) -> None:
        """Tell the user if a planned generation has another size than the last one."""
        sizes = self._journal.hard.size
        size = self._nodes.size
        if self._policy is None or size == sizes.formed:
            return
        ranks = formation.world_size
        ranks_before = ranks // size * sizes.formed
        if sizes.formed:
            text = (
                f"ftrain: resized from {sizes.formed} to {size} nodes: the world size is {ranks} "
                f"instead of {ranks_before}"
            )
            if self._policy.keeps_batch:
                text += ", and gradient accumulation keeps the global batch size"
        else:
            low, high = self._policy.limits(sizes)
            text = f"ftrain: starting with {size} nodes ({low} to {high}), world size {ranks}"
        data: dict[str, object] = {
            "epoch": formation.epoch,
            "step": formation.restore.version.step if formation.restore.version else 0,
            "nodes": size,
            "nodes_before": sizes.formed,
            "world_size": ranks,
            "world_size_before": ranks_before,
        }
        self._journal.say("resize", text, data)
        self._journal.update_size(formed=size)

    def _supply(self) -> Supply:
        nodes = self._nodes
        hard = self._journal.hard
        present = nodes.staying()
        nodes.quarantine.review(present, hard.epoch)
        return Supply(
            last_size=len(hard.seats),
            admitted=len(nodes.quarantine.admitted(present)),
            checking=bool(nodes.quarantine.checking(present)),
            unheard=nodes.roster.unheard(),
            member_lost=any(map(nodes.roster.absence, hard.seats)),
        )

    def _wait_for_minimum(self, few: TooFew, supply: Supply) -> list[Decision]:
        hard = self._journal.hard
        if supply.is_certain:
            self._placement.vacancies = few.needed - few.size
        there = self._describe_nodes(few.size)
        what = f"at least {few.needed} nodes: {there}"
        wait = Stay.for_nodes(what, few.left_ticks, "launch.join_timeout_s")
        saves = few.save or self._placement.unreplaced_broken()
        if saves and (handover := self._handovers.save()):
            return [wait, handover]
        if not few.save or few.left_ticks > 0:
            return [wait]
        if end := self._placement.end_on_hardware():
            return [wait, end]
        why = (
            f"the job needs {few.needed} nodes, and no more came within launch.join_timeout_s: "
            f"{there}"
        )
        if hard.size.pinned:
            why += f" ({hard.size.pinned})"
        if hard.formations and hard.durable is not None:
            return [wait, End(EXIT_SAVED, f"{why}; step {hard.durable.step} is saved")]
        return [wait, End(EXIT_FAILED, f"{why}; no snapshot is saved")]

    def _last_call(self, call: LastCall, supply: Supply) -> Stay:
        what = f"up to {call.wanted} nodes: {self._describe_nodes(call.size)}"
        if call.left_ticks is not None:
            return Stay.for_nodes(what, call.left_ticks, "launch.last_call_s")
        if supply.checking:
            ticks = self._nodes.quarantine.policy.health_ticks
            return Stay.for_nodes(what, ticks, "detection.health_timeout_s")
        ticks = self._nodes.roster.return_ticks(supply.unheard)
        return Stay.for_nodes(what, ticks, "detection.node_lease_s")

    def _describe_nodes(self, size: int) -> str:
        nodes = self._nodes
        admitted = set(nodes.admitted())
        missing = [nodes.why_missing(n) for n in self._journal.hard.seats if n not in admitted]
        return name_some([f"{size} {'is' if size == 1 else 'are'} there", *missing], "; ")

    def _resize(self, size: int) -> Grant:
        """The state is checkpointed: record the new members, and forget the older snapshots."""
        nodes = self._nodes
        hard = self._journal.hard
        members = _new_members(hard.seats, nodes.admitted(), size)
        self._journal.hard = replace(after_resize(hard), seats=members)
        self._journal.update_size(first_epoch=nodes.next_generation())
        nodes.roster.amend(nodes.of_this_size)
        return Grant()


def _new_members(last: Sequence[int], admitted: Sequence[int], size: int) -> tuple[int, ...]:
    """The nodes that stay, in their order, and then the new ones."""
    there = set(admitted)
    return tuple(dict.fromkeys((*(node for node in last if node in there), *admitted)))[:size]


def _arrivals(newcomers: Sequence[int], members: Sequence[int]) -> Trouble:
    """The cause of a restart that adds nodes."""
    joined = tuple((node, "joined the job") for node in newcomers)
    return Trouble(nodes=joined or ((members[0], "paused for a node that left again"),))
