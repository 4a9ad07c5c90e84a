"""Ends a rank before its first step if a host of the job can't upload checkpoints.

Only the script knows whether it trains, so a launch that only evaluates never gets here.  A rank
imports this module, which registers its observer, only if its formation has such a refusal.
"""

from __future__ import annotations

from ftrain.comms.errors import ConfigError
from ftrain.runtime.step.observers.base import Order, StepObserver, observer


@observer(Order.STATE - 1)
class _RefusedSteps(StepObserver):
    def step_began(self, now_ns: int) -> None:
        context = self._generation.environment.context
        if context is not None and context.formation.write_refusal:
            raise ConfigError(context.formation.write_refusal)
