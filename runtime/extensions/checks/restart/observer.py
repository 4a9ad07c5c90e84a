"""Records the fingerprints of the first steps after each snapshot, and compares repeated steps."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress

import torch

from ftrain.checkpoint.capture.late_tree import SmallState
from ftrain.checkpoint.device import in_cuda_graph, use_in_thread
from ftrain.checkpoint.formats.image import ImageWriter
from ftrain.checkpoint.formats.image_plan import ImagePlan
from ftrain.checkpoint.tensors import StateTensor, plan_image
from ftrain.comms.environment import RankContext
from ftrain.comms.errors import RestartDiffersError, StateError
from ftrain.comms.monitoring.fingerprints import (
    FingerprintLog,
    StateSample,
    StepFingerprint,
    Writer,
    read_result,
)
from ftrain.comms.monitoring.telemetry import Word
from ftrain.comms.protocol.messages import CheckOutcome, RestartCheck
from ftrain.runtime.base.patching.catalog import RESTART_CHECK
from ftrain.runtime.base.patching.switches import guarded, is_on
from ftrain.runtime.extensions.checks.restart.comparison import (
    DETERMINISTIC,
    NONDETERMINISTIC,
    UPDATES_MAX,
    Comparison,
)
from ftrain.runtime.extensions.checks.restart.digests import (
    SnapshotSampler,
    sample_digest,
    tensors_digest,
)
from ftrain.runtime.extensions.checks.restart.live_sample import LiveSampler, PendingSample
from ftrain.runtime.extensions.checks.restart.results import ValuesResult
from ftrain.runtime.extensions.checks.restart.resume import ResumeObserver
from ftrain.runtime.extensions.fast_restart.in_place.rank import installed
from ftrain.runtime.state.tensors.sharding import GroupView
from ftrain.runtime.state.values.digests import step_digest
from ftrain.runtime.step.backends.snapshots import SnapshotBackend
from ftrain.runtime.step.budget.stalls import timed
from ftrain.runtime.step.monitor.labels import labelled
from ftrain.runtime.step.observers.base import Order, StepObserver, observer
from ftrain.runtime.step.observers.views import StepView

_OPEN_STEPS = 8  # whose loss or snapshot may still arrive
_RECORDED_UPDATES = UPDATES_MAX + 1  # one more, because a GPU's loss arrives a step late
_SAMPLE_TIMEOUT_S = 1.0  # the GPU may hang


class RestartCheckObserver(ResumeObserver):
    """Snapshots arrive in the capture thread, and a GPU's losses in the thread of the records.

    A restart compares only the first updates after the state that it restores.  So steps are
    recorded only after the loop's start, a snapshot or a checkpoint, for a few updates.

    If the first update after a snapshot gets none of its own, its live state is sampled.  A restart
    from that snapshot repeats this update first.

    Until the check has its result, new fingerprints stay in this process.  If it dies meanwhile,
    its successor therefore still compares with the first run.

    A difference beside a rank from a warm spare is not reported.  All ranks then start anew from
    the same snapshot, and are checked again.
    """

    def __init__(self, lifecycle: StepView, context: RankContext) -> None:
        super().__init__(lifecycle)
        self._context = context
        self._lock = threading.Lock()
        self._log: FingerprintLog | None = None
        self._comparison: Comparison | None = None
        self._sampler: SnapshotSampler | None = None
        self._live: LiveSampler | None = None
        self._waiter: threading.Thread | None = None  # for the newest sample from a GPU
        self._sampled_after = -1  # the newest snapshot whose next update was sampled
        self._steps: dict[int, StepFingerprint] = {}
        self._sample: StateSample | None = None  # the newest, during the comparison
        self._error: RestartDiffersError | None = None
        self._can_start_anew = False  # beside a warm rank, until a snapshot is complete
        self._anew = ""  # the reason, in place of ``_error``'s
        plan = context.formation.restore
        self._reports = self._result_due = plan.checks_values or not plan.unchecked
        self._of_steps: tuple[RestartCheck, bool] | None = None  # and whether any was compared
        self._updates: deque[tuple[int, int]] = deque(maxlen=_OPEN_STEPS)  # first step, boundary
        self._has_begun = False  # a step of this generation
        self._recording = False
        self._updates_left = 0  # to record
        self._unrecorded_from = 0  # the first step without a fingerprint, unless it is recording

    def loop_started(self) -> None:
        """Begin to record, and to compare if this generation follows a failure."""
        super().loop_started()
        context, run, plan = self._context, self._run, self._context.formation.restore
        rank = run.training.rank
        self._updates.append((run.step, run.step))
        self._ignore_loss = self._generation.records.on_step_loss
        self._log = self._open_log()
        self._start_recording()
        if isinstance(backend := self._generation.backend, SnapshotBackend):
            backend.watch_snapshots(self._snapshot_complete)
        unchecked = plan.unchecked
        if run.inherited_step >= 0:  # the plan is another trainer's, which may still report
            unchecked = "another run or trainer has begun"
            is_due = bool(context.formation.restarts) and not run.finished  # else nothing resumed
            is_due = is_due and not read_result(context.telemetry_fd, context.epoch)
            self._reports = self._result_due = self._reports and is_due
        if unchecked:
            nothing = RestartCheck(context.epoch, CheckOutcome.UNCHECKED, unchecked)
            self._of_steps = (nothing, False) if self._reports else None
            return
        exact = run.training.device.type == "cpu" or torch.are_deterministic_algorithms_enabled()
        self._comparison = Comparison(
            self._log,
            context.epoch,
            rank,
            run.step,
            DETERMINISTIC if exact else NONDETERMINISTIC,
            lambda: run.unsaved_names,
            [name for name, one in run.training.objects.items() if run.data.is_part(one)],
            run.unsaved_optimizer,
        )

    def step_began(self, now_ns: int) -> None:
        """Record the batch, if a restart may compare this step."""
        self._boundary = None
        if not self._recording:
            return
        self._finish_snapshot()
        if self._updates_left > 0 or self._comparison is not None:
            self._record_batch()
        else:
            self._stop_recording()
        self._raise_if_stopped()

    def _record_batch(self) -> None:
        lifecycle, step = self._lifecycle, self._run.step
        now = StepFingerprint(step, lifecycle.skipping, step_digest(lifecycle.batch))
        with self._lock:
            if not self._has_begun and (rank := installed()) and rank.beside_warm and self._log:
                self._can_start_anew = True
                self._log.hide_until_restored()
            if not self._has_begun and self._result_due:
                self._publish_provisional()
            self._has_begun = True
            self._steps[step] = now
            self._steps.pop(step - _OPEN_STEPS, None)
            self._take(now, lambda comparison: comparison.step_began(now))

    def _start_recording(self) -> None:
        self._recording = True
        self._unmute("step_ended")
        self._updates_left = _RECORDED_UPDATES
        self._generation.records.on_step_loss = self._loss_read

    def _stop_recording(self) -> None:
        self._recording = False
        self._mute("step_ended")
        self._unrecorded_from = self._run.step
        self._generation.records.on_step_loss = self._ignore_loss
        with self._lock:
            self._steps.clear()

    def _with_inventory(self, step: int, small: SmallState) -> SmallState:
        """Boundary ``step`` is being saved, so a restart may repeat the steps after it."""
        if not self._recording:
            self._record_begun_steps(max(step, self._unrecorded_from))
        self._start_recording()
        return super()._with_inventory(step, small)

    @guarded(RESTART_CHECK)
    def _record_begun_steps(self, first: int) -> None:
        """Record the steps that began before their boundary was saved, as for an evaluation in
        the middle of an accumulation.  Their batches are gone, but their update will follow."""
        in_step = self._boundary is None
        with self._lock:
            for step in range(first, self._run.step + in_step):
                now = StepFingerprint(step, self._lifecycle.skips.due(step))
                self._steps[step] = now
                self._take(now, lambda comparison: None)

    def before_snapshot(self) -> None:
        """Compare the loss, for which only a repeated step waits."""
        super().before_snapshot()
        if self._lifecycle.stepped:
            self._updates.append((self._updates[-1][1], self._run.step))
        if not self._recording:
            return
        self._updates_left -= self._lifecycle.stepped
        if self._comparison is not None and (now := self._steps.get(self._run.step - 1)):
            self._generation.records.flush()
            with self._lock:
                updated = self._lifecycle.stepped
                self._take(now, lambda comparison: comparison.step_ended(now, updated=updated))
        self._raise_if_stopped()

    def step_ended(self, now_ns: int, collectives: int) -> None:
        """Sample the live state, if this run or an earlier one has no snapshot of it."""
        if not (self._recording and self._lifecycle.stepped):
            return
        step, kept, backend = self._run.step, self._page[Word.KEPT_STEP], self._generation.backend
        with self._lock:
            one = self._comparison
            needed = one is not None and one.needs_live_sample(step, has_snapshot=kept == step)
        due = needed or kept not in (step, self._sampled_after)
        if not due or not isinstance(backend, SnapshotBackend) or in_cuda_graph():
            return
        with timed(backend.stalls), labelled("restart_check"):  # once for each snapshot
            if (described := self._lifecycle.described()) is not None:
                self._sampled_after = self._sampled_after if kept == step else kept
                self._sample_live(step, *described, wait=needed)

    def _sample_live(
        self, step: int, tensors: tuple[StateTensor, ...], small: SmallState, *, wait: bool
    ) -> None:
        with suppress(RuntimeError, StateError):  # an unusual tensor: the loss is still compared
            if self._live is None or self._live.tensors is not tensors:
                self._live = LiveSampler(self._plan(tensors), tensors)
            self._collect(self._live.start(step, small), wait=wait)

    def before_finish(self) -> None:
        """No further step will be compared."""
        self._finish_snapshot()
        super().before_finish()
        with self._lock:
            if self._comparison is not None:
                self._steps_compared(self._comparison.conclude("no step was left to repeat"))
            self._publish()
        self._raise_if_stopped()

    def close(self) -> None:
        """Unmap the records.  After an error here, the agent still waits for a result."""
        super().close()
        if self._result_due and not is_on(RESTART_CHECK):
            why = f"the check has failed on rank {self._run.training.rank}"
            result = RestartCheck(self._context.epoch, CheckOutcome.UNCHECKED, why, conclusive=True)
            with closing(self._open_log()) as log:
                log.put_result(result)
        if self._waiter is not None:
            self._waiter.join(_SAMPLE_TIMEOUT_S)
        self.discarding()

    def discarding(self) -> None:
        """Record nothing more."""
        with self._lock:
            if self._log is not None:
                self._log.close()
            self._log = self._comparison = self._live = None

    def _open_log(self) -> FingerprintLog:
        context, training = self._context, self._run.training
        parent = context.formation.restore.parent
        writer = Writer.of(training.rank, training.world_size, context.epoch, parent)
        return FingerprintLog(context.telemetry_fd, writer)

    def _finish_snapshot(self) -> None:
        """Await the snapshot, once per restart, so snapshots and steps are compared in order."""
        if self._comparison is not None and self._has_begun:
            self._generation.backend.drain()

    @guarded(RESTART_CHECK)
    def _loss_read(self, step: int, loss: float) -> None:
        with self._lock:
            if (now := self._steps.get(step)) is not None:
                now.loss = loss
                self._take(now, lambda comparison: None)

    def _plan(self, tensors: tuple[StateTensor, ...]) -> ImagePlan:
        """Which bytes this rank's snapshots hold.  A restarted rank may not have taken one yet."""
        environment, context = self._generation.environment, self._context
        first = environment.rank - environment.local_rank
        local_ranks = tuple(range(first, first + environment.local_world_size))
        group = GroupView(environment.rank, environment.world_size, context.node, local_ranks)
        return plan_image(tensors, group.share, 0, context.config.snapshot.chunk_bytes)

    def _collect(self, pending: PendingSample, *, wait: bool) -> None:
        if wait or not pending.gpus:
            self._record_live(pending)
            return
        self._waiter = threading.Thread(
            target=self._await_sample, args=(pending,), name="ftrain-sample", daemon=True
        )
        self._waiter.start()

    @guarded(RESTART_CHECK)
    def _await_sample(self, pending: PendingSample) -> None:
        with suppress(RuntimeError):  # the GPU has failed, which the training thread reports
            use_in_thread(pending.gpus[0])
            self._record_live(pending)

    def _record_live(self, pending: PendingSample) -> None:
        sample = pending.result()
        self._record_state(pending.sampler, sample, sampled=sample_digest(sample))

    @guarded(RESTART_CHECK)
    def _snapshot_complete(self, step: int, writer: ImageWriter) -> None:
        """Raises RestartDiffersError, so that the snapshot is not kept, if the job has to stop."""
        if self._sampler is None or self._sampler.plan is not writer.plan:
            self._sampler = SnapshotSampler(writer.plan)
        sampler = self._sampler
        self._record_state(sampler, sampler.sample(step, writer), tensors=tensors_digest(writer))
        if self._error is not None:
            raise RestartDiffersError("it differs from the first run of its step")
        self._can_start_anew = False

    def _record_state(
        self, sampler: SnapshotSampler, sample: StateSample, *, tensors: int = 0, sampled: int = 0
    ) -> None:
        with self._lock:
            if self._log is None:
                return
            self._sample = sample
            if self._comparison is None:
                self._log.put_state(sample)
            if (now := self._steps.get(sample.step - 1)) is not None:
                now.layout = sampler.layout
                now.tensors, now.sampled = tensors or now.tensors, sampled or now.sampled
                self._take(now, lambda one: one.state_recorded(now, sampler, sample))
            for first, boundary in self._updates.copy():  # the training thread takes no lock
                if self._page[Word.RECORDED_UPDATE] <= first < boundary == sample.step:
                    self._page[Word.RECORDED_UPDATE] = first + 1

    def _take(
        self, now: StepFingerprint, compare: Callable[[Comparison], RestartCheck | None]
    ) -> None:
        if self._comparison is None:
            if self._log is not None:
                self._log.put_step(now)
            return
        try:
            check = compare(self._comparison)
        except Exception as error:  # the script's values may be anything, and training goes on
            why = f"the comparison failed with {type(error).__name__}"
            check = RestartCheck(self._context.epoch, CheckOutcome.UNCHECKED, why, conclusive=True)
        if check is not None:
            self._steps_compared(check)

    def _steps_compared(self, check: RestartCheck) -> None:
        assert self._log is not None
        assert self._comparison is not None
        seen = check.conclusive or self._comparison.suspicious
        self._of_steps = check, seen or check.outcome is not CheckOutcome.UNCHECKED
        self._comparison = None
        if self.values is not None:
            self._publish()
        if self._anew:
            self._log.close()
            self._log = None
            return
        for now in self._steps.values():
            self._log.put_step(now)
        if self._sample is not None:
            self._log.put_state(self._sample)

    def _values_compared(self, values: ValuesResult) -> None:
        if not self._reports:
            super()._values_compared(values)
        with self._lock:
            self._publish()

    def _publish_provisional(self) -> None:
        """Publish what is known, in case of another failure before the first update is compared."""
        if (values := self.provisional()) is not None and self._log is not None:
            why = "no repeated step was compared before the ranks ended"
            steps = RestartCheck(self._context.epoch, CheckOutcome.UNCHECKED, why, provisional=True)
            self._log.put_result(values.with_steps(steps, compared=False))

    def _publish(self) -> None:
        """Publish the result once, after the steps' result is known."""
        if self._of_steps is None or self._log is None:
            return
        (steps, compared), self._of_steps = self._of_steps, None
        check = self.values.with_steps(steps, compared=compared) if self.values else steps
        if check.outcome == CheckOutcome.DIFFERS and self._can_start_anew:
            self._anew = f"{check.reason} differs after a warm spare has joined"
            self._error = RestartDiffersError(self._anew)
            return
        self._log.put_result(check)
        self._result_due = False
        if check.outcome == CheckOutcome.DIFFERS and self._context.config.recovery.check == "stop":
            more = " `ftrain report` lists all." * bool(check.details)
            self._error = RestartDiffersError(
                f"the restart is not exact, and recovery.check is stop: {check.reason} differs "
                f"from before; {check.remedy}.{more} To continue anyway, use recovery.check=warn"
            )

    def _raise_if_stopped(self) -> None:
        if self._anew and (rank := installed()) is not None:
            rank.launcher.distrust_warm_ranks(self._anew)
        if self._error is not None:
            raise self._error


@observer(Order.CHECKS + 2, RESTART_CHECK)
def _observe(lifecycle: StepView) -> StepObserver | None:
    environment = lifecycle.generation.environment
    if environment.config.recovery.check == "off":
        return None
    context = environment.context
    if context is None or context.telemetry_fd < 0 or context.config.fleet.coordinator:
        return ResumeObserver(lifecycle)
    return RestartCheckObserver(lifecycle, context)
