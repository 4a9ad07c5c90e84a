"""Counts the optimizer steps of a script that runs no Session loop, with torch's global hooks.

Such a script may resume from a checkpoint of its own.  The count then continues at that step.
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch.optim.optimizer import (
    Optimizer,
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from ftrain.checkpoint.device import in_cuda_graph
from ftrain.comms.environment import RankContext, verify_plan
from ftrain.comms.monitoring.telemetry import Phase, TelemetryPage, Word
from ftrain.comms.protocol.messages import ScriptStart
from ftrain.recovery.injection.faults import (
    NEED_SESSION,
    FaultKind,
    has_fault,
    poll_fault,
    poll_loader_fault,
)
from ftrain.recovery.injection.step_holds import HoldReader
from ftrain.runtime.base.patching.catalog import STEP_COUNTER
from ftrain.runtime.base.patching.switches import contained, guarded
from ftrain.runtime.state.optimizers.optimizer_state import first_state, is_nonzero, kept_by
from ftrain.runtime.step.monitor.script_start import WeightHistory, WereLoaded, find_start

_SET_UP_STEPS = 100  # a load within them, as after a warm-up, sets the count
_UNKNOWN_STARTS = (ScriptStart.UNKNOWN, ScriptStart.NEW_CHECKPOINT)
_COUNTER_NS = int(Word.STEP_COUNTER_NS)
_counter: StepCounter | None = None
_first_update = contextlib.ExitStack()


@guarded(STEP_COUNTER)
def start_counting(
    context: RankContext,
    rank: int,
    on_training: Callable[[], None] = lambda: None,
    on_first_update: Callable[[int], None] = lambda step: None,
    were_loaded: WereLoaded = lambda parameters: False,
) -> StepCounter | None:
    """Count in this rank, unless its run is already known to have a Session.

    ``on_training`` is called once, inside an early optimizer step.  If the launch has a
    checkpoint to resume, ``on_first_update`` gets its step instead.
    """
    global _counter
    version = context.formation.restore.version
    if version is not None and not context.formation.restarts:
        _call_at_first_update(partial(on_first_update, version.step))
    holds = HoldReader(context, rank) if context.step_holds else None
    if context.config.launch.watch:
        _counter = _WatchingCounter(TelemetryPage(context.telemetry_fd), holds)
    elif not has_known_session(context):
        path = Path(context.run_dir, "state", f"weight-hashes-{rank}")
        _counter = StepCounter(TelemetryPage(context.telemetry_fd), path, holds)
        _counter.on_training, _counter.were_loaded = on_training, were_loaded
        _counter.follows_training = context.formation.script_steps > 0
    return _counter


def has_known_session(context: RankContext) -> bool:
    """Whether the run has a state to restore or replica groups, which both need a Session."""
    return context.formation.restore.version is not None or bool(context.config.fleet.numbers)


def _call_at_first_update(call: Callable[[], None]) -> None:
    """Call ``call`` at the first update.  A first step at learning rate 0 only creates state."""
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
    """Report a library's completed or ``resumed`` step; returns whether steps are counted here."""
    if _counter is not None:
        _counter.report(step, resumed=resumed)
    return _counter is not None


class StepCounter:
    """Writes the count to ``page``.  Several optimizers that take turns make one step together."""

    def __init__(
        self, page: TelemetryPage, history: Path | None, holds: HoldReader | None = None
    ) -> None:
        self.page = page
        self.step = 0
        self.start = ScriptStart.UNKNOWN
        self.closed = False
        self.follows_training = False  # an earlier generation of this launch has taken steps
        self.were_loaded: WereLoaded = lambda parameters: False
        self.before_training: Callable[[], None] = lambda: None  # `start` is known by then
        self.on_training: Callable[[], None] = lambda: None
        # In the first steps, this gets each optimizer that the script calls, with its turn.
        self.on_optimizer: Callable[[object, Optimizer], object] = lambda turn, optimizer: None
        self.on_step: Callable[[int], object] = lambda step: None
        self._history = WeightHistory(history)
        self._holds = holds
        self._pid = os.getpid()
        self._stepped: set[tuple[int, int]] = set()  # the turns of the current step
        self._marks: dict[tuple[int, int], object] = {}  # _state_mark() after each one's last call
        self._reported = False  # by a library, which knows better
        self._in_step = self._is_dummy = self._has_updated = False
        self._warned = False
        self._verify = verify_plan()
        self._taken = 0  # steps of this process
        self._polled = -1  # `_taken` when the faults of a step's beginning were last polled
        self._first_ns = 0  # when the first of them ended
        self._calls: dict[int, Callable[[], None]] = {}  # by `_taken`
        self.cleanup = contextlib.ExitStack()
        self.cleanup.enter_context(register_optimizer_step_pre_hook(self._before))
        self.cleanup.enter_context(register_optimizer_step_post_hook(self._after))

    def close(self) -> None:
        """Remove the hooks and the count."""
        self.closed = True
        self.cleanup.close()
        self._history.close()
        for word in (Word.COUNTED_STEP, Word.FIRST_STEP_NS, Word.SCRIPT_START):
            self.page[word] = 0

    def report(self, step: int, *, resumed: bool) -> None:
        """See :func:`report_step`."""
        self.step, self._reported = step, True
        if resumed:
            self._start_at(ScriptStart.RESUMED, step)
        elif self.page[Word.COUNTED_STEP]:
            self.page[Word.COUNTED_STEP] = step

    def flush(self) -> None:
        """The script saves, which waits for the GPU anyway: record this step before a kill can."""
        if not self.closed and threading.get_native_id() == self._pid:
            self._history.flush(wait=True)

    def call_after(self, steps: int, call: Callable[[], None]) -> None:
        """Have ``call`` made after that many more steps."""
        self._calls[self._taken + steps] = call

    def locate(self, optimizer: Optimizer) -> tuple[ScriptStart, int]:
        """What the optimizer's present state and weights say about the script's start."""
        is_foreign = self._marks.get(_turn(optimizer)) != _state_mark(optimizer)
        return find_start(optimizer, self._history, self.were_loaded, read_state=is_foreign)

    def _start_at(self, start: ScriptStart, step: int) -> None:
        self.start, self.step = start, step
        self.page[Word.SCRIPT_START], self.page[Word.SCRIPT_START_STEP] = start, step

    @guarded(STEP_COUNTER)
    def _before(self, optimizer: Optimizer, *_: Any) -> None:
        if torch.compiler.is_compiling() or os.getpid() != self._pid or in_cuda_graph():
            return
        is_nested = self._in_step
        self._in_step, self._is_dummy = True, self._only_creates_state(optimizer)
        if self._taken < _SET_UP_STEPS and not (is_nested or self._is_dummy):
            self.on_optimizer(_turn(optimizer), optimizer)
        if self._taken < _SET_UP_STEPS and not (self._reported or self._is_dummy):
            self._follow_set_up(optimizer)
        if self._holds is not None:
            self._holds.wait(self.page)
        begins_step = self._polled != self._taken and not self._is_dummy
        if begins_step:
            self._polled = self._taken
        if not has_fault(self.page):
            return
        if begins_step:  # a slowdown waits once in a step
            poll_loader_fault(self.page, self.step)
            self._inject_fault(Phase.STEP)
        self._inject_fault(Phase.OPTIMIZER)

    def _only_creates_state(self, optimizer: Optimizer) -> bool:
        """Whether it is a zero-gradient step that creates state, as in DCP's loads and saves."""
        is_first = not self._has_updated and _turn(optimizer) not in self._marks
        if not is_first and _may_have_a_rate(optimizer):
            return False
        gradients = [] if first_state(optimizer) else _gradients(optimizer)
        return bool(gradients) and not any(map(is_nonzero, gradients))

    def _follow_set_up(self, optimizer: Optimizer) -> None:
        """Find the start at the first step, and again if a load follows it."""
        turn = _turn(optimizer)
        if not self._stepped:
            self._begin(optimizer, *self.locate(optimizer))
        elif turn in self._stepped and self._marks[turn] != _state_mark(optimizer):
            start, step = self.locate(optimizer)
            if step != self.step and (step or self._taken == 1):  # not for a reset in training
                self._begin(optimizer, start, step)
        elif self._taken == 1 and turn not in self._stepped and self.start in _UNKNOWN_STARTS:
            start, step = self.locate(optimizer)  # Adam beside Muon, say, which has no count
            if start is ScriptStart.RESUMED:
                self._start_at(start, step)
                self.step += 1
        if not self._has_updated and (turn in self._marks or _gradients(optimizer)):
            self._has_updated = True
            self.before_training()

    def _begin(self, optimizer: Optimizer, start: ScriptStart, step: int) -> None:
        if start is not ScriptStart.UNKNOWN or not self.follows_training:
            self._history.add(step, optimizer)
        elif self._history.add_unknown(optimizer) or self.start is ScriptStart.NEW_CHECKPOINT:
            start = ScriptStart.NEW_CHECKPOINT
        self._start_at(start, step)

    @guarded(STEP_COUNTER)
    def _after(self, optimizer: Optimizer, *_: Any) -> None:
        if torch.compiler.is_compiling() or not self._in_step:
            return
        self._in_step = False  # of nested step() calls, only the innermost counts
        turn = _turn(optimizer)
        if self._taken < _SET_UP_STEPS:
            self._marks[turn] = _state_mark(optimizer)
        if self._is_dummy:
            return
        if self._stepped and turn not in self._stepped:
            self._stepped.add(turn)
            return
        if self.page[Word.FAULT_KIND]:
            self._inject_fault(Phase.BOUNDARY)
        self.step += 1
        self._history.add(self.step, optimizer)
        self._publish(time.monotonic_ns())
        self._stepped = {turn}
        self._taken += 1
        self.on_step(self.step)
        if self._taken in self._calls:
            self._calls.pop(self._taken)()
        if self._verify is not None and self._taken > self._verify.steps:
            raise SystemExit(0)  # `ftrain verify` would wait for the whole training

    def _publish(self, now_ns: int) -> None:
        page = self.page
        if not self._taken:  # a single step is not training yet: a load may follow it
            self._first_ns = now_ns
            return
        page[Word.COUNTED_STEP_NS] = (now_ns - self._first_ns) // self._taken
        page[Word.COUNTED_STEP] = self.step
        page.record_boundary(self.step, -1, now_ns)  # an injected slowdown is sized by these times
        if not page[Word.FIRST_STEP_NS]:
            page[Word.FIRST_STEP_NS] = self._first_ns
            page.set_phase(Phase.UNTRACKED, now_ns)
            self.on_training()

    def _inject_fault(self, phase: Phase) -> None:
        kind = self.page[Word.FAULT_KIND]
        if kind not in NEED_SESSION:
            poll_fault(self.page, self.step, phase)
        elif not self._warned:
            self._warned = True
            name = FaultKind(kind).name.lower()
            sys.stderr.write(f"ftrain: fault {name} is injected only in the steps of a Session\n")


class _WatchingCounter(StepCounter):
    """Measures its own cost.  It hashes no weights, so that no step waits for a file system."""

    def __init__(self, page: TelemetryPage, holds: HoldReader | None) -> None:
        super().__init__(page, None, holds)
        self._words = page.words

    def _before(self, optimizer: Optimizer, *_: Any) -> None:
        if not torch.compiler.is_compiling():
            began_ns = time.thread_time_ns()
            super()._before(optimizer)
            self._words[_COUNTER_NS] += time.thread_time_ns() - began_ns

    def _after(self, optimizer: Optimizer, *_: Any) -> None:
        if not torch.compiler.is_compiling():
            began_ns = time.thread_time_ns()
            super()._after(optimizer)
            self._words[_COUNTER_NS] += time.thread_time_ns() - began_ns


def _turn(optimizer: Optimizer) -> tuple[int, int]:
    """What a call of ``step()`` updates.  ZeRO calls it once for each of its partitions."""
    for group in optimizer.param_groups:
        for first in group["params"]:
            return id(optimizer), id(first)
    return id(optimizer), id(None)


def _may_have_a_rate(optimizer: Optimizer) -> bool:
    """False if all learning rates are 0.  A tensor is not read, since it may be on a GPU."""
    for group in optimizer.param_groups:
        rate = group.get("lr")
        if not isinstance(rate, float) or rate != 0:
            return True
    return False


def _gradients(optimizer: Optimizer) -> list[torch.Tensor]:
    parameters = (p for group in optimizer.param_groups for p in group["params"])
    return [p.grad for p in parameters if p.grad is not None]


def _state_mark(optimizer: Optimizer) -> object:
    """A value that changes when the optimizer is loaded, also in place.  Waits for no GPU."""
    values = first_state(optimizer).values()
    tensors = [one for one in values if isinstance(one, torch.Tensor) and not one.is_inference()]
    counts = [one for one in values if isinstance(one, int)]
    counts += [int(one) for one in tensors if one.is_cpu and not one.dim() and one.isfinite()]
    return id(kept_by(optimizer)), counts, [(id(one), one._version) for one in tensors]
