"""What ftrain needs of torch.distributed: backends, the store, and failed collectives."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from ftrain.checkpoint.device import StreamEvents, cuda_in_use, rank_gpu
from ftrain.comms.errors import PeerLostError
from ftrain.comms.protocol.error_classes import ErrorClass, classify_exception

_ANY_GPU = torch.device("cuda")

replacements: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()  # after a recovery in place


def current_group(group: Any) -> Any:
    """The process group that runs the collectives of the script's ``group``."""
    return replacements.get(group, group)


def backends(group: dist.ProcessGroup | None = None) -> dict[str, str]:
    """A group's backend by device type, such as ``{"cuda": "nccl"}``; empty without a group.

    ``dist.get_backend()`` won't do: it is "undefined" if the script has named none.
    """
    if not dist.is_initialized():
        return {}
    pairs = (pair.partition(":") for pair in dist.get_backend_config(group).split(","))
    return {device_type: name for device_type, _, name in pairs}


def backend_for(group: dist.ProcessGroup, device: torch.device) -> Any:
    """The backend object that runs a group's collectives on ``device``.  Raises RuntimeError."""
    return group._get_backend(device)


def is_observable(group: dist.ProcessGroup, device: torch.device) -> bool:
    """Whether diagnosis can tell when the group's collectives on ``device`` complete.

    On a GPU, c10d requires of every backend that waiting for a collective orders the current stream
    after it, so events tell.  On the CPU, only gloo's ``Work.is_completed()`` is relied on.  A
    subclass of ``ProcessGroup`` may run its collectives without torch's operators.
    """
    if type(group) is not dist.ProcessGroup:
        return False
    try:
        backend = backend_for(group, device)
    except RuntimeError:
        return False
    return device.type == "cuda" or backend.name() == "gloo"


def collective_device() -> torch.device:
    """Where the default group takes a collective's tensors: on the CPU, if it can."""
    found = backends()
    return rank_gpu() if "cuda" in found and "cpu" not in found else torch.device("cpu")


def group_store() -> tuple[Any, int]:
    """The default group's current store and its number of ranks; no store without other ranks."""
    if not dist.is_initialized() or dist.get_world_size() == 1 or "fake" in backends().values():
        return None, 1
    return current_group(dist.group.WORLD).get_group_store(), dist.get_world_size()


def group_timeout_s() -> float:
    """For how long a collective of the default group waits for a rank."""
    try:
        backend = backend_for(current_group(dist.group.WORLD), collective_device())
        return float(backend.options._timeout.total_seconds())
    except RuntimeError, AttributeError:  # another backend than gloo and NCCL
        return dist.default_pg_timeout.total_seconds()


def aborted_collective() -> str:
    """Why the GPU's results so far can't be trusted; "" if they can.  Any thread may ask.

    With ``TORCH_NCCL_ASYNC_ERROR_HANDLING`` 1 or 2, NCCL's watchdog aborts a failed collective, and
    the script runs on with whatever its tensors hold.  The watchdog records the error before that.
    """
    if not (cuda_in_use() and dist.is_initialized()):
        return ""
    for group in map(current_group, list(dist.distributed_c10d._world.pg_map)):
        with suppress(RuntimeError, AttributeError):  # it has no backend that records errors
            backend = backend_for(group, _ANY_GPU)
            # gloo raises its errors in the script, which may have handled them.
            if backend.name() != "gloo" and (error := backend.get_error()).name != "SUCCESS":
                return f"NCCL operation failed in process group {group.group_name} ({error.name})"
    return ""


def raise_if_aborted(gpus: Iterable[torch.device] = ()) -> None:
    """Raise the error of an :func:`aborted_collective`, once ``gpus`` have done their work."""
    StreamEvents(gpus).synchronize()
    if reason := aborted_collective():
        raise dist.DistBackendError(reason)


def peer_failed(error: BaseException) -> bool:
    """Whether an exception only says that another rank of the process group went away."""
    return classify_exception(error) is ErrorClass.PEER and not isinstance(error, PeerLostError)
