"""A trainer that stops below its limit has paused, and continues at the next launch.

On its way out, the framework evaluates and runs the hooks for the end of the interrupted epoch.
A restart in the same launch needs the state after that, and the next launch the state before it.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import torch

from ftrain.checkpoint.formats.codec import encode_tree
from ftrain.comms.errors import StateError
from ftrain.comms.monitoring.telemetry import Word
from ftrain.runtime.step.lifecycle import StepLifecycle

_COPIED_ELEMENTS_MAX = 2**20  # a callback may hold a whole model


def end_training(lifecycle: StepLifecycle, *, paused: bool) -> None:
    """The trainer has left its loop as planned, with no step open: save the last step."""
    # A restarted program may skip a trainer whose results it finds, and repeat no step of it.
    lifecycle.generation.page[Word.FIRM_STEP] = lifecycle.run.step
    lifecycle.finish(paused=paused)
    if paused:
        lifecycle.generation.page[Word.TRAINER_PAUSED] = 1
        lifecycle.warn(
            f"the trainer has stopped at step {lifecycle.run.own_step}, below its limit: the "
            "same command continues the run"
        )


def small_parts(state: Mapping[str, Any]) -> dict[str, bytes]:
    """Encoded copies of the entries that hold no large or sharded tensors."""
    copies = {}
    for name, part in state.items():
        if _elements(part) <= _COPIED_ELEMENTS_MAX:
            with suppress(StateError):
                copies[name] = encode_tree(part)
    return copies


def _elements(tree: object) -> int:
    if isinstance(tree, torch.Tensor):
        return tree.numel()
    if isinstance(tree, Mapping):
        tree = list(tree.values())
    return sum(map(_elements, tree)) if isinstance(tree, list | tuple) else 0
