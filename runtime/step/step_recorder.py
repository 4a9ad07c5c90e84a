"""Collects what a step has logged and how long it took, writes its record, and checks its loss."""

from __future__ import annotations

import contextlib
from typing import Any

from ftrain.checkpoint.weak_tensor import TensorGoneError
from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.state.loading.loss_watch import has_bad_values
from ftrain.runtime.state.run_state import RunState
from ftrain.runtime.step.monitor.records import StepRecords, number_if_at_hand
from ftrain.runtime.step.monitor.step_clock import StepClock
from ftrain.runtime.step.observers.announcer import Announcer
from ftrain.runtime.step.status import StepStatus


class StepRecorder:
    """Makes one record of each counted step.

    :attr:`logged` has the values of the current step, and :attr:`ledger` says which batch the
    newest counted step had.
    """

    _records: StepRecords

    def __init__(self, run: RunState, status: StepStatus, announcer: Announcer) -> None:
        self.flushes = False
        self._run = run
        self._status = status
        self._announcer = announcer
        self.reset()

    def reset(self) -> None:
        """Forget the steps of the previous generation."""
        self.logged: dict[str, Any] = {}
        self.ledger: dict[str, Any] = {}
        self.clock = StepClock()
        self._checked_loss: tuple[int, float] | None = None

    def write_to(self, records: StepRecords) -> None:
        """Use the records of a generation that has just been opened."""
        self._records = records

    def flush_each_record(self) -> None:
        """Make each step wait until its record is written."""
        self.flushes = True

    def forget_logged(self) -> None:
        """The values that the current step has logged must not reach a record."""
        self.logged = {}

    def record(self, now_ns: int, *, stepped: bool) -> None:
        """Record the step that ``run.step`` has just come to include.

        ``stepped``: it had an update.  Raises SuspectError if its loss shows a bad restored state.
        """
        run = self._run
        # The loss is converted once here, and not by each observer.
        if "loss" in self.logged:
            self.logged["loss"] = number_if_at_hand(self.logged["loss"])
        for call in self._announcer.on.step_counted:
            call()
        # Settling DDP's buckets is a collective, so all ranks must have had this update.
        if stepped and self._status.in_lockstep:
            run.ddp.settle()
        logged = self.logged
        self.logged = {}
        host_s, on_gpu = self.clock.end(now_ns)
        self.ledger = run.data.ledger() | ({"skipped": True} if self._status.left_out else {})
        self._records.step(run.step - 1, now_ns, host_s, self.ledger, logged, on_gpu)
        if run.finished or self.flushes:
            self._records.flush()
        elif run.loss.suspects(run.step):
            # No snapshot may follow a suspect loss, so this loss has to be known first.
            self._records.await_values()
        if self._records.loss is not self._checked_loss:
            self._check_loss()

    def await_previous(self) -> None:
        """Wait for the values that the previous step has logged on a GPU, and check its loss."""
        self._records.await_values()
        self._check_loss()

    def _check_loss(self) -> None:
        loss = self._records.loss
        if loss is not None and loss is not self._checked_loss:
            self._checked_loss = loss
            self._run.loss.see(*loss, self._has_bad_values)

    def _has_bad_values(self) -> bool:
        training = self._run.training
        with self._announcer.in_phase(Phase.UNTRACKED), contextlib.suppress(TensorGoneError):
            return has_bad_values(training.layout().tensors, training.named_parameters().values())
        return False
