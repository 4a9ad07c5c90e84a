"""Turns a non-finite update into a :class:`NumericsError` that says where it came from."""

from __future__ import annotations

import weakref
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import torch

from ftrain.checkpoint.capture.finite import BadTensor, FiniteCheck
from ftrain.checkpoint.device import in_cuda_graph
from ftrain.checkpoint.non_finite_scan import Worst
from ftrain.comms.errors import FtrainError, NumericsError
from ftrain.comms.monitoring.telemetry import Word
from ftrain.comms.protocol.messages import FailureKind
from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.base.agreement import Agreement
from ftrain.runtime.base.own_steps import own_step
from ftrain.runtime.base.patching.catalog import NAN_ORIGIN
from ftrain.runtime.base.patching.switches import is_on
from ftrain.runtime.extensions.numerics.buffers import BufferWatch
from ftrain.runtime.extensions.numerics.origin import LocalValues, any_not_finite
from ftrain.runtime.extensions.numerics.suspects import SuspectUpdates
from ftrain.runtime.state.tensors.sharding import key_of
from ftrain.runtime.step.generation import note
from ftrain.runtime.step.observers.base import Order, StepObserver, observer
from ftrain.runtime.step.observers.views import StepView

_UPDATES_KEPT = 8  # an alarm is at most two updates late
_FALSE_ALARMS_MAX = 3  # until the next snapshot or period: each costs a pass over the state
_PERIOD_STEPS = 100
_unreported: NumericsError | None = None  # outlives the Session
_updating: weakref.ref[NonFiniteObserver] | None = None  # from an update to the end of its step


@dataclass(slots=True)
class _Update:
    """An optimizer step that led to boundary ``end``, from the state of boundary ``start``."""

    start: int
    end: int
    sound: int  # the newest boundary before it that was checked
    ledger: dict[str, Any]  # of its last batch
    values: list[torch.Tensor]


class NonFiniteObserver(StepObserver):
    """Has every snapshot and checkpoint checked, and checks the live state where none follows.

    Between snapshots, it checks the live state after a loss or gradient that was not finite.
    """

    _check: FiniteCheck | None = None  # once the loop has started

    def loop_started(self) -> None:
        """Take the baseline, which waits for the GPU."""
        global _unreported, _updating
        _unreported = _updating = None
        run, plan = self._run, self._generation.plan
        self._replay_until = plan.replay_until if plan is not None else -1
        self._updates: deque[_Update] = deque(maxlen=_UPDATES_KEPT)
        self._updated = self._verified = self._sound = run.step  # boundaries
        self._suspects, self._false_alarms, self._left = SuspectUpdates(), 0, False
        with self._lifecycle.in_phase(Phase.UNTRACKED):
            self._check = FiniteCheck(run.training.layout().tensors)
        self._generation.backend.require_finite(self._check, self._before_checkpoint)
        self._local = LocalValues(thorough=run.step <= self._replay_until)
        self._buffers = BufferWatch(run.training.models, self._warn)
        self._buffers.start(run.step)
        self._buffers.poll(wait=True)

    def after_optimizer(self, optimizer: torch.optim.Optimizer, in_step: bool) -> None:
        """An update that DeepSpeed drops is replayed too: a faulty node would drop them all."""
        global _updating
        check, step = self._check, self._run.step
        _updating = weakref.ref(self) if in_step and check else None
        replayable = in_step and self._generation.backend.scans_snapshots
        if check and not check.alarm and replayable and getattr(optimizer, "dropped_update", False):
            check.alarm = step + 1, BadTensor("the averaged gradient", Worst.NAN)
            self._lifecycle.skips.dropped_step = step

    def step_counted(self) -> None:
        """Once in each period, check the buffers and allow further checks of the state."""
        global _updating
        step, _updating = self._run.step, None
        self._loss: Any = self._lifecycle.logged.get("loss")
        if not step % _PERIOD_STEPS:
            self._false_alarms = 0  # the next snapshot may be thousands of steps away
            self._buffers.start(step)
        if self._buffers.is_pending:
            self._buffers.poll()
        if step > self._replay_until and self._local.thorough:
            self._local.relax()

    def before_snapshot(self) -> None:
        """Remember the update, in case its snapshot is refused."""
        if self._lifecycle.stepped:
            self._add_update(self._run.step, self._lifecycle.ledger)
        elif "skipped" in self._lifecycle.ledger:  # its body may have run, on the bad batch
            self._local.take()

    def _add_update(self, end: int, ledger: dict[str, Any]) -> None:
        self._sound = max(self._sound, self._verified)
        if self._generation.backend.scans_snapshots:
            self._sound = max(self._sound, self._page[Word.KEPT_STEP])
        self._updates.append(_Update(self._updated, end, self._sound, ledger, self._local.take()))
        self._updated = end

    def check_state(self) -> None:
        """Check the live state, which may have the update of a step that is not counted yet."""
        if self._check is None:
            return
        lifecycle, run = self._lifecycle, self._run
        boundary = run.step + lifecycle.updated
        found = self._find(boundary, together=lifecycle.in_lockstep and self._is_sharded())
        if found is not None:
            if lifecycle.updated:
                self._add_update(boundary, run.data.ledger())
            raise self._error(min(found[0], self._updated), found[1])

    def error_of_open_step(self) -> NumericsError | None:
        """The script has failed after an update, in its step: check that update on this rank."""
        boundary = self._run.step + 1
        if (found := self._find(boundary, together=False)) is None:
            return None
        self._add_update(boundary, self._run.data.ledger())
        return self._error(*found)

    def numerics_error(self, *, last: bool, stopping: bool) -> NumericsError | None:
        """Check the live state at the end and in a replay; otherwise look for an alarm."""
        if self._check is None:
            return None
        if last:
            self._buffers.start(self._run.step, search=True)
            self._buffers.poll(wait=True)
        if last or self._run.step <= self._replay_until + 1:
            together = self._lifecycle.in_lockstep and not stopping and self._is_sharded()
            return self._verify(together=together)
        return self._known_error() or self._check_suspects()

    def _check_suspects(self) -> NumericsError | None:
        """Don't leave an update that may be bad to a snapshot that is many steps away."""
        step, loss, self._loss = self._run.step, self._loss, None
        if not self._generation.backend.scans_snapshots or not self._lifecycle.in_lockstep:
            return None
        if (kept := self._page[Word.KEPT_STEP]) == step:
            self._false_alarms = 0
        if self._lifecycle.stepped and not in_cuda_graph():
            update = self._updates[-1]
            # Each rank scans only its share of a snapshot.  One that finds nothing there would
            # blame its own next update, before a rank that can't name the step has reported.
            if kept != step or update.sound < update.start:
                self._suspects.add(step, [*update.values, loss])
        suspect = self._suspects.first_after(max(kept - 1, self._verified))
        if suspect is None or self._false_alarms >= _FALSE_ALARMS_MAX:
            return None
        if (found := self._find(step, together=False)) is None:
            self._verified, self._false_alarms = step, self._false_alarms + 1
        elif self._check is not None and isinstance(found[1], BadTensor):
            self._check.alarm = min(found[0], suspect), found[1]
        return self._known_error()

    def loop_left(self) -> None:
        """Keep an alarm that no boundary will report."""
        global _unreported
        if self._check is None:
            return
        first, self._left = not self._left, True  # a check of the live state returns to the phase
        with suppress(RuntimeError, FtrainError):  # the GPU has failed
            _unreported = self._known_error() or _unreported
            if first and _unreported is None:
                _unreported = self._error_since_snapshot()

    def _error_since_snapshot(self) -> NumericsError | None:
        """The script may have left its loop because of an update that nothing has checked."""
        sound = max(self._page[Word.KEPT_STEP], self._verified)
        if not self._generation.backend.scans_snapshots or self._updated <= sound:
            return None
        if _updating is not None:
            return self.error_of_open_step()
        if (found := self._find(self._updated, together=False)) is None:
            return None
        return self._error(self._suspects.first_after(sound) or found[0], found[1])

    def _known_error(self) -> NumericsError | None:
        """The error for a snapshot that was refused."""
        if self._check is None or self._check.alarm is None:
            return None
        return self._error(*self._check.alarm)

    def close(self) -> None:
        """Remove the hooks."""
        if self._check is not None:
            self._local.close()

    def _before_checkpoint(self) -> None:
        if (error := self._verify(together=True)) is not None:
            raise error

    def _verify(self, *, together: bool) -> NumericsError | None:
        """Check the live state; ``together``: a collective, after which all ranks have an error."""
        if self._verified == self._run.step:
            return self._known_error()
        if (found := self._find(self._run.step, together=together)) is None:
            self._verified = self._run.step
            return None
        return self._error(min(found[0], self._updated), found[1])

    def _find(self, boundary: int, *, together: bool) -> tuple[int, BadTensor | str] | None:
        """The first boundary that is known to be bad, and why; ``boundary``: the live state's."""
        assert self._check is not None
        run = self._run
        with self._lifecycle.in_phase(Phase.UNTRACKED):
            bad = self._check.first_bad(run.training.layout().tensors)
            if bad is not None:  # an earlier snapshot may have had it already
                self._generation.backend.drain()
            step, bad = self._check.alarm or (boundary, bad)
            # The earliest step, and the lowest rank that knows of it.
            size = run.training.world_size
            mine = (boundary + 1) * size if bad is None else step * size + run.training.rank
            step, rank = divmod(-Agreement().most([-mine])[0] if together else mine, size)
        return None if step > boundary else (step, bad or f"the values are in rank {rank}'s part")

    def _is_sharded(self) -> bool:
        """Whether other ranks may have parameters that this one lacks."""
        training = self._run.training
        everyone, names = key_of(range(training.world_size)), training.named_parameters()
        return any(t.share != everyone and t.name in names for t in training.layout().tensors)

    def _error(self, boundary: int, bad: BadTensor | str) -> NumericsError:
        step, rank = max(0, boundary - 1), self._run.training.rank
        skips = self._lifecycle.skips
        update = next((one for one in self._updates if one.end == boundary), None)
        exact = update is not None and update.sound >= update.start
        # After an unchecked update, every rank's loss may be NaN because the weights were.
        origin = update is not None and exact and any_not_finite(update.values)
        when = f"step {own_step(step)}{'' if exact else ' or an earlier one'}"
        text = f"{when} made the training state non-finite on rank {rank}: {bad}"
        if step == skips.dropped_step:
            text = (
                f"step {own_step(step)} had non-finite gradients, so DeepSpeed dropped its update"
            )
        if update is not None and exact:
            own = "were not finite" if origin else "were finite"
            count = skips.batches_in(skips.update_of(step).steps)
            text += f"; this rank's own loss and gradients {own}" if is_on(NAN_ORIGIN) else ""
            text += f" ({_samples(update.ledger, count)})"
        return NumericsError(text, FailureKind.NON_FINITE, step, origin=origin)

    def _warn(self, text: str) -> None:
        if self._run.training.rank == 0 or self._is_sharded():
            note(text)


@observer(Order.CHECKS)
def _observe(lifecycle: StepView) -> StepObserver | None:
    enabled = lifecycle.generation.environment.config.numerics.enabled
    return NonFiniteObserver(lifecycle) if enabled else None


def unreported(*, raised: bool = False) -> NumericsError | None:
    """The error of a script that left its loop before the next boundary, as on a NaN loss.

    ``raised``: by an exception, which the newest update may have caused, as in sampling.
    """
    if raised and _unreported is None and _updating is not None and (updating := _updating()):
        with suppress(RuntimeError, FtrainError):  # the script's own error is reported then
            return updating.error_of_open_step()
    return _unreported


def _samples(ledger: dict[str, Any], count: int) -> str:
    if "index" not in ledger:
        return "the Session has no data"
    text = f"batch {ledger['index']} of epoch {ledger['epoch']}"
    if ledger.get("digest"):
        text += f", sample digest {ledger['digest']}"
    return text if count == 1 else f"the {count} batches up to {text}"
