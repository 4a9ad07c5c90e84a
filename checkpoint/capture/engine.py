"""Lazy capture of a version: copied behind forward and backward, complete before the optimizer.

Three kinds of tensors (:class:`Changes`):

* What a registered optimizer owns rarely changes between one ``optimizer.step`` and the next.  On a
  GPU it is copied while the step computes, and only the barrier in front of the optimizer waits for
  what is left.  A copy that lacks the boundary's checksums (checksums.py) is given up, and from
  then on the script waits for the copies.  In host memory it is copied at the boundary, and only
  hashed behind the step.  Without ``compare`` all of it is copied behind the step, unchecked.
* What no registered optimizer owns may be written by the script at any moment (an EMA copy).  It is
  copied at the boundary, before the script goes on.
* Frozen parameters most likely never change.  They are held once, in a frozen block that all
  snapshots share, and only checked for changes (frozen_tensors.py).  Without a block (they are
  few, or keep changing) they are copied at the boundary.  Without ``compare`` that is done only the
  first time and after a change that torch counted.  Otherwise they are copied behind the step, and
  each of their chunks must have the digest that it had in the version before.  A version in which
  one differs is given up, and from then on they are copied at the boundary.

The barrier waits for copies.  It waits for hashing only if the next boundary would have to, or the
snapshot is small (see :meth:`CaptureEngine.start`).

The first kind's treatment is after DataStates-LLM (Maurya et al., HPDC 2024).

This module decides when to copy and what becomes of a snapshot; chunk_copier.py moves the bytes.

What lies on a GPU is copied by the GPU, in a stream beside the training's (gpu_streams.py).  The
barrier then waits until the copies are launched, and has the training's stream wait for the rest.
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

# Without giving up the GIL: to get it back may take longer than it does.
_eventfd_write = ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.c_int, ctypes.c_uint64)(
    ("eventfd_write", ctypes.pythonapi)
)
_SMALL_BYTES_MIN = 16 * 1024
_WAIT_S_MAX = 1e6  # for ever; a lock can't wait for infinity
_QUICK_BYTES_MAX = 16 * 1024 * 1024  # hashed within a few milliseconds
_SMALL_GROWTH = 4  # room for the small state of later versions, when it is reserved ahead


@dataclass(slots=True)
class CaptureStatistics:
    """What capturing cost this process so far; times in ns."""

    captured: int = 0
    captured_step: int = -1  # of the newest version
    bytes_copied: int = 0
    copy_ns: int = 0
    hash_ns: int = 0
    barrier_ns: int = 0
    skipped: int = 0
    skip_reason: str = ""
    finished_for_others: int = 0
    eager: bool = False


class _Stage(Enum):
    """How far a version is; changed with the engine's lock held."""

    COPYING = auto()
    COPIED = auto()  # from host memory; copies from GPUs are launched
    SEALED = auto()
    GIVEN_UP = auto()


@dataclass(slots=True)
class _Job:
    version: VersionId
    program: CopyProgram
    writer: ImageWriter
    ready: StreamEvents | None  # the GPUs have made the version; None: it is in the host's memory
    eager: bool  # all of it is copied before the script goes on
    has_block: bool  # the frozen tensors are in a frozen block
    late: LateTree | None  # the small state, if it is not in the image yet
    checksums: PendingChecksums | None  # of the tensors that GPUs copy behind the step
    storages: list[object]  # keeps GPU memory allocated, until the copies from it are launched
    stage: _Stage = _Stage.COPYING
    seals_first: bool = False  # the barrier waits until it is sealed

    @property
    def may_change(self) -> bool:
        """Whether what is launched from now on may change the tensors."""
        return self.stage is not _Stage.COPYING

    @property
    def holds_up_optimizer(self) -> bool:
        """Whether the barrier waits."""
        return not self.may_change or (self.seals_first and self.stage is _Stage.COPIED)


class CaptureEngine:
    """Captures one version at a time, in a thread of its own.

    ``start`` is called at a boundary, ``barrier`` before any write to the captured tensors; both
    from the training thread.  A version that can't be captured is skipped and counted with its
    reason; training fails only if there is no memory for the first one, or with ``needs_memory``
    for any.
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
    ) -> None:
        self._slots = slots
        self._identity_of = identity_of
        self._share_of = share_of
        self._rank = rank
        self._chunk_bytes = chunk_bytes
        self._guarded = compare
        self._needs_memory = needs_memory
        self._note = on_note
        # Called with the step before a snapshot is sealed, which an FtrainError from it prevents.
        self.on_complete: Callable[[int, ImageWriter], None] = lambda step, writer: None
        self._lock = threading.Condition()
        self._job: _Job | None = None  # being captured
        self._live: _Job | None = None  # the live tensors still are this version
        self._copied_version: VersionId | None = None  # ranks copied all of it at the boundary
        self._plan: ImagePlan | None = None
        self._planned_for: tuple[StateTensor, ...] = ()
        self._program: CopyProgram | None = None
        self._gpu: torch.device | None = None  # that the capturing thread uses
        self._filling = False  # the thread is inside a job, given up or not
        self._preparer = SlotPreparer(slots, on_note)
        self._boundary: StreamEvents | None = None  # after the training thread's newest copies
        self._changing = threading.Lock()  # who has slots reserved or granted; taken before _lock
        self._expected: tuple[StateTensor, ...] | None = None  # room is to be made for them
        self._frozen: FrozenChunks | None = None
        self._block = FrozenTensors(open_block, on_note)
        self._slot_bytes = 0  # that the plan needs
        self._copier = ChunkCopier(local_ranks)
        self._launched: StreamEvents | None = None  # after the newest copies from GPUs
        self._checksums = BoundaryChecksums(())
        self._closing = self._stopped = False
        self._statistics = CaptureStatistics()
        self._wake = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self._thread = threading.Thread(target=self._run, name="ftrain-capture", daemon=True)
        self._thread.start()

    # ---- the training thread's side

    @property
    def busy(self) -> bool:
        """Whether a snapshot is being copied, hashed or sealed, or slots are being reserved,
        populated or pinned.  Takes no lock."""
        reserving = self._expected is not None or self._changing.locked()
        return self._job is not None or self._filling or reserving or self._preparer.busy

    @property
    def idle(self) -> bool:
        """Whether :meth:`barrier` has nothing to wait for or to note.  For the training thread."""
        launched = self._launched
        return not self.busy and self._live is None and (launched is None or launched.query())

    def gpu_progress(self) -> int:
        """A number that changes while a copy from a GPU advances."""
        return self._copier.gpu_progress

    def require_finite(self, check: FiniteCheck) -> None:
        """Seal no snapshot that fails ``check``: set its alarm, and take no later one."""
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
        """Begin to capture ``version``: when this returns, ``small`` is in the image and so is
        every tensor that may change at any time; the others follow behind the step (unless writes
        outside the optimizer were seen before: then all is copied when this returns).  What lies on
        a GPU is copied before anything that is launched in its current stream later.  ``wait_s`` is
        for what must not be skipped only because the slots' owner is being replaced.

        ``next_is_due``: the next update gets a snapshot too, which has to wait for this one.  For
        state in host memory the barrier then does that waiting, so that a kill costs one step at
        most.  Otherwise it waits for the hashing of a small snapshot only.

        Raises MemoryShortError when there is no memory for the first version.
        """
        small = packed(small)
        with self._lock:
            while self._job is not None:  # no step was made since, or it is being hashed
                self._lock.wait()
            self._live = self._copied_version = None
            filling = self._filling
        finite = self._copier.finite
        if self._stopped or (finite is not None and finite.alarm is not None):
            return
        if filling:  # its copy may still land in the slot that this version would get
            self._skip("the copy of an abandoned snapshot has not ended yet")
            return
        try:
            with self._changing:
                job = self._begin(version, tensors, small, collectives, wait_s)
                with self._lock:
                    self._job = self._live = job
                    if job is not None and job.ready is None:
                        job.seals_first = next_is_due or len(job.writer.data) <= _QUICK_BYTES_MAX
                        if job.program.guarded:
                            job.stage, self._copied_version = _Stage.COPIED, version
        except NonFiniteError as error:
            self._sound_alarm(version, error)
            return
        except MemoryShortError as error:
            if self._needs_memory or (self._plan is None and version.step == 0):
                raise
            self._skip(str(error), told=self._plan is not None)  # by who has no more, once for all
            return
        except (FtrainError, OSError, RuntimeError) as error:
            self._skip(str(error))
            return
        if job is None:
            self._skip(self._slots.denied, told=self._slots.denied == SLOTS_IN_USE)
            return
        _eventfd_write(self._wake, 1)
        if job.eager:
            self.barrier(float("inf"))

    def expect(self, tensors: tuple[StateTensor, ...]) -> None:
        """Have room made for versions of these tensors, which nobody waits for; those that are not
        there yet may be on the device ``meta``."""
        with self._lock:
            self._expected = tensors
        _eventfd_write(self._wake, 1)

    def prepare_slots(self) -> None:
        """Populate and pin new slots in the background."""
        self._preparer.start()

    def barrier(self, wait_s_max: float) -> None:
        """Wait until the live tensors may change; skips the version after ``wait_s_max``.

        On a GPU they may be changed by what is launched in its current stream from now on.
        """
        began = time.monotonic_ns()
        with self._lock:
            if in_cuda_graph():
                self._leave_to_the_graph()
                return
            self._lock.wait_for(self._lets_optimizer_run, min(wait_s_max, _WAIT_S_MAX))
            if self._job is not None and not self._job.may_change:
                self._abandon(self._job, f"not copied within {wait_s_max:g} s")
            self._live = None
            if self._launched is not None:
                self._launched.hold_back()
        self._statistics.barrier_ns += time.monotonic_ns() - began

    def _lets_optimizer_run(self) -> bool:
        return self._job is None or not self._job.holds_up_optimizer

    def drain(self, wait_s: float) -> bool:
        """Wait until nothing is being captured, without letting the tensors change."""
        with self._lock:
            return self._lock.wait_for(lambda: self._job is None, min(wait_s, _WAIT_S_MAX))

    def stop(self) -> None:
        """The tensors are about to get wrong values: complete no snapshot from now on.

        It takes no lock, whose holder may be waiting for a GPU that is stuck in a collective.
        """
        self._stopped = True

    def close(self) -> None:
        """End the thread; what it was capturing stays unsealed."""
        with self._lock:
            self._closing = True
        _eventfd_write(self._wake, 1)
        self._thread.join()
        self._preparer.close()
        self._job = self._live = None  # they keep their slots mapped
        self._copier.close()
        self._block.close()
        os.close(self._wake)

    def statistics(self) -> CaptureStatistics:
        """What it cost so far."""
        return replace(
            self._statistics,
            bytes_copied=self._statistics.bytes_copied + self._block.bytes_copied,
            copy_ns=self._copier.copy_ns,
            hash_ns=self._copier.hash_ns,
        )

    # ---- the capturing thread's side

    def _run(self) -> None:
        let_others_run_on()
        while True:
            self._await_progress()
            with self._lock:
                if self._closing:
                    return
                job = self._job
                self._filling = job is not None
            try:
                self._capture_next(job)
                self._make_room()
                request = self._poll()
                if request is not None:
                    self._finish(request)
            except Exception as error:  # without this thread every step would wait for it in vain
                self._note(f"capturing continues after {type(error).__name__}: {error}")

    def _capture_next(self, job: _Job | None) -> None:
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
            self._refuse(job, error)
        except FrozenTensorChangedError as error:
            if job is not None and job.has_block:
                self._skip(f"{error}; the next snapshot copies them again")
            else:
                assert self._frozen is not None
                self._frozen.unsteady()
                self._skip(f"{error}; such tensors are copied between steps from now on")
        except (FtrainError, OSError, RuntimeError) as error:
            self._skip(str(error))
        except Exception as error:  # whatever it was: training goes on without this version
            self._skip(f"of {type(error).__name__}: {error}")
        finally:
            if job is not None:
                job.storages.clear()
            with self._lock:
                self._filling = False
                if job is not None and self._job is job:
                    self._job = None
                self._lock.notify_all()

    def _make_room(self) -> None:
        """Reserve what is expected, as far as no version has to wait for it."""
        if self._expected is None:
            return
        if not self._changing.acquire(blocking=False):
            return  # a version is being begun: by and by
        try:
            with self._lock:
                expected, plan = self._expected, self._plan
                if expected is None or self._job is not None:
                    return
                self._expected = None
            room = _SMALL_GROWTH * (_SMALL_BYTES_MIN if plan is None else plan.small_bytes_max)
            with suppress(FtrainError, OSError):  # it will be said when they are captured
                wanted = plan_image(expected, self._share_of, room, self._chunk_bytes)
                self._reserve(self._block.slot_bytes(wanted, expected))
        finally:
            self._changing.release()

    def _await_progress(self) -> None:
        watched = select.poll()  # select knows no descriptors from 1024 on
        for fd in (self._wake, self._slots.fileno()):
            if fd >= 0:
                watched.register(fd, select.POLLIN)
        if any(fd == self._wake for fd, _ in watched.poll(500)):
            os.eventfd_read(self._wake)

    def _begin(
        self,
        version: VersionId,
        tensors: tuple[StateTensor, ...],
        small: SmallState,
        collectives: int,
        wait_s: float | None = None,
    ) -> _Job | None:
        """Write all that may change, so that from here on a survivor can finish the image."""
        eager = self._statistics.eager
        # A snapshot that must not be skipped can't wait for a check in the background.
        plan = self._plan_for(tensors, small, verify=eager or wait_s is not None)
        buffer = self._slots.begin(version, wait_s)
        if buffer is None:
            return None
        identity, block_bytes = self._identity_of(version, self._rank), self._block.block_bytes
        writer = ImageWriter(buffer, plan, identity, collectives, block_bytes=block_bytes)
        late = small if isinstance(small, LateTree) else None
        writer.prepare(bytes(small) if late is None else b"")
        program = self._program
        assert program is not None
        assert self._frozen is not None
        self._gpu = next(iter(program.gpus or (late.gpus if late else ())), self._gpu)
        expect_frozen = self._block.expect if block_bytes else self._frozen.expect
        checksums = self._checksums.launch() if program.checked else None
        events, copying = self._copier.copy_eagerly(
            writer, program, expect_frozen, self._slots.enter
        )
        ready = self._boundary = events if program.gpus else None
        if not copying and late is None and checksums is None:
            writer.declare()
        eager = eager or (checksums is not None and wait_s is not None)
        has_block = block_bytes > 0
        return _Job(
            version, program, writer, ready, eager, has_block, late, checksums, program.hold()
        )

    def _capture(self, job: _Job) -> None:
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
            self._lock.notify_all()  # nobody need wait for the manager's answer
        if self._frozen is not None and not job.has_block:
            self._frozen.sealed(writer)
        self._slots.sealed(job.version, writer.held())

    def _is_wanted(self, job: _Job) -> bool:
        if self._stopped:
            self._abandon(job, "")
        return self._job is job

    def _plan_for(
        self, tensors: tuple[StateTensor, ...], small: SmallState, *, verify: bool
    ) -> ImagePlan:
        """The plan for this snapshot, with its slots reserved and its frozen block filled."""
        plan = self._plan
        if plan is None or self._planned_for is not tensors or len(small) > plan.small_bytes_max:
            room = max(_SMALL_BYTES_MIN, len(small) * 3 // 2)  # cleared for every version
            room = min(room, SMALL_BYTES_MAX)
            plan = plan_image(tensors, self._share_of, room, self._chunk_bytes)
        copied_bytes, finite = self._block.bytes_copied, self._copier.finite
        self._block.prepare(plan, tensors, verify=verify)
        if finite is not None and self._block.bytes_copied != copied_bytes:  # as for an EMA copy
            frozen = [tensor for tensor in tensors if tensor.changes is Changes.NEVER]
            if (bad := finite.first_bad(frozen)) is not None:
                raise NonFiniteError(bad)
        slot_bytes = plan.total_bytes - self._block.block_bytes
        if plan is not self._plan or slot_bytes != self._slot_bytes:
            self._reserve(slot_bytes)
            self._slot_bytes = slot_bytes
        if plan is not self._plan:
            self._plan, self._planned_for = plan, tensors
            self._program = CopyProgram(plan, tensors, guarded=self._guarded)
            self._frozen = FrozenChunks(plan, tensors)
            if self._guarded:  # equal digests would miss a write that is undone before the copy
                self._frozen.unsteady()
            self._checksums = BoundaryChecksums(self._program.checked)
        return plan

    def _reserve(self, image_bytes: int) -> None:
        if self._boundary is not None:  # its version may have been given up before it was copied
            self._boundary.synchronize()
        self._slots.reserve(image_bytes)
        self._preparer.start()

    def _fill_from_host(self, job: _Job) -> None:
        """Copy what the boundary has left, let the optimizer run, and hash."""

        def wanted() -> bool:
            return self._job is job  # else the barrier gave up on it

        self._slots.enter()  # here, where nobody waits for it yet
        if not job.may_change:
            self._copier.copy_rest(job.writer, job.program, wanted)
            if not self._copied(job):
                return
        if job.has_block:  # first, because it reads the live tensors
            self._block.finish(job.writer)
        self._copier.hash_all(job.writer, wanted, urgent=job.seals_first)
        self._declare(job)

    def _copied(self, job: _Job, launched: StreamEvents | None = None) -> bool:
        """Let the tensors change, behind ``launched``; False if the snapshot was given up."""
        with self._lock:
            if self._job is not job:
                return False
            self._launched = launched or self._launched
            job.stage = _Stage.COPIED
            self._lock.notify_all()
            return True

    def _fill_from_gpus(self, job: _Job, ready: StreamEvents) -> None:
        """Launch all copies from the GPUs, and hash each chunk as it arrives."""
        self._slots.enter()
        copies = self._copier.copy_from_gpus(job.writer, job.program, ready, self._checksums)
        with copies as (copied, hash_chunks):
            job.storages.clear()
            if not (self._copied(job, copied) and self._declare(job)):
                return
            hash_chunks()
            if job.has_block:
                with self._copier.streams_on(job.program.gpus).behind(ready):
                    self._block.finish(job.writer)

    def _declare(self, job: _Job) -> bool:
        """Wait for what GPUs copy at the boundary, after which another rank can finish the image.
        False if the snapshot was given up."""
        if job.writer.declared:
            return True
        if job.ready is not None:
            job.ready.synchronize()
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

    def _poll(self) -> FinishRequest | None:
        try:
            return self._slots.poll()
        except (FtrainError, OSError):
            return None

    def _finish(self, request: FinishRequest) -> None:
        """Complete a dead rank's image from this rank's equal bytes, while they still are equal.

        An image that was copied at the boundary needs only hashing, which is possible later too.
        """
        held = None
        with self._lock:
            live, program = self._live, self._program
            is_live = live is not None and live.version == request.version
            if program is not None and (is_live or self._copied_version == request.version):
                try:
                    writer, tensors = resume_writer(request.buffer), self._planned_for
                    mine = {tensor.name: tensor.share for tensor in tensors}
                    if all(mine.get(s.name) == s.share for s in writer.plan.segments):
                        self._copier.fill_missing(
                            writer, tensors, None if live is None else live.ready, program
                        )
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

    def _skip(self, reason: str, *, told: bool = False) -> None:
        reason = reason.partition("\n")[0]  # a CUDA error goes on with debugging advice
        self._statistics.skipped += 1
        self._statistics.skip_reason = reason
        count = self._statistics.skipped
        if not told and count == 10 ** (len(str(count)) - 1):  # the 1st, the 10th, the 100th, …
            self._note(f"snapshots skipped so far: {count}; the latest reason: {reason}")

    def _discard_written(self, job: _Job, name: str) -> None:
        """The script wrote to a tensor, or resized its storage, before the copy had read it."""
        with self._lock:
            if job.stage is _Stage.GIVEN_UP:  # so it may have been the optimizer
                return
            self._statistics.eager = True
            self._skip(f"{name} changed while it was copied", told=True)
            self._note(
                f"{name} changed between the start of a step and optimizer.step(), so the snapshot "
                f"of step {job.version.step} is discarded. Training stays exact, but each step now "
                "waits for its snapshot's copy: to avoid that, write to parameters and optimizer "
                "state only in optimizer.step(), or after it in the same step"
            )
            self._abandon(job, "")

    def _leave_to_the_graph(self) -> None:
        """An optimizer's step is being recorded: it runs whenever the graph is replayed, and nobody
        calls the barrier then."""
        if self._job is not None and self._job.stage is not _Stage.SEALED:
            self._abandon(self._job, "an optimizer's step is recorded into a CUDA graph")
        self._live = None
        if not self._statistics.eager:
            self._statistics.eager = True
            self._note(
                "an optimizer's step is part of a CUDA graph: snapshots are copied between steps "
                "from now on, before anything else runs in the current stream"
            )

    def _refuse(self, job: _Job, error: NonFiniteError) -> None:
        with self._lock:
            if job.stage is not _Stage.GIVEN_UP:  # else the copy may be of a later step
                self._sound_alarm(job.version, error)
                self._abandon(job, "")

    def _sound_alarm(self, version: VersionId, error: NonFiniteError) -> None:
        assert self._copier.finite is not None
        self._copier.finite.alarm = version.step, error.tensor

    def _abandon(self, job: _Job, reason: str) -> None:
        """Give a version up that is not sealed; with a ``reason`` it counts as skipped."""
        with self._lock:
            if job.stage is _Stage.GIVEN_UP:
                return
            if reason:
                self._skip(reason)
            job.stage = _Stage.GIVEN_UP
            job.writer.abandon()  # nobody shall finish what may be torn
            if self._live is job:  # nor is another's to be finished from it
                self._live = None
            if self._job is job:
                self._job = None
                self._lock.notify_all()
