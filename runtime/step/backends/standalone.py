"""Checkpoints that the ranks write themselves: without ``ftrain launch``, or without snapshots."""

from __future__ import annotations

import mmap
import os
import secrets
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, closing, nullcontext, suppress
from functools import partial
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Any

import torch

from ftrain.checkpoint.capture.engine import CaptureEngine, CaptureStatistics
from ftrain.checkpoint.capture.finite import FiniteCheck
from ftrain.checkpoint.capture.late_tree import SmallState, packed
from ftrain.checkpoint.capture.live_parts import live_parts
from ftrain.checkpoint.capture.slots import FinishRequest
from ftrain.checkpoint.destination import rank_writer
from ftrain.checkpoint.device import gpus_of, pin_or_warn
from ftrain.checkpoint.file_io.rate_limit import Pace
from ftrain.checkpoint.formats.header import ImageIdentity
from ftrain.checkpoint.formats.manifest import DurableVersion
from ftrain.checkpoint.interval import Interval, store_interval, stored_interval
from ftrain.checkpoint.pinning import PinnedPieces
from ftrain.checkpoint.protocol.retention import Retention
from ftrain.checkpoint.storage.claim import Claim, claim_of
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.lazy_files import LazyFiles
from ftrain.checkpoint.storage.lock import hold_versions
from ftrain.checkpoint.storage.ownership import MISSING_S, Ownership
from ftrain.checkpoint.storage.publisher import Publisher
from ftrain.checkpoint.storage.versions import none_usable_text, not_all_usable_text
from ftrain.checkpoint.tensors import StateTensor, plan_image
from ftrain.comms.environment import RankContext, RankEnvironment
from ftrain.comms.errors import (
    CorruptionError,
    FtrainError,
    MemoryShortError,
    RestoreError,
    RunDirectoryError,
    UsageError,
)
from ftrain.comms.files.background import briefly
from ftrain.comms.files.run_files import make_run_directory
from ftrain.comms.host.host_memory import host_memory
from ftrain.comms.protocol.messages import Held, VersionId
from ftrain.configs.schema import CheckpointConfig
from ftrain.recovery.protocol.membership.records import EXIT_SAVED
from ftrain.runtime.base.own_steps import own_step
from ftrain.runtime.base.process_group import Agreement, group_store
from ftrain.runtime.state.imported import IMPORTED
from ftrain.runtime.state.loading.barrier import Point
from ftrain.runtime.state.loading.owner import NOT_ADMITTED
from ftrain.runtime.state.loading.progress import RestoreProgress
from ftrain.runtime.state.tensors.sharding import GroupView
from ftrain.runtime.step.budget.stalls import Stall
from ftrain.runtime.step.restore.from_files import FileRestoration, shared_downloads
from ftrain.runtime.step.restore.restorer import file_readers, restore
from ftrain.snapshot.memory import map_undumped
from ftrain.snapshot.pages import SpillCheck, place_mapping
from ftrain.snapshot.protocol.memory_plan import LARGE_STATE
from ftrain.snapshot.protocol.schedule import crossed

if TYPE_CHECKING:
    from ftrain.runtime.state.training_state import TrainingState

Writing = Callable[[], AbstractContextManager[object]]
Restore = Callable[["TrainingState", RestoreProgress | None], "dict[str, Any] | None"]

_RUN_ID = "alone"  # of a run without a launcher
_LOOK_EVERY_S = 1.0  # how often the ranks of a group ask each other whether something is due
_LOOK_STEPS_MAX = 64
_POLL_S = 0.02
_locks: dict[str, int] = {}  # by directory: descriptors of what this process holds
_holders: Counter[str] = Counter()  # how many Sessions of it save there


class LocalSlots:
    """One image in this process's own memory, for the capture engine to write to."""

    def __init__(self, note: Callable[[str], None] = lambda text: None) -> None:
        self._note = note
        self.denied = ""
        self.image: memoryview | None = None
        self.held: Held | None = None
        self.gpus: Sequence[torch.device] | None = None  # that copy to it; see PageLock
        self._map: mmap.mmap | None = None
        self._lock: PinnedPieces | None = None

    @property
    def nbytes(self) -> int:
        """How much memory it has."""
        return 0 if self._map is None else len(self._map)

    def sealed_image(self) -> memoryview | None:
        """The image, if it is complete."""
        return None if self.held is None else self.image

    def reserve(self, image_bytes: int) -> None:
        """Have room for one image of this size; raises MemoryShortError."""
        if self._map is None or len(self._map) < image_bytes:
            self.close()
            try:
                self._map = map_undumped(-1, image_bytes)
            except OSError as error:
                raise MemoryShortError(
                    f"no memory for a copy of the training state ({image_bytes} bytes): {error}"
                ) from None
            place_mapping(self._map)

    def begin(self, version: VersionId, wait_s: float | None = None) -> memoryview | None:
        """The buffer for a new snapshot; None if none is reserved."""
        if self._map is None:
            return None
        self.image, self.held = memoryview(self._map), None
        return self.image

    def enter(self) -> None:
        """Pin the buffer for fast GPU copies; otherwise pages are allocated on first write."""
        if self._map is not None and self._lock is None:
            pin = partial(pin_or_warn, gpus=self.gpus, warn=self._note)
            self._lock = PinnedPieces(memoryview(self._map), pin)
            self._lock.pin_all()

    def close(self) -> None:
        """Unpin and drop the buffer."""
        if self._lock is not None:
            self._lock.release()
        self._lock = self._map = self.image = self.held = None

    def enter_more(self) -> bool:
        """Return False: there is no further slot to prepare."""
        return False

    def begun(self, version: VersionId) -> None:
        """Do nothing: there is no snapshot manager to notify."""

    def sealed(self, version: VersionId, held: Held) -> None:
        """The image is complete."""
        self.held = held

    def fileno(self) -> int:
        """Return -1: there is no connection to a snapshot manager."""
        return -1

    def poll(self) -> FinishRequest | None:
        """Return None: no request to finish another rank's snapshot ever arrives."""
        return None

    def finished(self, version: VersionId, rank: int, held: Held | None) -> None:
        """Do nothing, since :meth:`poll` returns no request."""


class Looks:
    """Schedules the ranks' votes on saving or stopping: about one in ``_LOOK_EVERY_S``."""

    def __init__(self, every_s: float) -> None:
        self._every_s = min(every_s, _LOOK_EVERY_S)
        self._steps = 1
        self._next = 0
        self._at: tuple[int, float] | None = None  # step and time of the last one

    def due(self, step: int) -> bool:
        """Whether the ranks vote at boundary ``step``; equal on all ranks."""
        return step >= self._next

    def proposal(self, step: int, now_s: float) -> int:
        """Propose the number of steps until the next vote; rank 0's proposal is used."""
        steps = 1
        if self._at is not None and now_s > self._at[1]:
            per_s = (step - self._at[0]) / (now_s - self._at[1])
            steps = max(1, min(2 * self._steps, int(self._every_s * per_s), _LOOK_STEPS_MAX))
        self._at = (step, now_s)
        return steps

    def agree(self, step: int, steps: int) -> None:
        """Schedule the next vote ``steps`` after ``step``, as rank 0 has proposed."""
        self._steps, self._next = steps, step + steps


class StandaloneBackend:
    """Writes checkpoints: at the configured interval, on request or signal, and at the end.

    Args:
        writing: makes the context in which each checkpoint is written.
        planned: restores what the coordinator chose, in a job whose snapshots did not fit.
        disconnect: releases what ``planned`` needs.
    """

    scans_snapshots = False

    def __init__(
        self,
        environment: RankEnvironment,
        note: Callable[[str], None],
        writing: Writing = nullcontext,
        planned: Restore | None = None,
        disconnect: Callable[[], None] = lambda: None,
    ) -> None:
        self._writing = writing
        self._planned, self._disconnect = planned, disconnect
        self._streams = planned is not None  # there is no memory for a copy of the state
        context = environment.context
        config = environment.config
        self._environment = environment
        self._config: CheckpointConfig = config.checkpoint
        self._note = note
        self._run_id = context.job_id if context is not None else _RUN_ID
        self._granted = context.formation.epoch if context is not None else 0
        self.run_dir = environment.run_dir
        if context is None:
            # The step log reports a directory that can't be written.
            with suppress(OSError):
                make_run_directory(Path(self.run_dir))
        self.epoch = context.epoch if context is not None else 1
        self.events_bytes_max = config.events.bytes_max
        self.resumed = False
        self.stop_asked = False
        self.interrupted = False  # by Ctrl-C
        self._open_store(context.formation.launch if context is not None else "")
        self._claims: Ownership | None = None  # rank 0's, without a launcher
        self._claims_checked_s = time.monotonic()
        self._emptied = False  # the checkpoints so far are gone, and no other was attempted
        self._lost = False  # a directory was deleted or taken over, so the script must end
        self._agreement = Agreement()
        self._nonce = 0  # in the keys of the store, which torchrun keeps over restarts
        self._looks = Looks(self._config.every_s / 4)
        self._interval = Interval(self._config.every_s)  # rank 0's counts
        # The launcher may allow a longer interval, because failures are rare.
        self.allowed_every_s = 0.0
        self._answer: Callable[[], list[int]] | None = None  # of the ranks, on its way from a GPU
        self._slots = LocalSlots(note)
        self._engine: CaptureEngine | None = None
        self._verify: Callable[[], None] = lambda: None
        self._save_asked = False
        self._saved_step = -1
        self._previous = 0  # the newest boundary that could have a checkpoint
        self._resumed_from: DurableVersion | None = None  # until the user is told
        self._decided = -1, False  # the step and the answer of is_due(), until capture()
        self.stalls: list[Stall] | None = None  # no budget applies
        self.quiet = False
        self._refusal = ""  # why this rank's part of the newest attempt failed
        self.unsaved = ""
        self._stopped_step = -1  # where a version was to be written because of a stop
        self._saved_at = time.monotonic()
        self._topology = ""
        self.complete_small: Callable[[int, SmallState], SmallState] = lambda step, small: small
        self._fence = 0
        self._parent: VersionId | None = None  # what this run goes on from
        self._held = ""  # the directory, once it is held for this Session
        self._group = GroupView(
            environment.rank,
            environment.world_size,
            0,
            tuple(range(environment.world_size)),
        )
        self._handlers: list[tuple[int, object, Any]] = []  # signal, our handler, the one before
        # torchrun ends ranks by SIGTERM also when another one died, and waits for each of them.
        if context is None and not environment.run_id:
            self._catch_signals()

    def _open_store(self, launch: str) -> None:
        config, folder = self._config, self._config.dir or f"{self.run_dir}/checkpoints"
        local_ranks = max(1, self._environment.local_world_size)
        self._claim = claim_of(folder, launch)
        if context := self._environment.context:
            self._store = rank_writer(context, local_ranks)
        else:
            # The limit is per node, and all of a node's ranks write at the same time.
            pace = Pace(config.bytes_per_s_max / local_ranks)
            self._store = DurableStore(folder, pace, self._claim)
        retention = Retention(config.keep_last, config.keep_every)
        self._publisher = Publisher(self._store, self._run_id, retention, on_warning=self._note)
        if context:
            self._publisher.seed = context.formation.seed

    # ---- Backend

    def restore(
        self, state: TrainingState, progress: RestoreProgress | None = None
    ) -> dict[str, Any] | None:
        """Go on from the newest durable version that verifies on every rank, if there is one."""
        self._topology = state.topology()
        if self._environment.context is not None and self._environment.rank == 0:
            self._interval = stored_interval(self._environment.config) or self._interval
        if self._planned is not None and self._environment.context is not None:
            small = self._planned(state, progress)
            self._follow_plan(state, self._environment.context)
            return small
        in_use = self._hold_versions()
        survey = self._store.survey()
        # A launcher's epoch is a fence that was granted, and above every one in the directory.
        fence = self._granted or survey.fence + 1
        nonce = secrets.randbits(62)
        count, self._fence, damaged, refused, launch = self._agreement.share(
            [len(survey.versions), fence, len(survey.problems), int(bool(in_use)), nonce]
        )
        if refused:
            raise RunDirectoryError(
                in_use or f"{self._store.directory} is in use (reported by rank 0)"
            )
        self.epoch = self._fence
        self._nonce = launch
        if self._environment.context is None and self._config.enabled:
            self._add_claims(str(launch))
        for marked in survey.passed_over:
            self._tell(str(marked))
        problems, progress = list(survey.problems), progress or RestoreProgress()
        for index in range(count):
            # To another rank the directory may look as it was a moment ago: rank 0 says which.
            own = survey.versions[index].key if not self._environment.rank else (0, 0)
            fence, step, nonce = self._agreement.share([*own, secrets.randbits(62)])
            progress.barrier.name = str(nonce)  # torchrun's store keeps the keys of earlier starts
            version = next((v for v in survey.versions if v.key == (fence, step)), None)
            small, problem = self._restore_version(state, version, progress)
            if small is None:
                progress.barrier.release(Point.OPENED, Point.FILLED)
            progress.barrier.wait(Point.TRIED)
            if self._agreement.everyone(small is not None):
                assert version is not None
                assert small is not None
                if IMPORTED in small and index:
                    # Optimizers, schedulers and more hold what was read of the versions before.
                    raise RestoreError(_only_imported_text(survey.versions[0]))
                self._refuse_skips(version.step)
                self._tell_unusable(survey.problems, version.step)
                if NOT_ADMITTED not in small:
                    self._resumed_from = version
                self.resumed = True
                self._saved_step = version.step
                self._parent = version.version
                if self._claims is not None:
                    self._publisher.begin(self._fence, self._parent, defer=True)
                    self._publisher.mark_expendable()
                return small
            problems.append(problem or f"step {step} is damaged")
            self._note(f"the checkpoint of step {step} is not used: {problem or 'damaged'}")
        if count or damaged:
            problems = problems or ["another rank finds them damaged"]
            raise RestoreError(none_usable_text(self._store.name, problems))
        return None

    def tell_resume(self) -> None:
        """Name the restored checkpoint, once the Session knows how its steps are counted."""
        if (version := self._resumed_from) is not None:
            self._resumed_from = None
            self._tell(f"resumes at step {own_step(version.step)} from {version.path}")

    def _follow_plan(self, state: TrainingState, context: RankContext) -> None:
        plan = context.formation.restore
        self._topology = state.adopted_topology or self._topology
        self._fence, self._parent = self.epoch, plan.parent
        self.resumed = context.formation.restarts > 0
        step = plan.version.step if plan.version is not None else 0
        if plan.in_memory:
            self._save_asked = step > 0  # nothing protects these steps any more
        else:
            self._saved_step = step

    def _refuse_skips(self, step: int) -> None:
        """Raise UsageError for planned skips without a launcher: they need its restore plan."""
        if self._environment.context is None and (skips := self._store.marks().skips_from(step)):
            ranges = " ".join(f"--skip {skip.step}:{skip.step + skip.count}" for skip in skips)
            raise UsageError(
                f"this run was rolled back with {ranges}, which needs `ftrain launch`: use that, "
                f"or drop the skips with `ftrain checkpoints rollback {self._store.directory} "
                f"--step {step}`"
            )

    def _tell_unusable(self, problems: Sequence[str], step: int) -> None:
        if problems:
            self._tell(not_all_usable_text(self._store.directory, problems, step))

    def _tell(self, text: str) -> None:
        """Show a message on rank 0, unless there is a launcher, which reports it itself."""
        if self._environment.rank == 0 and self._environment.context is None:
            self._note(text)

    def _hold_versions(self) -> str:
        """Lock the checkpoint directory, unless a launcher does; returns an error text, or ""."""
        if self._environment.rank or self._environment.context or not self._config.enabled:
            return ""
        path = os.path.realpath(self._store.directory)
        if path not in _locks:
            try:
                _locks[path] = hold_versions(Path(path), "run the script in another directory")
            except RunDirectoryError as error:
                return str(error)
        if not self._held:
            _holders[path] += 1
            self._held = path
        return ""

    def _add_claims(self, launch: str) -> None:
        """Add this job's claims.  Others stay until its first checkpoint: it may only read."""
        self._open_store(launch)
        if self._environment.rank == 0:
            # Scripts with a checkpoint.dir of their own may share the default run directory.
            run = None if self._config.dir else Claim(Path(self.run_dir), launch)
            self._claims = Ownership(run, self._claim, on_emptied=self._on_emptied)
            self._unmark_expendable()  # those of a job that was killed

    def _unmark_expendable(self) -> None:
        if self._claims is not None and self._claim_exists():
            self._publisher.unmark_expendable()

    def _on_emptied(self, text: str) -> None:
        self._note(text)
        self._emptied = True

    def _claim_is_missing(self, now_s: float) -> bool:
        """Whether a directory claim has gone.  Checks now and then, with a short timeout."""
        claims = self._claims
        if claims is None or now_s < self._claims_checked_s + MISSING_S:
            return False
        self._claims_checked_s, was_missing = now_s, claims.missing

        def check() -> bool:
            claims.check(now_s)
            return bool(claims.lost or self._emptied or (claims.missing and not was_missing))

        return briefly(check, False)

    def _may_write(self, step: int, *, retry: bool) -> bool:
        """Have rank 0 decide where this checkpoint goes.  A coordinator does that itself.

        A ``retry`` is only for an attempt whose directory was lost meanwhile.
        """
        if self._environment.context is not None:
            return not retry
        claims, wanted = self._claims, True
        if claims is not None:
            claims.settle()
            claims.take_over()
            wanted, self._emptied = self._emptied or not retry, False
            if wanted and (problem := claims.problem()):
                wanted, self._refusal = False, problem
                self._note(f"step {own_step(step)} was not saved: {problem}")
        lost, may = self._agreement.share([int(bool(claims and claims.lost)), int(wanted)])
        if lost:
            self._lost, self._stopped_step = True, step
        return bool(may)

    def _restore_version(
        self, state: TrainingState, version: DurableVersion | None, progress: RestoreProgress
    ) -> tuple[dict[str, Any] | None, str]:
        """The small tree of a version that was put back; otherwise why it can't be."""
        if version is None:
            return None, f"it is not in {self._store.name} as this rank sees it"
        rank, readers = self._environment.rank, file_readers(self._environment.local_world_size)
        sharing = shared_downloads(self._store, state, self._environment.local_world_size)
        with sharing, closing(LazyFiles(version)) as files:
            try:
                source = FileRestoration(
                    files, rank, verify=self._config.verify, readers=readers, progress=progress
                )
                small = restore(state, source, rank, self._topology)
            except (CorruptionError, RestoreError) as error:
                return None, str(error)
        self._topology = state.adopted_topology or self._topology
        return small, ""

    def start_at(self, step: int) -> None:
        """Training starts or resumes at boundary ``step``."""
        self._previous = step

    def request_snapshot(self, *, parity: bool = False) -> None:
        """Do nothing: there are no snapshots, and a checkpoint would pause training."""

    def is_due(self, step: int) -> bool:
        """Whether :meth:`capture` would write boundary ``step``.  If not, it need not be called."""
        self._decided = step, self._config.enabled and self._decide(step)
        return self._decided[1]

    def _decide(self, step: int) -> bool:
        previous, self._previous = min(self._previous, step - 1), step
        return self._due(step) or crossed(self._config.durable_every_steps, previous, step)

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
        """Write the version at boundary ``step`` if one is due; whether it is written."""
        if not self._config.enabled or step == 0:
            return True
        (decided_step, due), self._decided = self._decided, (-1, False)
        if (due if decided_step == step else self._decide(step)) or last:
            self._refusal = ""
            with self._writing():
                saved_step, began_s = self._saved_step, time.monotonic()
                self._write(step, tensors, self.complete_small(step, small), collectives)
                if self._saved_step != saved_step and not (last or self.stop_here(step)):
                    self._follow_write(time.monotonic() - began_s)
            self.unsaved = ""
            if last and self._refusal:
                end = f"step {own_step(step)}, the end of the run"
                self.unsaved = f"{end}, is not saved: {self._refusal}"
            if self._lost and self._claims is not None:
                self._note(self._claims.end_text(step if self._saved_step == step else None))
        return self._saved_step == step

    def expect(self, tensors: tuple[StateTensor, ...]) -> None:
        """Do nothing: memory is reserved when a checkpoint is written."""

    def require_finite(self, check: FiniteCheck, verify: Callable[[], None]) -> None:
        """All ranks call ``verify`` before they write a checkpoint; it raises NumericsError."""
        self._verify = verify

    def is_quiet(self) -> bool:
        """Return False: any boundary may have changed the statistics."""
        return False

    def barrier(self, step: int | None = None) -> None:
        """Do nothing: no snapshot runs in the background."""

    def drain(self) -> None:
        """Do nothing: no snapshot runs in the background."""

    def finish(self) -> None:
        """Release the snapshot buffer and the directory lock at the end of the loop."""
        self._close_engine()
        if self._held:
            self._unmark_expendable()
        path, self._held = self._held, ""
        if path:
            _holders[path] -= 1
            if not _holders[path]:
                _let_go(path)

    def close(self) -> None:
        """Restore the signal handlers, unless the script has installed its own since."""
        self._verify = lambda: None
        if threading.current_thread() is threading.main_thread():
            for number, ours, before in self._handlers:
                if signal.getsignal(number) is ours:
                    signal.signal(number, before)

    def disconnect(self) -> None:
        """Release the connection to the snapshot manager, if there is one."""
        self._disconnect()

    def save(self) -> None:
        """Request a checkpoint at one of the next boundaries."""
        self._save_asked = True

    def all_ranks_are_at(self, step: int) -> bool:
        """Whether all ranks call this with ``step``, within the grace period.

        All get the same answer.  It is no collective, because other ranks may still be training.
        """
        store, ranks = group_store()
        if store is None or not self._config.enabled:
            return True
        self._nonce += 1
        key = f"ftrain/left/{self.epoch}/{self._nonce}"
        deadline_s = time.monotonic() + self._environment.config.launch.stop_grace_s
        with suppress(RuntimeError):  # the rank that hosts the store has ended
            if int(store.compare_set(f"{key}/step", "", str(step))) == step:
                if store.add(f"{key}/ranks", 1) == ranks:
                    store.compare_set(key, "", "all")
                while not store.check([key]) and time.monotonic() < deadline_s:
                    time.sleep(_POLL_S)  # the store's own wait logs an error at its timeout
            return bool(store.compare_set(key, "", "not all") == b"all")
        return False

    def stop_here(self, step: int) -> bool:
        """Whether the script is to end at this boundary: only where a version could be written."""
        return self._stopped_step == step

    def stop(self, step: int) -> int:
        """Report whether this step was saved; returns the script's exit code."""
        if self._lost:
            return 1  # rank 0 has said why
        own = own_step(step)
        if self._saved_step == step:
            sys.stderr.write(f"ftrain: saved step {own} in {self.run_dir}; run again to resume\n")
            return EXIT_SAVED
        sys.stderr.write(f"ftrain: stopped, but step {own} was not saved in {self.run_dir}\n")
        return 1

    def statistics(self) -> CaptureStatistics:
        """What capturing cost so far."""
        return self._engine.statistics() if self._engine is not None else CaptureStatistics()

    # ---- details

    def _due(self, step: int) -> bool:
        """Whether the version at this boundary is to be written; equal on all ranks.

        Under NCCL the ranks' answer is read one step later, so that the GPU's queue stays full.
        """
        answer, self._answer = self._answer, None
        if answer is None:
            if not self._agreement.lone and not self._looks.due(step):
                return False
            answer = self._ask(step)
            if self._agreement.waits_for_gpu:
                self._answer = answer
                return False
        stop, save, steps = answer()
        self._looks.agree(step, steps)
        if stop:
            self._stopped_step = step
        if save:
            self._save_asked = False
        return bool(stop or save)

    def _ask(self, step: int) -> Callable[[], list[int]]:
        now_s = time.monotonic()
        first = self._environment.rank == 0
        timed = first and not self._config.durable_every_steps
        every_s = max(self._interval.every_s, self.allowed_every_s)
        late = timed and now_s - self._saved_at > every_s
        return self._agreement.start_most(
            [
                int(self.stop_asked),
                int(self._save_asked or late or self._claim_is_missing(now_s)),
                self._looks.proposal(step, now_s) if first else 0,
            ]
        )

    def _write(
        self,
        step: int,
        tensors: tuple[StateTensor, ...],
        small: SmallState,
        collectives: int,
    ) -> None:
        if step == self._saved_step:
            return
        self._verify()
        version, small = VersionId(self.epoch, step), packed(small)
        for retry in (False, True):
            if self._saved_step != step and self._may_write(step, retry=retry):
                self._attempt(version, tensors, small, collectives)
        self._saved_at = time.monotonic()

    def _attempt(
        self,
        version: VersionId,
        tensors: tuple[StateTensor, ...],
        small: SmallState,
        collectives: int,
    ) -> None:
        step, self._refusal = version.step, ""
        try:
            well = self._write_file(version, tensors, small, collectives)
        except (FtrainError, OSError, RuntimeError) as error:  # the others wait for this rank
            self._refusal = str(error)
            self._note(f"step {own_step(step)} was not saved: {error}")
            well = False
        if self._agreement.everyone(well):
            first = self._environment.rank == 0
            if self._agreement.everyone(self._publish(version) if first else True):
                self._saved_step = step
        if self._saved_step != step and self._environment.rank == 0 and self._claim_exists():
            with suppress(FtrainError):  # the other ranks' files would take the next one's space
                self._store.discard((self._fence, step))

    def _claim_exists(self) -> bool:
        """Whether a change to the checkpoint directory would not wait for a missing claim."""
        with suppress(OSError):
            return self._claim is None or self._claim.exists()
        return False

    def _follow_write(self, write_s: float) -> None:
        """Adapt the interval to ``write_s``, and store it lest the coordinator see a lapse."""
        environment, before = self._environment, self._interval
        interval = before.after_write(self._config, write_s, pauses=True)
        if environment.rank or interval == before:
            return
        if environment.context is None or store_interval(environment.config, interval):
            self._interval = interval
        if self._interval.every_s != before.every_s:
            self._tell(interval.text())

    def _write_file(
        self,
        version: VersionId,
        tensors: tuple[StateTensor, ...],
        small: SmallState,
        collectives: int,
    ) -> bool:
        """Write this rank's file from a copy of its state, or without memory for one, piecewise."""
        environment, config = self._environment, self._environment.config.snapshot
        store = self._store
        plan = plan_image(tensors, self._group.share, 0, config.chunk_bytes)
        more_bytes = (plan.total_bytes - self._slots.nbytes) * environment.local_world_size
        memory = host_memory()
        # The copy is kept for the next checkpoint, and nothing would give it back to the job.
        too_large = (
            plan.total_bytes * environment.local_world_size > LARGE_STATE * memory.limit_bytes
        )
        too_large = too_large or more_bytes > config.memory_share_max * memory.free_bytes
        if self._streams or too_large or SpillCheck().is_expected(more_bytes):
            self._streams = True
            self._close_engine()
            identity = self._identity(version, environment.rank)
            stream = partial(store.write_tensors, self._fence, identity, plan)
            store.with_room(lambda: stream(live_parts(plan, tensors), bytes(small)), self._note)
            return True
        engine = self._engine = self._engine or CaptureEngine(
            self._slots,
            self._identity,
            self._group.share,
            rank=environment.rank,
            chunk_bytes=config.chunk_bytes,
            compare=False,
            local_ranks=environment.local_world_size,
            on_note=self._note,
        )
        self._slots.gpus = gpus_of(one.tensor for one in tensors)
        self._slots.held = None  # that of the version before
        engine.start(version, tensors, small, collectives)
        engine.barrier(float("inf"))
        engine.drain(float("inf"))
        image = self._slots.sealed_image()
        if image is None:
            self._refusal = engine.statistics().skip_reason
            return False
        write = partial(store.write_image, self._fence, version, environment.rank, image)
        store.with_room(write, self._note)
        return True

    def _close_engine(self) -> None:
        if self._engine is not None:
            self._engine.close()
            self._engine = None
        self._slots.close()

    def _publish(self, version: VersionId) -> bool:
        # A coordinator sweeps itself: only it knows which checkpoints are pinned or being uploaded.
        sweep = self._environment.context is None
        world_size = self._environment.world_size
        try:
            self._publisher.begin(self._fence, self._parent, defer=True)
            self._publisher.publish(self._fence, version, world_size, sweep=sweep)
        except (FtrainError, OSError, RuntimeError) as error:
            self._refusal = str(error)
            self._note(f"step {own_step(version.step)} was not published: {error}")
            return False
        return True

    def _identity(self, version: VersionId, rank: int) -> ImageIdentity:
        return ImageIdentity(
            run_id=self._run_id,
            topology=self._topology,
            version=version,
            rank=rank,
            world_size=self._environment.world_size,
            node=0,
            incarnation=os.getpid(),
        )

    def _catch_signals(self) -> None:
        """SIGTERM, SIGUSR1 and the first Ctrl-C ask for a stop at the next boundary."""
        if threading.current_thread() is not threading.main_thread():
            return
        pid = os.getpid()
        for number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGINT):
            before = signal.getsignal(number)
            if before not in (signal.SIG_DFL, signal.default_int_handler):
                continue  # the script has its own

            def ask(number: int, frame: FrameType | None, before: Any = before) -> None:
                self.stop_asked = True
                self.interrupted |= number == signal.SIGINT
                signal.signal(number, before)
                # A pool ends its forked workers with SIGTERM, and waits for them.
                if number == signal.SIGTERM and os.getpid() != pid:
                    signal.raise_signal(number)

            signal.signal(number, ask)
            self._handlers.append((number, ask, before))


def _let_go(path: str) -> None:
    fd = _locks.pop(path, -1)
    if fd >= 0:
        os.close(fd)


def _let_go_of_all() -> None:
    _holders.clear()
    for path in list(_locks):
        _let_go(path)


# A loader's workers may live on for a while when this process is killed.
os.register_at_fork(after_in_child=_let_go_of_all)


def _only_imported_text(newest: DurableVersion) -> str:
    return (
        f"step {newest.step} can't be restored, and all that is left to resume from is the "
        f"imported model: to start over from that, move {newest.where} away and run the script "
        "again"
    )
