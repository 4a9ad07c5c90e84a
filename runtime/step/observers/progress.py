"""Tells the agent how far a rank is."""

from __future__ import annotations

import time
from functools import partial

from torch.optim import Optimizer

from ftrain.comms.environment import variable
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.base.nccl_retries import NcclRetries
from ftrain.runtime.base.own_steps import count_from
from ftrain.runtime.base.process_group import backends
from ftrain.runtime.base.stop_signals import STOPS
from ftrain.runtime.state.data.replay import RecordedIterator
from ftrain.runtime.step.backends.snapshots import SnapshotBackend
from ftrain.runtime.step.backends.standalone import StandaloneBackend
from ftrain.runtime.step.generation import note
from ftrain.runtime.step.monitor.step_counter import stop_counting
from ftrain.runtime.step.observers.base import Order, StepObserver, observer
from ftrain.runtime.step.observers.views import StepControl
from ftrain.snapshot.protocol.budget import parity_steps
from ftrain.snapshot.protocol.schedule import NEVER

_ERROR_HANDLING = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
# Each step sets these phases, and reading a member from its enum is slow.
_STEP = Phase.STEP
_OPTIMIZER = Phase.OPTIMIZER
_BOUNDARY = Phase.BOUNDARY


@observer(Order.PROGRESS)
class _ProgressObserver(StepObserver):
    """Writes phases, step counts and snapshot costs to the telemetry page, for the agent."""

    def __init__(self, lifecycle: StepControl) -> None:
        super().__init__(lifecycle)
        # Each step sets four phases, so the method is looked up only once.
        self._set_phase = lifecycle.set_phase

    def ready(self) -> None:
        environment = self._generation.environment
        backend, ranks = backends().get("cuda", ""), range(environment.world_size)
        self._page[Word.NCCL_RETRY_S] = NcclRetries(environment).of_group(backend, ranks)
        if "nccl" in backend and environment.context is not None:
            self._warn_of_error_handling()
        self._generation.polls.append(partial(_publish_fast_forward, self._page))

    def _warn_of_error_handling(self) -> None:
        """The launcher has set a safe value, so this one is the script's or the user's own."""
        if (value := variable(_ERROR_HANDLING)) in ("1", "2"):
            note(
                f"warning: with {_ERROR_HANDLING}={value}, a rank runs on with wrong values after "
                "an NCCL error. ftrain saves none of them, but the script's own files may hold "
                "them: leave the variable unset"
            )

    def restored(self) -> None:
        count_from(self._run.step_offset)
        if isinstance(backend := self._generation.backend, StandaloneBackend):
            backend.tell_resume()
        self._generation.report_start(self._run.step, saved=True)
        self._page[Word.RESTORED_NS] = time.monotonic_ns()

    def loop_started(self) -> None:
        stop_counting()  # its global hooks would prevent the trial step that sizes optimizer state
        STOPS.loop_started(self._page)
        self._grace_s = self._generation.environment.config.launch.stop_grace_s
        context = self._generation.environment.context
        if context is not None and context.formation.draining:
            self._generation.backend.request_snapshot()

    def before_batch(self) -> None:
        self._page[Word.LOADING_SINCE_NS] = time.monotonic_ns()

    def after_batch(self) -> None:
        self._page[Word.LOADING_SINCE_NS] = 0

    def step_began(self, now_ns: int) -> None:
        self._page[Word.STEP_BEGAN_NS] = now_ns
        STOPS.step_began(self._grace_s)
        self._set_phase(_STEP)

    def before_optimizer(self) -> None:
        self._set_phase(_OPTIMIZER)

    def after_optimizer(self, optimizer: Optimizer, in_step: bool) -> None:
        page, backend = self._page, self._generation.backend
        page[Word.OPTIMIZER_STEPS] = self._lifecycle.optimizer_steps
        if in_step:
            self._set_phase(_STEP)
        if backend.quiet:
            return
        statistics = backend.statistics()
        page[Word.BARRIER_NS] = statistics.barrier_ns
        page[Word.CAPTURE_NS] = statistics.copy_ns + statistics.hash_ns
        page[Word.CAPTURE_BYTES] = statistics.bytes_copied
        page[Word.CAPTURES_SKIPPED] = statistics.skipped
        page[Word.CAPTURED_STEP] = statistics.captured_step + 1

    def body_ended(self) -> None:
        self._set_phase(_BOUNDARY)

    def step_ended(self, now_ns: int, collectives: int) -> None:
        page = self._page
        if isinstance(backend := self._generation.backend, SnapshotBackend):
            pacer = backend.pacer
            every = 0 if pacer.every >= NEVER else pacer.every
            has_parity = every and pacer.client.needs_parity
            page[Word.SNAPSHOT_EVERY] = every
            page[Word.PARITY_EVERY] = parity_steps(every, pacer.parity_every) if has_parity else 0
        page[Word.STEP] = self._run.step
        page.record_boundary(self._run.step, collectives, now_ns)
        page[Word.FIRST_STEP_NS] = page[Word.FIRST_STEP_NS] or now_ns
        if self._run.finished:
            STOPS.forget_loop()


def _publish_fast_forward(page: TelemetryPage) -> None:
    """Each batch is progress, so that the waits of a whole epoch don't add up to one stall."""
    page[Word.FAST_FORWARDED] = RecordedIterator.discarded
