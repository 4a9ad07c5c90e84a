"""Reads torch's flight recorder, which by default keeps a process's last 2,000 collectives.

A dump of the entries holds the GIL, and copies the whole buffer even with ``onlyActive``.  That of
``ProcessGroupNCCL`` also queries CUDA events, which a driver may block in just the hang that is to
be explained.  So of that recorder, and of a large one, only the counters are read.

The entries can mislead in these cases:

* With torch 2.16, a collective that the backend has refused looks pending until its group completes
  another one.  With gloo, it looks pending until the step ends.
* With torch 2.13, gloo's ``reduce_scatter`` appears as the ``all_reduce`` that implements it.
* If a group with both gloo and the newer NCCL backend is created after the Session, and two threads
  use it at once, a hang in it may be found late or blamed on the wrong rank.
"""

from __future__ import annotations

import functools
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
from ftrain.runtime.extensions.diagnosis.recorder import nccl_counts, parse_counts

CPU_BACKEND, GPU_BACKEND = "gloo", "nccl2"
OLDER_GPU_BACKEND = "nccl"  # ProcessGroupNCCL
ENTRIES_MAX = 2048  # that a dump may have
_DEFAULT_SIZE = 2000
_SIZE = ("TORCH_FR_BUFFER_SIZE", "TORCH_NCCL_TRACE_BUFFER_SIZE")  # the first that is set counts
GPU_LAG_S = 1.1  # nccl2's watchdog looks for completed collectives once a second
_GPU_SINCE = "2.16"  # an earlier recorder takes nccl2's collectives for complete once enqueued
_OPERATION_IDS_SINCE = "2.16"  # the counters are ids from 0, except ProcessGroupNCCL's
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
    if world is None or missing(FLIGHT_RECORDER) or buffer_size() <= 0:
        return ()
    found = set()
    for group in list(dist.distributed_c10d._world.pg_names):
        if type(group) is not dist.ProcessGroup:  # it may bypass torch's operators altogether
            continue
        names = set()
        for device_type in backends(group).keys() & {"cpu", "cuda"}:
            try:
                backend = backend_for(group, torch.device(device_type))
                name = backend.name()
            except RuntimeError:
                continue
            if name == CPU_BACKEND and device_type == "cuda" and group is world and gpu is not None:
                return ()  # gloo's entries don't tell a wait for the GPU from one for a peer
            if name == CPU_BACKEND or _shows_gpu_completion(backend):
                names.add(name)
            elif device_type == "cuda":
                return ()
        # A group's backends share one counter, so ranks whose threads take turns differently, as
        # during dcp.async_save, give the same collective different numbers.
        if len(names) > 1 and GPU_BACKEND in names:
            return ()
        found |= names
    # gloo's counters do for a GPU job's side groups, but not for the collectives of backward.
    if not found or (found == {CPU_BACKEND} and not has_entries(CPU_BACKEND)):
        return ()
    # A recorder that was turned off when it was created knows no groups.
    if not all(json.loads(_dump(name)).get("pg_config") for name in found - {OLDER_GPU_BACKEND}):
        return ()
    return tuple(sorted(found | {CPU_BACKEND}))  # a script may add a gloo group at any time


@functools.cache
def buffer_size() -> int:
    """The entries that each recorder keeps.  torch too reads the variables only once."""
    value = next(filter(None, map(variable, _SIZE)), "")
    number = re.match(r"\s*[+-]?\d+", value)  # as C++'s stoi does
    return int(number[0]) if number else _DEFAULT_SIZE


def has_entries(backend: str) -> bool:
    """Whether the backend's entries can be read in bounded time and memory."""
    return backend != OLDER_GPU_BACKEND and buffer_size() <= ENTRIES_MAX


def _shows_gpu_completion(backend: Any) -> bool:
    """Blocking waits turn the watchdog off, so DDP's last bucket looks incomplete after a step."""
    blocks = next(filter(None, map(variable, _BLOCKING_WAIT)), "").lower() in _TRUE
    if backend.name() == OLDER_GPU_BACKEND:
        # With ROCm, a dump of the counters also asks each communicator for its state.
        has_dump = hasattr(torch._C._distributed_c10d, "_dump_nccl_trace_json")
        is_wrapped = not hasattr(backend, "uid")  # by TORCH_DISTRIBUTED_DEBUG=DETAIL
        return has_dump and torch.version.hip is None and not is_wrapped and not blocks
    return backend.name() == GPU_BACKEND and torch.__version__ >= _GPU_SINCE and not blocks


def counters(backend: str) -> dict[int, tuple[int, int]]:
    """The numbers, from 1, of the newest enqueued and completed operation.  Takes 0.2 ms.

    The keys are the recorder's ids of the groups that have been used, destroyed ones too.
    """
    if backend == OLDER_GPU_BACKEND:
        found = nccl_counts()
        shift = 0
    else:
        found = parse_counts(_dump(backend))
        shift = int(torch.__version__ >= _OPERATION_IDS_SINCE)
    return {
        group: (max(0, enqueued + shift), max(0, completed + shift))
        for group, (enqueued, completed) in found.items()
    }


def entries(backend: str) -> tuple[list[Entry], bool]:
    """The collectives, oldest first, and whether some are missing.

    Without :func:`has_entries`, all are.
    """
    if not has_entries(backend):
        return [], True
    rows = json.loads(_dump(backend, entries=True)).get("entries", [])
    found = [entry for entry in map(_entry, rows) if entry is not None]
    return found, bool(rows) and rows[0]["record_id"] > 0


def ranks_of(name: str) -> list[int]:
    """The ranks of the group with this name; empty if it has been destroyed."""
    world = dist.distributed_c10d._world
    for group, its_name in list(world.pg_names.items()):
        if its_name == name:
            return sorted(world.pg_group_ranks.get(group, ()))
    return []


def _dump(backend: str, entries: bool = False) -> bytes:
    core: Any = torch._C
    which = () if backend == CPU_BACKEND else (backend,)  # torch 2.13 has no such argument
    dump: bytes = core._distributed_c10d._dump_fr_trace_json(entries, False, *which)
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
