"""One page of shared 64-bit words per rank, readable from outside the rank.

The agent creates the page (a memfd), the rank writes it, and the agent, the observer and nobody
else read it.  An aligned 8-byte store is atomic on every platform torch runs on, so a reader never
sees half a word; nothing here waits for anybody.  Times are CLOCK_MONOTONIC nanoseconds.

The page is 64 KiB: the words below take its first 2 KiB, the boundary ring the next 2 KiB; the
rest holds the tables of ``rank_tables.py``.  In the file, the records of
``fingerprints.py`` follow it, and from ``STEP_RECORDS_AT`` on the newest step records.  A
rank appends its Python stack to those when the agent sends it ``STACK_FILE_SIGNAL``.
"""

from __future__ import annotations

import fcntl
import mmap
import os
import signal
import struct
from enum import IntEnum, unique
from typing import TYPE_CHECKING

from ftrain.comms.host.syscalls import memfd_create
from ftrain.comms.protocol.phases import Phase as Phase

PAGE_BYTES = 64 * 1024
FILE_BYTES = 24 * 1024 * 1024  # only what is written takes memory
STEP_RECORDS_AT = FILE_BYTES - 512 * 1024
STACK_SIGNAL = signal.SIGRTMIN + 1  # a rank writes all its stacks to its stderr
STACK_FILE_SIGNAL = signal.SIGRTMIN + 2
WEIGHT_ONE = 2**53
_MAGIC = 0x3147455441525446  # "FTRATEG1"
_RING_OFFSET = 2048
_RING_ENTRIES = 64  # (boundary step, collectives enqueued, time ns, reserved)


@unique
class Word(IntEnum):
    """Index of each 64-bit word in the page."""

    MAGIC = 0
    PID = 1
    INCARNATION = 2
    EPOCH = 3
    PHASE = 4
    PHASE_SINCE_NS = 5
    STEP = 6  # last boundary reached: number of completed steps
    STEP_BEGAN_NS = 7
    GIL_BEAT = 8  # counted up by a Python thread: stands still when the GIL is held
    GIL_BEAT_NS = 9
    COLLECTIVES = 10  # enqueued so far in the default group; -1 unknown
    WHERE = 11
    STEPS_DONE = 12  # completed by this process, and by its GPU
    LOSS_BITS = 13  # float64 bits of the newest logged loss
    PAUSE = 14  # agent -> rank: 1 = hold at your next boundary
    STOP_AT = 15  # agent -> rank: boundary to end at, plus one; 0 = none
    HELD_AT = 16  # boundary the rank holds at, plus one; 0 = not holding
    SCRIPT_NS = 17
    FORMED_NS = 18
    RESTORED_NS = 19
    FIRST_STEP_NS = 20
    CAPTURED_STEP = 21  # newest version sealed by this rank, plus one; 0 = none
    CAPTURES_SKIPPED = 22
    STEP_MEDIAN_NS = 23
    TOTAL_STEPS = 24
    BARRIER_NS = 25  # total time the optimizer waited for a capture
    CAPTURE_NS = 26  # total time spent copying and hashing
    CAPTURE_BYTES = 27
    STALL_WARNED_NS = 28
    OPTIMIZER_STEPS = 29
    SAVE_STEP = 30  # boundary of the newest session.save(), plus one
    SAMPLES = 31  # batches consumed by this process
    SESSION_NS = 32  # the Session was constructed
    FAULT_KIND = 33  # injector -> rank: recovery.faults.FaultKind to commit; 0 = none
    FAULT_STEP = 34  # injector -> rank: not before this boundary
    FAULT_PHASE = 35  # injector -> rank: in this Phase, plus one; 0 = in any
    FAULT_ARG = 36  # injector -> rank: exit code, seconds or bytes, as the kind has it
    FAULT_FIRED_NS = 37  # the rank committed a fault; these three outlive clear()
    FAULT_FIRED_STEP = 38
    FAULT_FIRED_PHASE = 39
    KEPT_STEP = 40  # boundary of the newest version that this rank set out to keep
    BEGAN_STEP = 41  # boundary from which this process trains
    LOADING_SINCE_NS = 42  # the step's batch is being drawn; 0 = it is not
    GROUPS_RECORDED = 43  # rows written to each of the tables
    COLLECTIVES_RECORDED = 44
    STEPS_RECORDED = 45
    DIGESTS_RECORDED = 46
    COLLECTIVES_COMPLETED = 47
    GPU_EVENTS_PASSED = 48  # counts up while the GPU makes progress
    GPU_STALLED_NS = 49  # for how long it has had work and passed no event
    GPU_PHASE = 50  # the Phase whose work it runs, plus one; 0 = the host's
    GPU_OPAQUE = 51  # 1 = it may be waiting in a collective that is not recorded
    PARK = 52  # agent -> rank: a messages.Park, for which the rank parks instead of ending
    MANAGER_PROGRESS = 53  # reports that the snapshot manager's work for this rank advances
    COMMITTED_STEP = 54  # agent -> readers: the newest committed snapshot, plus one; 0 = none
    COMMITTED_NS = 55  # when the agent learned of it
    PARITY_STEP = 56  # the same for the newest snapshot with complete parity
    PARITY_NS = 57
    RECORDED_UPDATE = 58  # first step of the newest update with a fingerprint, plus one; 0 = none
    REBUILD_WEIGHT = 59  # CheckFree: of this stage's first source, as a share of WEIGHT_ONE
    COUNTED_STEP = 60  # optimizer steps of a script that runs no Session loop
    PROTECTION_NS = 61  # training time that protection has taken from this process
    OVERHEAD_PPM = 62  # its current share of the time, in millionths; 0 = not measured yet
    STEP_OVERHEAD_PPM = 63  # the part of that which no longer interval would save
    SNAPSHOT_EVERY = 64  # steps between snapshots; 0 = only for checkpoints, or no snapshots
    PARITY_EVERY = 65  # steps between snapshots with parity; 0 = none is needed
    MTBF_S = 66  # agent -> rank: the time between failures to assume; 0 = follow the budget alone
    NODE_MTBF_S = 67  # likewise between node losses
    CHECKPOINT_EVERY_S = 68  # agent -> rank: the interval that the failure rate allows; 0 = none
    SAVED_FOR_MOVE = 69  # 1 = the rank has sealed the snapshot that a swap waits for
    FLEET_SENT_BYTES = 70  # by this process to other replica groups: collectives and state
    FLEET_RECEIVED_BYTES = 71
    FLEET_OBSTACLE = 72  # a messages.FleetObstacle
    SNAPSHOT_COST_US = 73  # the training time that a snapshot takes, in lean mode with its parity
    REBUILD_STAGE = 74  # the stage that REBUILD_WEIGHT is of
    REPLICATED = 79  # 1 = the committed snapshot survives the loss of a node without parity
    FAULT_DURATION_NS = 80  # injector -> rank: how long the armed fault lasts
    SLOW_STEP_DELAY_NS = 81  # injected faults that last; 81 to 88 outlive clear()
    SLOW_STEP_UNTIL_NS = 82
    SLOW_LOADER_DELAY_NS = 83
    SLOW_LOADER_UNTIL_NS = 84
    BAD_NODE_UNTIL_NS = 85
    FLIPPED_PARAMETER = 86  # where the fault bit_flip hit; -1: nowhere
    FLIPPED_ELEMENT = 87
    FLIPPED_BIT = 88
    FAULTS_POSTED_NS = 89  # injector -> rank: the files of the numerical faults have changed
    MAIN_SAMPLED_NS = 100  # 100 to 104: the main thread in any phase, sampled every few seconds
    MAIN_WHERE = 101
    MAIN_STACK = 102  # a hash of its Python stack
    MAIN_COLLECTIVES = 103  # enqueued so far in the default group
    MAIN_USES_GPU = 104
    IDLE_ALLOWED = 105  # the number of open ftrain.allow_idle() blocks
    UPDATED_STEP = 120  # the boundary after this process's newest update; 0 = none
    UPDATE_STEPS = 121  # the most steps that a recent update took
    LAPSED = 122  # agent -> rank: 1 = write the last step's checkpoint file yourself
    WRITE_STEP = 123  # agent -> rank: likewise for the first update from this boundary on; 0 = none
    WRITTEN_STEP = 124  # the newest boundary that this rank has written itself
    TRAINER_PAUSED = 125  # 1 = the trainer has stopped below its limit
    GPU_WORK_DONE = 126  # counts up while the GPU completes kernels and passes no event
    DIAGNOSIS_FAILED = 127  # 1 = the rank no longer records its collectives
    HEARTBEAT_THREAD = 128  # its id in the kernel
    RESTORE_BYTES = 129  # that this generation's restore has read so far
    RESTORE_TOTAL_BYTES = 130  # ... and has to read; 0 = not known yet
    KEEP_EPOCH = 132  # of a snapshot that needs a checkpoint before the next trainer begins
    KEEP_STEP = 133  # its boundary, written last; 0 = none
    SCRIPT_START = 134  # a messages.ScriptStart, of a script that runs no Session loop
    SCRIPT_START_STEP = 135  # its count before its first step
    COUNTED_STEP_NS = 136  # its mean step time
    FIRM_STEP = 137  # where a trainer has saved or ended; the restart check can't go behind it
    STEP_OFFSET = 138  # STEP minus the steps of the newest Session or trainer
    COMPLETE = 139  # 1 = that one has restored a state that has no step left
    FAULT_OFFSET = 140  # 1 + the STEP_OFFSET of the launch's first one with steps left; 0 = none
    SAVE_ORDER = 141  # agent -> rank without snapshots: checkpoint this boundary or a later one
    AWAITED_EPOCH = 142  # of a snapshot that no later one replaces until it is checkpointed
    AWAITED_STEP = 143  # its boundary, written last; 0 = none
    AWAITED_SAVED = 144  # agent -> rank: the awaited boundary that has its checkpoint
    AWAITED_FAILED = 145  # ... and the one that gets none
    SUCCEEDED_PID = 150  # the process has only its exit handlers and the exit with code 0 left
    FINALIZING_PID = 151  # ... and of those, only the interpreter's and the native finalizers
    STOP_SIGNAL = 152  # agent -> rank: the signal that ends a script without a Session loop
    COLLECTIVES_UNREAD = 160  # 1 = the tables lack what torch's flight recorder has
    GROUPS_READ = 161  # rows in the table of what it has shown
    READ_ACTIVITY = 162  # counts up while its counters change in a step that takes long
    TIMING_ORDERS = 163  # agent -> rank: counts the coordinator's orders to time the next steps
    NCCL_RETRY_S = 164  # for how long NCCL retries between this job's hosts; 0 = it is not used so
    FAST_FORWARDED = 165  # counts up while a resumed rank draws and drops batches
    WITHOUT_SESSION = 166  # 1 = diagnosis runs without a Session, so the rank's phases are unknown
    TIMED_STEP_OFFSET = 167  # COUNTED_STEP minus the count by which such a rank numbers step times
    WATCH_START_NS = 168  # under preset=watch: ftrain's imports and set-up in the training thread
    STEP_COUNTER_NS = 169  # ... and its CPU time in the step counter's hooks
    RECORDING_NS = 170  # what diagnosis has cost the training thread so far
    WORKER_START_NS = 171  # loader's worker -> agent: the longest start of one that was not forked


_OUTLIVING = (
    Word.FAULT_OFFSET,
    Word.FAULT_FIRED_NS,
    Word.FAULT_FIRED_STEP,
    Word.FAULT_FIRED_PHASE,
    *map(Word, range(Word.SLOW_STEP_DELAY_NS, Word.FLIPPED_BIT + 1)),
)


class TelemetryPage:
    """Reader and writer of one rank's page over an open descriptor (kept open by the caller).

    With -1 for it nobody else sees the page.  Raises :class:`ValueError` when the descriptor is
    shorter than a page.
    """

    # Each step reads and writes dozens of words, so indexing is the memoryview's own method.
    __slots__ = ("__getitem__", "__setitem__", "_map", "_words")

    def __init__(self, fd: int) -> None:
        if fd >= 0 and os.fstat(fd).st_size < PAGE_BYTES:
            raise ValueError(f"telemetry page is shorter than {PAGE_BYTES} bytes")
        self._map = mmap.mmap(fd, PAGE_BYTES)
        self._words = memoryview(self._map).cast("q")
        for name in ("__getitem__", "__setitem__"):
            setattr(self, name, getattr(self._words, name))

    @staticmethod
    def create() -> int:
        """A new zeroed page as a memfd; returns the descriptor."""
        fd = memfd_create("ftrain-telemetry")
        os.ftruncate(fd, FILE_BYTES)
        fcntl.fcntl(fd, fcntl.F_SETFL, os.O_APPEND)
        return fd

    def clear(self) -> None:
        """Zero the page for the rank's next process, but keep the record of injected faults."""
        # Those words are not written at all, because the injector may be reading them.
        start, size = 0, self._words.itemsize
        for end in (*sorted(word * size for word in _OUTLIVING), PAGE_BYTES):
            self._map[start:end] = bytes(end - start)
            start = end + size
        self._words[Word.MAGIC] = _MAGIC

    @property
    def buffer(self) -> mmap.mmap:
        """The whole page, as bytes."""
        return self._map

    @property
    def words(self) -> memoryview:
        """The whole page, as 64-bit words."""
        return self._words

    if TYPE_CHECKING:

        def __getitem__(self, word: Word) -> int: ...
        def __setitem__(self, word: Word, value: int) -> None: ...

    @property
    def loss(self) -> float:
        """The newest logged loss."""
        return float(struct.unpack("<d", struct.pack("<q", self._words[Word.LOSS_BITS]))[0])

    @loss.setter
    def loss(self, value: float) -> None:
        self._words[Word.LOSS_BITS] = struct.unpack("<q", struct.pack("<d", value))[0]

    def set_phase(self, phase: Phase, now_ns: int) -> None:
        """Say what the main thread does from now on."""
        self._words[Word.PHASE_SINCE_NS] = now_ns
        self._words[Word.PHASE] = phase

    def record_boundary(self, step: int, collectives: int, now_ns: int) -> None:
        """Remember how many collectives the rank had enqueued when it reached boundary ``step``."""
        base = (_RING_OFFSET // 8) + (step % _RING_ENTRIES) * 4
        self._words[base] = -1  # a reader between the stores sees no entry rather than a mixed one
        self._words[base + 1] = collectives
        self._words[base + 2] = now_ns
        self._words[base] = step + 1

    def boundary(self, step: int) -> tuple[int, int] | None:
        """``(collectives, time_ns)`` at boundary ``step``, or None when it is not in the ring."""
        base = (_RING_OFFSET // 8) + (step % _RING_ENTRIES) * 4
        if self._words[base] != step + 1:
            return None
        found = (self._words[base + 1], self._words[base + 2])
        return found if self._words[base] == step + 1 else None

    def close(self) -> None:
        """Unmap the page."""
        self._words.release()
        self._map.close()
