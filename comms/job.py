"""The job file: what the supervisor tells the processes that it starts.

Written once per launch to ``<run_dir>/job.json`` with mode 0600, because it holds the job secret.
"""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from ftrain.comms.environment import TypedCommand
from ftrain.comms.errors import RunDirectoryError
from ftrain.comms.wire import BAD_INPUT
from ftrain.configs.schema import FtrainConfig


@dataclass(frozen=True, slots=True)
class Election:
    """This host's part in electing the job's coordinator."""

    name: str  # under which the hosts meet in etcd
    address: str  # where this host's coordinator listens
    supervisor: str = ""  # where its supervisor listens for a new leader's announcement


@dataclass(frozen=True, slots=True, kw_only=True)
class JobSpec:
    """One launch of one job."""

    run_id: str
    secret: str  # hex
    run_dir: str  # absolute
    config: FtrainConfig
    argv: tuple[str, ...]  # the script (or module) and its arguments
    module: bool  # argv[0] is a module name (-m)
    script_digest: str  # hex, of its source at the launch
    coordinator: str  # "host:port"; with an election, the path of a file that names the leader
    front_pid: int
    election: Election | None = None  # None: node 0's host runs the coordinator
    command: TypedCommand = field(default_factory=TypedCommand)
    logged_command: str = ""  # ``argv`` for the event log
    remote_owner: str = ""  # on the host that begins the launch: its token for checkpoint.remote
    replaces_python: bool = False  # neither an option nor a launcher gives a number of ranks

    @property
    def nodes(self) -> int:
        """Number of nodes that the job's ranks need; the maximum if it is :attr:`elastic`."""
        return self.config.launch.local_nodes or self.config.launch.nnodes

    @property
    def asks_for_help(self) -> bool:
        """Whether the script is given an argument that usually makes it print its options."""
        return not {"-h", "--help"}.isdisjoint(self.argv[1:])

    @property
    def elastic(self) -> bool:
        """Whether the number of nodes may change."""
        return 0 < self.config.launch.min_nodes < self.nodes

    @property
    def spares(self) -> int:
        """Number of nodes that wait in addition."""
        return self.config.launch.spares

    @property
    def all_nodes(self) -> int:
        """Number of nodes with an agent."""
        return self.nodes + self.spares

    @property
    def local_agents(self) -> int:
        """Number of agents on this machine."""
        return self.all_nodes if self.config.launch.local_nodes else 1

    @property
    def local_world(self) -> int:
        """Ranks per node."""
        return self.config.launch.nproc_per_node


def job_file_name(node_rank: int, *, elected: bool = False) -> str:
    """Each host has its own job file, because hosts may share the run directory.

    With an elected coordinator, ``job.json`` is only a copy for the commands that inspect a run.
    """
    return f"job-{node_rank}.json" if node_rank or elected else "job.json"


def write_job(job: JobSpec, name: str = "job.json") -> Path:
    """Write the job file atomically, owner-only; returns its path or raises RunDirectoryError."""
    path = Path(job.run_dir) / name
    fresh = path.with_suffix(".json.new")
    try:
        fd = os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        with os.fdopen(fd, "wb") as file:
            file.write(msgspec.json.format(msgspec.json.encode(job)))
        fresh.replace(path)
    except OSError as error:
        raise RunDirectoryError(
            f"{path} can't be written ({error.strerror}): make room, or choose another directory "
            "with --run-dir"
        ) from None
    return path


def launch_id(path: Path) -> str:
    """What identifies a launch without an election, given its job file; raises OSError."""
    return str(path.stat().st_mtime_ns)


def is_current(job: JobSpec, path: Path) -> bool:
    """Whether ``job``'s file is still at ``path``, and not another launch's."""
    try:
        return read_job(path) == job
    except RunDirectoryError:
        return False


def read_job(path: str | os.PathLike[str]) -> JobSpec:
    """Read a job file; raises :class:`RunDirectoryError` if it is malformed."""
    try:
        return msgspec.json.decode(Path(path).read_bytes(), type=JobSpec)
    except FileNotFoundError:
        raise RunDirectoryError(
            f"{path} does not exist: no job was launched in this run directory"
        ) from None
    except (OSError, *BAD_INPUT) as error:
        raise RunDirectoryError(f"{path} can't be read as a job file: {error}") from None
