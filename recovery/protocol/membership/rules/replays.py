"""Gives the ``ReplayRules`` the steps that failed because of their numbers or their batch."""

from __future__ import annotations

from dataclasses import asdict

from ftrain.recovery.protocol.membership.decisions import GiveUp
from ftrain.recovery.protocol.membership.job_nodes import JobNodes
from ftrain.recovery.protocol.membership.journal import Journal
from ftrain.recovery.protocol.membership.records import EXIT_FAILED, end_for_replay, follow_ruling
from ftrain.recovery.protocol.membership.replay import Action, Nodes, ReplayRules, Ruling
from ftrain.recovery.protocol.membership.roster import Trouble

AFTER_EVERY_STEP = 2**63


class Replays:
    """Stores and announces the rulings of ``rules``.  Without rules, no step is replayed."""

    def __init__(self, journal: Journal, nodes: JobNodes, rules: ReplayRules | None) -> None:
        self._journal = journal
        self._nodes = nodes
        self._rules = rules

    def hear(self, trouble: Trouble) -> bool:
        """Note the failures; returns whether the generation ends with a step to be judged here."""
        hard = self._journal.hard
        if self._rules is None or hard.judged_epoch == hard.epoch:
            return False
        state = self._rules.hear(hard.replay, hard.epoch, trouble.failures, self._nodes.places)
        self._journal.update(replay=state)
        return state.heard is not None

    def watch(self, *, finished: bool = False) -> GiveUp | None:
        """End a replay once its step has proved sound, or the ranks have ``finished``."""
        hard = self._journal.hard
        if self._rules is None or hard.replay.replay is None:
            return None
        # A snapshot commits only if it is sound.
        newest = self._nodes.committed.newest
        sound_step = newest.step if newest is not None and newest.epoch == hard.epoch else 0
        if finished:
            sound_step = AFTER_EVERY_STEP
        return self._follow(self._rules.progress(hard.replay, sound_step, self._for_rules()))

    def judge(self) -> GiveUp | None:
        """The ranks are gone: decide about the step that was heard.  It counts as no failure."""
        assert self._rules is not None
        journal = self._journal
        journal.hard = end_for_replay(journal.hard, self._nodes.committed.newest)
        self._nodes.quarantine.check_all(self._nodes.staying())
        return self._follow(self._rules.judge(journal.hard.replay, self._for_rules()))

    def _for_rules(self) -> Nodes:
        return Nodes(self._nodes.quarantine, self._nodes.staying(), self._nodes.members)

    def _follow(self, ruling: Ruling) -> GiveUp | None:
        journal = self._journal
        journal.hard = follow_ruling(journal.hard, ruling)
        give_up = None
        for decision, text in ruling.decisions:
            if decision.action is Action.STOP:
                # The text is not announced here, because the job's last message has it.
                journal.say("numerics", f"step {decision.step} ends the job", asdict(decision))
                give_up = GiveUp(EXIT_FAILED, text)
            else:
                journal.say("numerics", text, asdict(decision))
        return give_up
