"""The settings that a fleet's processes share: ``<run_dir>/fleet/job.json``."""

from __future__ import annotations

import os
import signal
from dataclasses import dataclass, field, replace
from pathlib import Path

import msgspec

from ftrain.comms.errors import RunDirectoryError
from ftrain.comms.wire import BAD_INPUT
from ftrain.configs.schema import FaultsConfig, FleetConfig, FtrainConfig, StoreConfig
from ftrain.launch.common.validation.script import Script

# From a supervisor to its coordinator or agent when its launch is over.  The stop signals can't say
# that, because a scheduler may send them to every process.
END_SIGNAL = signal.SIGRTMAX


@dataclass(frozen=True, slots=True, kw_only=True)
class FleetJob:
    """One fleet."""

    run_id: str
    secret: str  # text, as in FTRAIN_SECRET
    directory: str
    width: int  # ranks of a replica group that connect to the fleet
    config: FleetConfig
    began_s: float  # unix time
    store: StoreConfig = field(default_factory=StoreConfig)
    store_password: str = ""
    faults: FaultsConfig = field(default_factory=FaultsConfig)  # each with its group

    def faults_of(self, group: int) -> FaultsConfig:
        """A replica group's share of the deliberate faults."""
        share = tuple(fault for fault in self.faults.schedule if fault.group == group)
        return replace(self.faults, schedule=share)

    @property
    def leader_file(self) -> Path:
        """Says where the coordinator is, once one has led: ftrain.comms.fleet.leader_file."""
        return Path(self.directory, "coordinator.json")

    def write(self) -> Path:
        """Write it, readable by its owner only; raises RunDirectoryError."""
        path = Path(self.directory, "job.json")
        try:
            fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
            with os.fdopen(fd, "wb") as file:
                file.write(msgspec.json.encode(self))
        except OSError as error:
            raise RunDirectoryError(
                f"{path} can't be written ({error.strerror}): make room, or choose another "
                "directory with --run-dir"
            ) from None
        return path


def fleet_run_id(config: FtrainConfig, script: Script) -> str:
    """The name by which all that belong to a fleet know each other."""
    return config.fleet.run_id or config.launch.run_id or script.stem


def read_fleet_job(path: str) -> FleetJob:
    """Read it; raises RunDirectoryError."""
    try:
        return msgspec.json.decode(Path(path).read_bytes(), type=FleetJob)
    except (OSError, *BAD_INPUT) as error:
        raise RunDirectoryError(f"{path} can't be read as a fleet's job file: {error}") from None
