"""Captures a rank's snapshots lazily: during forward and backward, before the optimizer writes.

This module decides when to copy and what becomes of a snapshot; ``chunk_copier.py`` moves the
bytes.  The package's docstring follows one capture from the step boundary to the seal.

In identifiers, a *version* is a snapshot, an *image* is one rank's part of it, and *small* is the
encoded non-sharded state.  An *eager* copy is made at the step boundary, and a *lazy* one while the
next step runs.  The *barrier* is the wait for lazy copies before ``optimizer.step()``.

By default the engine is *guarded* (``compare=True``): it does not trust the script to leave its
tensors alone during a step.  There are three kinds of tensors (:class:`Changes`):

- ``IN_STEP``: a registered optimizer owns them, so they rarely change between two updates.  On a
  GPU they are copied lazily, after DataStates-LLM (Maurya et al., HPDC 2024).  If a copy does not
  match the checksums of its boundary (``checksums.py``), the snapshot is abandoned, and from then
  on the script waits for the copies.  In host memory they are copied eagerly, and only hashed in
  the background.  An unguarded engine copies all of them lazily, without a check.
- ``ANYTIME``: the script may write to them at any moment, as to an EMA copy.  They are copied
  eagerly.
- ``NEVER``: frozen parameters, which most likely never change.  They are stored once, in a *frozen
  block* that all snapshots share, and then only checked for changes (``frozen_tensors.py``).  If
  they are small or keep changing, they get no block and are copied eagerly.

An unguarded engine copies frozen tensors without a block eagerly only the first time, and after a
write that torch has counted.  Otherwise it copies them lazily, and each of their chunks must have
the same digest as in the previous snapshot.  If one differs, the snapshot is abandoned, and they
are copied eagerly from then on.
"""

from __future__ import annotations

import ctypes
import os
import select
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum, auto

import torch

from ftrain.checkpoint.capture.checksums import (
    BoundaryChecksums,
    PendingChecksums,
    TensorWrittenError,
)
from ftrain.checkpoint.capture.chunk_copier import (
    ChunkCopier,
    FrozenChunks,
    FrozenTensorChangedError,
)
from ftrain.checkpoint.capture.copying import CopyProgram
from ftrain.checkpoint.capture.finite import FiniteCheck, NonFiniteError
from ftrain.checkpoint.capture.frozen_tensors import FrozenTensors, OpenBlock
from ftrain.checkpoint.capture.late_tree import LateTree, SmallState, packed
from ftrain.checkpoint.capture.slots import SLOTS_IN_USE, FinishRequest, SlotPreparer, Slots
from ftrain.checkpoint.device import StreamEvents, in_cuda_graph, use_in_thread
from ftrain.checkpoint.formats.header import SMALL_BYTES_MAX, ImageIdentity
from ftrain.checkpoint.formats.image import ImageWriter, resume_writer
from ftrain.checkpoint.formats.image_plan import ImagePlan
from ftrain.checkpoint.tensors import Changes, StateTensor, plan_image
from ftrain.checkpoint.weak_tensor import TensorGoneError
from ftrain.comms.errors import FtrainError, MemoryShortError, PeerLostError
from ftrain.comms.host.process import let_others_run_on
from ftrain.comms.protocol.messages import Share, VersionId

# Unlike os.eventfd_write, this keeps the GIL: getting it back may take longer than the write.
_eventfd_write = ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.c_int, ctypes.c_uint64)(
    ("eventfd_write", ctypes.pythonapi)
)
# The least room for non-sharded state in an image.
_NON_SHARDED_BYTES_MIN = 16 * 1024
# Slots that are reserved in advance let the non-sharded state grow by this factor.
_NON_SHARDED_GROWTH = 4
# A timeout that stands for "forever", because a lock does not accept infinity.
_WAIT_S_MAX = 1e6
# A snapshot of up to this size is hashed within a few milliseconds.
_QUICK_BYTES_MAX = 16 * 1024 * 1024


@dataclass(slots=True)
class CaptureStatistics:
    """What capturing has cost this process so far."""

    captured: int = 0  # snapshots sealed
    captured_step: int = -1  # the step of the newest sealed snapshot; -1 if there is none
    bytes_copied: int = 0
    copy_ns: int = 0
    hash_ns: int = 0
    barrier_ns: int = 0  # the training thread's time in the barrier
    skipped: int = 0  # snapshots that were due but were not taken
    skip_reason: str = ""  # why the latest one was skipped
    finished_for_others: int = 0  # dead ranks' snapshots that this rank completed
    eager: bool = False  # lazy capture is off: the script waits for all copies at the boundary


class _Stage(Enum):
    """How far a capture has come.  It changes only while the engine's lock is held."""

    COPYING = auto()
    COPIED = auto()  # copies from host memory are complete, and those from GPUs are enqueued
    SEALED = auto()
    ABANDONED = auto()


@dataclass(slots=True)
class _Job:
    """The capture of one snapshot.  The training thread begins it; the capture thread ends it."""

    version: VersionId
    program: CopyProgram
    writer: ImageWriter
    # Events in the training streams at the boundary.  None if all tensors are in host memory.
    ready: StreamEvents | None
    eager: bool  # ``start`` runs the barrier itself, before the script continues
    has_block: bool  # the frozen tensors are in a frozen block
    late: LateTree | None  # the non-sharded state, if it is not in the image yet
    checksums: PendingChecksums | None  # for the GPU tensors that are copied lazily
    storages: list[object]  # keeps GPU memory allocated until the copies from it are enqueued
    stage: _Stage = _Stage.COPYING
    barrier_awaits_seal: bool = False  # the barrier waits for the hashing too

    @property
    def may_change(self) -> bool:
        """Whether work that the script starts from now on may write to the tensors."""
        return self.stage is not _Stage.COPYING

    @property
    def holds_up_optimizer(self) -> bool:
        """Whether the barrier has to wait for this job."""
        return not self.may_change or (self.barrier_awaits_seal and self.stage is _Stage.COPIED)


class CaptureEngine:
    """Captures one snapshot at a time, with the help of a capture thread that it owns.

    A rank's backend (``runtime/step/backends/``) creates the engine.  The training thread calls
    :meth:`start` at a step boundary, and :meth:`barrier` before any write to the captured tensors.

    A snapshot that can't be captured is skipped, and counted with its reason.  Training fails only
    for lack of memory; see :meth:`start`.

    Args:
        slots: the owner of the memory that images are written to.
        identity_of: returns an image's identity, given the snapshot and the rank.
        share_of: returns this rank's part of the tensors that it has in common with other ranks,
            given the name of their share.
        rank: this process's global rank.
        chunk_bytes: the size of the chunks in which an image is copied and hashed.
        compare: guard against writes outside the optimizer (``snapshot.rehash``).
        on_note: shows a message to the user.  Any of the engine's threads may call it.
        open_block: provides the memory of frozen blocks.  None: use no block.
        needs_memory: treat a lack of memory as an error for every snapshot.
        local_ranks: how many ranks share this node's cores.
        distrust: returns why the tensors may have wrong values, or "".  The capture thread calls it
            once the GPUs have reached the boundary, and skips the snapshot for that reason.
    """

    def __init__(
        self,
        slots: Slots,
        identity_of: Callable[[VersionId, int], ImageIdentity],
        share_of: Callable[[str], Share],
        *,
        rank: int,
        chunk_bytes: int,
        compare: bool = True,
        on_note: Callable[[str], None] = lambda text: None,
        open_block: OpenBlock | None = None,
        needs_memory: bool = False,
        local_ranks: int = 1,
        distrust: Callable[[], str] = lambda: "",
    ) -> None:
        self._slots = slots
        self._identity_of = identity_of
        self._share_of = share_of
        self._rank = rank
        self._chunk_bytes = chunk_bytes
        self._guarded = compare
        self._needs_memory = needs_memory
        self._note = on_note
        self._distrust = distrust

        # The capture thread calls this with the step and the complete image, just before it seals.
        # If the callback raises an FtrainError, the snapshot is abandoned.
        self.on_complete: Callable[[int, ImageWriter], None] = lambda step, writer: None

        # The progress of the newest snapshot.  These fields change under the reentrant ``_lock``.
        self._lock = threading.Condition()
        self._job: _Job | None = None  # the capture in progress
        # The snapshot whose values the live tensors still have, until the next barrier.
        self._live: _Job | None = None
        # The newest snapshot, if it needs no copies after its boundary.  A dead rank's image of
        # it then lacks only digests, so this rank can finish that even after the next update.
        self._copied_version: VersionId | None = None
        # Whether the capture thread is working on a job, which may already be abandoned.
        self._filling = False

        # What is computed once for a list of tensors, and reused for each snapshot of them.
        self._plan: ImagePlan | None = None
        self._planned_tensors: tuple[StateTensor, ...] = ()
        self._program: CopyProgram | None = None
        self._checksums = BoundaryChecksums(())
        self._frozen_chunks: FrozenChunks | None = None  # for frozen tensors without a block
        self._block = FrozenTensors(open_block, on_note)
        self._slot_bytes = 0  # the slot size that the plan needs

        # A thread holds ``_slots_lock`` while it reserves slots or begins a snapshot in one.  To
        # take both locks, take this one first.
        self._slots_lock = threading.Lock()
        self._preparer = SlotPreparer(slots, on_note)
        self._expected: tuple[StateTensor, ...] | None = None  # tensors to reserve slots for

        self._copier = ChunkCopier(local_ranks)
        self._gpu: torch.device | None = None  # the device that the capture thread selects
        # CUDA events after the newest copies of the training thread, and of the capture thread.
        self._boundary_events: StreamEvents | None = None
        self._copy_events: StreamEvents | None = None

        self._closing = False
        self._stopped = False
        self._statistics = CaptureStatistics()
        self._wake_fd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self._thread = threading.Thread(target=self._run, name="ftrain-capture", daemon=True)
        self._thread.start()

    # ---- Called by the training thread

    @property
    def busy(self) -> bool:
        """Whether anything runs in the background.  Takes no lock.

        That may be copying, hashing or sealing a snapshot, or reserving, populating or pinning
        slots.
        """
        reserving = self._expected is not None or self._slots_lock.locked()
        return self._job is not None or self._filling or reserving or self._preparer.busy

    @property
    def idle(self) -> bool:
        """Whether the training thread may omit :meth:`barrier`, because it would do nothing."""
        copy_events = self._copy_events
        return not self.busy and self._live is None and (copy_events is None or copy_events.query())

    def gpu_progress(self) -> int:
        """Return a counter that grows while a copy from a GPU advances, for hang detection."""
        return self._copier.gpu_progress

    def require_finite(self, check: FiniteCheck) -> None:
        """Seal no snapshot that fails ``check``.  A failure sets its alarm and ends capturing."""
        self._copier.finite = check

    def start(
        self,
        version: VersionId,
        tensors: tuple[StateTensor, ...],
        small: SmallState,
        collectives: int = -1,
        *,
        wait_s: float | None = None,
        next_is_due: bool = True,
    ) -> None:
        """Begin to capture a snapshot.  Called at each step boundary where one is due.

        On return, the eager copies are complete, or enqueued in the current CUDA stream.  The
        capture thread does the rest.  Raises MemoryShortError if the first snapshot of a new run
        does not fit into memory, or with ``needs_memory`` if any snapshot does not.

        Args:
            small: the encoded non-sharded state.
            collectives: how many collectives the rank had enqueued at the boundary; -1 if unknown.
            wait_s: marks a snapshot that must not be skipped, and says how long to wait for a slot,
                for example while the snapshot manager restarts.
            next_is_due: the next boundary gets a snapshot too, and would wait for this one's seal.
                For state in host memory the barrier then does that waiting, so that a kill costs at
                most one step.  Otherwise it waits for the hashing only of a small snapshot.
        """
        small = packed(small)
        with self._lock:
            # The previous snapshot may not be hashed yet, or even copied if no update came since.
            while self._job is not None:
                self._lock.wait()
            self._live = None
            self._copied_version = None
            filling = self._filling

        finite = self._copier.finite
        if self._stopped or (finite is not None and finite.alarm is not None):
            return
        # An abandoned copy may still write to the slot that this snapshot would get.
        if filling:
            self._skip("the copy of an abandoned snapshot has not ended yet")
            return

        try:
            with self._slots_lock:
                job = self._begin(version, tensors, small, collectives, wait_s)
                self._hand_to_thread(job, version, next_is_due)
        except NonFiniteError as error:
            self._sound_alarm(version, error)
            return
        except MemoryShortError as error:
            if self._needs_memory or (self._plan is None and version.step == 0):
                raise
            # After the first snapshot, the slots' owner reports a shortage, once for all ranks.
            self._skip(str(error), is_reported=self._plan is not None)
            return
        except (FtrainError, OSError, RuntimeError) as error:
            self._skip(str(error))
            return

        if job is None:
            self._skip(self._slots.denied, is_reported=self._slots.denied == SLOTS_IN_USE)
            return
        _eventfd_write(self._wake_fd, 1)
        if job.eager:
            self.barrier(float("inf"))

    def _hand_to_thread(self, job: _Job | None, version: VersionId, next_is_due: bool) -> None:
        """Make ``job`` the capture thread's job.  None stands for a snapshot that got no slot."""
        with self._lock:
            self._job = job
            self._live = job
            if job is not None and job.ready is None:
                job.barrier_awaits_seal = next_is_due or len(job.writer.data) <= _QUICK_BYTES_MAX
                # A guarded program has copied all host tensors at the boundary.
                if job.program.guarded:
                    job.stage = _Stage.COPIED
                    self._copied_version = version

    def expect(self, tensors: tuple[StateTensor, ...]) -> None:
        """Have the capture thread reserve slots for snapshots of ``tensors``, and return at once.

        Tensors that don't exist yet, such as optimizer state, may be on the ``meta`` device.
        """
        with self._lock:
            self._expected = tensors
        _eventfd_write(self._wake_fd, 1)

    def prepare_slots(self) -> None:
        """Populate and pin new slots in the background."""
        self._preparer.start()

    def barrier(self, wait_s_max: float) -> None:
        """Wait until the live tensors may be written to.  Called before ``optimizer.step()``.

        If the copy takes longer than ``wait_s_max``, the snapshot is abandoned.  For tensors on a
        GPU, this thread waits only until the copies are enqueued, and its current stream waits for
        the rest.  So only writes in that stream are safe afterwards.
        """
        began = time.monotonic_ns()
        with self._lock:
            if in_cuda_graph():
                self._switch_to_eager_for_graph()
                return

            self._lock.wait_for(self._lets_optimizer_run, min(wait_s_max, _WAIT_S_MAX))
            if self._job is not None and not self._job.may_change:
                self._abandon(self._job, f"not copied within {wait_s_max:g} s")
            self._live = None

            # GPU copies may still be running, so the caller's stream has to wait for them.
            if self._copy_events is not None:
                self._copy_events.hold_back()
        self._statistics.barrier_ns += time.monotonic_ns() - began

    def _lets_optimizer_run(self) -> bool:
        return self._job is None or not self._job.holds_up_optimizer

    def drain(self, wait_s: float) -> bool:
        """Wait until no capture is in progress, and return False after a timeout.

        Unlike :meth:`barrier`, this does not permit writes to the tensors.
        """
        with self._lock:
            return self._lock.wait_for(lambda: self._job is None, min(wait_s, _WAIT_S_MAX))

    def stop(self) -> None:
        """Seal no more snapshots, because the tensors are about to get wrong values.

        This takes no lock: the lock's holder may be waiting for a GPU that is stuck in a
        collective.
        """
        self._stopped = True

    def close(self) -> None:
        """End the engine's threads.  A capture that the thread has not taken up stays unsealed."""
        with self._lock:
            self._closing = True
        _eventfd_write(self._wake_fd, 1)
        self._thread.join()
        self._preparer.close()

        # A job keeps its slot mapped.
        self._job = None
        self._live = None
        self._copier.close()
        self._block.close()
        os.close(self._wake_fd)

    def statistics(self) -> CaptureStatistics:
        """Return a copy of the statistics so far."""
        return replace(
            self._statistics,
            bytes_copied=self._statistics.bytes_copied + self._block.bytes_copied,
            copy_ns=self._copier.copy_ns,
            hash_ns=self._copier.hash_ns,
        )

    # ---- The capture thread's loop, and the stages of a capture in both threads

    def _run(self) -> None:
        """Run the capture thread: complete snapshots, reserve slots, and help dead ranks."""
        let_others_run_on()
        while True:
            self._wait_for_work()
            with self._lock:
                if self._closing:
                    return
                job = self._job
                self._filling = job is not None
            try:
                self._capture_next(job)
                self._reserve_expected()
                request = self._poll_finish_request()
                if request is not None:
                    self._finish_for_dead_rank(request)
            except Exception as error:
                # The thread must survive, or every later step would wait for it in vain.
                self._note(f"capturing continues after {type(error).__name__}: {error}")

    def _capture_next(self, job: _Job | None) -> None:
        """Complete ``job``, if there is one, and turn any error into a discarded snapshot."""
        try:
            if self._gpu is not None:
                use_in_thread(self._gpu)
            if job is not None:
                self._capture(job)
        except TensorWrittenError as error:
            assert job is not None
            assert job.checksums is not None
            self._discard_written(job, job.checksums.first_changed(job.writer, error.chunk))
        except TensorGoneError as error:
            assert job is not None
            self._discard_written(job, error.name)
        except NonFiniteError as error:
            assert job is not None
            self._discard_non_finite(job, error)
        except FrozenTensorChangedError as error:
            if job is not None and job.has_block:
                self._skip(f"{error}; the next snapshot copies them again")
            else:
                assert self._frozen_chunks is not None
                self._frozen_chunks.unsteady()
                self._skip(f"{error}; such tensors are copied between steps from now on")
        except (FtrainError, OSError, RuntimeError) as error:
            self._skip(str(error))
        except Exception as error:
            # Whatever went wrong, training continues without this snapshot.
            self._skip(f"of {type(error).__name__}: {error}")
        finally:
            if job is not None:
                job.storages.clear()
            with self._lock:
                self._filling = False
                if job is not None and self._job is job:
                    self._job = None
                self._lock.notify_all()

    def _reserve_expected(self) -> None:
        """Reserve the slots that :meth:`expect` asked for, unless a capture is in progress."""
        if self._expected is None:
            return
        if not self._slots_lock.acquire(blocking=False):
            return  # the training thread is beginning a snapshot; the next wake-up tries again
        try:
            with self._lock:
                expected = self._expected
                plan = self._plan
                if expected is None or self._job is not None:
                    return
                self._expected = None

            current_room = _NON_SHARDED_BYTES_MIN if plan is None else plan.small_bytes_max
            room = _NON_SHARDED_GROWTH * current_room
            # An error will recur, and be reported, when the tensors are captured.
            with suppress(FtrainError, OSError):
                expected_plan = plan_image(expected, self._share_of, room, self._chunk_bytes)
                self._reserve(self._block.slot_bytes(expected_plan, expected))
        finally:
            self._slots_lock.release()

    def _wait_for_work(self) -> None:
        """Sleep until this thread is woken or the slots' owner sends a message, at most 0.5 s."""
        # select.select can't watch descriptors from 1024 on.
        poller = select.poll()
        for fd in (self._wake_fd, self._slots.fileno()):
            if fd >= 0:
                poller.register(fd, select.POLLIN)
        # The timeout lets ``Slots.poll`` reconnect while there is no snapshot manager.
        if any(fd == self._wake_fd for fd, _ in poller.poll(500)):
            os.eventfd_read(self._wake_fd)

    def _begin(
        self,
        version: VersionId,
        tensors: tuple[StateTensor, ...],
        small: SmallState,
        collectives: int,
        wait_s: float | None = None,
    ) -> _Job | None:
        """Get a slot and make the eager copies, in the training thread.  None if no slot is free.

        The eager copies hold all that only this rank can supply.  Once they are in the slot, the
        image is *declared*: it gets a header, and from then on a surviving rank can finish it.
        """
        eager = self._statistics.eager
        # A snapshot that must not be skipped can't wait for a check in the background.
        plan = self._plan_for(tensors, small, verify=eager or wait_s is not None)
        buffer = self._slots.begin(version, wait_s)
        if buffer is None:
            return None

        identity = self._identity_of(version, self._rank)
        block_bytes = self._block.block_bytes
        writer = ImageWriter(buffer, plan, identity, collectives, block_bytes=block_bytes)
        late = small if isinstance(small, LateTree) else None
        writer.prepare(bytes(small) if late is None else b"")
        program = self._program
        assert program is not None
        assert self._frozen_chunks is not None
        gpus = program.gpus or (late.gpus if late else ())
        self._gpu = next(iter(gpus), self._gpu)

        expect_frozen = self._block.expect if block_bytes else self._frozen_chunks.expect
        checksums = self._checksums.launch() if program.checked else None
        events, is_gpu_copying = self._copier.copy_eagerly(
            writer, program, expect_frozen, self._slots.enter
        )
        ready = events if program.gpus else None
        self._boundary_events = ready

        # If something is still on its way from a GPU, the capture thread declares the image later.
        if not is_gpu_copying and late is None and checksums is None:
            writer.declare()
        # A snapshot that must not be skipped can't risk a mismatch of checksums either.
        eager = eager or (checksums is not None and wait_s is not None)
        has_block = block_bytes > 0
        return _Job(
            version, program, writer, ready, eager, has_block, late, checksums, program.hold()
        )

    def _capture(self, job: _Job) -> None:
        """Make the lazy copies, hash all chunks, seal the image and tell the slots' owner."""
        writer = job.writer
        if writer.declared:
            self._slots.begun(job.version)
        if job.ready is not None:
            self._fill_from_gpus(job, job.ready)
        else:
            self._fill_from_host(job)

        with self._lock:
            if not self._is_wanted(job):
                return
            try:
                self.on_complete(job.version.step, writer)
            except FtrainError:
                self._abandon(job, "")
                return
            writer.seal()
            job.stage = _Stage.SEALED
            self._statistics.captured += 1
            self._statistics.captured_step = job.version.step
            self._statistics.bytes_copied += len(writer.data)
            # The barrier continues before the snapshot manager has answered, unlike start().
            self._lock.notify_all()

        if self._frozen_chunks is not None and not job.has_block:
            self._frozen_chunks.sealed(writer)
        self._slots.sealed(job.version, writer.held())

    def _is_wanted(self, job: _Job) -> bool:
        """Whether ``job`` is still in progress.  After :meth:`stop`, this abandons it first."""
        if self._stopped:
            self._abandon(job, "")
        return self._job is job

    def _plan_for(
        self, tensors: tuple[StateTensor, ...], small: SmallState, *, verify: bool
    ) -> ImagePlan:
        """Return the image's layout, after reserving its slots and preparing its frozen block.

        The previous layout is reused if ``tensors`` is the same tuple and ``small`` still fits.
        With ``verify``, the frozen tensors are checked for changes here even if that is slow.
        """
        plan = self._plan
        if (
            plan is None
            or self._planned_tensors is not tensors
            or len(small) > plan.small_bytes_max
        ):
            # Leave room to grow, but not much: the unused part is zeroed for every snapshot.
            room = max(_NON_SHARDED_BYTES_MIN, len(small) * 3 // 2)
            room = min(room, SMALL_BYTES_MAX)
            plan = plan_image(tensors, self._share_of, room, self._chunk_bytes)

        bytes_copied_before = self._block.bytes_copied
        finite = self._copier.finite
        self._block.prepare(plan, tensors, verify=verify)
        # The scan of each chunk skips a block, so check its tensors whenever it is refilled.  They
        # may be an EMA copy of trained weights.
        if finite is not None and self._block.bytes_copied != bytes_copied_before:
            frozen = [tensor for tensor in tensors if tensor.changes is Changes.NEVER]
            if (bad := finite.first_bad(frozen)) is not None:
                raise NonFiniteError(bad)

        slot_bytes = plan.total_bytes - self._block.block_bytes
        if plan is not self._plan or slot_bytes != self._slot_bytes:
            self._reserve(slot_bytes)
            self._slot_bytes = slot_bytes
        if plan is not self._plan:
            self._plan = plan
            self._planned_tensors = tensors
            self._program = CopyProgram(plan, tensors, guarded=self._guarded)
            self._frozen_chunks = FrozenChunks(plan, tensors)
            # Equal digests would miss a write that is undone before the copy, so a guarded engine
            # always copies frozen tensors without a block at the boundary.
            if self._guarded:
                self._frozen_chunks.unsteady()
            self._checksums = BoundaryChecksums(self._program.checked)
        return plan

    def _reserve(self, image_bytes: int) -> None:
        """Get slots of at least ``image_bytes``, and start to populate and pin them."""
        # Reserving may unmap the slots, and a GPU may still be copying an abandoned snapshot there.
        if self._boundary_events is not None:
            self._boundary_events.synchronize()
        self._slots.reserve(image_bytes)
        self._preparer.start()

    def _fill_from_host(self, job: _Job) -> None:
        """Fill an image from host memory: make any lazy copies, release the barrier, and hash."""

        def wanted() -> bool:
            return self._job is job  # False once the barrier has abandoned the job

        # Populate the slot in this thread, where training does not wait for it yet.
        self._slots.enter()
        if not job.may_change:
            self._copier.copy_rest(job.writer, job.program, wanted)
            if not self._mark_copied(job):
                return
        # Check the frozen tensors before hashing, because that check reads the live tensors.
        if job.has_block:
            self._block.finish(job.writer)
        self._copier.hash_all(job.writer, wanted, urgent=job.barrier_awaits_seal)
        self._declare(job)

    def _mark_copied(self, job: _Job, copy_events: StreamEvents | None = None) -> bool:
        """Allow writes to the tensors, after ``copy_events``.  False if ``job`` was abandoned."""
        with self._lock:
            if self._job is not job:
                return False
            self._copy_events = copy_events or self._copy_events
            job.stage = _Stage.COPIED
            self._lock.notify_all()
            return True

    def _fill_from_gpus(self, job: _Job, ready: StreamEvents) -> None:
        """Enqueue all lazy copies, release the barrier, and hash each chunk as it arrives."""
        self._slots.enter()
        copies = self._copier.copy_from_gpus(job.writer, job.program, ready, self._checksums)
        with copies as (copy_events, hash_chunks):
            # From here on, ``record_stream`` keeps the allocator from reusing the tensors' memory.
            job.storages.clear()
            if not (self._mark_copied(job, copy_events) and self._declare(job)):
                return
            hash_chunks()
            if job.has_block:
                with self._copier.streams_on(job.program.gpus).behind(ready):
                    self._block.finish(job.writer)

    def _declare(self, job: _Job) -> bool:
        """Write the image's header, unless :meth:`_begin` has.  False if ``job`` was abandoned.

        The header allows a surviving rank to finish the image.  So this first waits for what the
        GPUs produce at the boundary: eager copies, non-sharded state and checksums.
        """
        if job.ready is not None:
            job.ready.synchronize()
        if reason := self._distrust():
            self._abandon(job, reason)
            return False
        if job.writer.declared:
            return True
        small = None if job.late is None else bytes(job.late)
        with self._lock:
            if not self._is_wanted(job):
                return False
            if small is not None:
                job.writer.put_small(small)
            if job.checksums is not None:
                job.checksums.store(job.writer)
            job.writer.declare()
        self._slots.begun(job.version)
        return True

    def _poll_finish_request(self) -> FinishRequest | None:
        """Return a request to finish a dead rank's image, if the slots' owner has sent one."""
        try:
            return self._slots.poll()
        except FtrainError, OSError:
            return None

    def _finish_for_dead_rank(self, request: FinishRequest) -> None:
        """Complete and seal a dead rank's image, and report whether that worked.

        The missing chunks come from this rank's replicas of the same tensors, which must still be
        at that boundary.  The lock is held throughout, so that the barrier can't let the optimizer
        run. An image that was copied entirely at the boundary needs only hashing, which also works
        after the update.
        """
        held = None
        with self._lock:
            live = self._live
            program = self._program
            is_live = live is not None and live.version == request.version
            if program is not None and (is_live or self._copied_version == request.version):
                try:
                    writer = resume_writer(request.buffer)
                    tensors = self._planned_tensors
                    # Tensors of the same name and share have the same bytes in both ranks.
                    own_shares = {tensor.name: tensor.share for tensor in tensors}
                    if all(own_shares.get(s.name) == s.share for s in writer.plan.segments):
                        ready = None if live is None else live.ready
                        self._copier.fill_missing(writer, tensors, ready, program)
                        if not self._stopped:
                            writer.seal()
                            held = writer.held()
                            self._statistics.finished_for_others += 1
                except (FtrainError, OSError, RuntimeError) as error:
                    self._note(f"can't finish rank {request.rank}'s capture: {error}")

        try:
            self._slots.finished(request.version, request.rank, held)
        except PeerLostError as error:
            self._note(f"can't hand in rank {request.rank}'s capture: {error}")

    def _skip(self, reason: str, *, is_reported: bool = False) -> None:
        """Count a skipped snapshot, and tell the user of the 1st, the 10th, the 100th and so on.

        ``is_reported`` means that the user learns of this reason from another message.
        """
        reason = reason.partition("\n")[0]  # a CUDA error continues with debugging advice
        self._statistics.skipped += 1
        self._statistics.skip_reason = reason
        count = self._statistics.skipped
        if not is_reported and count == 10 ** (len(str(count)) - 1):
            self._note(f"snapshots skipped so far: {count}; the latest reason: {reason}")

    def _discard_written(self, job: _Job, name: str) -> None:
        """Abandon ``job`` because the tensor ``name`` was written to or resized before its copy.

        The script would do that again in each step, so lazy capture is turned off.
        """
        with self._lock:
            # The barrier did not wait for an abandoned copy, so the writer may be the optimizer.
            if job.stage is _Stage.ABANDONED:
                return
            self._statistics.eager = True
            self._skip(f"{name} changed while it was copied", is_reported=True)
            self._note(
                f"{name} changed between the start of a step and optimizer.step(), so the snapshot "
                f"of step {job.version.step} is discarded. Training stays exact, but each step now "
                "waits for its snapshot's copy: to avoid that, write to parameters and optimizer "
                "state only in optimizer.step(), or after it in the same step"
            )
            self._abandon(job, "")

    def _switch_to_eager_for_graph(self) -> None:
        """Turn lazy capture off, because an optimizer's step is being recorded into a CUDA graph.

        That step will run whenever the graph is replayed, and nothing calls the barrier then.
        """
        if self._job is not None and self._job.stage is not _Stage.SEALED:
            self._abandon(self._job, "an optimizer's step is recorded into a CUDA graph")
        self._live = None
        if not self._statistics.eager:
            self._statistics.eager = True
            self._note(
                "an optimizer's step is part of a CUDA graph: snapshots are copied between steps "
                "from now on, before anything else runs in the current stream"
            )

    def _discard_non_finite(self, job: _Job, error: NonFiniteError) -> None:
        """Abandon ``job`` because its copy has new NaNs or infinities, and set the alarm."""
        with self._lock:
            # The copy of an abandoned snapshot may hold values of a later step.
            if job.stage is not _Stage.ABANDONED:
                self._sound_alarm(job.version, error)
                self._abandon(job, "")

    def _sound_alarm(self, version: VersionId, error: NonFiniteError) -> None:
        """Record the bad tensor in the finite check, where the training thread will find it."""
        assert self._copier.finite is not None
        self._copier.finite.alarm = version.step, error.tensor

    def _abandon(self, job: _Job, reason: str) -> None:
        """Give up an unsealed snapshot.  It counts as skipped unless ``reason`` is empty."""
        with self._lock:
            if job.stage is _Stage.ABANDONED:
                return
            if reason:
                self._skip(reason)
            job.stage = _Stage.ABANDONED

            # The image may mix two steps, so erase its header: no survivor must finish it.
            job.writer.abandon()
            # Nor must a dead rank's image be finished from the tensors that it was copied from.
            if self._live is job:
                self._live = None
            if self._job is job:
                self._job = None
                self._lock.notify_all()
