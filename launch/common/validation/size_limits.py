"""Refuses a job that is larger than ftrain or this host can coordinate."""

from __future__ import annotations

import resource

from ftrain.comms.errors import UsageError
from ftrain.comms.host.file_size_limit import file_size_advice
from ftrain.comms.monitoring.telemetry import FILE_BYTES
from ftrain.configs.schema import LaunchConfig

NODES_MAX = 2048  # with spares; the list of nodes must fit into one environment variable
RANKS_MAX = 16384
_OTHER_DESCRIPTORS = 256


def require_supported_size(launch: LaunchConfig) -> None:
    """Raise :class:`UsageError` if the job exceeds ftrain's size limits or this host's ulimits."""
    nodes = launch.local_nodes or launch.nnodes
    hosts, ranks = nodes + launch.spares, nodes * launch.nproc_per_node
    if hosts > NODES_MAX or ranks > RANKS_MAX:
        raise UsageError(
            f"{hosts} nodes with {ranks} ranks are more than one job can have ({NODES_MAX} nodes"
            f" with spares, {RANKS_MAX} ranks): ask for fewer, or split them into --replica-groups"
        )
    # The coordinator has two connections for each host, and torch's store has one for each rank.
    needed = max(2 * hosts, ranks) + _OTHER_DESCRIPTORS
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limit != resource.RLIM_INFINITY and limit < needed:
        raise UsageError(
            f"a job of {hosts} nodes and {ranks} ranks needs {needed} open files per process, and"
            f" this host allows {limit}: raise the hard limit (`ulimit -Hn`, or LimitNOFILE)"
        )
    if advice := file_size_advice(FILE_BYTES):
        raise UsageError(
            f"each rank needs a memory file of {FILE_BYTES >> 20} MiB, and others as large as its"
            f" training state: {advice}"
        )
