"""Keeps this host's status file in the run directory, for ``ftrain status`` on other hosts."""

from __future__ import annotations

import time
from dataclasses import replace
from functools import cached_property
from pathlib import Path

from ftrain.comms.job import JobSpec, is_current
from ftrain.launch.common.coordination.leader_address import coordinates_here
from ftrain.launch.common.run_files.run_directory import RunRecord
from ftrain.launch.common.run_files.status_file import REFRESH_S, StatusFile, read_status_file
from ftrain.launch.common.validation.joining import is_spread
from ftrain.launch.reporting.hosts import HostEnd, HostRecord, host_file
from ftrain.launch.reporting.local_nodes import coordinator_up, read_nodes

_WRITES_PER_S_MAX = 20  # of a whole job, on its shared file system
_ENDS_KEPT = 16
_CLOSE_S = 2.0


class HostStatus:
    """Writes from :meth:`start` until :meth:`close`.  Never blocks for long, never raises."""

    def __init__(self, job: JobSpec, job_path: Path, run: RunRecord) -> None:
        self._job, self._job_path, self._run_dir = job, job_path, Path(job.run_dir)
        node, hosts = job.config.launch.node_rank, job.nodes if is_spread(job) else 1
        self._record = HostRecord(run=run, node_rank=node, hosts=hosts, began_s=time.time())
        self._path = host_file(self._run_dir, node)
        refresh_s = max(REFRESH_S, hosts / _WRITES_PER_S_MAX)
        self._file = StatusFile(self._path, self._content, refresh_s)
        self._started = False

    def start(self) -> None:
        """Begin writing, once the host has joined the job and so owns its node rank's file."""
        self._started = True
        self._file.changed()

    def end(self, code: int, reason: str, *, job_over: bool) -> None:
        """This host's launch has ended; ``job_over``: as far as it knows, so has the job."""
        reason = reason.removeprefix("ftrain: ").encode(errors="replace").decode()
        ends = (HostEnd(code, reason, self._record.began_s, time.time()),) if job_over else ()
        self._record = replace(self._record, exit_code=code, ends=ends)
        if self._started:
            self._file.changed()

    def close(self) -> None:
        """Wait briefly for the last write."""
        self._file.close(_CLOSE_S)

    @cached_property
    def _earlier_ends(self) -> tuple[HostEnd, ...]:
        earlier = read_status_file(self._path, HostRecord)
        return earlier.content.ends[-_ENDS_KEPT:] if earlier else ()

    def _content(self) -> HostRecord:
        job, record = self._job, self._record
        if not is_current(job, self._job_path):  # the directory or the node rank is another's now
            raise FileNotFoundError(self._job_path)
        nodes = read_nodes(self._run_dir, record.node_rank if is_spread(job) else None)
        up = coordinator_up(self._run_dir / "state") if coordinates_here(job) else None
        return replace(
            record,
            nodes=tuple(node for node in nodes if node.agent_pid),
            losses={r.rank: str(r.loss) for n in nodes for r in n.ranks if r.loss is not None},
            coordinator_up=up,
            ends=self._earlier_ends + record.ends,
        )
