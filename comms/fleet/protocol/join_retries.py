"""Decides when a joining group that could not connect with the members is tried again."""

from __future__ import annotations

from dataclasses import dataclass

from ftrain.comms.fleet.protocol.messages import Member

_BACKOFF_TIMES_MAX = 4  # the longest pause, as a multiple of the first


@dataclass(slots=True)
class _Retry:
    """The failed attempts of one incarnation of a group."""

    incarnation: int
    first_tick: int  # when its first attempt failed
    pause_ticks: int  # the pause after its next failure
    due_tick: int = 0  # when it may try again
    why: str = ""  # why its last attempt failed


class JoinRetries:
    """The back-off timers of joining groups.  ``FleetCoordinator`` owns them.

    A refused group has to restart, and repeated restarts would soon end its launch.  With retries
    it can wait out a network fault instead.

    Args:
        pause_ticks: the pause after the first failure.  It doubles with each further one, up to a
            limit.
        timeout_ticks: a group that fails again this long after its first failure is given up.
    """

    def __init__(self, pause_ticks: int, timeout_ticks: int) -> None:
        self._pause_ticks = pause_ticks
        self._timeout_ticks = timeout_ticks
        self._retries: dict[int, _Retry] = {}  # by group number
        self._now = 0

    def tick(self) -> None:
        """Advance the clock by one tick."""
        self._now += 1

    def failed(self, joiner: Member, why: str) -> bool:
        """Record a failed attempt to join, and return whether the group gets another."""
        retry = self._retry_of(joiner)
        if retry is None:
            retry = _Retry(joiner.incarnation, self._now, self._pause_ticks)
            self._retries[joiner.member] = retry
        retry.why = why
        retry.due_tick = self._now + retry.pause_ticks
        retry.pause_ticks = min(2 * retry.pause_ticks, _BACKOFF_TIMES_MAX * self._pause_ticks)
        return self._now - retry.first_tick < self._timeout_ticks

    def is_due(self, joiner: Member) -> bool:
        """Return whether a group may try to join now."""
        retry = self._retry_of(joiner)
        return retry is None or self._now >= retry.due_tick

    def why(self, joiner: Member) -> str:
        """Return why a group's last attempt failed, or "" if none has."""
        retry = self._retry_of(joiner)
        return retry.why if retry is not None else ""

    def _retry_of(self, joiner: Member) -> _Retry | None:
        """Return the record of this incarnation's failures.  A restarted group has none."""
        retry = self._retries.get(joiner.member)
        return retry if retry is not None and retry.incarnation == joiner.incarnation else None
