"""Decides when a wait in a script without a Session is reported, and when it is notified.

A wait that has ended by itself is the script's own, so the next one of its kind has to last twice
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

# What the user can be told about one wait.
_NAMED, _IDLE, _NOTIFIED = "named", "idle", "notified"
_KINDS_MAX = 16  # each is in every report of every node
_IDLE_LAG = 4  # measurements
_SETTLED_SHARE = 1 / 6  # of user_warn_s, for which the suspects have to stay the same


@dataclass(slots=True)
class _Seen:
    """The newest wait that has lasted ``user_warn_s``."""

    kind: str
    waited_s: float
    seen_s: float
    told: set[str] = field(default_factory=set)

    def has_ended_by(self, began_s: float) -> bool:
        """Whether a wait that began then is a new one.  Both times are only estimates."""
        return began_s > self.seen_s - self.waited_s / 2


class WaitReports:
    """Follows one generation of ranks.  ``ended`` has the waits of the whole launch."""

    def __init__(self, config: DetectionConfig, ended: EndedWaits) -> None:
        self._config = config
        self._ended = ended
        self._seen: _Seen | None = None
        self._allowed_s = -math.inf
        self._waiting_s: dict[int, float] = {}  # when each rank was last seen waiting
        self._suspects: tuple[int, ...] = ()
        self._changed_s = -math.inf  # when they last changed
        self._changing_s = 0.0  # since when they have kept changing

    def note_waiting(self, now_s: float, ranks: Iterable[int]) -> None:
        """These ranks wait.  In a chain of waits, they are not blamed for the time until now."""
        self._waiting_s.update(dict.fromkeys(ranks, now_s))

    def allow(self, now_s: float) -> None:
        """A rank is inside ``ftrain.allow_idle()``, so the time until now does not count."""
        self._allowed_s = now_s

    def follow(
        self,
        now_s: float,
        wait: OpenWait,
        steps_done: int,
        quiet: Iterable[QuietRank],
        idle: Diagnosis | None,
    ) -> Diagnosis | None:
        """The report that is due.  ``idle`` is the warning that a restart will end this wait."""
        config = self._config
        if not self._have_settled(wait.diagnosis.ranks, now_s):
            return None
        waited_s = min(wait.waited_s, now_s - self._allowed_s)
        if wait.diagnosis.syndrome is Syndrome.NONCOMMUNICATION_HANG:
            released_s = min(self._waiting_s.get(rank, -math.inf) for rank in wait.diagnosis.ranks)
            waited_s = min(waited_s, now_s - released_s)
        if waited_s < min(config.user_warn_s, config.user_stall_s):
            return None
        kind = self._kind(wait.diagnosis, steps_done)
        told = self._take(kind, waited_s, now_s)
        self._ended.waiting(kind, waited_s, wait.rank, steps_done)
        if waited_s < WAIT_MARGIN * self._ended.longest_s(kind):
            return None
        if idle is None and self._may_get_idle_warning(wait.diagnosis, quiet, waited_s):
            return None
        due = {_NAMED}
        if idle is not None:
            due.add(_IDLE)
        if waited_s >= config.user_stall_s:
            due.add(_NOTIFIED)
        if not (new := due - told):
            return None
        told.update(new)
        found = idle or wait.diagnosis
        evidence = wait.diagnosis.evidence | found.evidence | {"proven": False}
        return replace(found, evidence=evidence, notify=_NOTIFIED in new)

    def _have_settled(self, suspects: tuple[int, ...], now_s: float) -> bool:
        """Ranks show the beginning and the end of a wait one after another."""
        warn_s = self._config.user_warn_s
        were_settled = now_s - self._changed_s >= _SETTLED_SHARE * warn_s
        if suspects == self._suspects:
            return were_settled or now_s - self._changing_s >= warn_s
        self._suspects = suspects
        self._changed_s = now_s
        if were_settled:
            self._changing_s = now_s
        return now_s - self._changing_s >= warn_s

    def _may_get_idle_warning(
        self, found: Diagnosis, quiet: Iterable[QuietRank], waited_s: float
    ) -> bool:
        """Idleness is measured a little later, and one report on the wait is enough."""
        config = self._config
        latest_s = max(config.user_warn_s, config.hang_s) + _IDLE_LAG * idle_interval_s(config)
        idle_ranks = {state.rank for state in quiet if state.idle_s > waited_s / 2}
        return waited_s < latest_s and idle_ranks.issuperset(found.ranks)

    def _take(self, kind: str, waited_s: float, now_s: float) -> set[str]:
        """Returns what was told of this wait.  A new one proves that the one before has ended."""
        before = self._seen
        self._seen = _Seen(kind, waited_s, now_s)
        if before is not None and before.has_ended_by(now_s - waited_s):
            self._ended.merge([(before.kind, before.waited_s)])
        elif before is not None:
            self._seen.told = before.told
        return self._seen.told

    def _kind(self, found: Diagnosis, steps_done: int) -> str:
        if not steps_done:
            return "before the first step"
        if found.syndrome is not Syndrome.NONCOMMUNICATION_HANG:
            return "of all ranks"
        own = f"for rank {found.ranks[0]}"
        has_room = self._ended.longest_s(own) or len(self._ended.known) < _KINDS_MAX
        return own if len(found.ranks) == 1 and has_room else "for several ranks"
