"""Decides which nodes have broken hardware.  Such a node counts as lost.

The evidence is one of these:

* The node's ranks have failed, and one of its GPUs needs a reset.
* They have failed repeatedly with an error that only hardware causes.
* It fails the health command.
* The run remembers it as a bad host, and one of its GPUs needs a reset.

A script's own error is no evidence, nor is a fault that all hosts have.  Only nodes without running
ranks are judged.  ``placement.py`` then finds a spare, or ends the launch (``requeues.py``).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from ftrain.comms.protocol.error_classes import (
    SCRIPT_TYPES,
    error_type,
    is_device_fault,
    is_hardware_error,
    is_missing_gpu,
)
from ftrain.comms.protocol.messages import FailureKind, NodeReport, RankFailure
from ftrain.recovery.protocol.membership.blame import (
    NodeFault,
    faults_of,
    may_be_a_nodes_fault,
    symptom_of,
)
from ftrain.recovery.protocol.membership.decisions import GiveUp
from ftrain.recovery.protocol.membership.job_nodes import JobNodes
from ftrain.recovery.protocol.membership.journal import Journal
from ftrain.recovery.protocol.membership.records import EXIT_SAVED
from ftrain.recovery.protocol.membership.roster import Trouble
from ftrain.recovery.protocol.membership.transitions import Phase

_REPEATS_MIN = 2


class BrokenNodes:
    """Gives the quarantine the evidence against nodes, and holds the run's bad hosts back."""

    def __init__(self, journal: Journal, nodes: JobNodes) -> None:
        self.enabled = nodes.quarantine.policy.enabled
        self._journal = journal
        self._nodes = nodes
        # The reports of these nodes have a sign of trouble.  In most jobs there are none.
        self._flagged: set[int] = set()

    def hear(self, report: NodeReport) -> None:
        """Take a node's newest report."""
        if self.enabled and (report.bad_host or report.unhealthy or report.needs_reset):
            self._flagged.add(report.node)
        else:
            self._flagged.discard(report.node)

    # ------------------------------------------------------------------ after a failure

    def judge(self, trouble: Trouble) -> bool:
        """The ranks are gone.  Returns whether broken hardware explains their failure."""
        if not self.enabled:
            return False
        hard = self._journal.hard
        quarantine = self._nodes.quarantine
        # CUDA counts the GPUs once in a process, so one that goes missing first causes another
        # error.  If a wrong number ends ranks that have trained, the script has chosen it.
        if hard.epoch == hard.row_epoch == hard.script.trained_epoch:
            for failure in trouble.failures:
                if is_missing_gpu(failure.cause):
                    quarantine.blame_script(symptom_of(failure))
        quarantine.count_hardware_errors(self._hardware_errors(trouble), hard.epoch, hard.row_epoch)
        repeats = max(_REPEATS_MIN, quarantine.policy.failures_max)
        return self._find(trouble, self._suspects(trouble), repeats)

    def is_first_fault(self, trouble: Trouble) -> bool:
        """After :meth:`judge`: whether one more start would show if a node's GPU is broken."""
        errors = self._hardware_errors(trouble)
        if not self.enabled or len(errors) != 1:
            return False
        ((node, cause),) = errors.items()
        earlier = self._nodes.quarantine.state.blame.hardware_errors
        return is_device_fault(cause) and sum(one.node == node for one in earlier) == 1

    def instead_of(self, give_up: GiveUp, trouble: Trouble) -> GiveUp:
        """No restart is left.  Returns the end for broken hardware if that may be the cause."""
        if not self.enabled:
            return give_up
        nodes = self._nodes
        suspects = self._suspects(trouble)
        # A GPU that hangs or sends wrong data can make only the other nodes' ranks fail.
        has_own_error = any(fault.own_error for fault in faults_of(trouble, nodes.places))
        if may_be_a_nodes_fault(trouble) and not has_own_error:
            suspects = nodes.members
        self._find(trouble, suspects, _REPEATS_MIN)
        return self._end() or give_up

    def _find(self, trouble: Trouble, suspects: tuple[int, ...], repeats: int) -> bool:
        nodes = self._nodes
        hard = self._journal.hard
        blame = nodes.quarantine.state.blame
        # The suspects are stored, because their GPUs' readings may arrive later.
        self._journal.update(suspects=suspects)
        found = self._confirm_resets()
        in_this_row = {one.node for one in blame.hardware_errors if one.epoch >= hard.row_epoch}
        if self._are_all_hosts(in_this_row):
            return found
        counts = Counter(one.node for one in blame.hardware_errors)
        errors = self._hardware_errors(trouble)
        for report in nodes.roster.present(errors):
            if (count := counts[report.node]) >= repeats:
                evidence = f"its ranks failed {count} times, last with {errors[report.node]}"
                nodes.quarantine.mark_broken(report, evidence, by_errors=True)
                found = True
        return found

    def _confirm_resets(self) -> bool:
        nodes = self._nodes
        members = nodes.roster.present(nodes.members)
        need_reset = {report.node for report in members if report.needs_reset}
        if self._are_all_hosts(need_reset):
            return False
        confirmed = need_reset & {*self._journal.hard.suspects, *nodes.quarantine.stuck}
        for report in nodes.roster.present(sorted(confirmed)):
            nodes.quarantine.mark_broken(report, report.needs_reset)
        return bool(confirmed)

    def _are_all_hosts(self, affected: set[int]) -> bool:
        members = self._nodes.members
        return len(members) > 1 and affected.issuperset(members)

    def _suspects(self, trouble: Trouble) -> tuple[int, ...]:
        """The nodes whose ranks have failed by themselves, and not because of the script."""
        if any(failure.transient for failure in trouble.failures):
            return ()
        faults = faults_of(trouble, self._nodes.places)
        symptoms = Counter(fault.symptom for fault in faults)
        return tuple(f.node for f in faults if not self._is_scripts(f, symptoms[f.symptom]))

    def _is_scripts(self, fault: NodeFault, nodes_with_it: int) -> bool:
        if not fault.own_error:
            return False
        blame = self._nodes.quarantine.state.blame
        has_followed_the_rank = blame.is_scripts(fault, self._journal.hard.row_epoch)
        return nodes_with_it > 1 or has_followed_the_rank or error_type(fault.cause) in SCRIPT_TYPES

    def _hardware_errors(self, trouble: Trouble) -> dict[int, str]:
        """The first such error of each node."""
        errors: dict[int, str] = {}
        for failure in trouble.located(self._nodes.places).failures:
            if failure.node >= 0 and self._is_of_the_hardware(failure):
                errors.setdefault(failure.node, failure.cause)
        return errors

    def _is_of_the_hardware(self, failure: RankFailure) -> bool:
        if failure.kind != FailureKind.CUDA:
            return False
        of_the_script = dict(self._nodes.quarantine.state.blame.script_symptoms)
        if is_missing_gpu(failure.cause) and symptom_of(failure) in of_the_script:
            return False
        # A wrong image or command line also gives errors such as "No CUDA GPUs are available".
        # They point at the hardware only if the same set-up has trained, here or on other hosts.
        hard = self._journal.hard
        trained_here = hard.script.trained_epoch > 0
        trained_before = hard.durable is not None or hard.trained_without_session
        has_worked = trained_here or (trained_before and self._nodes.size > 1)
        return is_device_fault(failure.cause) or (has_worked and is_hardware_error(failure.cause))

    # ------------------------------------------------------------------ at any time

    def watch(self, phase: Phase) -> GiveUp | None:
        """Act on the reports of nodes without ranks.  A late reading can change a job's end."""
        if not self._flagged or phase in (Phase.RECOVERING, Phase.FINISHED):
            return None
        nodes = self._nodes
        hard = self._journal.hard
        is_between_generations = phase is Phase.GATHERING
        idle = self._flagged if is_between_generations else self._flagged - {*nodes.members}
        reports = nodes.roster.present(sorted(idle))
        self._check_bad_hosts(reports)
        self._check_health(reports)
        has_given_up = hard.giving_up and hard.suspects and not hard.ends_on_hardware
        is_confirmed = (is_between_generations or has_given_up) and self._confirm_resets()
        return self._end() if is_confirmed and has_given_up else None

    def _check_bad_hosts(self, reports: Sequence[NodeReport]) -> None:
        quarantine = self._nodes.quarantine
        for report in reports:
            if report.bad_host and report.needs_reset:
                quarantine.mark_broken(report, report.needs_reset)
            elif report.bad_host:
                quarantine.hold_back(report)

    def _check_health(self, reports: Sequence[NodeReport]) -> None:
        """A failed health command is evidence only if the command is known to be able to pass."""
        nodes = self._nodes
        failed = [report for report in reports if nodes.quarantine.failed_check(report)]
        if not failed:
            return
        if nodes.roster.nodes == 1:
            can_pass = self._journal.hard.formations > 0 or bool(failed[0].bad_host)
        else:
            can_pass = any(map(nodes.quarantine.passed_check, nodes.roster.present()))
        if can_pass:
            for report in failed:
                nodes.quarantine.mark_broken(report, report.unhealthy)

    def _end(self) -> GiveUp | None:
        nodes = self._nodes
        broken = [entry for entry in nodes.broken() if entry.node in nodes.members]
        return GiveUp(EXIT_SAVED, nodes.describe_broken(broken)) if broken else None
