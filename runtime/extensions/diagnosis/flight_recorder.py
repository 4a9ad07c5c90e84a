"""Reads torch's flight recorder, which by default keeps a process's last 2,000 collectives.

Each backend has a recorder.  Its *entries* describe one collective each, and its *counters* give
each group's newest enqueued and completed operation.  ``stall_evidence.py`` reads them once a rank
has stalled, if :func:`survey` has found at the start that they show the job's collectives.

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
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist

from ftrain.comms.environment import variable
from ftrain.runtime.base.patching.catalog import FLIGHT_RECORDER, TESTED, missing
from ftrain.runtime.base.process_group import backend_for, backends
from ftrain.runtime.extensions.diagnosis.recorder import nccl_counts, parse_counts

CPU_BACKEND = "gloo"
GPU_BACKEND = "nccl2"  # torch's newer NCCL backend
OLDER_GPU_BACKEND = "nccl"  # ProcessGroupNCCL
ENTRIES_MAX = 2048  # the entries of a larger recorder are never dumped
_DEFAULT_SIZE = 2000
GPU_LAG_S = 1.1  # nccl2's watchdog looks for completed collectives once a second
# Before this torch version, the recorder takes nccl2's collectives for complete once enqueued.
_NCCL2_SINCE = "2.16"
# From this version on, the counters are ids that start at 0, except those of ProcessGroupNCCL.
_OPERATION_IDS_SINCE = "2.16"
# Of each pair of environment variables, the first that is set counts.
_SIZE_VARIABLES = ("TORCH_FR_BUFFER_SIZE", "TORCH_NCCL_TRACE_BUFFER_SIZE")
_BLOCKING_WAIT_VARIABLES = ("TORCH_NCCL_BLOCKING_WAIT", "NCCL_BLOCKING_WAIT")
_TRUE = ("1", "y", "yes", "t", "true")  # the values that torch takes for true
_USE_NCCL = "use the backend 'nccl'"
# Maps parts of torch's names, without underscores, to our operations.  The first match decides.
_OPERATIONS = {
    "allreduce": "all_reduce",
    "allgather": "all_gather",
    "reducescatter": "reduce_scatter",
    "alltoall": "all_to_all",
    **{name: name for name in ("broadcast", "reduce", "gather", "scatter", "barrier")},
}
# By the recorder's name of a dtype.  Any other dtype counts as one byte.
_ELEMENT_BYTES = {
    **dict.fromkeys(("Half", "BFloat16", "Short", "UInt16"), 2),
    **dict.fromkeys(("Float", "Int", "UInt32", "ComplexHalf"), 4),
    **dict.fromkeys(("Double", "Long", "UInt64", "ComplexFloat"), 8),
    "ComplexDouble": 16,
}


@dataclass(frozen=True, slots=True)
class Entry:
    """A collective that the host has enqueued."""

    group: str  # the group's name
    sequence: int  # from 1, in its group
    operation: str
    nbytes: int
    # The numbers of input and output tensors, which differ on the root of a gather or a scatter.
    tensors: tuple[int, int]
    enqueued_ns: int  # by the wall clock
    completed: bool
    thread: int  # that has enqueued it, as `threading.get_ident()` gives it
    in_autograd_thread: bool


@dataclass(frozen=True, slots=True)
class Obstacle:
    """Why the recorder would not show the job's collectives, and what the user can change."""

    cause: str
    remedy: str


def survey(gpu: torch.device | None) -> tuple[tuple[str, ...], list[Obstacle]]:
    """Check whether the flight recorders can explain a hang in the present process groups.

    Returns the backends whose recorders to read, and the obstacles to that.  At most one of the two
    is not empty, and both are empty if no group has a known backend.  ``gpu`` is the device on
    which the rank trains.
    """
    if dist.group.WORLD is None:
        return (), []
    if missing(FLIGHT_RECORDER):
        cause = f"ftrain can't read the flight recorder of torch {torch.__version__}"
        return (), [Obstacle(cause, f"use a tested torch ({TESTED['torch']})")]

    in_use: set[str] = set()
    obstacles = []
    for group in list(dist.distributed_c10d._world.pg_names):
        if type(group) is dist.ProcessGroup:  # a subclass may bypass torch's operators altogether
            names, group_obstacles = _survey_group(group, gpu)
            in_use |= names
            obstacles += group_obstacles
    if buffer_size() <= 0:
        cause = "torch's flight recorder is off"
        obstacles.append(Obstacle(cause, f"set {_SIZE_VARIABLES[0]}={_DEFAULT_SIZE}"))
    if obstacles or not in_use:
        return (), list(dict.fromkeys(obstacles))

    # gloo's counters are enough for a GPU job's side groups.  But gloo completes collectives out of
    # order, so they don't show which one a backward pass waits for.
    if in_use == {CPU_BACKEND} and not has_entries(CPU_BACKEND):
        cause = f"gloo's flight recorder has more than {ENTRIES_MAX} entries"
        return (), [Obstacle(cause, f"set {_SIZE_VARIABLES[0]}={_DEFAULT_SIZE}")]
    # A recorder that was turned off when it was created knows no groups.
    if not all(json.loads(_dump(name)).get("pg_config") for name in in_use - {OLDER_GPU_BACKEND}):
        cause = "torch's flight recorder knows no process group"
        return (), [Obstacle(cause, f"set {_SIZE_VARIABLES[0]}={_DEFAULT_SIZE} before the launch")]
    return tuple(sorted(in_use | {CPU_BACKEND})), []  # a script may add a gloo group at any time


def _survey_group(
    group: dist.ProcessGroup, gpu: torch.device | None
) -> tuple[set[str], list[Obstacle]]:
    """Return the names of one group's backends, and the obstacles to reading their recorders."""
    names = set()
    obstacles = []
    for device_type, given_name in sorted(backends(group).items()):
        if device_type not in ("cpu", "cuda"):
            continue
        try:
            backend = backend_for(group, torch.device(device_type))
            name = backend.name()
        except RuntimeError:
            continue
        if name == CPU_BACKEND:
            names.add(name)
            # gloo's entries don't tell a wait for the GPU from one for a peer.
            if device_type == "cuda" and group is dist.group.WORLD and gpu is not None:
                obstacles.append(Obstacle("the job uses gloo on GPUs", _USE_NCCL))
        elif device_type == "cuda":
            names.add(name)
            obstacles += _gpu_obstacles(backend, given_name)
    # A group's backends share one counter, so ranks whose threads take turns differently, as
    # during dcp.async_save, give the same collective different numbers.
    if len(names) > 1 and GPU_BACKEND in names:
        cause = "a process group has both gloo and the newer NCCL backend"
        obstacles.append(Obstacle(cause, "give gloo a group of its own"))
    return names, obstacles


def _gpu_obstacles(backend: Any, given_name: str) -> Iterator[Obstacle]:
    """Yield what hides the GPU's progress in ``backend``, which the script calls ``given_name``."""
    name = backend.name()
    on_rocm = torch.version.hip is not None
    use_newer = f"use the backend 'nccl' of torch {_NCCL2_SINCE} or later"
    if name == OLDER_GPU_BACKEND:
        # With ROCm, a dump of the counters also asks each communicator for its state.
        if on_rocm or not hasattr(torch._C._distributed_c10d, "_dump_nccl_trace_json"):
            yield Obstacle("this build's older NCCL backend can't be read safely", use_newer)
        elif not hasattr(backend, "uid"):
            cause = "a debugging wrapper hides the NCCL backend"
            yield Obstacle(cause, "unset TORCH_DISTRIBUTED_DEBUG")
    elif name != GPU_BACKEND:
        yield Obstacle(f"the job uses the backend {name!r}", _USE_NCCL)
    elif torch.__version__ < _NCCL2_SINCE:
        use_older = "set TORCH_DIST_USE_NCCL2=0"
        if given_name != "nccl":  # the variable only says what that name stands for
            use_older = f"{_USE_NCCL} with TORCH_DIST_USE_NCCL2=0"
        yield Obstacle(
            f"the newer NCCL backend does not report completion before torch {_NCCL2_SINCE}",
            use_newer if on_rocm else f"{use_older} (or upgrade torch)",
        )
    # Blocking waits turn the watchdog off, so DDP's last bucket looks incomplete after a step.
    set_keys = [key for key in _BLOCKING_WAIT_VARIABLES if variable(key)]
    if set_keys and variable(set_keys[0]).lower() in _TRUE:
        yield Obstacle("NCCL's waits are blocking", f"set {_BLOCKING_WAIT_VARIABLES[0]}=0")


@functools.cache
def buffer_size() -> int:
    """Return how many entries each recorder keeps.  Like torch, it reads the variables once."""
    value = next(filter(None, map(variable, _SIZE_VARIABLES)), "")
    number = re.match(r"\s*[+-]?\d+", value)  # as C++'s stoi does
    return int(number[0]) if number else _DEFAULT_SIZE


def has_entries(backend: str) -> bool:
    """Whether the backend's entries can be read in bounded time and memory."""
    return backend != OLDER_GPU_BACKEND and buffer_size() <= ENTRIES_MAX


def counters(backend: str) -> dict[int, tuple[int, int]]:
    """Return the numbers, from 1, of each group's newest enqueued and completed operation.

    The keys are the recorder's ids of the groups that have been used, destroyed ones too.  A call
    takes 0.2 ms.
    """
    if backend == OLDER_GPU_BACKEND:
        by_group = nccl_counts()
        shift = 0
    else:
        by_group = parse_counts(_dump(backend))
        shift = int(torch.__version__ >= _OPERATION_IDS_SINCE)
    return {
        group: (max(0, enqueued + shift), max(0, completed + shift))
        for group, (enqueued, completed) in by_group.items()
    }


def entries(backend: str) -> tuple[list[Entry], bool]:
    """Return the recorded collectives, oldest first, and whether older ones are missing.

    If :func:`has_entries` is false, all of them are missing.
    """
    if not has_entries(backend):
        return [], True
    rows = json.loads(_dump(backend, entries=True)).get("entries", [])
    collectives = [entry for entry in map(_parse_entry, rows) if entry is not None]
    return collectives, bool(rows) and rows[0]["record_id"] > 0


def ranks_of(name: str) -> list[int]:
    """Return the ranks of the group with this name; empty if it has been destroyed."""
    world = dist.distributed_c10d._world
    for group, group_name in list(world.pg_names.items()):
        if group_name == name:
            return sorted(world.pg_group_ranks.get(group, ()))
    return []


def _dump(backend: str, entries: bool = False) -> bytes:
    """Return the JSON dump of a backend's recorder, by default without its entries."""
    core: Any = torch._C
    backend_argument = (
        () if backend == CPU_BACKEND else (backend,)
    )  # torch 2.13 has no such argument
    dump: bytes = core._distributed_c10d._dump_fr_trace_json(entries, False, *backend_argument)
    return dump


def _parse_entry(row: dict[str, Any]) -> Entry | None:
    """Convert an entry of the dump; None for a send, a receive or an unknown operation."""
    # For example, "gloo:all_reduce" becomes "allreduce".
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
