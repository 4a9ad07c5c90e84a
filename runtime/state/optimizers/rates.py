"""Reads the optimizers' learning rates in a step, where nothing may wait for a GPU."""

from __future__ import annotations

from collections.abc import Mapping

import torch


def rates_of(optimizers: Mapping[str, torch.optim.Optimizer]) -> list[float]:
    """Learning rates, but none that are tensors: a GPU would have to be waited for."""
    rates = [group.get("lr") for one in optimizers.values() for group in one.param_groups]
    return [float(rate) for rate in rates if isinstance(rate, int | float)]
