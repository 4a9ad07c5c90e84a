"""Decides when a wait in a script without a Session is reported, and when it is notified.

A wait is *reported* (printed and logged) after ``user_warn_s``.  It is *notified*, which sends a
notification too, after ``user_stall_s``.  ``without_session.py`` finds and describes the waits.

A wait that has ended by itself is part of the script, so the next one of its kind has to last twice
as long.  The waits for each rank are a kind of their own, and so are those of the set-up.  An
evaluation on rank 0 or a download therefore doesn't delay the report on another rank's hang.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from ftrain.comms.protocol.diagnosis_messages import QuietRank
from ftrain.configs.schema import DetectionConfig
from ftrain.recovery.protocol.diagnosis.findings import Diagnosis, Syndrome
from ftrain.recovery.protocol.diagnosis.idle_ranks import idle_interval_s
from ftrain.recovery.protocol.diagnosis.without_session import OpenWait
from ftrain.recovery.protocol.timeouts import WAIT_MARGIN, EndedWaits

# What can be announced about one wait, each at most once.
_NAMED = "named"  # who waits for whom
_IDLE = "idle"  # that the suspect is idle, so that a restart will follow
_NOTIFIED = "notified"  # that it has lasted user_stall_s

_KINDS_MAX = 16  # limits the kinds for single ranks, since each is in every report of every node
_IDLE_LAG = 4  # the measurements of idleness by which its warning may come late
_SETTLED_SHARE = 1 / 6  # the share of user_warn_s for which the suspects have to stay the same


@dataclass(slots=True)
class _SeenWait:
    """The newest wait that has lasted ``user_warn_s``."""

    kind: str
    waited_s: float
    seen_s: float  # when it was last seen, with the length `waited_s`
    announced: set[str] = field(default_factory=set)

    def has_ended_by(self, began_s: float) -> bool:
        """Whether a wait that began at ``began_s`` is a new one.

        Both starts are only estimates, so a new wait must begin after the middle of this one.
        """
        return began_s > self.seen_s - self.waited_s / 2


class WaitReports:
    """Follows the unproven waits of one generation of ranks.  ``rules.py`` owns and feeds it.

    ``ended`` has the waits of the whole launch that have ended by themselves.
    """

    def __init__(self, config: DetectionConfig, ended: EndedWaits) -> None:
        self._config = config
        self._ended_waits = ended
        self._seen: _SeenWait | None = None
        self._allowed_s = -math.inf  # when a rank was last seen inside `ftrain.allow_idle()`
        self._last_waiting_s: dict[int, float] = {}  # when each rank was last seen waiting
        self._suspects: tuple[int, ...] = ()  # the ranks that the newest wait was for
        self._changed_s = -math.inf  # when the suspects last changed
        self._changing_since_s = 0.0  # since when they have kept changing

    def note_waiting(self, now_s: float, ranks: Iterable[int]) -> None:
        """Note that these ranks are waiting, so that they are not blamed for the time until now."""
        self._last_waiting_s.update(dict.fromkeys(ranks, now_s))

    def allow(self, now_s: float) -> None:
        """Note that a rank is inside ``ftrain.allow_idle()``, so the time until now is excused."""
        self._allowed_s = now_s

    def follow(
        self,
        now_s: float,
        wait: OpenWait,
        steps_done: int,
        quiet: Iterable[QuietRank],
        idle: Diagnosis | None,
    ) -> Diagnosis | None:
        """Follow the wait that holds the job up, and return a report on it if one is due.

        Args:
            steps_done: the steps that the waiting rank's node has completed.
            quiet: the job's quiet ranks.
            idle: the warning of ``idle_ranks.py``, if it has one.  It is reported in place of the
                wait's own description, because it says that a restart will end the wait.
        """
        config = self._config
        if not self._have_settled(wait.diagnosis.ranks, now_s):
            return None

        # Leave out the time that was allowed, or for which the suspects were waiting themselves.
        waited_s = min(wait.waited_s, now_s - self._allowed_s)
        if wait.diagnosis.syndrome is Syndrome.NONCOMMUNICATION_HANG:
            released_s = min(
                self._last_waiting_s.get(rank, -math.inf) for rank in wait.diagnosis.ranks
            )
            waited_s = min(waited_s, now_s - released_s)
        if waited_s < min(config.user_warn_s, config.user_stall_s):
            return None

        kind = self._kind(wait.diagnosis, steps_done)
        announced = self._track_wait(kind, waited_s, now_s)
        self._ended_waits.waiting(kind, waited_s, wait.rank, steps_done)
        if waited_s < WAIT_MARGIN * self._ended_waits.longest_s(kind):
            return None
        if idle is None and self._may_get_idle_warning(wait.diagnosis, quiet, waited_s):
            return None

        due = {_NAMED}
        if idle is not None:
            due.add(_IDLE)
        if waited_s >= config.user_stall_s:
            due.add(_NOTIFIED)
        new = due - announced
        if not new:
            return None
        announced.update(new)
        diagnosis = idle or wait.diagnosis
        evidence = wait.diagnosis.evidence | diagnosis.evidence | {"proven": False}
        return replace(diagnosis, evidence=evidence, notify=_NOTIFIED in new)

    def _have_settled(self, suspects: tuple[int, ...], now_s: float) -> bool:
        """Whether the suspects have stayed the same for a while, or have kept changing for long.

        The nodes show the beginning and the end of a wait one after another, so the first suspects
        may be wrong.
        """
        warn_s = self._config.user_warn_s
        were_settled = now_s - self._changed_s >= _SETTLED_SHARE * warn_s
        if suspects == self._suspects:
            return were_settled or now_s - self._changing_since_s >= warn_s
        self._suspects = suspects
        self._changed_s = now_s
        if were_settled:
            self._changing_since_s = now_s
        return now_s - self._changing_since_s >= warn_s

    def _may_get_idle_warning(
        self, diagnosis: Diagnosis, quiet: Iterable[QuietRank], waited_s: float
    ) -> bool:
        """Whether the suspects look idle, so that ``idle_ranks.py`` may be about to warn of them.

        Idleness is measured a little later than a wait, and one report on the wait is enough.
        """
        config = self._config
        latest_s = max(config.user_warn_s, config.hang_s) + _IDLE_LAG * idle_interval_s(config)
        idle_ranks = {state.rank for state in quiet if state.idle_s > waited_s / 2}
        return waited_s < latest_s and idle_ranks.issuperset(diagnosis.ranks)

    def _track_wait(self, kind: str, waited_s: float, now_s: float) -> set[str]:
        """Store the current wait, and return the live set of what was announced about it.

        A new wait proves that the previous one has ended by itself.
        """
        previous = self._seen
        self._seen = _SeenWait(kind, waited_s, now_s)
        if previous is not None and previous.has_ended_by(now_s - waited_s):
            self._ended_waits.merge([(previous.kind, previous.waited_s)])
        elif previous is not None:
            self._seen.announced = previous.announced
        return self._seen.announced

    def _kind(self, diagnosis: Diagnosis, steps_done: int) -> str:
        """Return the kind under which ``EndedWaits`` keeps this wait."""
        if not steps_done:
            return "before the first step"
        if diagnosis.syndrome is not Syndrome.NONCOMMUNICATION_HANG:
            return "of all ranks"
        rank_kind = f"for rank {diagnosis.ranks[0]}"
        has_room = (
            self._ended_waits.longest_s(rank_kind) or len(self._ended_waits.known) < _KINDS_MAX
        )
        return rank_kind if len(diagnosis.ranks) == 1 and has_room else "for several ranks"
