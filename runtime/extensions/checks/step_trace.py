"""A rank's part in ``ftrain verify``: digests of its state around every step, and the kills."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec

from ftrain.checkpoint.formats.codec import Deferred
from ftrain.comms.environment import VerifyPlan, verify_plan
from ftrain.comms.files import strict_path
from ftrain.recovery.protocol.divergence import BEGAN_FILE, Component, TraceRecord
from ftrain.runtime.extensions.checks.earlier_output import stop_watching_reads
from ftrain.runtime.state.models.modules import plain_path
from ftrain.runtime.state.random_state import random_state
from ftrain.runtime.state.run_state import RunState
from ftrain.runtime.state.schedules.hyperparameters import groups_of
from ftrain.runtime.state.tensors.fp8 import is_fp8_layer, is_pickle, scales_of
from ftrain.runtime.state.values.digests import full_digest as digest
from ftrain.runtime.step.observers.base import Order, StepObserver, observer
from ftrain.runtime.step.observers.views import StepControl


class StepTrace:
    """Appends :class:`TraceRecord` lines to ``rank<r>.jsonl`` in the plan's directory."""

    def __init__(self, plan: VerifyPlan, run: RunState) -> None:
        self._plan = plan
        self._run = run
        self._resumed_at = run.step
        self._has_begun = False
        self._point = 0
        self._random: dict[str, Any] = {}

    @property
    def complete(self) -> bool:
        """Whether the planned number of steps is done."""
        return self._run.step >= self._plan.steps

    def step_began(self, batch: Any) -> None:
        """Record what the step starts from.

        Hashing the state would give a snapshot's copy time to finish before the script can write.
        So a run whose snapshots are restored does it only for the state that it has restored.
        """
        step = self._run.step
        if not self._has_begun:
            self._has_begun = True
            stop_watching_reads()
            Path(self._plan.directory, BEGAN_FILE).open("ab").close()  # which keeps an earlier time
        whole = not self._plan.kills or (0 < step == self._resumed_at and not self._point)
        self._random = random_state()
        self._write(step, False, [(Component.BATCH, "", digest(batch))], with_state=whole)

    def kill_if_due(self, finish_snapshot: Callable[[], None]) -> None:
        """SIGKILL this rank if it is its turn, once the step has had its chance to spoil the
        snapshot of its start."""
        step, training, kills = self._run.step, self._run.training, self._plan.kills
        marker = Path(self._plan.directory, f"killed{step}")
        chosen = step in kills and kills.index(step) % training.world_size == training.rank
        if chosen and not strict_path.exists(marker):
            finish_snapshot()
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def step_ended(self) -> None:
        """Record the result.  A generator that the step did not use need not be seeded."""
        before = _digests(self._random)
        generators = [
            (Component.RNG, name, "unused" if now == before.get(name) else now)
            for name, now in _digests(random_state()).items()
        ]
        self._write(self._run.step - 1, True, generators, with_state=True)
        self._point = 0

    def _write(
        self, step: int, after: bool, first: list[tuple[Component, str, str]], *, with_state: bool
    ) -> None:
        run, rank, captures = self._run, self._run.training.rank, self._plan.captures
        state = _state(run, passive=not captures) if with_state else ()
        digests = (*first, *((kind, name, digest(value)) for kind, name, value in state))
        partial = not (with_state and captures)
        record = TraceRecord(
            step, self._point, rank, after, run.data.epoch, self._resumed_at, digests, partial
        )
        self._point += 1
        with Path(self._plan.directory, f"rank{rank}.jsonl").open("ab") as file:
            file.write(b"\n" + msgspec.json.encode(record))  # a kill may have torn the last line


def computed_digests(run: RunState) -> dict[str, str]:
    """Digests of this rank's hyperparameters, tensors and buffers by name; waits for the GPU.

    A deterministic step gives the same ones in any process.  RNG state, ``session.state`` and the
    objects' other values are left out, because timers and loggers change them.
    """
    computed = (Component.HYPERPARAMETER, Component.TENSOR, Component.BUFFER)
    return {name: digest(value) for kind, name, value in _state(run) if kind in computed}


def _state(run: RunState, *, passive: bool = False) -> Iterator[tuple[Component, str, Any]]:
    """Likely causes come before their effects.  ``passive``: call no ``state_dict()``."""
    training = run.training
    small: dict[str, Any]
    if passive:
        tensors = training.layout().tensors
        small = {"groups": groups_of(training.optimizers), "objects": {}, "extra": {}}
    else:
        tensors, small = training.describe()
    for name, groups in small["groups"].items():
        for index, group in enumerate(groups):
            for key, value in group.items():
                yield Component.HYPERPARAMETER, f"{name}.param_groups[{index}][{key!r}]", value
    for tensor in tensors:
        yield Component.TENSOR, tensor.name, tensor.tensor
    for name, model in training.models.items():
        for key, buffer in model.named_buffers():
            yield Component.BUFFER, f"{name}/{key}", buffer
        extra = small["extra"].get(name, {})
        for path, layer in (one for one in model.named_modules() if is_fp8_layer(one[1])):
            for key, scale in scales_of(layer).items():  # in place of their pickle
                yield Component.BUFFER, f"{name}/{path}.{key}", scale
            if type(saved := extra.get(plain_path(path))) is Deferred or is_pickle(saved):
                del extra[plain_path(path)]
    for name, value in (*small["objects"].items(), *small["extra"].items()):
        yield Component.OBJECT, name, value
    for key, value in run.user.items():
        yield Component.USER, f"session.state[{key!r}]", value


def _digests(values: Mapping[str, Any]) -> dict[str, str]:
    return {name: digest(value) for name, value in values.items()}


class _VerifyObserver(StepObserver):
    """Traces each step for ``ftrain verify``, and ends the script after the planned steps."""

    _lifecycle: StepControl

    def __init__(self, lifecycle: StepControl, plan: VerifyPlan) -> None:
        super().__init__(lifecycle)
        self._plan = plan

    def ready(self) -> None:
        self._trace = StepTrace(self._plan, self._run)
        self._lifecycle.flush_each_record()  # the trace may kill this rank at the next step
        if not self._plan.captures:
            self._lifecycle.disable_captures()

    def step_began(self, now_ns: int) -> None:
        self._trace.step_began(self._lifecycle.batch)

    def body_ended(self) -> None:
        self._trace.kill_if_due(self._generation.backend.drain)

    def before_snapshot(self) -> None:
        self._trace.step_ended()

    def step_ended(self, now_ns: int, collectives: int) -> None:
        if self._trace.complete:
            self._lifecycle.finish()
            raise SystemExit(0)  # the code after the loop must not save a half-trained model

    def objection(self, *, regroup: bool) -> str:
        return "ftrain verify traces it"


@observer(Order.CHECKS + 3)
def _observe(lifecycle: StepControl) -> StepObserver | None:
    return None if (plan := verify_plan()) is None else _VerifyObserver(lifecycle, plan)
