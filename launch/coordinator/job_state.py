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
    """Loads and saves the coordinator's persistent state, which a restarted coordinator needs.

    ``term`` is None unless the coordinator was elected through etcd. ``logged`` is the summary of
    the event log. It is needed because earlier releases of ftrain kept some of the state only in
    that log. The constructor and :meth:`load` raise ``RunDirectoryError`` if a file that the job
    needs can't be read.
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

        # `Membership` and the features decide by these values.
        self.stored_step_down = self.store.read(STEP_DOWN)
        self.observed = ObservationTracker(self.store, Observations.of(logged, launch))

    def load(self) -> MembershipHard:
        """Loads the stored membership state, and returns it for ``Membership`` to start from.

        The result is corrected by :func:`begin_with`: for example, its generation number is not
        below that of any checkpoint. Loading also sets up this launch's *claim*, the mark by which
        a launch owns the checkpoint directory.
        """
        hard = self.store.load_membership()
        self._directories.begin(begun=hard is not None and hard.launch == self._launch)
        withdrawn = self.store.recovery.withdrawn
        return begin_with(hard, self._launch, self._directories.store, withdrawn)

    def save(self, hard: MembershipHard, prepare: Callable[[MembershipHard], None]) -> str:
        """Stores ``hard``, the state that ``Membership`` persists, and the files derived from it.

        It blocks, so the coordinator calls it in a thread. In this order, it:

        1. Stores how far snapshots were cut back for lack of memory, if that has changed.
        2. Calls ``prepare(hard)``, so that the coordinator's features can act before step 4.
        3. Stores the batches and steps that the job has skipped or repeated after bad numbers.
        4. Stores ``hard`` itself.

        Returns the error text if the write of step 3 or 4 has failed, or else "".
        """
        # A lowered memory level is written first, because the kernel may be about to end the launch
        # for lack of memory.
        # If this write fails, the next save repeats it.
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
        """Closes the file of the generation number, which the constructor has opened."""
        self.store.close()


def begin_with(
    hard: MembershipHard | None, launch: str, store: DurableStore, withdrawn: Collection[VersionId]
) -> MembershipHard:
    """Returns the state for ``Membership`` to start from: the stored one, ``hard``, corrected.

    - If ``hard`` is None, an empty state takes its place.
    - The state's checkpoint is forgotten if it is in ``withdrawn``, the ones not to be restored.
    - The generation number is raised to the highest one in the checkpoint directory ``store``. The
      stored number can be lower after a full disk, or after ranks ran without a launcher.

    If ``store`` can't be read, the error is raised. But if ``hard`` was saved by this launch, whose
    id is ``launch``, the error is ignored so that the running job goes on.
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
