"""Bounds how many steps a rank runs ahead of the newest snapshot that parity protects.

A lost node takes the job back to that snapshot, so this bounds the lost work.  A rank that would
exceed the bound waits before its optimizer step.  Waiting is paid from a token bucket, so parity
that is slow or impossible costs a bounded share of training time.  After a wait times out, the rank
does not wait again until parity has caught up by itself.

In *lean mode* a rank has only two slots, so it also waits for parity to free one.
"""

from __future__ import annotations

from ftrain.configs.schema import SnapshotConfig

_WARN_EVERY_S = 60.0


class ParityLag:
    """One rank's decisions on when to wait for parity, for how long, and when to warn.

    The rank's ``Pacer`` calls :meth:`required_step` before an update.  If it has to wait, it calls
    :meth:`timeout_s` before the wait and :meth:`record` after it.  Times are on a monotonic clock.
    """

    def __init__(self, config: SnapshotConfig) -> None:
        self._config = config
        self._lag_steps_max = config.fixed_lag * config.fixed_steps  # 0: no bound
        self.lean_intervals = config.fixed_lag // 2 + 1
        """By how many intervals snapshots are apart in lean mode.  With this many, a rank that
        keeps the bound has waited for one snapshot's parity before it takes the next."""
        self._first_step = 0  # the step from which the lag counts
        self._budget_s = config.parity_wait_s_max  # the waiting time left in the token bucket
        # When the bucket was last refilled, which is when the last wait began.
        self._refilled_s = 0.0
        self._timed_out = False  # the last wait timed out
        self._warned = False  # a warning was given, and parity has not caught up since
        self._warned_s = -_WARN_EVERY_S  # when the last warning was given

    def start_at(self, step: int) -> None:
        """Count the lag from ``step``, at which training starts or resumes."""
        self._first_step = step

    def required_step(self, step: int, *, needs_slot: bool = False) -> int | None:
        """Return the step that parity has to reach before the update of ``step``, or None.

        ``needs_slot`` means that a snapshot follows the update, and needs the slot that parity
        holds now.
        """
        if needs_slot and self._lag_steps_max:
            return step
        required = step + 1 - self._lag_steps_max
        return required if self._lag_steps_max and required > self._first_step else None

    def timeout_s(self, now_s: float) -> float:
        """Refill the token bucket, and return how long a wait that begins now may take."""
        earned_s = (now_s - self._refilled_s) * self._config.parity_wait_share_max
        self._budget_s = min(self._config.parity_wait_s_max, self._budget_s + earned_s)
        self._refilled_s = now_s
        return 0.0 if self._timed_out else max(0.0, self._budget_s)

    def record(self, now_s: float, step: int, stuck_at: int | None) -> str:
        """Charge the wait that has just ended, and return a message for the user, or "".

        ``stuck_at`` is None if parity has reached the required step.  After a timeout it is the
        newest protected step, or -1 if there is none.
        """
        self._budget_s -= now_s - self._refilled_s
        self._timed_out = stuck_at is not None
        if stuck_at is None:
            was_warned = self._warned
            self._warned = False
            return f"parity has caught up at step {step}" if was_warned else ""

        if now_s < self._warned_s + _WARN_EVERY_S:
            return ""
        self._warned = True
        self._warned_s = now_s
        risk = f"parity covers only step {stuck_at}, so losing a node may roll back that far"
        if stuck_at < 0:
            risk = "no snapshot has parity yet, so losing a node may lose all unsaved steps"
        return (
            f"at step {step}, {risk}. Training continues without waiting for parity. Check CPU, "
            "memory and network load, or raise snapshot.parity_lag_max, parity_wait_s_max or "
            "parity_wait_share_max"
        )
