"""Decides which nodes the next generation gets, and how long the job waits for missing ones."""

from __future__ import annotations

import math
from collections.abc import Collection

from ftrain.recovery.protocol.membership.decisions import AskStop, Decision, GiveUp, Stay
from ftrain.recovery.protocol.membership.effects import Form
from ftrain.recovery.protocol.membership.job_nodes import JobNodes
from ftrain.recovery.protocol.membership.journal import Journal
from ftrain.recovery.protocol.membership.node_ranks import describe_changes, vacant_node_ranks
from ftrain.recovery.protocol.membership.parking import InPlace
from ftrain.recovery.protocol.membership.records import EXIT_FAILED
from ftrain.recovery.protocol.membership.roster import name_some, places_of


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
        admitted = nodes.quarantine.admitted(present)
        expected = [*nodes.roster.unheard(), *nodes.quarantine.checking(present)]
        missing = vacant_node_ranks(hard.seats, nodes.size, admitted, expected)
        self.vacancies = 0 if expected else len(missing)
        return missing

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
        last = self._journal.hard.seats
        admitted = nodes.roster.reports(nodes.admitted())
        members = self._in_place.assign(last, nodes.size, admitted)
        donors = [report.node for report in admitted if nodes.may_donate(report)]
        members = self._in_place.with_warm_spares(members, admitted, donors)
        if changes := describe_changes(last, members):
            why = "" if last else ": the job starts with the nodes that are ready"
            self._journal.say("info", changes + why, {"epoch": generation})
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
        decisions: list[Decision] = []
        if hard.formations and 0 < policy.replace_ticks < self._vacant_ticks:
            cause = "a lost node was not replaced within launch.replace_timeout_s"
            decisions.append(AskStop(cause))
        if give_up := self._recall():
            decisions.append(give_up)
        return decisions

    def _recall(self) -> GiveUp | None:
        """Fill the vacancies from quarantine.  Give up if a member there can't run ranks at all."""
        nodes = self._nodes
        quarantine = nodes.quarantine
        generation = self._journal.hard.epoch
        timed_out = self._vacant_ticks >= quarantine.policy.spare_ticks
        # A lost node's agent is usually back within a lease, and is the better choice.
        if not (timed_out or self._vacant_ticks % nodes.roster.lease_ticks == 0):
            return None
        present = nodes.staying()
        if quarantine.recall(self.vacancies, present, generation) or not timed_out:
            return None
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
        if any(quarantine.entry(report.node) for report in nodes.roster.present(missing)):
            limits.append((policy.spare_ticks, "detection.spare_timeout_s"))
        ticks, key = min(limits, default=(math.inf, ""))
        return ticks - self._vacant_ticks, key
