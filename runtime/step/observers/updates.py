"""Tells the agent of each completed update, which is the progress that the lapse rule sees."""

from __future__ import annotations

from collections import deque
from contextlib import suppress

from ftrain.comms.errors import FtrainError
from ftrain.comms.monitoring.telemetry import Word
from ftrain.runtime.state.values.samples import Sample, sample_digest
from ftrain.runtime.step.observers.base import Order, StepObserver, observer
from ftrain.runtime.step.observers.views import StepControl

_GAPS_KEPT = 4
_QUIET_STEPS_MIN = 8
_LOOK_EVERY_NS = 1_000_000_000


@observer(Order.PROGRESS + 1)
class UpdateObserver(StepObserver):
    """Reports updates, also those that bypass the optimizer hooks on which snapshots rely.

    After unusually many steps without a hook, it looks whether the weights change all the same.
    That waits for a GPU, at most once a second.
    """

    _lifecycle: StepControl

    def loop_started(self) -> None:
        """Count from the restored step."""
        self._stepped_to = self._run.step
        self._gaps = deque([1], maxlen=_GAPS_KEPT)
        self._digest: int | None = None
        self._look_ns = 0

    def step_ended(self, now_ns: int, collectives: int) -> None:
        """The boundary has been offered to the backend."""
        gap = self._run.step - self._stepped_to
        if self._lifecycle.stepped or self._lifecycle.idle_update:
            self._gaps.append(gap)
            self._stepped_to, self._digest, self._look_ns = self._run.step, None, 0
            self._publish()
        elif gap > max(_QUIET_STEPS_MIN, *self._gaps) and now_ns >= self._look_ns:
            self._look_ns = now_ns + _LOOK_EVERY_NS
            self._look()

    def before_finish(self) -> None:
        """Check the weights once more, so that the run's last line covers the last steps."""
        if self._digest is not None:
            self._look()

    def _look(self) -> None:
        training, before = self._run.training, self._digest
        with suppress(RuntimeError, FtrainError):  # the script meets a failed GPU by itself
            weights = (one for one in training.named_parameters().values() if one.requires_grad)
            self._digest = sample_digest(Sample(weights).joined)
        if before not in (None, self._digest):
            self._publish()
            self._lifecycle.warn(
                "the weights change in steps in which ftrain sees no optimizer.step(), and such "
                "steps get no snapshot: update them with an optimizer that the Session has"
            )

    def _publish(self) -> None:
        if self._lifecycle.captures:
            self._page[Word.UPDATE_STEPS] = max(self._gaps)
            self._page[Word.UPDATED_STEP] = self._run.step
