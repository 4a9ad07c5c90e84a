"""Chooses the steps at which replicas are compared routinely."""

from __future__ import annotations

import math

from ftrain.snapshot.protocol.schedule import crossed

_EVERY_STEPS = 100
_BUDGET_SHARE = 0.1  # of snapshot.overhead_max
_CHEAP_S = 0.01  # a digest that takes less never lengthens the interval


class DigestSchedule:
    """Every ``every_steps`` steps; if that is None, every 100, 200, 400, … as the budget allows.

    Each interval is a multiple of the shorter ones.  So ranks that measure different costs still
    have digests at the same steps: those of the longest interval among them.
    """

    def __init__(self, every_steps: int | None, overhead_max: float) -> None:
        self.enabled = every_steps != 0
        self.every_steps = every_steps or _EVERY_STEPS
        self._share = _BUDGET_SHARE * overhead_max if every_steps is None else math.inf
        self._cost_s = math.inf  # the lowest, since the first digests also warm up
        self._newest: tuple[int, float] | None = None  # step and time

    def is_due(self, step: int, now_s: float, update_steps: int = 1) -> bool:
        """Whether boundary ``step``, which ends an update of ``update_steps``, gets a digest."""
        previous = step - update_steps
        if not crossed(self.every_steps, previous, step):
            return False
        if self._newest is None or self._cost_s < _CHEAP_S or step <= self._newest[0]:
            return True
        step_s = (now_s - self._newest[1]) / (step - self._newest[0])
        longest_steps = self.every_steps  # that ends within this update
        while longest_steps < step and crossed(2 * longest_steps, previous, step):
            longest_steps *= 2
        return longest_steps * step_s * self._share >= self._cost_s

    def taken(self, step: int, now_s: float, cost_s: float) -> None:
        """A digest, routine or not, has taken ``cost_s`` of the training thread's CPU time."""
        self._newest, self._cost_s = (step, now_s), min(self._cost_s, cost_s)
