"""Decides what follows when the ranks stall, and no rule finds a hang.

The job is **stalled** once no rank has ended a step or shown other progress for
``detection.user_stall_s``; ``recovery/progress.py`` measures that.  The wait may be meant, so the
job only saves and reports it, unless ``detection.stall_timeout_s`` gives it a deadline.

An endless loop may show progress for ever.  So a training job that ends no step for much longer is
saved and reported too, but never stopped.

Nothing is persisted: a new coordinator reports the stall again, and gives it the whole deadline.
"""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import dataclass

from ftrain.comms.protocol.messages import NodeStall, NodeState
from ftrain.comms.protocol.phases import PLACES
from ftrain.comms.protocol.waits import Wait
from ftrain.recovery.protocol.diagnosis.findings import STACKS_MAX, name_ranks
from ftrain.recovery.protocol.membership.decisions import AskStop, Decision, Enter
from ftrain.recovery.protocol.membership.effects import ReportStall
from ftrain.recovery.protocol.membership.job_nodes import JobNodes
from ftrain.recovery.protocol.membership.journal import Journal
from ftrain.recovery.protocol.membership.rules.links import Links
from ftrain.recovery.protocol.membership.rules.overdue import OverdueSaves
from ftrain.recovery.protocol.membership.transitions import Event, Phase

TIMEOUT_KEY = "detection.stall_timeout_s"
# Progress without a step is reported after so many times user_stall_s.
NO_STEP_TIMES = 6
# The rules that restart hung ranks have the same timeout, and come first.
_HANG_RULES_S = 2.0
_WITH_RANKS = (Phase.STARTING, Phase.RUNNING, Phase.PAUSING)

# The ranks' phases, each with whether a rank in it waits in a collective.
_Place = frozenset[tuple[int, bool]]


@dataclass(frozen=True, slots=True)
class StallPolicy:
    """``detection.user_stall_s`` and ``detection.stall_timeout_s``."""

    stall_s: float = 600.0
    timeout_s: float = 0.0
    watching: bool = False  # the timeout is only reported


class _Stretch:
    """Times one kind of stall, and remembers the longest that has ended by itself in each place.

    So an evaluation that is as long every time is notified only once.
    """

    def __init__(self, first_s: float, report_s: float) -> None:
        self.seconds = 0.0
        self.reported = False
        self.notified = False
        self._first_s = first_s  # it has lasted so long when the nodes report it
        self._report_s = report_s
        self._place: _Place = frozenset()
        self._ended_s: dict[_Place, float] = {}

    def extend(self, seconds: float, place: _Place) -> bool:
        """It goes on.  Returns whether to report it now: at first, and once it is notified."""
        self.seconds = (self.seconds or self._first_s) + seconds
        self._place = place
        notifies = self.seconds >= 2 * self._ended_s.get(place, 0.0)
        if self.seconds < self._report_s or self.notified or (self.reported and not notifies):
            return False
        self.reported = True
        self.notified = notifies
        return True

    def end(self, *, by_itself: bool) -> None:
        """It is over."""
        if self.reported and by_itself:
            self._ended_s[self._place] = max(self.seconds, self._ended_s.get(self._place, 0.0))
        self.seconds = 0.0
        self.reported = False
        self.notified = False


class Stalls:
    """Follows the nodes' reports of stalled ranks."""

    def __init__(
        self,
        journal: Journal,
        nodes: JobNodes,
        links: Links,
        overdue: OverdueSaves,
        policy: StallPolicy,
        tick_s: float,
    ) -> None:
        self._journal = journal
        self._nodes = nodes
        self._links = links
        self._overdue = overdue
        self._policy = policy
        self._tick_s = tick_s
        self._no_progress = _Stretch(policy.stall_s, policy.stall_s + _HANG_RULES_S)
        self._no_step = _Stretch(policy.stall_s, NO_STEP_TIMES * policy.stall_s)
        # Whether a stall has been notified since the last step.
        self._notified = False

    @property
    def stalled(self) -> bool:
        """Whether a stall has been reported, and goes on."""
        return self._no_progress.reported or self._no_step.reported

    @property
    def seconds(self) -> float:
        """For how long the ranks have shown no progress."""
        return self._no_progress.seconds

    def tick(self, phase: Phase) -> tuple[Decision, ...]:
        """One unit of logical time has passed.  At the deadline, the job stops."""
        # A cut link has a wait of its own.
        has_ranks = phase in _WITH_RANKS and not self._links.suspect()
        stalls = self._stalls() if has_ranks else {}
        if not stalls:
            self._no_progress.end(by_itself=has_ranks)
            self._no_step.end(by_itself=has_ranks)
            self._notified = False
            return ()
        place = _place_of(stalls)
        # Another replica group's stall is that group's to report.
        awaits_fleet = any(report.awaits_fleet for report in self._nodes.member_reports())
        if awaits_fleet or any(stall.progress for stall in stalls.values()):
            self._no_progress.end(by_itself=True)
            self._follow_missing_step(phase, stalls, place)
            return ()
        if self._no_progress.extend(self._tick_s, place):
            self._report_stall(stalls)
        if self._left_s(stalls) > 0:
            return ()
        cause = f"the ranks have stalled {_places(stalls)}, and {TIMEOUT_KEY} has passed"
        # Stalled ranks reach no step boundary, so there is no pause.
        return AskStop(cause), Enter(Event.BROKEN, f"stopping: {cause}")

    def wait(self) -> Wait | None:
        """Describe the wait for stalled ranks."""
        if not (self._no_progress.reported and (stalls := self._stalls())):
            return None
        what = f"progress of the ranks {_places(stalls)}"
        if _is_allowed(stalls):
            return Wait("stall", what, limit="no deadline inside ftrain.allow_idle()")
        return Wait("stall", what, self._left_s(stalls), TIMEOUT_KEY)

    def _stalls(self) -> dict[int, NodeStall]:
        """The stall of each member whose ranks still run; empty unless all of those have one."""
        stalls = {}
        for report in self._nodes.member_reports():
            is_current = report.epoch == self._journal.hard.epoch
            if is_current and report.state is NodeState.DONE:
                continue
            if not is_current or report.stall is None:
                return {}
            stalls[report.node] = report.stall
        return stalls

    def _left_s(self, stalls: dict[int, NodeStall]) -> float:
        policy = self._policy
        if not (policy.timeout_s and self._no_progress.reported) or _is_allowed(stalls):
            return math.inf
        return policy.stall_s + _HANG_RULES_S + policy.timeout_s - self._no_progress.seconds

    def _follow_missing_step(
        self, phase: Phase, stalls: dict[int, NodeStall], place: _Place
    ) -> None:
        # The start, a pause and the end of the script on some nodes are notified as waits.
        if phase is not Phase.RUNNING or self._nodes.any_done():
            return
        stretch = self._no_step
        if stretch.extend(self._tick_s, place) and not self._notified:
            active = f"the ranks are active {self._where(stalls)}"
            what = f"{active}, but no step has ended for {stretch.seconds:.0f} s"
            self._report(stalls, stretch, what, "The job continues")

    def _where(self, stalls: dict[int, NodeStall]) -> str:
        step = self._nodes.furthest_step
        return _places(stalls) + (f", at step {step}" if step else "")

    def _report_stall(self, stalls: dict[int, NodeStall]) -> None:
        stretch = self._no_progress
        stalled = f"the ranks have stalled {self._where(stalls)}"
        what = f"{stalled}: no progress for {stretch.seconds:.0f} s (detection.user_stall_s)"
        if math.isfinite(left_s := self._left_s(stalls)):
            stops = "ftrain would stop the job" if self._policy.watching else "The job stops"
            then = f"{stops} in {max(0.0, left_s):.0f} s ({TIMEOUT_KEY})"
        elif self._policy.watching:
            then = "The job continues, and ftrain would only have reported this"
        elif _is_allowed(stalls):
            then = "The job continues, since the script is inside ftrain.allow_idle()"
        else:
            then = f"The job continues, since the wait may be meant ({TIMEOUT_KEY} would stop it)"
        self._report(stalls, stretch, what, then)

    def _report(
        self, stalls: dict[int, NodeStall], stretch: _Stretch, what: str, then: str
    ) -> None:
        self._notified |= stretch.notified
        self._overdue.try_again()
        step = self._nodes.furthest_step
        if unsaved := self._overdue.unsaved():
            then = f"The snapshot of step {unsaved.step} is being saved. {then}"
        elif saved := self._journal.hard.complete:
            then = f"The newest checkpoint is of step {saved.step}. {then}"
        epoch = self._journal.hard.epoch
        ranks = _worth_a_stack(stalls)
        report = ReportStall(epoch, what, then, ranks, step, stretch.seconds, stretch.notified)
        self._journal.emit(report)


def _place_of(stalls: dict[int, NodeStall]) -> _Place:
    return frozenset(
        (phase, rank in stall.waiting) for stall in stalls.values() for rank, phase in stall.phases
    )


def _is_allowed(stalls: dict[int, NodeStall]) -> bool:
    return any(stall.idle_allowed for stall in stalls.values())


def _places(stalls: dict[int, NodeStall]) -> str:
    """Where the ranks are.  They are named only if they are in different phases."""
    by_place: dict[str, dict[int, int]] = defaultdict(dict)
    for node, stall in stalls.items():
        for rank, phase in stall.phases:
            by_place[PLACES[phase]][rank] = node
    if len(by_place) == 1:
        return next(iter(by_place))
    return " and ".join(f"{place} ({name_ranks(of, {})})" for place, of in by_place.items())


def _worth_a_stack(stalls: dict[int, NodeStall]) -> tuple[tuple[int, int], ...]:
    """A few ranks that wait in no collective, and one that does, each with its node."""
    ranks = [(rank, node) for node, stall in stalls.items() for rank, _ in stall.phases]
    waiting = [(rank, node) for rank, node in ranks if rank in stalls[node].waiting]
    others = [(rank, node) for rank, node in ranks if rank not in stalls[node].waiting]
    return (*others[:STACKS_MAX], *waiting[: 1 if others else STACKS_MAX])
