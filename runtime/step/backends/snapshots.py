"""The interface of a rank's backends, and the one that saves to the snapshot manager."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, nullcontext
from functools import partial
from typing import Any, Protocol

from ftrain.checkpoint.capture.engine import CaptureEngine, CaptureStatistics
from ftrain.checkpoint.capture.finite import FiniteCheck
from ftrain.checkpoint.capture.late_tree import SmallState, packed
from ftrain.checkpoint.capture.live_parts import live_parts
from ftrain.checkpoint.destination import rank_writer
from ftrain.checkpoint.device import PageLock, gpus_of, pin_or_warn
from ftrain.checkpoint.formats.header import ImageIdentity
from ftrain.checkpoint.formats.image import ImageWriter
from ftrain.checkpoint.tensors import StateTensor, plan_image
from ftrain.comms.environment import RankContext, RankEnvironment
from ftrain.comms.errors import (
    CorruptionError,
    FtrainError,
    MemoryShortError,
    NoSnapshotsError,
    PeerLostError,
    RestoreError,
    StateError,
)
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.messages import RestoreLevel, RestorePlan, VersionId
from ftrain.runtime.base.own_steps import own_step
from ftrain.runtime.base.process_group import aborted_collective, raise_if_aborted
from ftrain.runtime.state.loading.progress import RestoreProgress
from ftrain.runtime.state.stages import stage_of
from ftrain.runtime.state.tensors.sharding import GroupView
from ftrain.runtime.state.training_state import TrainingState
from ftrain.runtime.step.backends.standalone import StandaloneBackend, Writing
from ftrain.runtime.step.budget.pacer import Pacer
from ftrain.runtime.step.budget.stalls import Stall, timed
from ftrain.runtime.step.monitor.labels import labelled
from ftrain.runtime.step.restore.peers import Donors, readable
from ftrain.runtime.step.restore.planned import restore_checkpoint, restore_without_manager
from ftrain.runtime.step.restore.restoration import Restoration
from ftrain.runtime.step.restore.restorer import file_readers, restore
from ftrain.snapshot.client import OpenedImage, SnapshotClient

Note = Callable[[str], None]
_LAST_S_MAX = 15.0  # for the run's last version: a manager that hangs is replaced by then


class Backend(Protocol):
    """Keeps versions of this rank's state, and knows which one to go on from."""

    run_dir: str
    epoch: int
    events_bytes_max: int
    resumed: bool
    stop_asked: bool  # by a signal to this process
    unsaved: str  # why the run's last version is not durable, if this rank knows
    scans_snapshots: bool  # each boundary that capture() keeps is checked for non-finite values
    complete_small: Callable[[int, SmallState], SmallState]  # for each boundary that is saved
    stalls: list[Stall] | None  # gets each wait for a snapshot
    quiet: bool  # the newest answer of is_quiet()

    def restore(
        self, state: TrainingState, progress: RestoreProgress | None = None
    ) -> dict[str, Any] | None: ...
    def start_at(self, step: int) -> None: ...
    def request_snapshot(self, *, parity: bool = False) -> None: ...
    def require_next(self) -> None: ...
    def is_due(self, step: int) -> bool: ...
    def capture(
        self,
        step: int,
        tensors: tuple[StateTensor, ...],
        small: SmallState,
        collectives: int,
        *,
        last: bool,
        copied_step_s: float = 0.0,
    ) -> bool: ...
    def expect(self, tensors: tuple[StateTensor, ...]) -> None: ...
    def require_finite(self, check: FiniteCheck, verify: Callable[[], None]) -> None: ...
    def is_quiet(self, step: int) -> bool: ...
    def barrier(self, step: int | None = None) -> None: ...
    def drain(self) -> None: ...
    def finish(self) -> None: ...
    def close(self) -> None: ...
    def disconnect(self) -> None: ...
    def save(self) -> None: ...
    def stop_here(self, step: int) -> bool: ...
    def stop(self, step: int) -> int: ...
    def statistics(self) -> CaptureStatistics: ...


def open_backend(
    environment: RankEnvironment, note: Note, writing: Writing = nullcontext
) -> Backend:
    """The backend that fits how this rank was started; see :class:`StandaloneBackend`."""
    context = environment.context
    if context is None:
        return StandaloneBackend(environment, note, writing)
    if not context.smp_socket:
        # If only this node lacks its manager, it has to restore as the others do.
        has_plan = context.config.snapshot.enabled and not context.formation.snapshots
        planned = partial(restore_without_manager, environment, context) if has_plan else None
        return StandaloneBackend(environment, note, writing, planned)
    backend = SnapshotBackend(environment, context, note)
    if context.formation.snapshots:
        return backend
    return StandaloneBackend(environment, note, writing, backend.restore, backend.disconnect)


class SnapshotBackend:
    """Captures the snapshots that are due into the node's snapshot manager."""

    stop_asked = False  # signals go to the agent, and its wishes come through the telemetry page
    unsaved = ""  # the coordinator sees to that
    scans_snapshots = True

    def __init__(self, environment: RankEnvironment, context: RankContext, note: Note) -> None:
        self._context = context
        self._config = context.config.snapshot
        self._rank = environment.rank
        self._world_size = environment.world_size
        self.run_dir = context.run_dir
        self.epoch = context.epoch
        self.events_bytes_max = context.config.events.bytes_max
        self.resumed = context.formation.restarts > 0
        first = environment.rank - environment.local_rank
        self._group = GroupView(
            environment.rank,
            environment.world_size,
            context.node,
            tuple(range(first, first + environment.local_world_size)),
        )
        self._topology = ""
        self._note = note
        self.complete_small: Callable[[int, SmallState], SmallState] = lambda step, small: small
        self.snapshots = 0  # that were due
        self.stalls: list[Stall] | None = None
        self.quiet = self._was_idle = False  # at the newest update
        self._decided = -1, False  # the step and the answer of is_due(), until capture()
        self._newest: tuple[StateTensor, ...] = ()  # of the boundary before
        self._finite: FiniteCheck | None = None
        self._wants_parity = False  # for the next snapshot
        self._is_required = False  # no later snapshot can stand in for the next one
        self._written_step, self._write_failed = -1, False  # by write_file()
        try:
            self._client = SnapshotClient(
                context.smp_socket,
                rank=environment.rank,
                world_size=environment.world_size,
                epoch=context.epoch,
                node=context.node,
                lock_pages=self._pin,
            )
        except StateError as error:  # this rank's time is over: no mistake of the script
            raise PeerLostError(str(error)) from None
        self._client.on_progress = self._show_progress
        # Every rank sees the same parity lag.
        self.pacer = Pacer(
            context.config, self._client, lambda text: None if self._rank else note(text)
        )
        self._engine = CaptureEngine(
            self._client,
            self._identity,
            self._group.share,
            rank=environment.rank,
            chunk_bytes=self._config.chunk_bytes,
            compare=self._config.rehash,
            on_note=note,
            local_ranks=environment.local_world_size,
            open_block=self._client.open_block,
            needs_memory=context.config.checkpoint.enabled,
            distrust=aborted_collective,
        )
        self._client.on_new_slot = self._engine.prepare_slots

    def restore(
        self, state: TrainingState, progress: RestoreProgress | None = None
    ) -> dict[str, Any] | None:
        """Restore the planned state; returns its non-tensor part, or None for a new run.

        Raises RestoreError if it is damaged or gone, so that the next generation takes another,
        and StateError if the run is of another model.
        """
        self._topology = state.topology()
        plan = self._context.formation.restore
        if plan.level == RestoreLevel.FRESH or plan.version is None or not state.owner.reads_plan:
            return None
        self._client.on_progress = partial(self._show_progress, progress)
        try:
            if plan.level == RestoreLevel.DURABLE:
                return self._restore_from_files(state, plan.version, progress)
            return self._restore_from_memory(state, plan, plan.version, progress)
        except CorruptionError as error:
            raise RestoreError(f"step {plan.version.step} can't be restored: {error}") from error
        finally:
            self._client.on_progress = self._show_progress
            self._topology = state.adopted_topology or self._topology

    def holds(self, step: int) -> bool:
        """Whether all ranks of this node have sealed boundary ``step`` of this generation."""
        version, context = VersionId(self.epoch, step), self._context
        try:
            whole = [image for image in self._open(version) if image.whole]
        except PeerLostError:
            return False
        images = readable(context, version, whole, context.node)
        sealed = {one.identity.rank for one in images if not isinstance(one, CorruptionError)}
        del whole, images
        self._client.release(version)
        return sealed.issuperset(self._group.local_ranks)

    def reload(self, state: TrainingState, step: int) -> dict[str, Any]:
        """Restore the snapshot of ``step`` that this node :meth:`holds`; see :meth:`restore`."""
        self.barrier()
        version = VersionId(self.epoch, step)
        plan = RestorePlan(RestoreLevel.MEMORY, version, sources=(self._context.node,))
        return self._restore_from_memory(state, plan, version)

    def _restore_from_files(
        self, state: TrainingState, version: VersionId, progress: RestoreProgress | None
    ) -> dict[str, Any]:
        local_ranks = len(self._group.local_ranks)
        small, restoration = restore_checkpoint(
            self._context, self._rank, local_ranks, state, self._topology, progress
        )
        if restoration.damage:
            self._client.repaired(version, restoration.damage, restoration.sources)
        return small

    def _restore_from_memory(
        self,
        state: TrainingState,
        plan: RestorePlan,
        version: VersionId,
        progress: RestoreProgress | None = None,
    ) -> dict[str, Any]:
        stage, lost, neighbour = stage_of(state), "", None
        for rebuild in plan.stages:
            if stage is not None and rebuild.stage == stage.index:
                lost, neighbour = stage.share, stage.rank_of(rebuild.sources[0])
        with self._opened(plan, version, progress, neighbour) as restoration:
            if self._context.formation.snapshots:  # else the manager frees it after the restore
                restoration.reopen = partial(self._opened, plan, version)
            return restore(state, restoration, self._rank, self._topology, lost)

    @contextmanager
    def _opened(
        self,
        plan: RestorePlan,
        version: VersionId,
        progress: RestoreProgress | None = None,
        neighbour: int | None = None,
    ) -> Iterator[Restoration]:
        """Open a snapshot for the block, beginning at the node of the rank ``neighbour``."""
        held_here = self._context.node in plan.sources  # a node that took another's place has none
        opened = self._open(version) if held_here else []
        near = readable(self._context, version, opened, self._context.node)
        spread = not any(image.whole for image in opened)  # else it is for repairs only
        sources = Donors(self._context, plan, version, self._client, spread=spread)
        if neighbour is not None:
            sources.prefer(self._rank, neighbour=neighbour)
        verify = "always" if self._config.verify_restore else "off"
        readers = file_readers(len(self._group.local_ranks))
        restoration = Restoration(near, sources, verify=verify, readers=readers, progress=progress)
        try:
            yield restoration
        except (CorruptionError, RestoreError) as error:
            if sources.lost is not None:  # it may be back soon, and the version is as good as ever
                raise sources.lost from error
            raise
        finally:
            damage = restoration.damage + sources.damage
            used = restoration.sources + sources.sources
            restoration.forget_images()
            del opened, near
            if held_here:
                self._client.release(version)
        if damage:
            self._client.repaired(version, damage, used)

    def _pin(self, slot: memoryview) -> PageLock:
        """Pin a slot's memory if the state is on a GPU: offloaded state gains nothing."""
        return pin_or_warn(slot, gpus_of(self._newest), self._note)

    def _show_progress(self, restoring: RestoreProgress | None = None) -> None:
        """The snapshot manager works for this rank, which the watchdog must not take for idle."""
        with closing(TelemetryPage(self._context.telemetry_fd)) as page:
            page[Word.MANAGER_PROGRESS] += 1
        if restoring is not None:
            restoring.advance(0)

    def _open(self, version: VersionId) -> list[OpenedImage]:
        try:
            return self._client.open(version)
        except StateError:
            return []  # another node may have it

    def start_at(self, step: int) -> None:
        """Training starts or resumes at boundary ``step``."""
        self.pacer.start_at(step)

    def request_snapshot(self, *, parity: bool = False) -> None:
        """On all ranks: the next boundary after an update is due, whatever the schedule says.

        ``parity``: so is its parity, and in lean mode the snapshot waits for a free slot.
        """
        self.pacer.requested = True
        self._wants_parity |= parity

    def require_next(self) -> None:
        """On all ranks: the next boundary after an update is saved, even if that takes a wait."""
        self.request_snapshot(parity=True)
        self._is_required = True

    def is_due(self, step: int) -> bool:
        """Whether :meth:`capture` would take boundary ``step``.  If not, it need not be called."""
        self._decided = step, self._decide(step)
        return self._decided[1]

    def _decide(self, step: int, *, last: bool = False, copied_step_s: float = 0.0) -> bool:
        if self._engine.busy and not self._config.fixed:
            self._client.refresh()
        return self.pacer.at_boundary(step, last=last, copied_step_s=copied_step_s)

    def capture(
        self,
        step: int,
        tensors: tuple[StateTensor, ...],
        small: SmallState,
        collectives: int,
        *,
        last: bool,
        copied_step_s: float = 0.0,
    ) -> bool:
        """Begin the snapshot of boundary ``step``; returns False if none is due.

        ``copied_step_s``: the step time, if other replica groups hold the same state.  Snapshots
        are then rarer, because they are needed only when all groups are lost at once.
        """
        (decided_step, due), self._decided = self._decided, (-1, False)
        if last or decided_step != step:
            due = self._decide(step, last=last, copied_step_s=copied_step_s)
        if not due:
            if tensors is not self._newest:  # as after the first step of an optimizer
                self._newest = tensors
                self._engine.expect(tensors)
            return False
        self._newest = tensors
        wait_s = _LAST_S_MAX if last and step != self._written_step else None
        # A draining node leaves once this generation has its first snapshot.
        awaited = self._context.formation.draining and not self.snapshots
        self._client.urgent = awaited or (last and self._is_pausing())
        if self._wants_parity:
            self._client.parity_wanted = step
        needs_slot = self._is_required or (self._wants_parity and self._client.lean)
        if needs_slot or (awaited and self._client.has_two_slots):
            wait_s = _LAST_S_MAX
        self._wants_parity = False
        self._is_required = False
        version = VersionId(self.epoch, step)
        self.snapshots += 1
        self.quiet = self._was_idle = False
        try:
            with timed(self.stalls), labelled("snapshot"):
                self._engine.start(
                    version,
                    tensors,
                    self.complete_small(step, small),
                    collectives,
                    wait_s=wait_s,
                    next_is_due=self.pacer.next_is_due,
                )
        except MemoryShortError as error:
            if self._context.config.checkpoint.enabled:  # they would stop with the snapshots
                raise NoSnapshotsError(str(error)) from None
            raise
        return True

    def _is_pausing(self) -> bool:
        with closing(TelemetryPage(self._context.telemetry_fd)) as page:
            return bool(page[Word.PAUSE] or page[Word.STOP_AT])

    def write_file(self, step: int, tensors: tuple[StateTensor, ...], small: SmallState) -> bool:
        """Write this rank's file of a checkpoint from the live state; returns whether it is there.

        It needs no snapshot manager, no copy of the state and no other rank.
        """
        config, finite = self._context.config.checkpoint, self._finite
        if not config.enabled or (finite and (finite.alarm or finite.first_bad(tensors))):
            return False
        identity = self._identity(VersionId(self.epoch, step), self._rank)
        try:
            raise_if_aborted(gpus_of(entry.tensor for entry in tensors))
            store = rank_writer(self._context, len(self._group.local_ranks))
            plan = plan_image(tensors, self._group.share, 0, self._config.chunk_bytes)
            small = packed(self.complete_small(step, small))
            write = partial(store.write_tensors, self.epoch, identity, plan)
            store.with_room(lambda: write(live_parts(plan, tensors), bytes(small)), self._note)
        except (FtrainError, OSError, RuntimeError, MemoryError) as error:
            if not self._write_failed:
                self._note(f"step {own_step(step)} was not saved: {error}")
            self._write_failed = True
            return False
        self._written_step, self._write_failed = step, False
        return True

    def gpu_progress(self) -> int:
        """See :meth:`CaptureEngine.gpu_progress`."""
        return self._engine.gpu_progress()

    @property
    def capturing(self) -> bool:
        """Whether a snapshot is under way in the background."""
        return self._engine.busy

    def stop_snapshots(self) -> None:
        """See :meth:`CaptureEngine.stop`."""
        self._engine.stop()

    def expect(self, tensors: tuple[StateTensor, ...]) -> None:
        """Reserve memory for snapshots of these tensors, in the background."""
        self._engine.expect(tensors)

    def require_finite(self, check: FiniteCheck, verify: Callable[[], None]) -> None:
        """Scan each snapshot with ``check`` while it is copied."""
        self._finite = check
        self._engine.require_finite(check)

    def watch_snapshots(self, on_complete: Callable[[int, ImageWriter], None]) -> None:
        """See :attr:`CaptureEngine.on_complete`."""
        self._engine.on_complete = on_complete

    def is_quiet(self, step: int) -> bool:
        """Before the update of ``step``: whether it needs no :meth:`barrier`, and
        :meth:`statistics` are as they were at the update before."""
        was_idle, self._was_idle = self._was_idle, self._engine.idle
        self.quiet = was_idle and self._was_idle and not self.pacer.may_wait_in(step)
        return self.quiet

    def barrier(self, step: int | None = None) -> None:
        """Wait until the state may be written to: by the update of ``step``, if given."""
        if step is not None:
            self.pacer.wait_for_parity(step)
        with timed(self.stalls if self._engine.busy else None):
            self._engine.barrier(self._config.barrier_s_max)

    def drain(self) -> None:
        """Wait for the capture under way."""
        if self._engine.busy:
            with labelled("wait_for_snapshot"):
                self._engine.drain(self._config.barrier_s_max)

    def finish(self) -> None:
        """Wait for the last snapshot at the end of the loop."""
        self.drain()

    def close(self) -> None:
        """Drop the callback.  The capture thread stays, to complete a dead rank's snapshot."""
        self._engine.on_complete = lambda step, writer: None

    def disconnect(self) -> None:
        """End the capture thread and unmap the slots.  The manager keeps their snapshots."""
        self._engine.close()
        self._client.close()

    def save(self) -> None:
        """Do nothing: the agent reads the checkpoint request from the telemetry page."""

    def stop_here(self, step: int) -> bool:
        """Return False: stops are agreed on through the telemetry page."""
        return False

    def stop(self, step: int) -> int:
        """A stopped rank exits with 0; the launcher reports the stop."""
        return 0

    def statistics(self) -> CaptureStatistics:
        """What capturing cost so far."""
        return self._engine.statistics()

    def _identity(self, version: VersionId, rank: int) -> ImageIdentity:
        return ImageIdentity(
            run_id=self._context.job_id,
            topology=self._topology,
            version=version,
            rank=rank,
            world_size=self._world_size,
            node=self._context.node,
            incarnation=self._context.incarnation,
        )
