"""Decides in which order a job's coordinator loads and saves the parts of its state."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace

from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import FtrainError
from ftrain.comms.files.background import FileQueue
from ftrain.comms.protocol.messages import VersionId
from ftrain.launch.coordinator.job_election import JobTerm
from ftrain.launch.coordinator.observation_tracker import ObservationTracker
from ftrain.launch.coordinator.observations import Observations
from ftrain.launch.coordinator.ownership import JobOwnership
from ftrain.launch.coordinator.state import STEP_DOWN
from ftrain.launch.coordinator.state_store import StateStore
from ftrain.launch.reporting.summary import RunSummary
from ftrain.recovery.protocol.membership.records import MembershipHard


class JobState:
    """Holds the part of a coordinator that survives its process.

    ``logged`` supplies what earlier releases have kept only in the event log.  The constructor and
    :meth:`load` raise ``RunDirectoryError`` if a file that the job needs can't be read.
    """

    def __init__(
        self,
        directories: JobOwnership,
        launch: str,
        term: JobTerm | None,
        logged: RunSummary,
        files: FileQueue,
    ) -> None:
        self._directories = directories
        self._launch = launch

        # The store does all reading and writing, and holds the recovery state.
        self.store = StateStore(directories.run_dir / "state", files, term)
        self.store.open_generation_file()
        self.store.import_log(logged)

        # The machine and the features decide by these values.
        self.stored_step_down = self.store.read(STEP_DOWN)
        self.observed = ObservationTracker(self.store, Observations.of(logged, launch))

    def load(self) -> MembershipHard:
        """Claims the checkpoint directory, and returns the state that the machine begins with."""
        hard = self.store.load_membership()
        self._directories.begin(begun=hard is not None and hard.launch == self._launch)
        withdrawn = self.store.recovery.withdrawn
        return begin_with(hard, self._launch, self._directories.store, withdrawn)

    def save(self, hard: MembershipHard, prepare: Callable[[MembershipHard], None]) -> str:
        """Calls ``prepare`` and stores the machine's state.  Blocks, so it runs in a thread.

        Returns why the disk has not taken the state, or "" if it has.
        """
        # A step down comes first, because the kernel may be about to end the launch.  If this write
        # fails, the next save repeats it.
        if hard.step_down != self.stored_step_down:
            problem = self.store.write(STEP_DOWN, hard.step_down)
            if not problem:
                self.stored_step_down = hard.step_down
        prepare(hard)
        replay = hard.replay
        self.store.update_recovery(
            lambda recovery: recovery.updated(
                skips=replay.skips, rewinds=replay.rewinds, replayed_step=replay.check_until
            )
        )
        return self.store.save_membership(hard) or self.store.recovery_problem

    def close(self) -> None:
        """Closes the file that the constructor has opened."""
        self.store.close()


def begin_with(
    hard: MembershipHard | None, launch: str, store: DurableStore, withdrawn: Collection[VersionId]
) -> MembershipHard:
    """Adjusts the stored state ``hard`` to the checkpoints, for a new coordinator of ``launch``.

    The result counts on no withdrawn checkpoint, and its generation number is at least the highest
    one in ``store``.  The stored number can be lower, because ranks that ran without a launcher
    count their own generations, and because a full disk may have refused the number.
    """
    hard = hard or MembershipHard()
    if hard.durable in withdrawn:
        hard = replace(hard, durable=None)
    try:
        newest_generation = store.survey().fence
    except FtrainError:
        if hard.launch != launch:
            raise
        # A job that is already training goes on although its checkpoint directory has vanished.
        newest_generation = 0
    if newest_generation > hard.epoch:
        return replace(hard, epoch=newest_generation, formation=None)
    return hard
