"""Counts the optimizer steps of a script that runs no Session loop, with torch's global hooks.

Such a script may resume from a checkpoint of its own.  To tell that from a script that fails at the
same step every time, a few weights are hashed after each step, and a restarted rank continues the
count at the step whose weights it starts with.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import torch
import xxhash
from torch.optim.optimizer import (
    Optimizer,
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from ftrain.checkpoint.device import in_cuda_graph
from ftrain.comms.environment import RankContext, verify_plan
from ftrain.comms.telemetry import Phase, TelemetryPage, Word
from ftrain.recovery.injection.faults import NEED_SESSION, FaultKind, poll_fault
from ftrain.recovery.injection.step_holds import HoldReader
from ftrain.runtime.features.catalog import STEP_COUNTER
from ftrain.runtime.features.switches import contained, guarded
from ftrain.runtime.state.sharding import local_part
from ftrain.runtime.values.samples import Sample

_SAMPLED_TENSORS = 4
_SAMPLED_VALUES = 64  # the first of each; the hashes of earlier launches depend on this choice
_HASH_BYTES = 8
_counter: StepCounter | None = None
_first_update = contextlib.ExitStack()


@guarded(STEP_COUNTER)
def start_counting(
    context: RankContext,
    rank: int,
    on_training: Callable[[], None] = lambda: None,
    on_first_update: Callable[[int], None] = lambda step: None,
) -> None:
    """Count in this rank, unless its run is already known to have a Session.

    ``on_training`` is called once, inside an early optimizer step.  If the launch has a
    checkpoint to resume, ``on_first_update`` gets its step instead.
    """
    global _counter
    version = context.formation.restore.version
    if version is not None and not context.formation.restarts:
        _call_at_first_update(partial(on_first_update, version.step))
    if version is None and not context.config.fleet.numbers:
        path = Path(context.run_dir, "state", f"weight-hashes-{rank}")
        _counter = StepCounter(TelemetryPage(context.telemetry_fd), path, HoldReader(context, rank))
        _counter.on_training = on_training


def _call_at_first_update(call: Callable[[], None]) -> None:
    """Libraries take a step with a learning rate of 0 to create the optimizer state."""
    calls = [0]

    @guarded(STEP_COUNTER)
    def stepped(optimizer: Optimizer, *_: Any) -> None:
        if torch.compiler.is_compiling() or calls[0] < 0 or in_cuda_graph():
            return
        calls[0] += 1
        if calls[0] > 1 or any(group.get("lr", 1) != 0 for group in optimizer.param_groups):
            calls[0] = -1  # torch iterates over the hooks, so this one can't remove itself
            call()

    _first_update.enter_context(register_optimizer_step_post_hook(stepped))


def stop_counting() -> None:
    """A Session's loop takes over: remove the hooks and discard the count."""
    global _counter
    _first_update.close()
    if _counter is not None:
        with contained(STEP_COUNTER):
            _counter.close()
        _counter = None


def report_step(step: int, *, resumed: bool = False) -> bool:
    """A library that counts steps itself has completed ``step``, or loaded a checkpoint of it.

    Returns whether this rank's steps are counted here.
    """
    if _counter is not None:
        _counter.report(step, resumed=resumed)
    return _counter is not None


def stop_requested() -> bool:
    """Whether the agent has asked for a stop that no Session loop will carry out."""
    # A signal's handler runs after the current torch call, when the pause may be over already.
    return _counter is not None and bool(_counter.page[Word.PAUSE] or _counter.page[Word.STOP_AT])


class StepCounter:
    """Writes the count to ``page``.  Several optimizers that take turns make one step together."""

    def __init__(self, page: TelemetryPage, history: Path, holds: HoldReader | None = None) -> None:
        self.page = page
        self.on_training: Callable[[], None] = lambda: None
        self._holds = holds
        self._history = WeightHistory(history)
        self._pid = os.getpid()
        self._step = 0
        self._stepped: set[tuple[int, int]] = set()  # the turns of the current step
        self._reported = False  # by a library, which knows better
        self._in_step = False
        self._warned = False
        self._verify = verify_plan()
        self._taken = 0  # steps of this process
        self._hooks = (
            register_optimizer_step_pre_hook(self._before),
            register_optimizer_step_post_hook(self._after),
        )

    def close(self) -> None:
        """Remove the hooks and the count."""
        for hook in self._hooks:
            hook.remove()
        self._history.close()
        self.page[Word.COUNTED_STEP] = self.page[Word.FIRST_STEP_NS] = 0

    def report(self, step: int, *, resumed: bool) -> None:
        """See :func:`report_step`."""
        self._step, self._reported = step, True
        if resumed and not self.page[Word.RESTORED_NS]:  # else a Session has set it
            self.page[Word.BEGAN_STEP] = step
        elif self.page[Word.COUNTED_STEP]:
            self.page[Word.COUNTED_STEP] = step

    @guarded(STEP_COUNTER)
    def _before(self, optimizer: Optimizer, *_: Any) -> None:
        if torch.compiler.is_compiling() or os.getpid() != self._pid or in_cuda_graph():
            return
        self._in_step = True
        if not self._stepped and not self._reported:
            self._step = _step_in_state(optimizer) or self._history.find(optimizer)
            self._history.add(self._step, optimizer)
        if self._holds is not None:
            self._holds.wait(self.page)
        self._inject_fault(Phase.STEP)
        self._inject_fault(Phase.OPTIMIZER)

    @guarded(STEP_COUNTER)
    def _after(self, optimizer: Optimizer, *_: Any) -> None:
        if torch.compiler.is_compiling() or not self._in_step:
            return
        self._in_step = False  # of nested step() calls, only the innermost counts
        turn = _turn(optimizer)
        if self._stepped and turn not in self._stepped:
            self._stepped.add(turn)
            return
        self._inject_fault(Phase.BOUNDARY)
        self._step += 1
        self._history.add(self._step, optimizer)
        page = self.page
        # A single step is not training yet: libraries take one to create the optimizer state.
        if self._stepped:
            page[Word.COUNTED_STEP] = self._step
            if not page[Word.FIRST_STEP_NS]:
                page[Word.FIRST_STEP_NS] = now_ns = time.monotonic_ns()
                page.set_phase(Phase.UNTRACKED, now_ns)
                self.on_training()
        self._stepped = {turn}
        self._taken += 1
        if self._verify is not None and self._taken > self._verify.steps:
            raise SystemExit(0)  # `ftrain verify` would wait for the whole training

    def _inject_fault(self, phase: Phase) -> None:
        kind = self.page[Word.FAULT_KIND]
        if kind not in NEED_SESSION:
            poll_fault(self.page, self._step, phase)
        elif not self._warned:
            self._warned = True
            name = FaultKind(kind).name.lower()
            sys.stderr.write(f"ftrain: fault {name} is injected only in the steps of a Session\n")


class WeightHistory:
    """A file with one hash of sampled weights per step.

    Any error only leaves a step unknown: a full disk or an unusual tensor must not end training.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._fd = -1
        self._copying: deque[tuple[int, Sample]] = deque()  # with their steps

    def find(self, optimizer: Optimizer) -> int:
        """The first step that had the present weights; 0 if there is none."""
        with contextlib.suppress(Exception):
            wanted = np.frombuffer(xxhash.xxh3_64_digest(_sample(optimizer).of()), np.uint64)
            return int((np.fromfile(self._path, np.uint64) == wanted).argmax())
        return 0

    def add(self, step: int, optimizer: Optimizer) -> None:
        """Record the present weights as those of ``step``, without waiting for a GPU."""
        with contextlib.suppress(Exception):
            self._copying.append((step, _sample(optimizer)))
            while self._copying and self._copying[0][1].ready:
                self._write(*self._copying.popleft())

    def close(self) -> None:
        """Close the file."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def _write(self, step: int, sample: Sample) -> None:
        if self._fd < 0:
            self._path.parent.mkdir(exist_ok=True)
            self._fd = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600)
        os.pwrite(self._fd, xxhash.xxh3_64_digest(sample.of()), step * _HASH_BYTES)


def _turn(optimizer: Optimizer) -> tuple[int, int]:
    """What a call of ``step()`` updates.  ZeRO calls it once for each of its partitions."""
    first = next((p for group in optimizer.param_groups for p in group["params"]), None)
    return id(optimizer), id(first)


def _sample(optimizer: Optimizer) -> Sample:
    """Values of the last layers; most rows of an embedding don't change in a step."""
    parameters = (p for group in optimizer.param_groups[::-1] for p in reversed(group["params"]))
    chosen = islice((p for p in parameters if p.requires_grad), _SAMPLED_TENSORS)
    return Sample((local_part(p).flatten()[:_SAMPLED_VALUES] for p in chosen), _SAMPLED_VALUES)


def _step_in_state(optimizer: Optimizer) -> int:
    """The count that optimizers such as Adam keep themselves; 0 if there is none."""
    with contextlib.suppress(Exception):  # other libraries' optimizers keep anything there
        return max(0, int(next(iter(optimizer.state.values()))["step"]))
    return 0
