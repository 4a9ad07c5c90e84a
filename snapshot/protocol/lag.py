"""Bounds how many steps a rank runs ahead of the newest snapshot that parity protects.

A rank that would exceed the bound waits before its optimizer step.  Waiting is paid from a token
bucket, so parity that is slow or impossible costs a bounded share of training time.  After a wait
times out, the rank waits no more until parity has caught up by itself.
"""

from __future__ import annotations

from ftrain.configs.schema import SnapshotConfig

_WARN_EVERY_S = 60.0


class ParityLag:
    """One rank's decisions when to wait for parity, for how long, and when to warn."""

    def __init__(self, config: SnapshotConfig) -> None:
        self._config = config
        self._lag_steps_max = config.fixed_lag * config.fixed_steps
        self.lean_intervals = config.fixed_lag // 2 + 1
        """Snapshot intervals from one snapshot to the next in lean mode: with this many, a rank
        that keeps the bound has waited for one snapshot's parity before it takes the next."""
        self._first_step = 0
        self._budget_s = config.parity_wait_s_max
        self._refilled_s = 0.0
        self._timed_out = False
        self._warned = False
        self._warned_s = -_WARN_EVERY_S

    def start_at(self, step: int) -> None:
        """Training starts or resumes at boundary ``step``, from which the lag counts."""
        self._first_step = step

    def required_step(self, step: int, *, needs_slot: bool = False) -> int | None:
        """The step that parity has to reach before ``step`` completes, if any.

        ``needs_slot``: a snapshot follows the step, and needs the slot that parity holds now.
        """
        if needs_slot and self._lag_steps_max:
            return step
        required = step + 1 - self._lag_steps_max
        return required if self._lag_steps_max and required > self._first_step else None

    def timeout_s(self, now_s: float) -> float:
        """How long the rank may wait now."""
        earned_s = (now_s - self._refilled_s) * self._config.parity_wait_share_max
        self._budget_s = min(self._config.parity_wait_s_max, self._budget_s + earned_s)
        self._refilled_s = now_s
        return 0.0 if self._timed_out else max(0.0, self._budget_s)

    def record(self, now_s: float, step: int, stuck_at: int | None) -> str:
        """End the wait that :meth:`timeout_s` began. Returns a message for the user, or "".

        ``stuck_at`` is the newest protected step (-1: none) if the wait timed out, else None.
        """
        self._budget_s -= now_s - self._refilled_s
        self._timed_out = stuck_at is not None
        if stuck_at is None:
            warned, self._warned = self._warned, False
            return f"parity has caught up at step {step}" if warned else ""
        if now_s < self._warned_s + _WARN_EVERY_S:
            return ""
        self._warned, self._warned_s = True, now_s
        risk = f"parity covers only step {stuck_at}, so losing a node may roll back that far"
        if stuck_at < 0:
            risk = "no snapshot has parity yet, so losing a node may lose all unsaved steps"
        return (
            f"at step {step}, {risk}. Training continues without waiting for parity. Check CPU, "
            "memory and network load, or raise snapshot.parity_lag_max, parity_wait_s_max or "
            "parity_wait_share_max"
        )
