"""Restores pending gradients after a resize, or with other pipeline stages.

A DTensor is resharded like its parameter.  Of any other gradient, each rank gets the mean over the
saved ranks that had the parameter.  That is the gradient itself if they had averaged it already,
and otherwise what their next all-reduce would have made of it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any

import torch

from ftrain.checkpoint.formats.codec import decode_tree
from ftrain.runtime.state.gradients.pending import KINDS, STATE_KEY
from ftrain.runtime.state.tensors.sharding import is_dtensor
from ftrain.runtime.state.training_state import TrainingState
from ftrain.runtime.step.restore.other_layout import OtherLayout
from ftrain.runtime.step.restore.restoration import Restoration


def merge_gradients(
    state: TrainingState,
    restoration: Restoration,
    read: Callable[[int], dict[str, Any]],
    layout: OtherLayout | None,
) -> None:
    """Give this rank's parameters their gradients.  ``read`` gives a saved rank's small state."""
    parameters = state.named_parameters()
    renamed = {} if layout is None else layout.saved_names
    live_names = {renamed.get(name, name): name for name in parameters}
    merged: dict[str, dict[str, torch.Tensor]] = {kind: {} for kind in KINDS}
    holders: Counter[str] = Counter()
    optimizers: dict[str, set[int]] = {"waiting": set(), "carrying": set()}
    for rank in range(restoration.world_size) if layout is None else sorted(layout.candidates):
        saved = read(rank)["state"]
        held = {name for one in decode_tree(saved["layout"]).values() for name in one["state"]}
        names = {name: live_names[name] for name in held & live_names.keys()}
        entry = saved.get(STATE_KEY, {})
        for key, numbers in optimizers.items() if names else ():
            numbers.update(entry.get(key, ()))
        holders.update(names.values())
        for kind, means in merged.items():
            wanted = {
                names[name]: one
                for name, one in entry.get(kind, {}).items()
                if name in names and not (names[name] in means and is_dtensor(means[names[name]]))
            }
            gradients = _read(state, restoration, wanted)
            for name in names.values():
                if name in means or name in gradients:
                    means[name] = _mean(means.get(name), gradients.get(name), holders[name])
    numbered = {key: sorted(numbers) for key, numbers in optimizers.items()}
    state.gradients.load({**numbered, **merged}, parameters, state.insertion())


def _read(
    state: TrainingState, restoration: Restoration, saved: Mapping[str, Any]
) -> dict[str, torch.Tensor]:
    """The ``saved`` gradients, by the names of their live parameters."""
    nested, parameters = state.insertion(), state.named_parameters()
    found = {name: nested.insert_state(one, None, parameters[name]) for name, one in saved.items()}
    if nested.tensors:
        restoration.fill(nested.tensors)
    return found


def _mean(earlier: torch.Tensor | None, gradient: torch.Tensor | None, count: int) -> torch.Tensor:
    """The mean of ``count`` gradients, from that of all but the last.  None stands for zeros."""
    if earlier is None:
        assert gradient is not None
        return gradient if count == 1 or is_dtensor(gradient) else gradient / count
    if is_dtensor(earlier):
        return earlier
    if gradient is None:
        return earlier.mul_((count - 1) / count)
    # Unlike a sum and a division, this leaves equal gradients exactly as they are.
    return earlier.add_((gradient - earlier) / count)
