"""The released classes for two of the coordinator's state files, on top of ``StateStore``."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from ftrain.launch.coordinator.state import RecoveryState
from ftrain.launch.coordinator.state_store import StateStore


class HardStore:
    """Stores the membership state and the generation number in ``directory``."""

    def __init__(self, directory: Path) -> None:
        store = StateStore(directory)
        store.open_generation_file()
        self.load = store.load_membership
        self.save = store.save_membership
        self.retry = store.retry
        self.close = store.close


class RecoveryStore:
    """Stores the recovery state in ``directory``."""

    def __init__(self, directory: Path) -> None:
        self._store = StateStore(directory)
        self.import_log = self._store.import_log
        self.retry = self._store.retry
        # This reads the file, so that a damaged one raises here.
        self.record()

    @property
    def state(self) -> RecoveryState:
        """Returns the newest recovery state."""
        return self._store.recovery

    @property
    def problem(self) -> str:
        """Returns why the state is not on the disk, or "" if it is."""
        return self._store.recovery_problem

    def record(self, **changes: Any) -> None:
        """Stores the state with the changes that :meth:`RecoveryState.updated` takes."""
        self._store.update_recovery(lambda state: state.updated(**changes))
