"""Loads and stores the coordinator's state as a whole: the files of ``state.py``, and etcd."""

from __future__ import annotations

from collections.abc import Callable

from ftrain.comms.files.background import FileQueue
from ftrain.launch.coordinator.job_election import JobTerm
from ftrain.launch.coordinator.observations import Observations
from ftrain.launch.coordinator.ownership import JobOwnership
from ftrain.launch.coordinator.state import (
    HardStore,
    ObservationStore,
    RecoveryStore,
    StepDownStore,
    begin_with,
)
from ftrain.launch.reporting.summary import RunSummary
from ftrain.recovery.protocol.membership.records import MembershipHard


class JobState:
    """The stores in the run directory's ``state/``.  Loading raises ``RunDirectoryError``.

    ``logged`` supplies what earlier releases have kept only in the event log.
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
        self._term = term
        self.directory = directories.run_dir / "state"
        self._hard = HardStore(self.directory)
        self.step_down = StepDownStore(self.directory)
        self.recovery = RecoveryStore(self.directory)
        self.recovery.import_log(logged)
        self.observed = ObservationStore(self.directory, Observations.of(logged, launch), files)

    def load(self) -> MembershipHard:
        """Claim the checkpoint directory, and return the state that the machine begins with."""
        hard = self._hard.load()
        if self._term is not None:
            hard = self._term.take_over(hard, self.recovery)
        self._directories.begin(begun=hard is not None and hard.launch == self._launch)
        withdrawn = self.recovery.state.withdrawn
        return begin_with(hard, self._launch, self._directories.store, withdrawn)

    def save(self, hard: MembershipHard, prepare: Callable[[MembershipHard], None]) -> str:
        """Store the machine's state after calling ``prepare``; blocks.

        Returns why the disk has not taken it, or "".
        """
        # A step down comes first, because the kernel may be about to end the launch.
        self.step_down.save(hard.step_down)
        prepare(hard)
        replay = hard.replay
        self.recovery.record(
            skips=replay.skips, rewinds=replay.rewinds, replayed_step=replay.check_until
        )
        if self._term is not None:
            self._term.save(hard, self.recovery.state)
        return self._hard.save(hard) or self.recovery.problem

    def retry(self) -> str:
        """Store what the disk has not taken; blocks.  Returns why it still does not, or ""."""
        problem = self.recovery.retry()
        return self._hard.retry() or problem

    def close(self) -> None:
        """Close the files."""
        self._hard.close()
