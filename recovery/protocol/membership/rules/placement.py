"""Decides which nodes the next generation gets, and how long the job waits for missing ones."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence

from ftrain.comms.protocol.messages import NodeReport
from ftrain.recovery.protocol.membership.decisions import AskStop, Decision, GiveUp, Stay
from ftrain.recovery.protocol.membership.effects import Form
from ftrain.recovery.protocol.membership.job_nodes import JobNodes
from ftrain.recovery.protocol.membership.journal import Journal
from ftrain.recovery.protocol.membership.node_ranks import (
    describe_changes,
    describe_rack_changes,
    node_ranks_of_survivors,
    vacant_node_ranks,
)
from ftrain.recovery.protocol.membership.parking import InPlace
from ftrain.recovery.protocol.membership.quarantine import Quarantined
from ftrain.recovery.protocol.membership.records import EXIT_FAILED, EXIT_SAVED
from ftrain.recovery.protocol.membership.roster import is_at_rest, name_some, places_of


class Placement:
    """Gives each node rank a node.  A **vacancy** is a node rank for which no node is in sight."""

    def __init__(self, journal: Journal, nodes: JobNodes, in_place: InPlace) -> None:
        # Whoever gathers the nodes sets this, and a change of the phase resets it.
        self.vacancies = 0
        self._journal = journal
        self._nodes = nodes
        self._in_place = in_place
        self._vacant_ticks = 0

    def find_missing(self) -> tuple[int, ...]:
        """The last members whose node ranks nobody can take now.  This counts the vacancies too."""
        nodes = self._nodes
        hard = self._journal.hard
        present = nodes.staying()
        nodes.quarantine.review(present, hard.epoch)
        missing = self._count_vacancies(present)
        if not self._is_waiting_useless():
            return missing
        nodes.quarantine.recall(self.vacancies, present, hard.epoch)
        return self._count_vacancies(present)

    def _count_vacancies(self, present: Sequence[NodeReport]) -> tuple[int, ...]:
        nodes = self._nodes
        admitted = nodes.quarantine.admitted(present)
        expected = [*nodes.roster.unheard(), *nodes.quarantine.checking(present)]
        missing = vacant_node_ranks(self._journal.hard.seats, nodes.size, admitted, expected)
        self.vacancies = 0 if expected else len(missing)
        return missing

    def unheard_survivors(self) -> tuple[int, ...]:
        """The nodes to wait for if this launch has replaced node 0 of a job whose others live on.

        The launch does not know which spares have had ranks, so any may hold the newest snapshot.
        """
        roster = self._nodes.roster
        is_inherited = not self._journal.hard.formations and any(r.epoch for r in roster.present())
        return roster.unheard() if is_inherited else ()

    def wait_for(self, missing: Collection[int]) -> Stay:
        """Wait for the ``missing`` nodes, or for spares."""
        size = self._nodes.size
        count = f"{size} nodes" if size > 1 else f"{size} node"
        if len(missing) < size:
            count = f"{len(missing)} of {count}"
        reasons = name_some([self._nodes.why_missing(node) for node in missing], "; ")
        return Stay.for_nodes(f"{count}: {reasons}", *self._timeout(missing))

    def choose(self, generation: int) -> tuple[int, ...]:
        """The members of a new generation, in rank order.  Changes are announced."""
        nodes = self._nodes
        admitted = nodes.roster.reports(nodes.admitted())
        last = self._journal.hard.seats or node_ranks_of_survivors(admitted, nodes.size)
        racks = nodes.racks()
        members = self._in_place.assign(last, nodes.size, admitted, racks)
        donors = [report.node for report in admitted if nodes.may_donate(report)]
        members = self._in_place.with_warm_spares(members, admitted, donors)
        if changes := describe_changes(last, members):
            why = "" if last else ": the job starts with the nodes that are ready"
            self._journal.say("info", changes + why, {"epoch": generation})
        if moved := describe_rack_changes(last, dict(self._journal.hard.racks), members, racks):
            text = (
                f"{name_some(moved, '; ')}: collectives that have stayed within one rack, as for "
                "tensor or expert parallelism, may now be much slower. Give each rack a spare"
            )
            self._journal.say("warning", text, {"epoch": generation})
        return members

    def request_plan(self) -> Form:
        """Ask for the plan of the generation that was just granted.  Other nodes may donate."""
        nodes = self._nodes
        hard = self._journal.hard
        present = nodes.with_useful_snapshots(nodes.roster.present())
        members = set(nodes.members)
        donors = places_of(r for r in present if r.node not in members and nodes.may_donate(r))
        reached = nodes.reached_step
        form = Form(hard.epoch, nodes.places, present, hard.restarts, reached, donors, hard.replay)
        return self._in_place.offer(form, recovery=hard.incident is not None)

    def tick(self) -> list[Decision]:
        """Review the quarantine.  If a vacancy lasts, recall nodes from it, or end the job."""
        nodes = self._nodes
        hard = self._journal.hard
        policy = nodes.quarantine.policy
        nodes.quarantine.review(nodes.staying(), hard.epoch)
        if hard.ending or not self.vacancies:
            self._vacant_ticks = 0
            return []
        self._vacant_ticks += 1
        if hard.formations and 0 < policy.replace_ticks < self._vacant_ticks:
            cause = "a lost node was not replaced within launch.replace_timeout_s"
            return [self.end_on_hardware() or AskStop(cause)]
        timed_out = self._vacant_ticks >= policy.spare_ticks
        # A lost node's agent is usually back within a lease, and is the better choice.
        has_waited_a_lease = self._vacant_ticks % nodes.roster.lease_ticks == 0
        is_due = has_waited_a_lease and not self._awaits_first_hosts()
        if not (timed_out or is_due or self._is_waiting_useless()):
            return []
        give_up = self._recall(timed_out=timed_out)
        return [give_up] if give_up else []

    def without_waiting(self) -> GiveUp | None:
        """The end of a job that can't recall enough nodes, if no other node can come."""
        return self.end_on_hardware() if self._is_waiting_useless() else None

    def end_on_hardware(self) -> GiveUp | None:
        """The end of a job that has waited for nodes in vain, if broken ones are the cause."""
        if not (broken := self.unreplaced_broken()):
            return None
        return GiveUp(EXIT_SAVED, f"{self._nodes.describe_broken(broken)}, and no spare is left")

    def unreplaced_broken(self) -> list[Quarantined]:
        """The broken nodes that have had ranks, or should get them, in a job with vacancies."""
        nodes = self._nodes
        broken = nodes.broken() if self.vacancies else []
        has_begun = self._journal.hard.formations > 0
        return [e for e in broken if e.node in nodes.members or (has_begun and not e.cannot_run)]

    def _is_waiting_useless(self) -> bool:
        """Whether bad hosts cause the vacancies, and no absent or recovering node can fill them."""
        nodes = self._nodes
        entries = nodes.quarantine.state.nodes
        if not (self.vacancies and any(e.evidence or e.is_remembered for e in entries)):
            return False
        present = {report.node: report for report in nodes.roster.present()}
        if len(present) < nodes.roster.nodes:
            return False
        return not any(self._may_recover(entry, present[entry.node]) for entry in entries)

    def _may_recover(self, entry: Quarantined, report: NodeReport) -> bool:
        """Whether the node could be recalled once its ranks have stopped and its check passes."""
        if entry.is_broken(report):
            return bool(report.unhealthy)
        has_stopped = is_at_rest(report, self._journal.hard.epoch)
        return not (has_stopped and self._nodes.quarantine.passed_check(report))

    def _awaits_first_hosts(self) -> bool:
        """Whether a bad host would only be used because another one is slow to join."""
        nodes = self._nodes
        has_bad_host = any(entry.is_remembered for entry in nodes.quarantine.state.nodes)
        is_first_start = not self._journal.hard.formations
        return has_bad_host and is_first_start and bool(nodes.roster.unheard(for_ever=True))

    def _recall(self, *, timed_out: bool) -> GiveUp | None:
        """Fill the vacancies from quarantine.  Give up if a member there can't run ranks at all."""
        nodes = self._nodes
        quarantine = nodes.quarantine
        generation = self._journal.hard.epoch
        present = nodes.staying()
        if quarantine.recall(self.vacancies, present, generation):
            return None
        if not timed_out:
            return self.without_waiting()
        if end := self.end_on_hardware():
            return end
        able = {entry.node for entry in quarantine.reserves(present, generation)}
        held = [r.node for r in nodes.roster.present(nodes.members) if quarantine.entry(r.node)]
        if unable := [node for node in held if node not in able]:
            why = "; ".join(map(nodes.why_missing, unable))
            return GiveUp(EXIT_FAILED, f"{why}, and no spare came in time")
        return None

    def _timeout(self, missing: Collection[int]) -> tuple[float, str]:
        """The ticks until :meth:`tick` ends the wait for these nodes, and the setting."""
        nodes = self._nodes
        quarantine = nodes.quarantine
        policy = quarantine.policy
        if {*missing} <= {*quarantine.checking(nodes.staying())}:
            return policy.health_ticks, "detection.health_timeout_s"
        limits: list[tuple[float, str]] = []
        if self._journal.hard.formations:
            limits.append((policy.replace_ticks or math.inf, "launch.replace_timeout_s"))
        is_held = any(quarantine.entry(report.node) for report in nodes.roster.present(missing))
        if is_held or self.unreplaced_broken():
            limits.append((policy.spare_ticks, "detection.spare_timeout_s"))
        ticks, key = min(limits, default=(math.inf, ""))
        return ticks - self._vacant_ticks, key
