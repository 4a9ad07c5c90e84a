"""Connects diagnosis to the steps of a Session.

The step lifecycle creates these observers for each generation, and calls their methods in the
training thread.  ``runtime/step/observers/base.py`` says when each method is called.
"""

from __future__ import annotations

from contextlib import ExitStack

from ftrain.comms.monitoring.telemetry import Word
from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.base.patching.catalog import DIAGNOSIS
from ftrain.runtime.base.patching.switches import failed
from ftrain.runtime.extensions.diagnosis.gpu_progress import GpuProgress
from ftrain.runtime.extensions.diagnosis.step_timer import LOOP_PHASES
from ftrain.runtime.extensions.diagnosis.telemetry import RankTelemetry
from ftrain.runtime.extensions.diagnosis.without_session import end_script_diagnosis
from ftrain.runtime.step.backends.snapshots import SnapshotBackend
from ftrain.runtime.step.observers.base import Order, StepObserver, observer
from ftrain.runtime.step.observers.views import StepView

# Only timed steps need these events, so the other steps are spared the calls.
_TIMING_EVENTS = "snapshot_wait_began", "snapshot_wait_ended"


@observer(Order.DIAGNOSIS, DIAGNOSIS)
class _DiagnosisObserver(StepObserver):
    """Passes the steps and phases to ``RankTelemetry``, if the job has ranks to compare."""

    _telemetry: RankTelemetry | None = None  # None: nothing is recorded
    _timed = True  # the current step is timed, and `_TIMING_EVENTS` are not muted
    _in_loop = False  # the current phase is one of the training loop

    def ready(self) -> None:
        self._snapshot_wait = ExitStack()
        environment = self._generation.environment
        models = self._run.training.models
        self._telemetry = RankTelemetry.open(self._page, environment, models, self._lifecycle.warn)
        if self._telemetry is not None:
            self._telemetry.recording.announce(environment)
            self._generation.polls.append(self._telemetry.poll)
            self._telemetry.optimizer_state = lambda ranks: self._run.training.shared_with(ranks)[1]
            self._telemetry.unequal_random = lambda: self._run.seeding.record.differs_in_group
            backend = self._generation.backend
            if isinstance(backend, SnapshotBackend):
                self._telemetry.watch_copies(backend.gpu_progress)

    def step_began(self, now_ns: int) -> None:
        if self._telemetry is not None:
            self._telemetry.begin_step(self._lifecycle.batch)

    def snapshot_wait_began(self) -> None:
        if self._telemetry is not None:
            self._snapshot_wait.enter_context(self._telemetry.snapshot_wait())

    def snapshot_wait_ended(self) -> None:
        if self._telemetry is not None:
            self._snapshot_wait.close()

    def step_ended(self, now_ns: int, collectives: int) -> None:
        if self._telemetry is not None:
            # Replicas can be compared only after an update that they have all made together.
            equal = self._lifecycle.stepped and self._lifecycle.in_lockstep
            self._telemetry.end_step(self._run.step, replicas_equal=equal, collectives=collectives)
            if self._telemetry.timed != self._timed:
                self._timed = not self._timed
                if self._timed:
                    self._unmute(*_TIMING_EVENTS)
                else:
                    self._mute(*_TIMING_EVENTS)

    def before_finish(self) -> None:
        if self._telemetry is not None:
            self._telemetry.compare_last_step()

    def phase_changed(self, phase: Phase) -> None:
        was_in_loop = self._in_loop
        self._in_loop = phase in LOOP_PHASES
        # In an untimed step, a change between two phases of the loop does not matter.
        stays_in_loop = was_in_loop and self._in_loop
        if self._telemetry is not None and (self._timed or not stays_in_loop):
            self._telemetry.set_phase(phase)

    def close(self) -> None:
        if self._telemetry is not None:
            self._telemetry.close()


@observer(Order.DIAGNOSIS + 1)
class _FailureObserver(StepObserver):
    """Tells the agent if diagnosis has failed in this process, also in an earlier generation.

    The rank's records are out of date then, so the agent must not report them.  This observer does
    not belong to the feature ``DIAGNOSIS``, because it has to run after that has turned itself off.
    """

    def ready(self) -> None:
        self._generation.polls.append(self._publish)

    def _publish(self) -> None:
        self._page[Word.DIAGNOSIS_FAILED] = DIAGNOSIS.key in failed


class _GpuWorkObserver(StepObserver):
    """Shows the agent's watchdog that the GPU is working, in a job with only one rank.

    Such a job has no ``RankTelemetry``, which otherwise does that.
    """

    def __init__(self, lifecycle: StepView) -> None:
        super().__init__(lifecycle)
        self._progress = GpuProgress(self._page)

    def step_began(self, now_ns: int) -> None:
        if self._progress.stream is None:
            self._progress.begin_step()
            self._progress.mark()  # starts the thread that probes the stream

    def close(self) -> None:
        self._progress.close()


@observer(Order.DIAGNOSIS + 2, DIAGNOSIS)
def _observe_only_rank(lifecycle: StepView) -> StepObserver | None:
    """Create a ``_GpuWorkObserver`` if an agent monitors this rank, and the job has no other."""
    environment = lifecycle.generation.environment
    is_only_rank = environment.monitor is not None and environment.world_size == 1
    detection = environment.config.detection
    if is_only_rank and detection.enabled and detection.diagnosis:
        return _GpuWorkObserver(lifecycle)
    return None


@observer(Order.DIAGNOSIS + 3)
class _TakeOverObserver(StepObserver):
    """Ends the diagnosis that ``without_session.py`` has run during the script's set-up.

    It does not belong to the feature ``DIAGNOSIS``, so it runs even if that has failed.
    """

    def before_restore(self) -> None:
        end_script_diagnosis()
