"""Warns of a launch that is bound to fewer cores than it has ranks."""

from __future__ import annotations

import os

from ftrain.comms.host.process import usable_cores
from ftrain.configs.schema import LaunchConfig
from ftrain.launch.common.cluster.slurm import Allocation
from ftrain.launch.common.output.formatting import count_text


def core_notes(settings: LaunchConfig, groups: int) -> list[str]:
    """The warning, if this host has cores that the ranks of its ``groups`` need but can't use."""
    ranks = groups * max(1, settings.local_nodes) * settings.nproc_per_node
    usable, present = usable_cores(), os.cpu_count() or 1
    if usable >= min(ranks, present):
        return []
    if usable < len(os.sched_getaffinity(0)):
        advice = "raise the CPU limit of its container or cgroup"
    elif Allocation().job_id:
        advice = "give srun --cpu-bind=none, and sbatch --exclusive or a larger --cpus-per-task"
    else:
        advice = "widen its CPU affinity (taskset, numactl, mpirun's --bind-to, or a cpuset)"
    return [
        f"{ranks} ranks share {count_text(usable, 'core')}, although this host has {present}, so"
        f" training will be slow: {advice}"
    ]
