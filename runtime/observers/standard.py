"""The observers that every Session has, and their order."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING

from torch.optim import Optimizer

from ftrain.comms.environment import VerifyPlan, verify_plan
from ftrain.comms.protocol.phases import Phase
from ftrain.comms.telemetry import WEIGHT_ONE, Word
from ftrain.configs.schema import FtrainConfig
from ftrain.recovery.injection.bit_flip import poll_bit_flip
from ftrain.recovery.injection.faults import poll_fault, poll_loader_fault
from ftrain.recovery.injection.step_holds import HoldReader
from ftrain.runtime.backends.snapshots import SnapshotBackend
from ftrain.runtime.budget.observer import BudgetObserver
from ftrain.runtime.check.observer import RestartCheckObserver
from ftrain.runtime.diagnosis.telemetry import RankTelemetry
from ftrain.runtime.monitor.step_counter import stop_counting
from ftrain.runtime.monitor.step_trace import StepTrace
from ftrain.runtime.monitor.uneven import JoinWatch
from ftrain.runtime.monitor.updates import UpdateObserver
from ftrain.runtime.numerics.audit import AuditObserver
from ftrain.runtime.numerics.faults import NumericalFaultObserver
from ftrain.runtime.numerics.non_finite import NonFiniteObserver
from ftrain.runtime.numerics.spikes import SpikeObserver
from ftrain.runtime.observers.base import StepObserver
from ftrain.runtime.pipeline.stage import StageState
from ftrain.runtime.state.replica_comparison import ReplicaObserver
from ftrain.runtime.state.resizing import ResizeObserver
from ftrain.runtime.stop_signals import STOPS
from ftrain.runtime.trackers.hooks import tracker_history
from ftrain.runtime.trackers.observer import TrackerObserver
from ftrain.runtime.unsaved.check import UnsavedObserver

if TYPE_CHECKING:
    from ftrain.runtime.lifecycle import StepLifecycle


def standard_observers(lifecycle: StepLifecycle) -> list[StepObserver]:
    """The observers of the lifecycle's current generation.

    The order matters.  A stage is rebuilt, and a step's diagnosis is written, before the agent sees
    the progress.  A fault fires in the phase that was reported, and after the step was traced.
    """
    stage, plan = StageState.of(lifecycle.run.training), verify_plan()
    numerics = lifecycle.generation.environment.config.numerics
    context = lifecycle.generation.environment.context
    checked = context is not None and context.telemetry_fd >= 0 and _checks_restarts(context.config)
    return [
        *([_PipelineObserver(lifecycle, stage)] if stage is not None else []),
        _JoinObserver(lifecycle),
        ReplicaObserver(lifecycle),
        *([ResizeObserver(lifecycle)] if context and _is_elastic(context.config) else []),
        _DiagnosisObserver(lifecycle),
        _ProgressObserver(lifecycle),
        UpdateObserver(lifecycle),
        *([NonFiniteObserver(lifecycle), SpikeObserver(lifecycle)] if numerics.enabled else []),
        *([RestartCheckObserver(lifecycle, context)] if context is not None and checked else []),
        *([_VerifyObserver(lifecycle, plan)] if plan is not None else []),
        *([AuditObserver(lifecycle)] if numerics.audit_every_steps else []),
        UnsavedObserver(lifecycle),
        *([TrackerObserver(lifecycle, history)] if (history := tracker_history()) else []),
        _FaultObserver(lifecycle),
        *([NumericalFaultObserver(lifecycle, context)] if context is not None else []),
        *([BudgetObserver(lifecycle)] if context is not None else []),
    ]


def _is_elastic(config: FtrainConfig) -> bool:
    launch = config.launch
    return 0 < launch.min_nodes < (launch.local_nodes or launch.nnodes)


def _checks_restarts(config: FtrainConfig) -> bool:
    return config.recovery.check != "off" and not config.fleet.coordinator


class _PipelineObserver(StepObserver):
    """A pipeline stage's part in CheckFree, and the last check of its batches."""

    def __init__(self, lifecycle: StepLifecycle, stage: StageState) -> None:
        super().__init__(lifecycle)
        self._stage = stage

    def before_restore(self) -> None:
        local_ranks = self._generation.environment.local_world_size
        self._stage.prepare(self._run.training, local_ranks, self._lifecycle.warn)

    def restored(self) -> None:
        with self._lifecycle.in_phase(Phase.UNTRACKED):
            self._stage.rebuild(self._generation.rebuilds)
        self._page[Word.REBUILD_STAGE] = self._stage.pipeline.stage
        self._page[Word.REBUILD_WEIGHT] = round(self._stage.first_weight * WEIGHT_ONE)
        if self._generation.rebuilds and self._run.finished:
            self._lifecycle.warn(
                "no step is left to train the rebuilt stage: raise total_steps and resume"
            )

    def optimizer_called(self, optimizer: Optimizer) -> None:
        self._stage.before_optimizer(optimizer)

    def after_optimizer(self, optimizer: Optimizer, in_step: bool) -> None:
        self._stage.after_optimizer(optimizer)

    def before_finish(self) -> None:
        self._stage.pipeline.batch_check.verify(wait=True)


class _JoinObserver(StepObserver):
    """Ends the snapshots once ranks take different numbers of steps under DDP's ``join()``."""

    def __init__(self, lifecycle: StepLifecycle) -> None:
        super().__init__(lifecycle)
        self._watch = JoinWatch(
            self._run.ddp.modules,
            lambda: (lifecycle.run.step, lifecycle.optimizer_steps),
            lambda: lifecycle.in_phase(Phase.UNTRACKED),
            self._on_uneven,
        )

    def step_counted(self) -> None:
        self._watch.end_step()

    def defers_last_snapshot(self, take: Callable[[], None]) -> bool:
        if self._watch.inside:  # other ranks may have more steps, and saving may be a collective
            self._watch.when_all_joined = take
        return self._watch.inside

    def _on_uneven(self) -> None:
        self._lifecycle.stop_snapshots()
        self._lifecycle.warn(
            "the ranks take different numbers of steps under join(), so later steps are not "
            "saved, and a restart repeats them: to protect the whole run, give every rank the "
            "same number of batches, as DistributedSampler does"
        )


class _DiagnosisObserver(StepObserver):
    """Records collectives, step times and digests, where there are ranks to compare."""

    _telemetry: RankTelemetry | None = None

    def ready(self) -> None:
        environment, models = self._generation.environment, self._run.training.models
        self._telemetry = RankTelemetry.open(self._page, environment, models, self._lifecycle.warn)
        if self._telemetry is not None:
            self._generation.on_heartbeat = self._telemetry.poll
            self._telemetry.optimizer_state = lambda ranks: self._run.training.shared_with(ranks)[1]
            if isinstance(backend := self._generation.backend, SnapshotBackend):
                self._telemetry.watch_copies(backend.gpu_progress)

    def step_began(self, now_ns: int) -> None:
        if self._telemetry is not None:
            self._telemetry.begin_step(self._lifecycle.batch)

    def snapshot_wait(self) -> AbstractContextManager[object]:
        return self._telemetry.snapshot_wait() if self._telemetry else nullcontext()

    def step_ended(self, now_ns: int, collectives: int) -> None:
        if self._telemetry is not None:
            equal = self._lifecycle.stepped and self._lifecycle.in_lockstep
            self._telemetry.end_step(self._run.step, replicas_equal=equal)

    def before_finish(self) -> None:
        if self._telemetry is not None:
            self._telemetry.compare_last_step()

    def phase_changed(self, phase: Phase) -> None:
        if self._telemetry is not None:
            self._telemetry.set_phase(phase)

    def close(self) -> None:
        if self._telemetry is not None:
            self._telemetry.close()


class _ProgressObserver(StepObserver):
    """Writes phases, step counts and snapshot costs to the telemetry page, for the agent."""

    def restored(self) -> None:
        self._generation.report_start(self._run.step, saved=True)
        self._page[Word.RESTORED_NS] = time.monotonic_ns()

    def loop_started(self) -> None:
        stop_counting()  # its global hooks would prevent the trial step that sizes optimizer state
        STOPS.loop_started(self._page)

    def before_batch(self) -> None:
        self._page[Word.LOADING_SINCE_NS] = time.monotonic_ns()

    def after_batch(self) -> None:
        self._page[Word.LOADING_SINCE_NS] = 0

    def step_began(self, now_ns: int) -> None:
        self._page[Word.STEP_BEGAN_NS] = now_ns
        STOPS.step_began(self._generation.environment.config.launch.stop_grace_s)
        self._lifecycle.set_phase(Phase.STEP)

    def before_optimizer(self) -> None:
        self._lifecycle.set_phase(Phase.OPTIMIZER)

    def after_optimizer(self, optimizer: Optimizer, in_step: bool) -> None:
        page, statistics = self._page, self._generation.backend.statistics()
        page[Word.OPTIMIZER_STEPS] = self._lifecycle.optimizer_steps
        if in_step:
            self._lifecycle.set_phase(Phase.STEP)
        page[Word.BARRIER_NS] = statistics.barrier_ns
        page[Word.CAPTURE_NS] = statistics.copy_ns + statistics.hash_ns
        page[Word.CAPTURE_BYTES] = statistics.bytes_copied
        page[Word.CAPTURES_SKIPPED] = statistics.skipped
        page[Word.CAPTURED_STEP] = statistics.captured_step + 1

    def body_ended(self) -> None:
        self._lifecycle.set_phase(Phase.BOUNDARY)

    def step_ended(self, now_ns: int, collectives: int) -> None:
        page = self._page
        page[Word.STEP] = self._run.step
        page.record_boundary(self._run.step, collectives, now_ns)
        page[Word.FIRST_STEP_NS] = page[Word.FIRST_STEP_NS] or now_ns
        if self._run.finished:
            STOPS.forget_loop()


class _VerifyObserver(StepObserver):
    """Traces each step for ``ftrain verify``, and ends the script after the planned steps."""

    def __init__(self, lifecycle: StepLifecycle, plan: VerifyPlan) -> None:
        super().__init__(lifecycle)
        self._plan = plan

    def ready(self) -> None:
        self._trace = StepTrace(self._plan, self._run)
        self._lifecycle.flush_records = True  # the trace may kill this rank at the next step
        self._lifecycle.captures = self._plan.captures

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


class _FaultObserver(StepObserver):
    """Fires the faults that the injector has armed in the telemetry page."""

    _holds: HoldReader | None = None

    def before_restore(self) -> None:
        poll_fault(self._page, self._run.step, Phase.RESTORING)

    def loop_started(self) -> None:
        context = self._generation.environment.context
        if context is not None and context.step_holds:
            self._holds = HoldReader(context, self._run.training.rank)
            with self._lifecycle.in_phase(Phase.UNTRACKED):
                self._holds.load()

    def before_batch(self) -> None:
        poll_loader_fault(self._page, self._run.step)

    def step_began(self, now_ns: int) -> None:
        if self._holds is not None:
            self._holds.wait(self._page)
        if poll_fault(self._page, self._run.step, Phase.STEP) is not None:
            self._run.ddp.skip_average()

    def before_optimizer(self) -> None:
        poll_fault(self._page, self._run.step, Phase.OPTIMIZER)

    def after_optimizer(self, optimizer: Optimizer, in_step: bool) -> None:
        if in_step:
            poll_bit_flip(self._page, self._run.step, self._run.training.named_parameters)

    def body_ended(self) -> None:
        poll_fault(self._page, self._run.step, Phase.BOUNDARY)
        self._run.ddp.average_again()

    def close(self) -> None:
        self._run.ddp.average_again()
