"""The processes of a job on this host, read without contacting them.

The agents' node files name the processes, and each rank's telemetry page is mapped through its
agent.  So this works while the coordinator is down, and does not disturb training.
"""

from __future__ import annotations

import os
import time
from dataclasses import dataclass
from pathlib import Path

from ftrain.comms.host.process import is_alive, stat_fields
from ftrain.comms.monitoring.telemetry import Phase, TelemetryPage, Word
from ftrain.launch.common.output.host_names import host_name
from ftrain.recovery.injection.coordinator_hold import PID_FILE
from ftrain.recovery.node_file import NodeFile, NodeRank, read_node_files


@dataclass(frozen=True, slots=True)
class RankStatus:
    """One rank, as its telemetry page shows it."""

    rank: int
    pid: int  # 0: not running
    phase: str
    phase_s: float  # for how long
    step: int
    total_steps: int  # 0 unknown
    loss: float | None
    step_s: float  # median
    snapshot_step: int  # newest version in memory, -1 none
    captures_skipped: int = 0  # versions that could not be captured
    snapshot_wait_s: float = 0.0  # total that the optimizer waited for snapshots
    committed_step: int = -1  # newest snapshot that all ranks have completed
    committed_age_s: float = 0.0
    parity_step: int = -1  # newest snapshot with complete parity
    parity_age_s: float = 0.0
    fleet_sent_bytes: int = 0
    replicated: bool = False  # the committed snapshot survives the loss of a node without parity
    snapshot_every_steps: int = 0  # 0: only for checkpoints, or no snapshots
    parity_every_steps: int = 0  # 0: no parity
    overhead: float = 0.0  # share of the time that protection takes; 0: not measured yet
    step_overhead: float = 0.0  # the part of it that longer intervals would not save
    mtbf_s: float = 0.0  # that the intervals assume; 0: they don't follow the failure rate
    node_mtbf_s: float = 0.0
    step_offset: int = 0  # the steps above are the run's: this many more than the trainer's own


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """One node.  Pids are those on its host, and 0 for processes that are not known to run."""

    node: int
    incarnation: int
    epoch: int
    agent_pid: int
    smp_pid: int
    worker_server_pid: int
    ranks: tuple[RankStatus, ...]
    waits: bool = False  # as a spare: other nodes have all the ranks
    host: str = ""
    age_s: float | None = None  # of what another host has reported; None: it was read just now
    absence: str = ""  # why it takes no part, if more is known than that its agent is gone


def read_nodes(run_dir: Path, node: int | None = None) -> list[NodeStatus]:
    """The nodes whose newest agent was started on this host."""
    return [_node(file) for file in read_node_files(run_dir, node) if file.is_local]


def coordinator_up(directory: Path) -> bool:
    """Whether this host's coordinator, with a pid file in ``directory``, runs and isn't stopped."""
    try:
        pid = int((directory / PID_FILE).read_text())
        command = Path(f"/proc/{pid}/cmdline")
        return stat_fields(pid)[0] != "T" and b"ftrain.launch.coordinator" in command.read_bytes()
    except OSError, ValueError:
        return False


def _node(file: NodeFile) -> NodeStatus:
    def alive(pid: int) -> int:
        return pid if pid and is_alive(pid, file.starts.get(pid)) else 0

    agent_pid = alive(file.agent_pid)
    return NodeStatus(
        node=file.node,
        incarnation=file.incarnation,
        epoch=file.epoch,
        agent_pid=agent_pid,
        smp_pid=alive(file.smp_pid),
        worker_server_pid=alive(file.worker_server_pid),
        ranks=tuple(_rank(agent_pid, rank, alive(rank.pid)) for rank in file.ranks),
        host=host_name() if file.namespace or agent_pid else "",
    )


def _rank(agent_pid: int, rank: NodeRank, pid: int) -> RankStatus:
    page = _open_page(agent_pid, rank.telemetry_fd) if agent_pid else None
    if page is None:
        return RankStatus(rank.rank, pid, "unknown" if pid else "gone", 0.0, 0, 0, None, 0.0, -1)
    try:
        return RankStatus(
            rank=rank.rank,
            pid=pid,
            phase=Phase(page[Word.PHASE]).name.lower() if pid else "gone",
            phase_s=_age_s(page[Word.PHASE_SINCE_NS]),
            total_steps=page[Word.TOTAL_STEPS],
            loss=page.loss if page[Word.LOSS_BITS] else None,
            step_s=page[Word.STEP_MEDIAN_NS] / 1e9,
            fleet_sent_bytes=page[Word.FLEET_SENT_BYTES],
            snapshot_step=max(page[Word.CAPTURED_STEP], page[Word.COMMITTED_STEP]) - 1,
            captures_skipped=page[Word.CAPTURES_SKIPPED],
            snapshot_wait_s=page[Word.BARRIER_NS] / 1e9,
            committed_step=page[Word.COMMITTED_STEP] - 1,
            committed_age_s=_age_s(page[Word.COMMITTED_NS]),
            parity_step=page[Word.PARITY_STEP] - 1,
            parity_age_s=_age_s(page[Word.PARITY_NS]),
            replicated=bool(page[Word.REPLICATED]),
            snapshot_every_steps=page[Word.SNAPSHOT_EVERY],
            parity_every_steps=page[Word.PARITY_EVERY],
            overhead=page[Word.OVERHEAD_PPM] / 1e6,
            step_overhead=page[Word.STEP_OVERHEAD_PPM] / 1e6,
            mtbf_s=page[Word.MTBF_S],
            node_mtbf_s=page[Word.NODE_MTBF_S],
            step_offset=0 if page[Word.COUNTED_STEP] else page[Word.STEP_OFFSET],
            step=page[Word.COUNTED_STEP] or page[Word.STEP],  # last, so that no copy is newer
        )
    finally:
        page.close()


def _age_s(since_ns: int) -> float:
    return max(0, time.monotonic_ns() - since_ns) / 1e9 if since_ns else 0.0


def _open_page(agent_pid: int, fd: int) -> TelemetryPage | None:
    try:
        opened = os.open(f"/proc/{agent_pid}/fd/{fd}", os.O_RDWR | os.O_CLOEXEC)
    except OSError:  # it ended, or is another user's
        return None
    try:
        return TelemetryPage(opened)
    except ValueError:
        return None
    finally:
        os.close(opened)  # the mapping stays
