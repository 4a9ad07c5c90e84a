"""The coordinator's state machine for a job that is only watched (``preset=watch``).

It forms generations as :class:`Membership` does, but it asks none of the rules that end one.  As
under torchrun, ranks are stopped only after one of them or an agent has died, and they start again
at most ``max_restarts`` times in all.  Whatever else would end a generation is only announced.
A node that gets a signal leaves as a dead one does.  The whole job stops only if no other is left.

Nothing here depends on stored state, since the disk may be full.  A coordinator that finds ranks of
a generation which it does not know *adopts* that generation from the nodes' reports.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import asdict, replace
from typing import Any

from ftrain.comms.protocol.messages import (
    Directive,
    Formation,
    NodeGone,
    NodeReport,
    NodeState,
    Order,
    RestoreLevel,
    RestorePlan,
)
from ftrain.comms.protocol.ready import Ready
from ftrain.comms.protocol.waits import Wait
from ftrain.recovery.protocol.membership.decisions import AskStop, Stay
from ftrain.recovery.protocol.membership.membership import Membership
from ftrain.recovery.protocol.membership.records import EXIT_FAILED, MembershipHard, begin_incident
from ftrain.recovery.protocol.membership.roster import AT_REST, Trouble, name_nodes, places_of
from ftrain.recovery.protocol.membership.transitions import Event, Phase
from ftrain.recovery.protocol.would_have import Action, WouldHave

_WITH_RANKS = (Phase.RECOVERING, Phase.STARTING, Phase.RUNNING)


class WatchedMembership(Membership):
    """Takes the arguments of :class:`Membership`, and two timeouts that torchrun has too.

    Args:
        join_ticks: for how long a start waits for missing nodes.
        exit_ticks: for how long the job waits for silent nodes once all others have finished.
    """

    def __init__(self, *, join_ticks: int, exit_ticks: int, **settings: Any) -> None:
        super().__init__(**settings)
        self._max_restarts: int = settings["max_restarts"]
        self._is_elastic = settings.get("sizing") is not None
        self._join_ticks = join_ticks
        self._exit_ticks = exit_ticks
        self._ticks = 0
        self._waiting_since = 0  # the tick at which one of those two waits began
        # The announced actions whose cause lasts, by that cause, each with its tick.
        self._left_out: dict[tuple[str, int], tuple[WouldHave, int]] = {}

    def ready(self) -> Ready[MembershipHard]:
        """What has to be done now.  Ranks are not told to stop just because they are unknown."""
        ready = super().ready()
        if not self._unknown():
            return ready
        messages = (one for one in ready.messages if not _is_stop(one[1]))
        return replace(ready, messages=tuple(messages))

    def waits(self, tick_s: float) -> Iterator[Wait]:
        """Why the job neither trains nor ends.  Only the wait for nodes has a deadline."""
        for wait in super().waits(tick_s):
            left_s = math.inf
            key = ""
            if self._phase is Phase.GATHERING and not self._unknown():
                left_s = (self._join_ticks - (self._ticks - self._waiting_since)) * tick_s
                key = "launch.join_timeout_s"
            yield replace(wait, left_s=left_s, key=key, limit="")

    def request_swap(
        self, node: int, epoch: int, cause: str, *, urgent: bool = False, hung: bool = False
    ) -> str:
        """No node is ever replaced."""
        return "the job is only watched"

    def _count_tick(self) -> None:
        self._ticks += 1
        self._nodes.roster.tick()
        self._retry.tick()
        self._director.tick()
        if self._phase is Phase.GATHERING:
            self._resizing.tick(self._phase)  # an elastic job's last call for nodes
        would_stop = bool(self._stalls.tick(self._phase))
        if self._phase in _WITH_RANKS:
            self._follow_stall(would_stop=would_stop)
            self._follow_silent_nodes()

    def _advance(self) -> None:
        if self._phase in (*_WITH_RANKS, Phase.STOPPING) and self._unknown():
            reason = "the stored state is older than the ranks"
            if self._phase is not Phase.STOPPING:
                self._enter(Event.BROKEN, reason)
            self._journal.update(judged_epoch=self.hard.epoch, incident=None)
            self._enter(Event.ALL_STOPPED, reason)
        super()._advance()

    def _enter(self, event: Event, reason: str) -> None:
        super()._enter(event, reason)
        self._waiting_since = self._ticks

    def _hear_signals(self, report: NodeReport) -> None:
        """The node's agent passes a signal on to its ranks, and exits after them."""
        if report.signals and len(self._signalled_members()) == len(self.members):
            self._stop_after_signal(report)

    def _signalled_members(self) -> list[NodeReport]:
        return [report for report in self._nodes.roster.reports(self.members) if report.signals]

    def _stop_after_signal(self, report: NodeReport) -> None:
        self._apply(AskStop(f"{report.signals[0]} at node {report.node}"))

    # ------------------------------------------------------------------ while there are ranks

    def _recovering(self) -> None:
        hard = self.hard
        if hard.judged_epoch == hard.epoch:
            self._enter(Event.BROKEN, "the ranks are being stopped; the coordinator is new")
        elif unheard := set(self._nodes.roster.unheard()) & set(self.members):
            reason = "the coordinator is new and waits for the nodes' reports"
            self._apply(Stay(reason, self._awaited_reports(unheard)))
        else:
            self._enter(Event.SOME_RUN, "the ranks run on; the coordinator is new")

    def _starting(self) -> None:
        if deaths := self._deaths():
            self._break(deaths)
        elif all(map(self._nodes.has_started, self._nodes.roster.present(self.members))):
            self._enter(Event.ALL_RUN, f"generation {self.hard.epoch} runs")

    def _running(self) -> None:
        if deaths := self._deaths():
            self._break(deaths)
            return
        self._failures.close_incident()
        present = self._nodes.roster.present(self.members)
        if not present or any(report.state is not NodeState.DONE for report in present):
            self._waiting_since = self._ticks
            return
        silent = self._silent_members()
        # A script may exit with 0 after a signal, although it has not finished.
        if signalled := self._signalled_members():
            self._stop_after_signal(signalled[0])
        if self.hard.stop_cause:
            self._end(EXIT_FAILED, self._stop_text())
        elif not silent:
            self._end(0, "the ranks have finished")
        elif self._ticks - self._waiting_since > self._exit_ticks:
            self._end(0, f"the ranks have finished, but nothing is known of {name_nodes(silent)}")

    def _deaths(self) -> Trouble:
        """What would end the job under torchrun.  A silent node is added, since it may be why."""
        trouble = self._nodes.trouble(started=False)
        roster = self._nodes.roster
        if not (trouble.failures or any(map(roster.has_died, self._nodes.places))):
            return Trouble()
        return trouble.joined(self._signal_losses())

    def _signal_losses(self) -> Trouble:
        """The members that have had a signal.  It is the cause, not their agents' later exit."""
        signalled = self._signalled_members()
        return Trouble(nodes=tuple((one.node, f"was lost: {one.signals[0]}") for one in signalled))

    def _break(self, trouble: Trouble) -> None:
        nodes = self._nodes
        hard = begin_incident(self.hard, trouble, nodes.places, nodes.furthest_step)
        self._journal.hard = replace(hard, judged_epoch=hard.epoch)
        self._left_out.clear()
        self._enter(Event.BROKEN, trouble.describe(nodes.places))

    def _stopping(self) -> None:
        nodes = self._nodes
        hard = self.hard
        if hard.incident is not None and (more := nodes.trouble(started=False).losses()):
            more = more.joined(self._signal_losses())
            self._journal.hard = begin_incident(hard, more, nodes.places, nodes.furthest_step)
        if nodes.roster.unheard() or not nodes.roster.at_rest(hard.epoch):
            return
        cause = self.hard.incident.cause if self.hard.incident is not None else self.reason
        if hard.stop_cause:
            self._end(EXIT_FAILED, self._stop_text())
        elif hard.restarts <= self._max_restarts:
            self._enter(Event.ALL_STOPPED, "no rank is alive")
        else:
            action = self._would(Action.RESTART, "failure")
            self._announce(action, f"{action.text} after this failure")
            self._end(EXIT_FAILED, f"{cause}; --max-restarts {self._max_restarts} ends the job")

    def _end(self, exit_code: int, reason: str) -> None:
        if self.hard.stop_cause:  # the ranks have died of the signal, which is no incident
            self._journal.update(incident=None)
        super()._end(exit_code, reason)

    def _stop_text(self) -> str:
        return f"the ranks have ended after {self.hard.stop_cause}"

    # ------------------------------------------------------------------ while there are none

    def _gathering(self) -> None:
        if unknown := self._unknown():
            self._adopt(max(report.epoch for report in unknown))
        elif self.hard.stop_cause:
            self._end(EXIT_FAILED, f"stopped before the ranks' start by {self.hard.stop_cause}")
        elif self._ticks - self._waiting_since > self._join_ticks:
            self._end(EXIT_FAILED, f"launch.join_timeout_s has passed while {self.reason}")
        else:
            for report in self._nodes.roster.present():
                if report.signals:
                    cause = report.signals[0]
                    self._nodes.hear_gone(NodeGone(report.node, report.incarnation, cause))
            super()._gathering()

    def _forming(self) -> None:
        if deaths := self._deaths():
            self._break(deaths)
        elif self.hard.stop_cause:
            self._end(EXIT_FAILED, f"stopped before the ranks' start by {self.hard.stop_cause}")

    def _unknown(self) -> list[NodeReport]:
        """The reports of nodes that have, or have had, ranks of a generation which is not known."""
        hard = self.hard
        known = hard.epoch if hard.formation is not None else hard.judged_epoch
        return [
            report
            for report in self.reports
            if report.epoch > known and (report.state not in AT_REST or report.failures)
        ]

    def _adopt(self, epoch: int) -> None:
        """Follow generation ``epoch``.  Its store is not known, so a rank that starts now fails."""
        roster = self._nodes.roster
        awaited = bool(roster.unheard(for_ever=not self._is_elastic))
        if self._max_restarts and not self._is_elastic:
            # A dead agent's successor may have ranks in this generation.
            awaited = len(roster.reports()) < self._nodes.size
        if awaited:
            self._apply(Stay("the coordinator is new and waits for the nodes' reports"))
            return
        reports = [report for report in roster.reports() if report.epoch == epoch]
        if not self._is_elastic:
            # An agent that has died before it could report still has its place.
            dead = (replace(reports[0], node=n, incarnation=0) for n in range(self._nodes.size))
            reports = [roster.report(report.node) or report for report in dead]
        places = places_of(reports)
        restarts = self.hard.restarts
        formation = Formation(epoch, places, "", 0, RestorePlan(RestoreLevel.FRESH), restarts)
        self._nodes.places = places
        self._journal.update(epoch=epoch)
        self._enter(Event.COMPLETE, f"generation {epoch} was started by an earlier coordinator")
        self._start(formation)

    # ------------------------------------------------------------------ what is only announced

    def _silent_members(self) -> list[int]:
        roster = self._nodes.roster
        unheard = roster.unheard()
        return [node for node in self.members if roster.absence(node) and node not in unheard]

    def _follow_silent_nodes(self) -> None:
        if self._deaths():
            return
        silent = self._silent_members()
        lease_s = self._nodes.roster.lease_ticks * self._clock.tick_s
        for node in silent:
            action = self._would(Action.RESTART, "silent_node", (node,))
            action = replace(action, waited_s=lease_s, setting="detection.node_lease_s")
            text = f"node {node} does not report, so its ranks are not watched"
            self._leave_out(("silent_node", node), action, f"{text}: {action.text}")
        for cause, node in list(self._left_out):
            if cause == "silent_node" and node not in silent:
                self._went_on((cause, node))

    def _follow_stall(self, *, would_stop: bool) -> None:
        if would_stop:
            action = self._would(Action.STOP, "stall")
            action = replace(action, waited_s=self._stalls.seconds)
            action = replace(action, setting="detection.stall_timeout_s")
            self._leave_out(("stall", -1), action, f"the ranks still stall: {action.text}")
        elif ("stall", -1) in self._left_out and not self._stalls.stalled:
            self._went_on(("stall", -1))

    def _would(self, action: Action, cause: str, nodes: tuple[int, ...] = ()) -> WouldHave:
        step = self._nodes.furthest_step
        return WouldHave(action=action, cause=cause, epoch=self.hard.epoch, step=step, nodes=nodes)

    def _leave_out(self, key: tuple[str, int], action: WouldHave, text: str) -> None:
        if key not in self._left_out:
            self._left_out[key] = action, self._ticks
            self._announce(action, text)

    def _went_on(self, key: tuple[str, int]) -> None:
        action, since = self._left_out.pop(key)
        ended = action.ended((self._ticks - since) * self._clock.tick_s)
        self._announce(ended, ended.ended_text())

    def _announce(self, action: WouldHave, text: str) -> None:
        self._journal.say("would_have", text, asdict(action))


def _is_stop(message: object) -> bool:
    return isinstance(message, Directive) and message.order is Order.STOP
