"""One generation of a rank: everything that is replaced when the job's ranks start again."""

from __future__ import annotations

import functools
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import Any

from ftrain.comms.environment import RankEnvironment
from ftrain.comms.errors import StateError
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.messages import RestorePlan, VersionId
from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.base.notices import show_once
from ftrain.runtime.base.process_group import group_store
from ftrain.runtime.state.loading.barrier import Point, RestoreBarrier
from ftrain.runtime.state.loading.loss_watch import LossWatch
from ftrain.runtime.state.loading.owner import NOT_ADMITTED
from ftrain.runtime.state.loading.progress import RestoreProgress
from ftrain.runtime.state.loading.resume_notes import NOTES
from ftrain.runtime.state.run_state import Boundary, RunState
from ftrain.runtime.step.awaited_checkpoint import AwaitedCheckpoint
from ftrain.runtime.step.backends.snapshots import Backend, SnapshotBackend, open_backend
from ftrain.runtime.step.backends.standalone import StandaloneBackend, Writing
from ftrain.runtime.step.monitor.allow_idle import allow_idle
from ftrain.runtime.step.monitor.heartbeat import Heartbeat, telemetry_page
from ftrain.runtime.step.monitor.labels import labelled
from ftrain.runtime.step.monitor.late_records import FLUSH_TIMEOUT_S
from ftrain.runtime.step.monitor.records import StepRecords
from ftrain.runtime.step.restore.restorer import collector_paused

_unsaved = ""  # outlives the generation
_restores: Counter[int] = Counter()  # by generation, in which a script may make several Sessions


class Generation:
    """A rank's restore plan, backend, telemetry page and step records.

    They all follow from ``environment``, a plain value that can be sent to a running process.  The
    caller keeps the telemetry descriptor in it open.
    """

    backend: Backend  # these two exist after open()
    records: StepRecords

    def __init__(self, environment: RankEnvironment, total_steps: float) -> None:
        self.environment = environment
        context = environment.context
        # Without a launcher there is no plan, and the backend chooses the newest checkpoint.
        self.plan: RestorePlan | None = context.formation.restore if context else None
        self.rebuilds = self.plan.stages if self.plan else ()  # pipeline stages that were lost
        self.follows_plan = False  # the run's newest state was restored
        self.page = telemetry_page(environment, total_steps)
        self.polls: list[Callable[[], None]] = []  # called in the heartbeat's thread
        self.awaited = AwaitedCheckpoint(self.page, environment.config.checkpoint.stall_timeout_s)
        # This makes the next snapshot the awaited one, once it has begun.
        self._after_snapshot: Callable[[], None] | None = None
        self._heartbeat: Heartbeat | None = None

    def open(self, writing: Writing) -> None:
        """Connect the backend and open the records; each checkpoint is written in ``writing``."""
        environment = self.environment
        self._in_writing = writing
        self.backend = backend = open_backend(environment, note, self._writing)
        self.records = StepRecords(
            backend.run_dir,
            environment.rank,
            backend.epoch,
            backend.events_bytes_max,
            background=environment.monitor is not None,
            telemetry_fd=environment.context.telemetry_fd if environment.context else -1,
        )
        self.polls.append(self.records.poll)
        self.polls.append(functools.partial(_take_save_order, self.page, backend))
        if isinstance(backend, StandaloneBackend):
            self.polls.append(functools.partial(_take_interval, self.page, backend))
        self.records.on_loss = functools.partial(setattr, self.page, "loss")
        self.records.on_timed = functools.partial(_publish_step, self.page)

    @contextmanager
    def _writing(self) -> Iterator[None]:
        """Count the pause for a checkpoint as the cost of protection without snapshots."""
        began_ns = time.monotonic_ns()
        try:
            with self._in_writing(), labelled("checkpoint"):
                yield
        finally:
            self.page[Word.PROTECTION_NS] += time.monotonic_ns() - began_ns

    def restore(
        self,
        run: RunState,
        waiting: Writing,
        loaded: Iterable[Callable[[], None]] = (),
        *,
        alone: bool = False,
    ) -> dict[str, Any] | None:
        """Load the planned state into ``run``; returns its non-tensor part, or None for a new run.

        All ranks call it, and they wait for each other in ``waiting``.  ``loaded`` are called once
        the registered objects have their values.  ``alone``: the ranks connect only afterwards.
        """
        run.loss, run.restored_inventory = LossWatch.of(self.environment), None
        grace_s = self.environment.config.launch.stop_grace_s
        run.long_work.begin_generation(self.backend.epoch, grace_s)
        NOTES.clear()
        barrier, owner = RestoreBarrier() if alone else self.barrier(waiting), run.training.owner
        progress = RestoreProgress(self.page, barrier)
        try:
            with collector_paused():
                small = self.backend.restore(run.training, progress)
                self.follows_plan = small is not None and NOT_ADMITTED not in small
                if not self.follows_plan:
                    small = owner.restore_own(progress)
            for call in loaded:
                call()
            if small is not None:
                run.load(small, owner.say)
            owner.opened()
        # The script may catch it, and then no agent ends the others' wait.
        except BaseException as error:
            told = owner.restore_failed(error) if isinstance(error, StateError) else error
            barrier.release(*Point)
            if told is error:
                raise
            raise told from error.__cause__
        if small is not None:
            barrier.wait(Point.LOADED)
            with waiting():
                run.load_buckets(small, note)
                run.training.all_ranks_loaded()
        self.page[Word.STEP_OFFSET] = run.step_offset
        self.page[Word.COMPLETE] = small is not None and run.finished
        if run.step_offset or run.inherited_step >= 0 or run.sizes.size.resized:
            self.report_limit(run.total_steps or 0)
        return small

    def barrier(self, waiting: Writing) -> RestoreBarrier:
        """Create a restore barrier, as all ranks must; they wait at it in ``waiting``."""
        environment, epoch = self.environment, self.backend.epoch
        timeout_s = environment.config.detection.user_stall_s
        if environment.context is not None:
            timeout_s *= 2  # the watchdog comes first, because it names the rank that is stuck
        _restores[epoch] += 1
        store, ranks = group_store()
        name = f"{epoch}-{_restores[epoch]}"
        return RestoreBarrier(store, ranks, name, timeout_s, waiting)

    def start_heartbeat(self, poll: Callable[[], None] | None = None) -> None:
        """Run the heartbeat until :meth:`close`: the watchdog takes a missing one for a hang."""
        if self.environment.monitor is not None:
            self._heartbeat = Heartbeat(self.page, poll, *self.polls)

    def is_due(self, step: int) -> bool:
        """Whether boundary ``step`` has to be offered with :meth:`snapshot`.  Ask only once."""
        return self.backend.is_due(step) or self.lapsed or bool(self.page[Word.WRITE_STEP])

    def snapshot(self, boundary: Boundary, *, last: bool, step_s: float = 0.0) -> bool:
        """Offer a step boundary to the backend; returns whether the backend saves it."""
        global _unsaved
        content = boundary.step, boundary.tensors, boundary.small, boundary.collectives
        if last and 0 <= self.awaited.step < boundary.step:
            with self._in_writing(), allow_idle():
                if not self.awaited.wait():
                    return False
        if self.lapsed or self.page[Word.WRITE_STEP]:
            self.write_if_asked(boundary, last=last)
        if kept := self.backend.capture(*content, last=last, copied_step_s=step_s):
            self.page[Word.KEPT_STEP] = boundary.step
            self.records.before_snapshot(boundary.step)
        _unsaved = self.backend.unsaved
        if (call := self._after_snapshot) is not None:
            self._after_snapshot = None
            call()
        return kept

    @property
    def lapsed(self) -> bool:
        """Whether a snapshot may never reach a checkpoint, even one that was taken already."""
        return bool(self.page[Word.LAPSED])

    def write_if_asked(self, boundary: Boundary, *, last: bool) -> None:
        """Write a checkpoint file without a snapshot, if one is wanted after a lapse."""
        page, backend, step = self.page, self.backend, boundary.step
        asked = last or page[Word.UPDATED_STEP] < page[Word.WRITE_STEP] <= step
        if asked and step > page[Word.WRITTEN_STEP] and isinstance(backend, SnapshotBackend):
            with self._writing():
                self.records.before_snapshot(step)
                written = backend.write_file(step, boundary.tensors, boundary.small)
            if written and not self.records.discarding:
                page[Word.WRITTEN_STEP] = step

    def discard(self) -> None:
        """Complete no snapshot and write no record from now on; any thread may call it."""
        self.records.discarding = True
        if isinstance(self.backend, SnapshotBackend):
            self.backend.stop_snapshots()

    def request_checkpoint(self, step: int) -> None:
        """Ask for a checkpoint of boundary ``step`` or a later one."""
        self.backend.save()
        self.backend.request_snapshot()  # a failure may come before the checkpoint's own
        self.page[Word.SAVE_STEP] = step + 1

    def checkpoint_next_exactly(self, step: int, on_unsaved: Callable[[], None]) -> None:
        """As :meth:`checkpoint_exactly`, for the boundary ``step`` after the current update."""
        self.awaited.drop()
        self._after_snapshot = functools.partial(self.checkpoint_exactly, step, on_unsaved)
        self.backend.require_next()

    def checkpoint_exactly(self, step: int, on_unsaved: Callable[[], None]) -> None:
        """On all ranks: have the newest snapshot checkpointed, before any later one is taken.

        ``on_unsaved`` is called, now or at a later boundary, if that is not of boundary ``step``
        or gets no checkpoint.
        """
        backend = self.backend
        restored = self.plan.version if self.plan is not None else None
        is_restored = restored is not None and restored.step == step == self.page[Word.BEGAN_STEP]
        if self.page[Word.KEPT_STEP] != step and not is_restored:
            on_unsaved()
        elif isinstance(backend, SnapshotBackend):
            snapshot = restored if restored and is_restored else VersionId(backend.epoch, step)
            self.awaited.ask(snapshot, on_unsaved)
            backend.pacer.is_held = self.awaited.is_open

    def checkpoint_snapshot(self) -> None:
        """Ask for a checkpoint of the newest snapshot itself, because no other may follow."""
        page = self.page
        if (
            isinstance(self.backend, SnapshotBackend)
            and page[Word.KEPT_STEP] > page[Word.BEGAN_STEP]
        ):
            page[Word.KEEP_EPOCH] = self.backend.epoch
            page[Word.KEEP_STEP] = page[Word.KEPT_STEP]

    # ---- what the agent and the rank tell each other

    @property
    def phase(self) -> Phase:
        """The phase that the watchdog sees."""
        return Phase(self.page[Word.PHASE])

    def report_start(self, step: int, *, saved: bool) -> None:
        """Training starts at ``step``; ``saved``: a snapshot or checkpoint of it exists."""
        self.backend.start_at(step)
        self.page[Word.STEP] = self.page[Word.BEGAN_STEP] = step
        if saved:
            self.page[Word.KEPT_STEP] = step

    def report_limit(self, total_steps: float) -> None:
        """The run ends at another step than the script has given."""
        self.page[Word.TOTAL_STEPS] = int(total_steps) if math.isfinite(total_steps) else 0

    def report_nothing_left(self, step: int) -> None:
        """Other replica groups have ended the run, so no more steps are expected of this one."""
        self.page[Word.BEGAN_STEP] = self.page[Word.TOTAL_STEPS] or step

    def report_waiting(self, step: int | None) -> None:
        """This rank waits at boundary ``step``, where it could stop; None: it has gone on."""
        self.page[Word.HELD_AT] = 0 if step is None else step + 1

    @property
    def pause_requested(self) -> bool:
        """Whether the agent wants this rank to call :meth:`wait_for_stop` between steps."""
        return bool(self.page[Word.PAUSE] or self.page[Word.STOP_AT])

    def wait_for_stop(self, step: int) -> bool:
        """Wait until the ranks have agreed on where to stop; returns whether it is at ``step``."""
        page = self.page
        self.report_waiting(step)
        while page[Word.PAUSE] and not page[Word.STOP_AT]:
            time.sleep(0.001)  # a field in shared memory has no event to wait for
        self.report_waiting(None)
        return page[Word.STOP_AT] == step + 1

    # ---- ending

    def flush(self) -> None:
        """No step follows: complete the snapshot in progress and the records."""
        self.backend.finish()
        self.records.flush(FLUSH_TIMEOUT_S)

    def end_training(self) -> None:
        """The script goes on without its Session.  The agent still watches this rank, and may ask
        it to complete a dead rank's snapshot, so the heartbeat and the capture thread stay.

        They must not keep the model in memory, since the script may build another one.
        """
        self.backend.close()
        self.records.close()
        self._in_writing, self.records.on_step_loss = nullcontext, lambda step, loss: None
        self.backend.complete_small = lambda step, small: small
        self.polls = []
        if self._heartbeat is not None:
            self._heartbeat.polls = []

    def close(self, reset: Iterable[Word] = ()) -> None:
        """After :meth:`flush`: free all threads, mappings and files; zero the ``reset`` words."""
        self.end_training()
        self.backend.disconnect()
        if self._heartbeat is not None:
            self._heartbeat.close()
        self._heartbeat = None
        for word in reset:
            self.page[word] = 0
        page, self.page = self.page, TelemetryPage(-1)  # later writes must not reach the agent
        with suppress(BufferError):  # a view of the page is alive, and unmaps it when it is freed
            page.close()


def _take_save_order(page: TelemetryPage, backend: Backend) -> None:
    """The ranks get an order at different times, so it may be fulfilled already."""
    if step := page[Word.SAVE_ORDER]:
        page[Word.SAVE_ORDER] = 0
        if step > page[Word.KEPT_STEP]:
            backend.save()


def _take_interval(page: TelemetryPage, backend: StandaloneBackend) -> None:
    """Without the launcher this stays 0, so the failure rate lengthens no interval."""
    backend.allowed_every_s = page[Word.CHECKPOINT_EVERY_S]


def _publish_step(page: TelemetryPage, median_s: float) -> None:
    """A step counts as done once it is timed, which on a GPU is after the host has ended it."""
    page[Word.STEP_MEDIAN_NS] = int(median_s * 1e9)
    page[Word.STEPS_DONE] += 1


def note(text: str) -> None:
    """Show a message to the user, once for all ranks and restarts."""
    show_once(text)


def unsaved() -> str:
    """Why the run's last step has no checkpoint, if this process knows; otherwise ""."""
    return _unsaved
