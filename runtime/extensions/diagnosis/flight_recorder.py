"""Reads torch's flight recorder, which by default keeps a process's last 2,000 collectives.

A dump holds the GIL.  That is why ``ProcessGroupNCCL``'s recorder is not read: its dump queries
CUDA events, which a driver may block in just the hang that is to be explained.
"""

from __future__ import annotations

import json
import math
import re
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist

from ftrain.comms.environment import variable
from ftrain.runtime.base.patching.catalog import FLIGHT_RECORDER, missing
from ftrain.runtime.base.process_group import backend_for, backends

CPU_BACKEND, GPU_BACKEND = "gloo", "nccl2"
GPU_LAG_S = 1.1  # nccl2's watchdog looks for completed collectives once a second
_GPU_SINCE = "2.16"  # an earlier recorder takes nccl2's collectives for complete once enqueued
_BLOCKING_WAIT = ("TORCH_NCCL_BLOCKING_WAIT", "NCCL_BLOCKING_WAIT")  # the first that is set counts
_TRUE = ("1", "y", "yes", "t", "true")  # as torch reads a variable
# Parts of torch's names, without underscores.  The first that a name contains decides.
_OPERATIONS = {
    "allreduce": "all_reduce",
    "allgather": "all_gather",
    "reducescatter": "reduce_scatter",
    "alltoall": "all_to_all",
    **{name: name for name in ("broadcast", "reduce", "gather", "scatter", "barrier")},
}
_ELEMENT_BYTES = {
    **dict.fromkeys(("Half", "BFloat16", "Short", "UInt16"), 2),
    **dict.fromkeys(("Float", "Int", "UInt32", "ComplexHalf"), 4),
    **dict.fromkeys(("Double", "Long", "UInt64", "ComplexFloat"), 8),
    "ComplexDouble": 16,
}


@dataclass(frozen=True, slots=True)
class Entry:
    """A collective that the host has enqueued."""

    group: str  # its name
    sequence: int  # from 1, in its group
    operation: str
    nbytes: int
    tensors: tuple[int, int]  # inputs and outputs; they differ on the root of a gather or scatter
    enqueued_ns: int  # by the wall clock
    completed: bool
    thread: int
    in_autograd_thread: bool


def readable_backends(gpu: torch.device | None) -> tuple[str, ...]:
    """The backends to read; none if that would not show the job's collectives.

    ``gpu`` is the device on which the rank trains.
    """
    world = dist.group.WORLD
    if world is None or missing(FLIGHT_RECORDER):
        return ()
    found = set()
    for group in list(dist.distributed_c10d._world.pg_names):
        if type(group) is not dist.ProcessGroup:  # it may bypass torch's operators altogether
            continue
        names = set()
        for device_type in backends(group).keys() & {"cpu", "cuda"}:
            try:
                name = backend_for(group, torch.device(device_type)).name()
            except RuntimeError:
                continue
            if name == CPU_BACKEND and device_type == "cuda" and group is world and gpu is not None:
                return ()  # gloo's entries don't tell a wait for the GPU from one for a peer
            if name == CPU_BACKEND or (name == GPU_BACKEND and _shows_gpu_completion()):
                names.add(name)
            elif device_type == "cuda":
                return ()
        # A group's backends share one counter, so ranks whose threads take turns differently, as
        # during dcp.async_save, give the same collective different numbers.
        if len(names) > 1:
            return ()
        found |= names
    # A recorder that TORCH_FR_BUFFER_SIZE=0 has turned off knows no groups.
    if not found or not all(_dump(name, entries=False).get("pg_config") for name in found):
        return ()
    return tuple(sorted(found | {CPU_BACKEND}))  # a script may add a gloo group at any time


def _shows_gpu_completion() -> bool:
    """Blocking waits turn the watchdog off, so DDP's last bucket looks incomplete after a step."""
    blocks = next(filter(None, map(variable, _BLOCKING_WAIT)), "").lower() in _TRUE
    return torch.__version__ >= _GPU_SINCE and not blocks


def counters(backend: str) -> tuple[list[str], list[str]]:
    """Values that change if a collective is enqueued, and if one completes.  Takes 0.2 ms."""
    groups = _dump(backend, entries=False).get("pg_status", {}).values()
    return (
        [group["last_enqueued_collective"] for group in groups],
        [group["last_completed_collective"] for group in groups],
    )


def entries(backend: str) -> tuple[list[Entry], bool]:
    """The collectives, oldest first, and whether still older ones were overwritten."""
    rows = _dump(backend, entries=True).get("entries", [])
    found = [entry for entry in map(_entry, rows) if entry is not None]
    return found, bool(rows) and rows[0]["record_id"] > 0


def ranks_of(name: str) -> list[int]:
    """The ranks of the group with this name; empty if it has been destroyed."""
    world = dist.distributed_c10d._world
    for group, its_name in list(world.pg_names.items()):
        if its_name == name:
            return sorted(world.pg_group_ranks.get(group, ()))
    return []


def _dump(backend: str, entries: bool) -> dict[str, Any]:
    core: Any = torch._C
    which = () if backend == CPU_BACKEND else (backend,)  # torch 2.13 has no such argument
    dump: dict[str, Any] = json.loads(
        core._distributed_c10d._dump_fr_trace_json(entries, False, *which)
    )
    return dump


def _entry(row: dict[str, Any]) -> Entry | None:
    name = re.sub("^.*:|_", "", row["profiling_name"])
    operation = next((ours for part, ours in _OPERATIONS.items() if part in name), None)
    if operation is None or row["is_p2p"]:
        return None
    shapes = row["output_sizes"] or row["input_sizes"]
    tensors = zip(shapes, row["output_dtypes"] or row["input_dtypes"], strict=False)
    return Entry(
        group=row["process_group"][0],
        sequence=row["collective_seq_id"],
        operation=operation,
        nbytes=sum(math.prod(shape) * _ELEMENT_BYTES.get(dtype, 1) for shape, dtype in tensors),
        tensors=(len(row["input_sizes"]), len(row["output_sizes"])),
        enqueued_ns=row["time_created_ns"],
        completed=row["retired"],
        thread=int(row["thread_id"]),
        in_autograd_thread=row["thread_name"].startswith("pt_autograd"),
    )
