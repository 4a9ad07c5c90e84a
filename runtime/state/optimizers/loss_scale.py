"""What a loss scaler did with an update, taken without waiting for a GPU."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch


@dataclass(frozen=True, slots=True)
class ScaledUpdate:
    """A loss scaler's result, in one-element tensors that the scaler may overwrite later."""

    overflows: tuple[torch.Tensor | bool, ...]  # it was skipped if any is not zero
    scale: torch.Tensor | float
    hysteresis: int = 1  # overflows that it takes to lower the scale


def grad_scaler_update(scaler: Any) -> ScaledUpdate | None:
    """Read an enabled GradScaler's result between its ``step`` and ``update``; else None.

    A fused optimizer steps in any case, so only the scaler's flags show that it has done nothing.
    """
    if not isinstance(scaler, torch.amp.GradScaler) or not scaler.is_enabled():
        return None
    states = scaler._per_optimizer_states.values()
    flags = tuple(flag for state in states for flag in state["found_inf_per_device"].values())
    if not flags or scaler._scale is None:
        return None
    return ScaledUpdate(flags, scaler._scale, getattr(scaler, "hysteresis", 1))  # of a subclass
