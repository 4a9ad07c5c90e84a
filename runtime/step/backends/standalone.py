"""The backend with which the ranks write checkpoints themselves.

It is used without ``ftrain launch``, and under the launcher if there are no snapshots.  Training
pauses for each checkpoint, which all ranks write together:

1. The ranks *vote*, in the process group's store, on whether to save or stop at this boundary.  One
   rank's wish is enough.  :class:`Looks` decides at which boundaries they vote.
2. Each rank writes its file (``rank_file.py``).
3. If all have succeeded, rank 0 publishes the checkpoint by writing its manifest.

Without a launcher, the backend also does some of the launcher's jobs: it chooses the checkpoint to
restore, guards the directories (``directory_guard.py``) and handles the stop signals.

*Boundary* N is the point after N completed steps.  A checkpoint is identified by its step and its
*fence*, the number of the generation that wrote it.  A *claim* is an empty folder with which a job
marks a directory as its own.  The job has *lost* the directory if that was deleted, or taken over
by another job.
"""

from __future__ import annotations

import os
import secrets
import signal
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, closing, nullcontext, suppress
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Any, NamedTuple

from ftrain.checkpoint.capture.engine import CaptureStatistics
from ftrain.checkpoint.capture.finite import FiniteCheck
from ftrain.checkpoint.capture.late_tree import SmallState, packed
from ftrain.checkpoint.destination import rank_writer
from ftrain.checkpoint.file_io.rate_limit import Pace
from ftrain.checkpoint.formats.header import ImageIdentity
from ftrain.checkpoint.formats.manifest import DurableVersion
from ftrain.checkpoint.interval import Interval, store_interval, stored_interval
from ftrain.checkpoint.protocol.retention import Retention
from ftrain.checkpoint.storage.claim import Claim, claim_of
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.lazy_files import LazyFiles
from ftrain.checkpoint.storage.publisher import Publisher
from ftrain.checkpoint.storage.versions import Survey, none_usable_text, not_all_usable_text
from ftrain.checkpoint.tensors import StateTensor
from ftrain.comms.environment import RankContext, RankEnvironment
from ftrain.comms.errors import (
    CorruptionError,
    FtrainError,
    RestoreError,
    RunDirectoryError,
    UsageError,
)
from ftrain.comms.files.run_files import make_run_directory
from ftrain.comms.protocol.messages import VersionId
from ftrain.configs.schema import CheckpointConfig
from ftrain.recovery.protocol.membership.records import EXIT_SAVED
from ftrain.runtime.base.agreement import Agreement
from ftrain.runtime.base.own_steps import own_step
from ftrain.runtime.base.process_group import group_store
from ftrain.runtime.state.imported import IMPORTED
from ftrain.runtime.state.loading.barrier import Point
from ftrain.runtime.state.loading.owner import NOT_ADMITTED
from ftrain.runtime.state.loading.progress import RestoreProgress
from ftrain.runtime.step.backends.directory_guard import DirectoryGuard
from ftrain.runtime.step.backends.rank_file import RankFileWriter
from ftrain.runtime.step.budget.stalls import Stall
from ftrain.runtime.step.restore.from_files import FileRestoration, shared_downloads
from ftrain.runtime.step.restore.restorer import file_readers, restore
from ftrain.snapshot.protocol.schedule import crossed

if TYPE_CHECKING:
    from ftrain.runtime.state.training_state import TrainingState

Writing = Callable[[], AbstractContextManager[object]]
Restore = Callable[["TrainingState", RestoreProgress | None], "dict[str, Any] | None"]

# The run ID in the checkpoints of a run without a launcher.
_RUN_ID = "alone"

# The ranks vote about this often, and at least once in this many steps.
_LOOK_EVERY_S = 1.0
_LOOK_STEPS_MAX = 64
# Each rank's vote is a few requests to one store, so a larger job votes less often, up to a limit.
_LOOK_S_PER_RANK = 0.004
_LOOK_EVERY_S_MAX = 5.0

_POLL_S = 0.02


class Looks:
    """Decides at which boundaries the ranks vote, because a vote in every step would be too slow.

    The aim is a vote every ``every_s`` seconds, or every second if that is shorter; every few
    seconds with hundreds of ``ranks``.  Their clocks differ, so rank 0 converts this time into a
    number of steps, which all ranks then count.
    """

    def __init__(self, every_s: float, ranks: int = 1) -> None:
        for_store_s = min(ranks * _LOOK_S_PER_RANK, _LOOK_EVERY_S_MAX)
        self._every_s = min(every_s, max(_LOOK_EVERY_S, for_store_s))

        # What the ranks have agreed on: the steps between two votes, and the next vote's boundary.
        self._gap_steps = 1
        self._next_step = 0

        # The boundary and the time of the previous proposal.  The time is None before the first.
        self._proposed_step = 0
        self._proposed_s: float | None = None

    def due(self, step: int) -> bool:
        """Whether the ranks vote at boundary ``step``.  All ranks get the same answer."""
        return step >= self._next_step

    def proposal(self, step: int, now_s: float) -> int:
        """Return how many steps should pass until the next vote.  Rank 0 calls this at each vote.

        The number is the wanted time between votes, multiplied by the steps per second since the
        previous call.  It is at least 1, and at most twice the present gap between votes.
        ``step`` and ``now_s`` are recorded for the next call.
        """
        steps = 1
        if self._proposed_s is not None and now_s > self._proposed_s:
            steps_per_s = (step - self._proposed_step) / (now_s - self._proposed_s)
            wanted = int(self._every_s * steps_per_s)
            steps = max(1, min(2 * self._gap_steps, wanted, _LOOK_STEPS_MAX))
        self._proposed_step = step
        self._proposed_s = now_s
        return steps

    def agree(self, step: int, steps: int) -> None:
        """Schedule the next vote ``steps`` after ``step``, as rank 0 has proposed."""
        self._gap_steps = steps
        self._next_step = step + steps


class _SignalHandler(NamedTuple):
    """A signal's number, the handler that the backend has installed, and the previous handler."""

    number: int
    installed: object
    previous: Any


class _RestoreResult(NamedTuple):
    """The result of this rank's attempt to restore one checkpoint.

    ``small`` is the non-tensor state.  It is None after a failure, and ``problem`` then says why.
    """

    small: dict[str, Any] | None
    problem: str = ""


class StandaloneBackend:
    """Writes checkpoints: at the configured interval, on request or signal, and at the end.

    All ranks must call :meth:`restore`, :meth:`is_due` and :meth:`capture` in the same order,
    because those methods run collectives.

    Args:
        note: shows a message to the user.
        writing: returns a context manager, inside which each checkpoint is written.
        planned: a function that restores the state that the coordinator has chosen.  It is given
            only in a job whose snapshots did not fit in memory.
        disconnect: closes the connection to the snapshot manager that ``planned`` uses.
    """

    # These parts of the ``Backend`` interface concern snapshots, of which there are none here.
    scans_snapshots = False
    quiet = False
    stalls: list[Stall] | None = None

    def __init__(
        self,
        environment: RankEnvironment,
        note: Callable[[str], None],
        writing: Writing = nullcontext,
        planned: Restore | None = None,
        disconnect: Callable[[], None] = lambda: None,
    ) -> None:
        # The settings.  The environment has a context only under a launcher.
        context = environment.context
        self._environment = environment
        self._config: CheckpointConfig = environment.config.checkpoint
        self._run_id = context.job_id if context is not None else _RUN_ID
        self.run_dir = environment.run_dir
        self.events_bytes_max = environment.config.events.bytes_max

        # The callbacks.  Observers replace the last two, which run before each checkpoint: one
        # checks the state for non-finite values, and the other adds to its non-tensor part.
        self._note = note
        self._writing = writing
        self._planned = planned
        self._disconnect = disconnect
        self._verify: Callable[[], None] = lambda: None
        self.complete_small: Callable[[int, SmallState], SmallState] = lambda step, small: small

        if context is None:
            # The step log reports a directory that can't be written.
            with suppress(OSError):
                make_run_directory(Path(self.run_dir))
        self._open_store(context.formation.launch if context is not None else "")

        # The helpers.  If snapshots did not fit in memory, neither does the writer's copy.
        self._agreement = Agreement()
        self._guard = DirectoryGuard(note, time.monotonic())
        self._writer = RankFileWriter(environment, note, streams=planned is not None)

        self._init_origin()
        self._init_schedule()
        self._init_outcome()

        # Whether a signal has asked this process to stop, and whether it was Ctrl-C.
        self.stop_asked = False
        self.interrupted = False
        self._handlers: list[_SignalHandler] = []
        # Under torchrun, SIGTERM may mean that another rank has died, so a save would hang.
        if context is None and not environment.run_id:
            self._catch_signals()

    def _init_origin(self) -> None:
        """Initialize the fields for the generation, the fence and the checkpoint that is resumed.

        :meth:`restore` gives them their real values.
        """
        context = self._environment.context

        # The generation, and the number under which this launch writes checkpoints.  That fence is
        # above those of all earlier launches, so that their late writes don't count.
        self.epoch = context.epoch if context is not None else 1
        self._fence = 0

        # Whether the run has resumed, and from which checkpoint.  The last field is cleared once
        # the user has been told.
        self.resumed = False
        self._parent: VersionId | None = None
        self._resume_to_tell: DurableVersion | None = None

        # How the state is divided among the ranks, for the files' headers.
        self._topology = ""

        # Makes this launch's keys unique in the process group's store, which torchrun keeps
        # across restarts.
        self._nonce = 0

    def _init_schedule(self) -> None:
        """Create the fields that decide when the next checkpoint is due."""
        # The time between checkpoints, and when the last was attempted.  Only rank 0's are used.
        # The launcher may allow a longer interval, if failures are rare.
        self._interval = Interval(self._config.every_s)
        self.allowed_every_s = 0.0
        self._attempted_s = time.monotonic()

        # The previous boundary that could have had a checkpoint, for an interval in steps.
        self._previous_step = 0

        # Whether this rank wants a checkpoint regardless of the interval.
        self._save_asked = False

        # Whether all ranks want one at the very next boundary.
        self._is_required = False

        # When the ranks vote, and a vote whose result has not been read yet.
        self._looks = Looks(self._config.every_s / 4, self._environment.world_size)
        self._open_vote: Callable[[], list[int]] | None = None

        # The boundary that is_due() was last asked about (-1: none), and its answer.  They spare
        # capture() a second vote.  A named tuple would cost a call in every step.
        self._decided_step = -1
        self._decided_due = False

    def _init_outcome(self) -> None:
        """Create the fields that say what has been saved, and whether the script must stop."""
        # The newest boundary that has a checkpoint; -1 if there is none.
        self._saved_step = -1

        # Why the newest attempt failed on this rank, and the message if that was the run's last.
        self._failure = ""
        self.unsaved = ""

        # The boundary at which the ranks have agreed to stop (-1: none), and whether the reason is
        # that a directory was deleted or taken over.
        self._stop_step = -1
        self._directory_lost = False

    def _open_store(self, launch: str) -> None:
        """Create the objects that write checkpoint files (the store) and manifests (the publisher).

        ``launch`` is the ID of this start of the job, and names the job's claim on the checkpoint
        directory.  Without a launcher it is "" at first, which means no claim, and
        :meth:`_add_claims` calls this again once the ranks have an ID.
        """
        config = self._config
        context = self._environment.context
        directory = config.dir or f"{self.run_dir}/checkpoints"
        local_ranks = max(1, self._environment.local_world_size)
        self._claim = claim_of(directory, launch)
        if context:
            self._store = rank_writer(context, local_ranks)
        else:
            # The limit is per node, and all of a node's ranks write at the same time.
            pace = Pace(config.bytes_per_s_max / local_ranks)
            self._store = DurableStore(directory, pace, self._claim)
        retention = Retention(config.keep_last, config.keep_every)
        self._publisher = Publisher(self._store, self._run_id, retention, on_warning=self._note)
        if context:
            self._publisher.seed = context.formation.seed

    # ---- restoring

    def restore(
        self, state: TrainingState, progress: RestoreProgress | None = None
    ) -> dict[str, Any] | None:
        """Load the saved state into ``state``; return its non-tensor part, or None for a new run.

        The source is the newest usable checkpoint, or the coordinator's choice if the backend was
        created with ``planned``.  RestoreError is raised if there are checkpoints but none is
        usable.  This also sets the fence for the checkpoints that will be written.

        Without a launcher, rank 0 first locks and claims the directories.  All ranks raise
        RunDirectoryError if it can't get the lock, as when another job holds it.
        """
        environment = self._environment
        context = environment.context
        self._topology = state.topology()
        if context is not None and environment.rank == 0:
            self._interval = stored_interval(environment.config) or self._interval
        if self._planned is not None and context is not None:
            small = self._planned(state, progress)
            self._follow_plan(state, context)
            return small

        lock_error = self._lock_directory()
        survey = self._store.survey()
        # A launcher's generation is already above every fence in the directory.
        granted_fence = context.formation.epoch if context is not None else 0
        own_view = [
            len(survey.versions),
            granted_fence or survey.fence + 1,
            len(survey.problems),
            int(bool(lock_error)),
            secrets.randbits(62),
        ]
        # A shared file system may show other ranks an older listing, so all use rank 0's.
        count, self._fence, damaged, in_use, launch = self._agreement.share(own_view)
        if in_use:
            raise RunDirectoryError(
                lock_error or f"{self._store.directory} is in use (reported by rank 0)"
            )
        self.epoch = self._fence
        self._nonce = launch
        if context is None and self._config.enabled:
            self._add_claims(str(launch))
        for marked in survey.passed_over:
            self._tell(str(marked))
        if not (count or damaged):
            return None
        return self._restore_newest(state, survey, count, progress or RestoreProgress())

    def _restore_newest(
        self,
        state: TrainingState,
        survey: Survey[DurableVersion],
        count: int,
        progress: RestoreProgress,
    ) -> dict[str, Any]:
        """Try the checkpoints from newest to oldest, until all ranks have restored the same one.

        Returns that checkpoint's non-tensor state, or raises RestoreError if none is usable.
        ``survey`` is this rank's listing of the checkpoints.  All ranks follow rank 0's listing,
        which has ``count`` entries.
        """
        problems = list(survey.problems)
        for index in range(count):
            own_key = survey.versions[index].key if self._environment.rank == 0 else (0, 0)
            fence, step, nonce = self._agreement.share([*own_key, secrets.randbits(62)])
            # The barrier needs a new name, because torchrun's store has the keys of earlier starts.
            progress.barrier.name = str(nonce)
            matching = (listed for listed in survey.versions if listed.key == (fence, step))
            version = next(matching, None)
            small, problem = self._restore_version(state, version, progress)
            if small is None:
                # The other ranks must not wait for this one in the middle of their restore.
                progress.barrier.release(Point.COMPARED, Point.OPENED, Point.FILLED)
            progress.barrier.wait(Point.TRIED)
            if self._agreement.everyone(small is not None):
                assert version is not None
                assert small is not None
                if IMPORTED in small and index:
                    # An imported model would not overwrite what the failed attempts have loaded
                    # into optimizers, schedulers and other objects.
                    raise RestoreError(_only_imported_text(survey.versions[0]))
                self._refuse_skips(version.step)
                self._tell_unusable(survey.problems, version.step)
                self._continue_from(version, admitted=NOT_ADMITTED not in small)
                return small
            problems.append(problem or f"step {step} is damaged")
            self._note(f"the checkpoint of step {step} is not used: {problem or 'damaged'}")
        problems = problems or ["another rank finds them damaged"]
        raise RestoreError(none_usable_text(self._store.name, problems))

    def _restore_version(
        self, state: TrainingState, version: DurableVersion | None, progress: RestoreProgress
    ) -> _RestoreResult:
        """Load checkpoint ``version`` into ``state``; return its non-tensor state or the problem.

        ``version`` is None if rank 0 has chosen a checkpoint that is missing from this rank's
        listing.  That counts as a failure.
        """
        if version is None:
            return _RestoreResult(None, f"it is not in {self._store.name} as this rank sees it")
        rank = self._environment.rank
        local_ranks = self._environment.local_world_size
        readers = file_readers(local_ranks)
        sharing = shared_downloads(self._store, state, local_ranks)
        with sharing, closing(LazyFiles(version)) as files:
            try:
                source = FileRestoration(
                    files, rank, verify=self._config.verify, readers=readers, progress=progress
                )
                small = restore(state, source, rank, self._topology)
            except (CorruptionError, RestoreError) as error:
                return _RestoreResult(None, str(error))
        self._topology = state.adopted_topology or self._topology
        return _RestoreResult(small)

    def _continue_from(self, version: DurableVersion, *, admitted: bool) -> None:
        """Record that the run resumes from checkpoint ``version``, the parent of its next ones.

        Without a launcher, rank 0 also marks old checkpoints as deletable if the disk fills up.

        ``admitted`` says whether the checkpoint was loaded, and so whether :meth:`tell_resume` will
        announce it.  A checkpoint of another run or trainer is not loaded.
        """
        if admitted:
            self._resume_to_tell = version
        self.resumed = True
        self._saved_step = version.step
        self._parent = version.version
        if self._guard.claims is not None:
            self._publisher.begin(self._fence, self._parent, defer=True)
            self._publisher.mark_expendable()

    def tell_resume(self) -> None:
        """Tell the user, once, from which step and checkpoint the run resumes.

        Only rank 0 does so, and only if it has loaded a checkpoint without a launcher.
        :meth:`restore` can't show this message, because the Session does not know yet which step
        number the user should see.
        """
        version = self._resume_to_tell
        if version is not None:
            self._resume_to_tell = None
            self._tell(f"resumes at step {own_step(version.step)} from {version.path}")

    def _follow_plan(self, state: TrainingState, context: RankContext) -> None:
        """Record where the run resumes, after the state that the coordinator chose was restored.

        This sets the fence and the parent of the next checkpoints.  If the state came from a
        checkpoint, its step counts as saved.  If it came from a snapshot in memory, a checkpoint is
        requested, because that snapshot is not kept.
        """
        plan = context.formation.restore
        self._topology = state.adopted_topology or self._topology
        self._fence = self.epoch
        self._parent = plan.parent
        self.resumed = context.formation.restarts > 0
        step = plan.version.step if plan.version is not None else 0
        if plan.in_memory:
            # The restored snapshot is not kept, so its steps need a checkpoint soon.
            self._save_asked = step > 0
        else:
            self._saved_step = step

    def _refuse_skips(self, step: int) -> None:
        """Raise UsageError if a run without a launcher would have to skip batches from ``step`` on.

        ``ftrain checkpoints rollback --skip`` stores such batches in the checkpoint directory, and
        only a job under the launcher can skip them.
        """
        if self._environment.context is not None:
            return
        skips = self._store.marks().skips_from(step)
        if skips:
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
        """Show ``text`` to the user, but only on rank 0 of a run without a launcher.

        A launcher reports the same events itself.
        """
        if self._environment.rank == 0 and self._environment.context is None:
            self._note(text)

    # ---- owning the directories

    def _lock_directory(self) -> str:
        """Lock the checkpoint directory against other jobs, and return the error message or "".

        The result is "" on success.  It is also "" where no lock is needed: on ranks other than 0,
        under a launcher, and if checkpoints are disabled.
        """
        if self._environment.rank or self._environment.context or not self._config.enabled:
            return ""
        return self._guard.lock(self._store.directory)

    def _add_claims(self, launch: str) -> None:
        """Have rank 0 claim the directories for this job, under the job's ID ``launch``.

        Every rank also reopens the checkpoint store, so that it can write only while the claim
        exists.  Other jobs' claims are not removed until this job writes a checkpoint, because it
        may have been started only to load one.
        """
        self._open_store(launch)
        if self._environment.rank == 0:
            # Scripts with a checkpoint.dir of their own may share the default run directory.
            run_claim = None if self._config.dir else Claim(Path(self.run_dir), launch)
            self._guard.add_claims(run_claim, self._claim)
            # A job that was killed may have left such marks.
            self._unmark_expendable()

    def _unmark_expendable(self) -> None:
        """Remove the marks that allow old checkpoints to be deleted when the disk is full.

        Only rank 0 of a run without a launcher does so, and only while its claim exists.
        """
        if self._guard.claims is not None and self._claim_exists():
            self._publisher.unmark_expendable()

    def _claim_exists(self) -> bool:
        """Whether this job's claim is still in the checkpoint directory; True if it needs none.

        An error of the file system gives False.  Callers check this before they delete something
        there, because without the claim the deletion would block for many seconds.
        """
        with suppress(OSError):
            return self._claim is None or self._claim.exists()
        return False

    # ---- deciding when to save

    def start_at(self, step: int) -> None:
        """Record that training starts or resumes at boundary ``step``."""
        self._previous_step = step

    def save(self) -> None:
        """Request a checkpoint at one of the next boundaries."""
        self._save_asked = True

    def require_next(self) -> None:
        """On all ranks: write a checkpoint at the very next boundary, which needs no vote."""
        self._is_required = True

    def is_due(self, step: int) -> bool:
        """Whether a checkpoint is due at boundary ``step``.  The ranks may vote to decide that.

        The answer is stored, so that :meth:`capture` does not vote again.  If it is False, the
        caller need not call :meth:`capture`.
        """
        self._decided_due = self._config.enabled and self._decide(step)
        self._decided_step = step
        return self._decided_due

    def _decide(self, step: int) -> bool:
        """Return True if a vote, or the interval in steps, calls for a checkpoint at ``step``.

        This holds the vote if one is due, so each rank must call it only once for each boundary.
        """
        previous = min(self._previous_step, step - 1)
        self._previous_step = step
        is_required = self._is_required
        self._is_required = False
        is_voted = self._vote(step)
        return is_voted or is_required or crossed(self._config.durable_every_steps, previous, step)

    def _vote(self, step: int) -> bool:
        """Hold a vote if one is due, and return True if its result is to save or to stop.

        All ranks get the same answer, which is False if there is no vote.  If the result is to
        stop, ``step`` is recorded as the boundary at which to stop.

        Under NCCL, the call that starts a vote returns False and the next call returns the result,
        so that no host waits for another while its GPU has work.
        """
        read_result = self._open_vote
        self._open_vote = None
        if read_result is None:
            if not self._agreement.lone and not self._looks.due(step):
                return False
            read_result = self._start_vote(step)
            if self._agreement.runs_ahead:
                self._open_vote = read_result
                return False
        stop, save, steps_to_next_vote = read_result()
        self._looks.agree(step, steps_to_next_vote)
        if stop:
            self._stop_step = step
        if save:
            self._save_asked = False
        return bool(stop or save)

    def _start_vote(self, step: int) -> Callable[[], list[int]]:
        """Start a vote, and return a function that waits for its result.

        The result is a list of three numbers:

        - 1 if a signal has asked any rank to stop, and otherwise 0.
        - 1 if any rank wants a checkpoint, and otherwise 0.  The reason is a request, the end of
          the time between checkpoints, or a missing claim.
        - The number of steps until the next vote, as rank 0 proposes it.
        """
        now_s = time.monotonic()
        is_rank_0 = self._environment.rank == 0
        keeps_time = is_rank_0 and not self._config.durable_every_steps
        every_s = max(self._interval.every_s, self.allowed_every_s)
        interval_over = keeps_time and now_s - self._attempted_s > every_s
        stop = self.stop_asked
        save = self._save_asked or interval_over or self._guard.wants_checkpoint(now_s)
        steps_to_next_vote = self._looks.proposal(step, now_s) if is_rank_0 else 0
        return self._agreement.start_most([int(stop), int(save), steps_to_next_vote])

    def _adapt_interval(self, write_s: float) -> None:
        """On rank 0, adapt the time between checkpoints to how long writing one takes.

        ``write_s`` is the duration of the checkpoint that has just been written.
        """
        environment = self._environment
        before = self._interval
        interval = before.after_write(self._config, write_s, pauses=True)
        if environment.rank or interval == before:
            return
        # A coordinator must learn of a longer interval, or it would find the checkpoints overdue.
        if environment.context is None or store_interval(environment.config, interval):
            self._interval = interval
        if self._interval.every_s != before.every_s:
            self._tell(interval.text())

    # ---- saving

    def require_finite(self, check: FiniteCheck, verify: Callable[[], None]) -> None:
        """Register ``verify``, which all ranks then call before each checkpoint.

        ``verify`` raises NumericsError if the state has non-finite values.  ``check`` is not used
        by this backend.
        """
        self._verify = verify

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
        """Write a checkpoint of boundary ``step`` if one is due, or if ``last`` is true.

        Returns whether the boundary has a checkpoint now, so a failed write gives False and no
        exception.  At step 0, or if checkpoints are disabled, it writes nothing and returns True.

        Args:
            small: the non-tensor state.
            collectives: how many collectives the rank had enqueued at the boundary.
            last: this may be the run's last boundary.  If the write fails, :attr:`unsaved` is set
                to a message that says why.
            copied_step_s: not used by this backend.
        """
        if not self._config.enabled or step == 0:
            return True
        is_decided = self._decided_step == step
        self._decided_step = -1
        due = self._decided_due if is_decided else self._decide(step)
        if due or last:
            self._failure = ""
            with self._writing():
                saved_before = self._saved_step
                began_s = time.monotonic()
                self._write(step, tensors, self.complete_small(step, small), collectives)
                if self._saved_step != saved_before and not (last or self.stop_here(step)):
                    self._adapt_interval(time.monotonic() - began_s)
            self.unsaved = ""
            if last and self._failure:
                end = f"step {own_step(step)}, the end of the run"
                self.unsaved = f"{end}, is not saved: {self._failure}"
            claims = self._guard.claims
            if self._directory_lost and claims is not None:
                self._note(claims.end_text(step if self._saved_step == step else None))
        return self._saved_step == step

    def _write(
        self,
        step: int,
        tensors: tuple[StateTensor, ...],
        small: SmallState,
        collectives: int,
    ) -> None:
        """Check the state for non-finite values, and write the checkpoint of boundary ``step``.

        A second attempt is made if the directory disappears during the first.  Nothing happens if
        the boundary has a checkpoint already.
        """
        if step == self._saved_step:
            return
        self._verify()
        version = VersionId(self.epoch, step)
        small = packed(small)
        for retry in (False, True):
            if self._saved_step != step and self._may_write(step, retry=retry):
                self._attempt(version, tensors, small, collectives)
        self._attempted_s = time.monotonic()

    def _may_write(self, step: int, *, retry: bool) -> bool:
        """Whether the ranks should try to write the checkpoint of ``step``.  All get one answer.

        ``retry`` is False for the first attempt, and True for the second.

        - Under a launcher, the first attempt is allowed and the second is not.
        - Without one, this is a collective, and rank 0 checks that the job still has its claim.  A
          second attempt is allowed only if the checkpoint directory was lost during the first, and
          the job has got an empty one instead.

        If the job has lost a directory for good, this also makes all ranks stop at ``step``.
        """
        if self._environment.context is not None:
            # The coordinator watches the directories.
            return not retry
        claims = self._guard.claims
        wanted = True
        if claims is not None:
            emptied = self._guard.prepare_checkpoint()
            wanted = emptied or not retry
            problem = claims.problem() if wanted else ""
            if problem:
                wanted = False
                self._failure = problem
                self._note(f"step {own_step(step)} was not saved: {problem}")
        lost, allowed = self._agreement.share([int(bool(claims and claims.lost)), int(wanted)])
        if lost:
            self._directory_lost = True
            self._stop_step = step
        return bool(allowed)

    def _attempt(
        self,
        version: VersionId,
        tensors: tuple[StateTensor, ...],
        small: SmallState,
        collectives: int,
    ) -> None:
        """Make one attempt at a checkpoint: each rank writes its file, and rank 0 the manifest.

        If all succeed, the step is recorded as saved.  Otherwise rank 0 deletes the files.
        """
        step = version.step
        is_rank_0 = self._environment.rank == 0
        self._failure = ""
        written = self._write_file(version, tensors, small, collectives)
        if self._agreement.everyone(written):
            published = self._publish(version) if is_rank_0 else True
            if self._agreement.everyone(published):
                self._saved_step = step
        if self._saved_step != step and is_rank_0 and self._claim_exists():
            # The files of the other ranks would take up the space for the next checkpoint.
            with suppress(FtrainError):
                self._store.discard((self._fence, step))

    def _write_file(
        self,
        version: VersionId,
        tensors: tuple[StateTensor, ...],
        small: SmallState,
        collectives: int,
    ) -> bool:
        """Write this rank's file and return True, or record why that failed and return False."""
        try:
            written = self._writer.write(
                self._store, self._fence, self._identity, version, tensors, small, collectives
            )
        except (FtrainError, OSError, RuntimeError) as error:
            # The error is not raised, because the other ranks wait for this one's answer.
            self._failure = str(error)
            self._note(f"step {own_step(version.step)} was not saved: {error}")
            return False
        if not written:
            self._failure = self.statistics().skip_reason
        return written

    def _identity(self, version: VersionId, rank: int) -> ImageIdentity:
        """Return the header fields that say which run, checkpoint and rank a file belongs to."""
        return ImageIdentity(
            run_id=self._run_id,
            topology=self._topology,
            version=version,
            rank=rank,
            world_size=self._environment.world_size,
            node=0,
            incarnation=os.getpid(),
        )

    def _publish(self, version: VersionId) -> bool:
        """Write the checkpoint's manifest, and return whether that has succeeded.

        Without a launcher, this also deletes the old checkpoints that are no longer to be kept.
        """
        # A coordinator deletes old checkpoints itself, because only it knows which are pinned or
        # being uploaded.
        sweep = self._environment.context is None
        world_size = self._environment.world_size
        try:
            self._publisher.begin(self._fence, self._parent, defer=True)
            self._publisher.publish(self._fence, version, world_size, sweep=sweep)
        except (FtrainError, OSError, RuntimeError) as error:
            self._failure = str(error)
            self._note(f"step {own_step(version.step)} was not published: {error}")
            return False
        return True

    def statistics(self) -> CaptureStatistics:
        """Return the capture engine's statistics on copying the state to host memory.

        They are empty while there is no engine, as before the first checkpoint.
        """
        engine = self._writer.engine
        return engine.statistics() if engine is not None else CaptureStatistics()

    # ---- the parts of the interface that only snapshots need

    def request_snapshot(self, *, parity: bool = False) -> None:
        """Do nothing: there are no snapshots, and a checkpoint would pause training."""

    def expect(self, tensors: tuple[StateTensor, ...]) -> None:
        """Do nothing: memory for ``tensors`` is reserved only when a checkpoint is written."""

    def is_quiet(self, step: int) -> bool:
        """Return False, so that the optimizer's pre-hook never skips :meth:`barrier`.

        True would also promise that :meth:`statistics` are the same as at the last optimizer step.
        But any boundary may have written a checkpoint, which changes them.
        """
        return False

    def barrier(self, step: int | None = None) -> None:
        """Return at once: an optimizer step has no background copy of the tensors to wait for."""

    def drain(self) -> None:
        """Return at once: there is no snapshot in the background to wait for."""

    # ---- stopping and ending

    def _catch_signals(self) -> None:
        """Install handlers with which SIGTERM, SIGUSR1 and Ctrl-C ask the ranks to save and stop.

        Each handler puts the previous one back, so a second signal has its usual effect.  Signals
        that the script handles or ignores are left alone.  Outside the main thread, this does
        nothing.
        """
        if threading.current_thread() is not threading.main_thread():
            return
        pid = os.getpid()
        for number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGINT):
            previous = signal.getsignal(number)
            # A handler that the script has installed stays in place.
            if previous not in (signal.SIG_DFL, signal.default_int_handler):
                continue

            def ask(number: int, frame: FrameType | None, previous: Any = previous) -> None:
                self.stop_asked = True
                self.interrupted |= number == signal.SIGINT
                signal.signal(number, previous)
                # A pool ends its forked workers with SIGTERM, and waits for them.
                if number == signal.SIGTERM and os.getpid() != pid:
                    signal.raise_signal(number)

            signal.signal(number, ask)
            self._handlers.append(_SignalHandler(number, ask, previous))

    def all_ranks_are_at(self, step: int) -> bool:
        """Wait up to ``launch.stop_grace_s`` for all ranks to call this with the same ``step``.

        Returns whether they did, and all ranks get the same answer.  A rank that has left the loop
        calls this before it saves, because a checkpoint needs all ranks.

        The ranks meet in the process group's key-value store and not in a collective, because some
        may still be training.  Without that store, or with checkpoints disabled, the result is True
        at once.
        """
        store, ranks = group_store()
        if store is None or not self._config.enabled:
            return True
        self._nonce += 1
        key = f"ftrain/left/{self.epoch}/{self._nonce}"
        deadline_s = time.monotonic() + self._environment.config.launch.stop_grace_s
        # The store raises RuntimeError if the rank that hosts it has ended.
        with suppress(RuntimeError):
            # The first rank to arrive sets the step, and the first verdict under the key counts.
            if int(store.compare_set(f"{key}/step", "", str(step))) == step:
                if store.add(f"{key}/ranks", 1) == ranks:
                    store.compare_set(key, "", "all")
                while not store.check([key]) and time.monotonic() < deadline_s:
                    # The store's own wait would log an error at its timeout.
                    time.sleep(_POLL_S)
            return bool(store.compare_set(key, "", "not all") == b"all")
        return False

    def stop_here(self, step: int) -> bool:
        """Whether the ranks have agreed to save and stop at boundary ``step``."""
        return self._stop_step == step

    def stop(self, step: int) -> int:
        """Tell the user whether boundary ``step`` was saved, and return the script's exit code.

        The code is ``EXIT_SAVED`` if it was saved, and otherwise 1.  If the job stops because it
        has lost a directory, the code is always 1 and nothing is printed: rank 0 has explained it.
        """
        if self._directory_lost:
            # Rank 0 has already explained it.
            return 1
        own = own_step(step)
        if self._saved_step == step:
            sys.stderr.write(f"ftrain: saved step {own} in {self.run_dir}; run again to resume\n")
            return EXIT_SAVED
        sys.stderr.write(f"ftrain: stopped, but step {own} was not saved in {self.run_dir}\n")
        return 1

    def finish(self) -> None:
        """Release the writer's memory and the directory lock at the end of the loop."""
        self._writer.close()
        if self._guard.locked_directory:
            self._unmark_expendable()
            self._guard.unlock()

    def close(self) -> None:
        """Put the previous signal handlers back, and drop the check for non-finite values.

        A handler that the script has installed in the meantime stays in place.
        """
        self._verify = lambda: None
        if threading.current_thread() is threading.main_thread():
            for handler in self._handlers:
                if signal.getsignal(handler.number) is handler.installed:
                    signal.signal(handler.number, handler.previous)

    def disconnect(self) -> None:
        """Release the connection to the snapshot manager, if there is one."""
        self._disconnect()


def _only_imported_text(newest: DurableVersion) -> str:
    return (
        f"step {newest.step} can't be restored, and all that is left to resume from is the "
        f"imported model: to start over from that, move {newest.where} away and run the script "
        "again"
    )
