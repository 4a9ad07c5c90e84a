"""Joining groups that could not connect with the members, and when each is tried again."""

from __future__ import annotations

from dataclasses import dataclass

from ftrain.comms.fleet.protocol.messages import Member

_BACKOFF_TIMES_MAX = 4  # of the first pause


@dataclass(slots=True)
class _Retry:
    incarnation: int
    first_tick: int  # of its first failure
    pause_ticks: int
    due_tick: int = 0
    why: str = ""


class JoinRetries:
    """Lets a group wait out a network fault, where restarts would soon end its launch.

    The pause between attempts begins at ``pause_ticks``.  A group is given up at its first failure
    after ``timeout_ticks``.
    """

    def __init__(self, pause_ticks: int, timeout_ticks: int) -> None:
        self._pause_ticks = pause_ticks
        self._timeout_ticks = timeout_ticks
        self._retries: dict[int, _Retry] = {}  # by group number
        self._now = 0

    def tick(self) -> None:
        """One unit of logical time has passed."""
        self._now += 1

    def failed(self, joiner: Member, why: str) -> bool:
        """Record a failed attempt; returns whether there will be another."""
        retry = self._of(joiner)
        if retry is None:
            retry = _Retry(joiner.incarnation, self._now, self._pause_ticks)
            self._retries[joiner.member] = retry
        retry.why = why
        retry.due_tick = self._now + retry.pause_ticks
        retry.pause_ticks = min(2 * retry.pause_ticks, _BACKOFF_TIMES_MAX * self._pause_ticks)
        return self._now - retry.first_tick < self._timeout_ticks

    def is_due(self, joiner: Member) -> bool:
        """Whether a group may try to join now."""
        retry = self._of(joiner)
        return retry is None or self._now >= retry.due_tick

    def why(self, joiner: Member) -> str:
        """Why its last attempt failed; empty if none has."""
        retry = self._of(joiner)
        return retry.why if retry is not None else ""

    def _of(self, joiner: Member) -> _Retry | None:
        retry = self._retries.get(joiner.member)
        return retry if retry is not None and retry.incarnation == joiner.incarnation else None
