"""Fires injected faults at their points of a step."""

from __future__ import annotations

from torch.optim import Optimizer

from ftrain.comms.monitoring.telemetry import Word
from ftrain.comms.protocol.phases import Phase
from ftrain.recovery.injection.bit_flip import poll_bit_flip
from ftrain.recovery.injection.faults import fix_fault_offset, poll_fault, poll_loader_fault
from ftrain.recovery.injection.step_holds import HoldReader
from ftrain.runtime.step.observers.base import Order, StepObserver, observer

_IN_STEP = "before_optimizer", "after_optimizer", "body_ended"


@observer(Order.FAULTS)
class _FaultObserver(StepObserver):
    """Fires the faults that the injector has armed in the telemetry page before a step began."""

    _holds: HoldReader | None = None

    def before_restore(self) -> None:
        poll_fault(self._page, self._run.step, Phase.RESTORING)

    def restored(self) -> None:
        if not self._run.training.owner.is_preliminary:
            fix_fault_offset(self._page)

    def loop_started(self) -> None:
        context = self._generation.environment.monitor
        if context is not None and context.step_holds:
            self._holds = HoldReader(context, self._run.training.rank)
            with self._lifecycle.in_phase(Phase.UNTRACKED):
                self._holds.load()

    def before_batch(self) -> None:
        if self._page[Word.FAULT_KIND] or self._page[Word.SLOW_LOADER_UNTIL_NS]:
            poll_loader_fault(self._page, self._run.step)

    def step_began(self, now_ns: int) -> None:
        if self._holds is not None:
            self._holds.wait(self._page)
        page = self._page
        armed = page[Word.FAULT_KIND] or page[Word.SLOW_STEP_UNTIL_NS]
        if not (armed or page[Word.BAD_NODE_UNTIL_NS]):
            if not self._muted:
                self._run.ddp.average_again()  # after an abandoned step
                self._mute(*_IN_STEP)
            return
        self._unmute(*_IN_STEP)
        if poll_fault(page, self._run.step, Phase.STEP) is not None:
            self._run.ddp.skip_average()

    def before_optimizer(self) -> None:
        if self._page[Word.FAULT_KIND]:
            poll_fault(self._page, self._run.step, Phase.OPTIMIZER)

    def after_optimizer(self, optimizer: Optimizer, in_step: bool) -> None:
        if in_step and self._page[Word.FAULT_KIND]:
            poll_bit_flip(self._page, self._run.step, self._run.training.named_parameters)

    def body_ended(self) -> None:
        if self._page[Word.FAULT_KIND]:
            poll_fault(self._page, self._run.step, Phase.BOUNDARY)
        self._run.ddp.average_again()

    def close(self) -> None:
        self._run.ddp.average_again()
