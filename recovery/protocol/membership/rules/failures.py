"""Decides whether a failure restarts the ranks, replaces a node, or ends the job.

A failure is looked at twice.  :meth:`Failures.count` sees its first report, and ends the job only
if nothing could excuse it.  :meth:`Failures.judge` sees all of it, once the ranks are gone.

Failures are consecutive if they recur at one step, or before a new snapshot is committed.  More
than ``max_restarts`` of them end the job, as does an error that no restart can fix.  Errors that
can pass are left to ``outages.py``, and count against no node until that has waited in vain.
"""

from __future__ import annotations

from dataclasses import replace

from ftrain.comms.protocol.messages import MemoryLevel
from ftrain.recovery.protocol.membership import records, saving, step_down
from ftrain.recovery.protocol.membership.blame import faults_of, lost_a_peer, network_faults
from ftrain.recovery.protocol.membership.decisions import Enter, GiveUp
from ftrain.recovery.protocol.membership.job_nodes import JobNodes
from ftrain.recovery.protocol.membership.journal import Journal
from ftrain.recovery.protocol.membership.records import EXIT_FAILED
from ftrain.recovery.protocol.membership.roster import Trouble
from ftrain.recovery.protocol.membership.rules.broken_nodes import BrokenNodes
from ftrain.recovery.protocol.membership.rules.links import Links
from ftrain.recovery.protocol.membership.rules.outages import Outages
from ftrain.recovery.protocol.membership.rules.replays import AFTER_EVERY_STEP, Replays
from ftrain.recovery.protocol.membership.rules.resets import Resets
from ftrain.recovery.protocol.membership.transitions import Event, Phase


class Failures:
    """Counts failures, keeps their incident, and finds the node that is to blame.

    ``replaceable``: the job has spares or can shrink, so it is of use to blame a node.
    """

    def __init__(
        self,
        journal: Journal,
        nodes: JobNodes,
        replays: Replays,
        resets: Resets,
        broken: BrokenNodes,
        links: Links,
        outages: Outages,
        max_restarts: int,
        replaceable: bool,
    ) -> None:
        self._journal = journal
        self._nodes = nodes
        self._replays = replays
        self._resets = resets
        self._broken = broken
        self._links = links
        self._outages = outages
        self._max_restarts = max_restarts
        self._blames_nodes = replaceable and nodes.quarantine.policy.failures_max > 0

    @property
    def _too_many(self) -> bool:
        return self._journal.hard.counted_failures > self._max_restarts

    # ------------------------------------------------------------------ the first report

    def count(self, phase: Phase, trouble: Trouble) -> Enter | GiveUp | None:
        """Record what has broken the generation.  None: it is a failure to recover from."""
        journal = self._journal
        nodes = self._nodes
        journal.hard, why = records.grant_new_start(journal.hard, nodes.committed.newest, trouble)
        if why:
            journal.say("info", f"ftrain: {why}")
            return Enter(Event.BROKEN, why)
        if not self._replays.hear(trouble):
            self._count_unless_cut_off(phase, trouble)
        hard = records.begin_incident(journal.hard, trouble, nodes.places, nodes.furthest_step)
        journal.hard = hard
        cause = trouble.describe(nodes.places)
        if hard.ending:
            return Enter(Event.BROKEN, hard.giving_up or cause)
        if mistakes := trouble.mistakes():
            return GiveUp(mistakes.exit_code, mistakes.describe(nodes.places), Event.BROKEN)
        if self._too_many and not self._may_be_excused(trouble):
            return GiveUp(EXIT_FAILED, records.give_up_reason(cause, hard), Event.BROKEN)
        return None

    def count_obstacle(self, obstacle: str) -> Enter | GiveUp:
        """A generation could not be planned, which counts like a failure of its ranks."""
        journal = self._journal
        nodes = self._nodes
        why = f"no new generation can begin: {obstacle}"
        newest = nodes.committed.newest
        journal.hard = records.count_failure(journal.hard, newest, nodes.reached_step, why)
        if self._too_many:
            return GiveUp(EXIT_FAILED, why, Event.NOT_FORMED)
        return Enter(Event.NOT_FORMED, why)

    def _count_unless_cut_off(self, phase: Phase, trouble: Trouble) -> None:
        journal = self._journal
        nodes = self._nodes
        newest = nodes.committed.newest
        # A start that fails across a suspect link is no fault of a node or of the script.
        if phase is Phase.STARTING and self._links.suspect():
            journal.hard = records.end_on_purpose(journal.hard, newest)
            nodes.quarantine.check_all(nodes.roster.present())
            return
        hard = records.with_new_count(journal.hard, nodes.member_reports())
        reached = nodes.reached_step
        journal.hard = records.count_trouble(hard, newest, reached, trouble, nodes.counted_step)

    def _may_be_excused(self, trouble: Trouble) -> bool:
        """Whether :meth:`judge` may yet find a cause that other nodes, time or settings remove."""
        if self._broken.enabled or self._outages.ongoing or self._outages.explains(trouble):
            return True
        if self._blames_nodes or self._journal.hard.own_checkpoint is not None:
            return True
        return any(report.memory.may_give_way for report in self._nodes.member_reports())

    # ------------------------------------------------------------------ while the ranks stop

    def hear_more(self, trouble: Trouble) -> GiveUp | None:
        """Add later reports to the open incident, since the first one seldom names the cause."""
        journal = self._journal
        places = self._nodes.places
        if losses := trouble.losses():
            reached = self._nodes.reached_step
            journal.hard = records.begin_incident(journal.hard, losses, places, reached)
        self._replays.hear(trouble)
        mistakes = trouble.mistakes()
        if mistakes and not journal.hard.ending:
            return GiveUp(mistakes.exit_code, mistakes.describe(places))
        return None

    # ------------------------------------------------------------------ once the ranks are gone

    def judge(self, trouble: Trouble) -> GiveUp | None:
        """Every failure of the generation is known: replace the node to blame, or give up."""
        hard = self._journal.hard
        if hard.judged_epoch == hard.epoch or hard.ending:
            return None
        give_up = self._judge(trouble)
        return give_up and self._broken.instead_of(give_up, trouble)

    def _judge(self, trouble: Trouble) -> GiveUp | None:
        if self._replays.hear(trouble):
            return self._replays.judge()
        if give_up := self._replays.watch():
            return give_up
        excused = self._excuse(trouble)
        self._learn_from(trouble)
        self._nodes.quarantine.check_all(self._nodes.staying())
        if self._outages.explains(trouble):
            give_up = self._outages.judge(trouble)
            return None if give_up and self._try_spare(trouble) else give_up
        return self._blame(trouble, excused=excused)

    def _try_spare(self, trouble: Trouble) -> bool:
        """An error that has outlasted the wait on one node may be that node's, like a bad mount."""
        nodes = self._nodes
        hard = self._journal.hard
        faults = faults_of(trouble, nodes.places)
        has_just_ended = hard.outage.restart == hard.outage.restarts_max + 1 > 1
        if not (self._blames_nodes and has_just_ended and len(faults) == 1 and nodes.spares()):
            return False
        step = self._last_failed_step()
        return nodes.quarantine.swap_failing(
            faults[0], hard.epoch, nodes.staying(), nodes.members, last_chance=True, step=step
        )

    def _last_failed_step(self) -> int:
        # Ranks may be a boundary apart, so the failed one may be in the step after the reported.
        return max(self._journal.hard.failed_at, self._nodes.furthest_step) + 1

    def _excuse(self, trouble: Trouble) -> bool:
        """Uncount a failure that the snapshots' memory, or a damaged checkpoint, has caused."""
        journal = self._journal
        journal.hard, excused = step_down.judge(journal.hard)
        if not excused:
            journal.hard, excused = records.judge_own_checkpoint(journal.hard, trouble)
        return excused

    def _learn_from(self, trouble: Trouble) -> None:
        """Record what the next generation has to do without: certain donors, or snapshots."""
        journal = self._journal
        hard = journal.hard
        # A donor counts as unreachable only for one row of failures.
        unreachable = hard.unreachable if hard.row_epoch < hard.epoch else ()
        if hard.formation is not None and any(map(lost_a_peer, trouble.failures)):
            unreachable += tuple(donor.smp_address for donor in hard.formation.donors)
        journal.update(judged_epoch=hard.epoch, unreachable=unreachable)
        if warning := saving.no_snapshots_warning(trouble.failures):
            journal.hard = step_down.lowered(journal.hard, MemoryLevel.CHECKPOINTS)
            journal.say("warning", warning)

    def _blame(self, trouble: Trouble, *, excused: bool) -> GiveUp | None:
        nodes = self._nodes
        quarantine = nodes.quarantine
        hard = self._journal.hard
        # Broken hardware explains the failure, so no other node gets a strike.
        is_broken = self._broken.judge(trouble)
        taken_out = bool(self._resets.take_out(nodes.members)) or is_broken
        blames = self._blames_nodes and not (taken_out or excused)
        places = nodes.places
        faults = (faults_of(trouble, places) or network_faults(trouble, places)) if blames else ()
        fault = quarantine.blame(faults, hard.epoch, hard.row_epoch) if faults else None
        step = self._last_failed_step()
        swapped = fault is not None and quarantine.swap_failing(
            fault, hard.epoch, nodes.staying(), nodes.members, last_chance=self._too_many, step=step
        )
        if taken_out or swapped:
            # The spare gets one start in any case.  And since the node was the cause, the script's
            # own checkpoints are no longer suspected.
            row = hard.failures_in_row - max(0, hard.counted_failures - self._max_restarts)
            self._journal.update(failures_in_row=row, script=replace(hard.script, failed=()))
            return None
        cause = trouble.describe(nodes.places)
        if self._too_many and self._max_restarts and self._broken.is_first_fault(trouble):
            self._journal.update(failures_in_row=hard.failures_in_row - 1)
            return None
        if self._too_many:
            cause = cause or hard.last_cause
            return GiveUp(EXIT_FAILED, records.give_up_reason(cause, hard))
        # If only one node can't start the script, its environment may be broken, which a spare
        # would fix.
        hopeless = records.hopeless_start(hard)
        if hopeless and not (len(faults) == 1 and nodes.spares()):
            return GiveUp(EXIT_FAILED, f"{cause}; {hopeless}")
        return None

    # ------------------------------------------------------------------ after the recovery

    def watch_trials(self, *, finished: bool) -> None:
        """The ranks run, or have ``finished``: a step that succeeds now was its node's fault."""
        nodes = self._nodes
        if nodes.quarantine.on_trial:
            steps = (max(report.step, report.counted_step) for report in nodes.member_reports())
            nodes.quarantine.end_trials(AFTER_EVERY_STEP if finished else min(steps))

    def close_incident(self) -> None:
        """Every node runs again: report the incident, if one is open."""
        hard = self._journal.hard
        if hard.incident is None or hard.formation is None:
            return
        closed = records.close_incident(hard.incident, hard.formation, self._nodes.member_reports())
        timed_out = hard.timed_out_at >= 0
        closed = replace(closed, timed_out=timed_out, timed_out_on_notice=hard.timed_out_on_notice)
        self._journal.emit(closed)
        self._journal.update(incident=None, timed_out_at=-1, timed_out_on_notice=False)
