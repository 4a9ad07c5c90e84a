"""Chooses the steps at which replicas are compared routinely.

A comparison needs a *digest*, a hash of the replicated parameters, which costs training time.
``telemetry.py`` adds the comparisons that a rollback needs, such as those at checkpoints.
"""

from __future__ import annotations

import math

from ftrain.snapshot.protocol.schedule import crossed

_EVERY_STEPS = 100
_BUDGET_SHARE = 0.1  # the share of the overhead budget that digests may use
_CHEAP_S = 0.01  # a digest that takes less never lengthens the interval


class DigestSchedule:
    """Decides in the training thread whether a step boundary gets a routine digest.

    Each automatic interval is a multiple of the shorter ones.  So ranks that measure different
    costs still have digests at the same steps: those of the longest interval among them.

    Args:
        every_steps: the interval.  0 turns digests off.  None chooses the shortest of 100, 200, 400
            and so on that the budget allows.
        overhead_max: the overhead budget, as a share of the training time.
    """

    def __init__(self, every_steps: int | None, overhead_max: float) -> None:
        self.enabled = every_steps != 0
        self.every_steps = every_steps or _EVERY_STEPS
        # The share of the training time that digests may take.  A fixed interval has no limit.
        self._share = _BUDGET_SHARE * overhead_max if every_steps is None else math.inf
        self._cost_s = math.inf  # the lowest cost of a digest, since the first ones also warm up
        self._newest: tuple[int, float] | None = None  # the step and the time of the newest digest

    def is_due(self, step: int, now_s: float, update_steps: int = 1) -> bool:
        """Return whether the boundary after ``step`` steps gets a digest.

        With gradient accumulation, an update takes ``update_steps`` steps, and only its end can be
        compared.  An interval that ends anywhere within the update is due there.
        """
        previous = step - update_steps
        if not crossed(self.every_steps, previous, step):
            return False
        if self._newest is None or self._cost_s < _CHEAP_S or step <= self._newest[0]:
            return True

        # Find the longest interval that ends within this update.  The digest is due if the budget
        # of that many steps pays for it.
        newest_step, newest_s = self._newest
        step_s = (now_s - newest_s) / (step - newest_step)
        longest_steps = self.every_steps
        while longest_steps < step and crossed(2 * longest_steps, previous, step):
            longest_steps *= 2
        return longest_steps * step_s * self._share >= self._cost_s

    def taken(self, step: int, now_s: float, cost_s: float) -> None:
        """Note that a digest, routine or not, has used ``cost_s`` of the thread's CPU time."""
        self._newest = step, now_s
        self._cost_s = min(self._cost_s, cost_s)
