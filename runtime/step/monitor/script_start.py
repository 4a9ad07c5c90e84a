"""Finds the step at which a script without a Session starts, from its optimizer and its weights.

A few weights are hashed after each step, and a restarted rank looks up those that it starts with.
That also works for optimizers without a count, and for a script that loads only its weights.
"""

from __future__ import annotations

import contextlib
import os
from collections import deque
from collections.abc import Callable, Sequence
from itertools import islice
from pathlib import Path

import numpy as np
import torch
import xxhash
from torch.optim.optimizer import Optimizer

from ftrain.comms.protocol.messages import ScriptStart
from ftrain.runtime.state.optimizers.optimizer_state import has_trained, steps_taken
from ftrain.runtime.state.tensors.sharding import local_part
from ftrain.runtime.state.values.samples import Sample

WereLoaded = Callable[[Sequence[torch.Tensor]], bool]

_SAMPLED_TENSORS = 4
_SAMPLED_VALUES = 64  # the first of each; the hashes of earlier launches depend on this choice
_HASH_BYTES = 8


def find_start(
    optimizer: Optimizer, history: WeightHistory, were_loaded: WereLoaded, *, read_state: bool
) -> tuple[ScriptStart, int]:
    """How the script has started, and at which step.  Waits for a GPU.

    ``read_state``: False if the optimizer's state is only from this process's own steps.
    """
    steps, counted = history.steps_with(optimizer), steps_taken(optimizer) * read_state
    if len(steps) == 1 and steps[0]:  # the optimizer's count may include a dummy step, or be reset
        return ScriptStart.RESUMED, steps[0]
    if step := counted or min(steps, default=0):
        return ScriptStart.RESUMED, step
    if read_state and has_trained(optimizer):
        return ScriptStart.UNKNOWN, 0
    is_initial = bool(steps) or not were_loaded(_sampled_parameters(optimizer))
    return ScriptStart.STARTED_OVER if is_initial else ScriptStart.UNKNOWN, 0


class WeightHistory:
    """A file with one hash of sampled weights per step.

    Any error only leaves a step unknown: a full disk or an unusual tensor must not end training.
    Without a ``path``, nothing is recorded.
    """

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._fd = -1
        self._copying: deque[tuple[int, Sample]] = deque()  # with their steps

    def find(self, optimizer: Optimizer) -> int:
        """The first step that had the present weights; 0 if there is none."""
        return min(self.steps_with(optimizer), default=0)

    def steps_with(self, optimizer: Optimizer) -> list[int]:
        """The steps that had the present weights; none if the sampled ones have never changed."""
        if self._path is None:
            return []
        with contextlib.suppress(Exception):
            wanted = np.frombuffer(xxhash.xxh3_64_digest(_sample(optimizer).of()), np.uint64)
            hashes = np.fromfile(self._path, np.uint64)
            if len(steps := np.flatnonzero(hashes == wanted)) < np.count_nonzero(hashes):
                return [int(step) for step in steps]
        return []

    def add(self, step: int, optimizer: Optimizer) -> None:
        """Record the present weights as those of ``step``, without waiting for a GPU."""
        if self._path is None:
            return
        with contextlib.suppress(Exception):
            self._copying.append((step, _sample(optimizer)))
        self.flush()

    def flush(self, *, wait: bool = False) -> None:
        """Write the hashes of the samples that have arrived from the GPU, or of all."""
        with contextlib.suppress(Exception):
            while self._copying and (wait or self._copying[0][1].ready):
                self._write(*self._copying.popleft())

    def add_unknown(self, optimizer: Optimizer) -> bool:
        """Record weights of an unknown step; returns whether no earlier start had them."""
        if self._path is None:
            return False
        path = self._path.with_name(f"{self._path.name}-unknown")
        with contextlib.suppress(Exception), path.open("a+") as file:
            file.seek(0)
            if (digest := xxhash.xxh3_64_hexdigest(_sample(optimizer).of())) not in file.read():
                file.write(f"{digest}\n")
                return True
        return False

    def close(self) -> None:
        """Close the file."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def _write(self, step: int, sample: Sample) -> None:
        if self._fd < 0 and self._path is not None:
            self._path.parent.mkdir(exist_ok=True)
            self._fd = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600)
        os.pwrite(self._fd, xxhash.xxh3_64_digest(sample.of()), step * _HASH_BYTES)


def _sampled_parameters(optimizer: Optimizer) -> list[torch.Tensor]:
    """The last few trainable parameters: most rows of an embedding don't change in a step."""
    parameters = (p for group in optimizer.param_groups[::-1] for p in reversed(group["params"]))
    return list(islice((p for p in parameters if p.requires_grad), _SAMPLED_TENSORS))


def _sample(optimizer: Optimizer) -> Sample:
    chosen = _sampled_parameters(optimizer)
    return Sample((local_part(p).flatten()[:_SAMPLED_VALUES] for p in chosen), _SAMPLED_VALUES)
