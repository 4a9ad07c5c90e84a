"""Megatron's RNG tracker and scheduler as objects with a ``state_dict``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from ftrain.comms.errors import StateError

SCHEDULED = frozenset({"lr", "weight_decay", "max_lr", "min_lr"})  # keys of a parameter group


def is_tracker(value: object) -> bool:
    """Whether it is Megatron's RNG tracker, or Transformer Engine's."""
    return any(kind.__name__ == "CudaRNGStatesTracker" for kind in type(value).__mro__)


class TrackerState:
    """The generators of the tensor-parallel and expert-parallel regions."""

    def __init__(self, tracker: Any) -> None:
        self.wrapped = tracker

    def state_dict(self) -> dict[str, torch.Tensor]:
        """Each generator's state.  With CUDA graphs the tracker holds generators, not states."""
        return {
            name: state.get_state() if isinstance(state, torch.Generator) else state
            for name, state in self.wrapped.get_states().items()
        }

    def load_state_dict(self, saved: Mapping[str, torch.Tensor]) -> None:
        """Generators are set in place, since a graph may refer to them."""
        states = dict(self.wrapped.get_states())
        for name, state in saved.items():
            if isinstance(states.get(name), torch.Generator):
                states[name].set_state(state)
            else:
                states[name] = state
        self.wrapped.set_states(states)


class SchedulerState:
    """An ``OptimizerParamScheduler``.  Its own settings decide about a changed schedule, as when
    Megatron loads a checkpoint; ``override`` stands for ``override_opt_param_scheduler``."""

    def __init__(self, scheduler: Any, *, override: bool) -> None:
        self.wrapped, self._override = scheduler, override
        self._limits = [
            {key: group[key] for key in ("max_lr", "min_lr") if key in group}
            for group in scheduler.optimizer.param_groups
        ]
        self._changes: list[str] = []

    def state_dict(self) -> dict[str, Any]:
        """The wrapped scheduler's state."""
        return dict(self.wrapped.state_dict())

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Raises StateError for a changed schedule, unless a setting says which one counts."""
        scheduler, overrides = self.wrapped, self.wrapped.override_opt_param_scheduler
        scheduler.num_steps = 0  # it adds the saved count to its own
        scheduler.override_opt_param_scheduler = overrides or self._override
        try:
            scheduler.load_state_dict(saved)
        except AssertionError:
            raise StateError(
                f"the schedule differs from the saved run's ({', '.join(self._differences(saved))})"
                ": put the old values back, or give Megatron --override-opt-param-scheduler for "
                "the new schedule or --use-checkpoint-opt-param-scheduler for the saved one"
            ) from None
        finally:
            scheduler.override_opt_param_scheduler = overrides
        self._changes = self._differences(saved)

    def apply_changes(self) -> str:
        """Once the parameter groups are loaded: follow a new schedule, and return a notice."""
        changes, self._changes = self._changes, []
        if not changes:
            return ""
        for group, limits in zip(self.wrapped.optimizer.param_groups, self._limits, strict=True):
            group.update(limits)
        self.wrapped.step(0)
        return f"training continues with the changed schedule: {', '.join(changes)}"

    def _differences(self, saved: Mapping[str, Any]) -> list[str]:
        return [
            f"{key} from {saved[key]} to {value}"
            for key, value in self.state_dict().items()
            if key != "num_steps" and saved.get(key, value) != value
        ]
