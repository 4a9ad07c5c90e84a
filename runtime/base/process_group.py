"""What ftrain needs of torch.distributed: backends, agreement between ranks, a peer's failure."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from ftrain.checkpoint.device import StreamEvents, copy_to_host, rank_gpu
from ftrain.comms.errors import PeerLostError
from ftrain.comms.protocol.error_classes import ErrorClass, classify_exception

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
    """Where the tensors of ftrain's own collectives in the default group belong."""
    found = backends()
    return rank_gpu() if "cuda" in found and "cpu" not in found else torch.device("cpu")


def group_store() -> tuple[Any, int]:
    """The default group's current store and its number of ranks; no store without other ranks."""
    if Agreement().lone or "fake" in backends().values():
        return None, 1
    return current_group(dist.group.WORLD).get_group_store(), dist.get_world_size()


class Agreement:
    """Small decisions of all ranks; each call is a collective of the default group."""

    @property
    def lone(self) -> bool:
        """Whether there is no other rank."""
        return not dist.is_initialized() or dist.get_world_size() == 1

    @property
    def waits_for_gpu(self) -> bool:
        """Whether a result arrives only after the kernels that are enqueued on the GPU."""
        return not self.lone and collective_device().type == "cuda"

    def share(self, numbers: list[int]) -> list[int]:
        """Rank 0's numbers, on every rank."""
        return self._start(numbers, lambda tensor: dist.broadcast(tensor, 0))()

    def most(self, numbers: list[int]) -> list[int]:
        """The elementwise maximum of all ranks' numbers."""
        return self.start_most(numbers)()

    def start_most(self, numbers: list[int]) -> Callable[[], list[int]]:
        """:meth:`most` without waiting for a GPU; the returned function waits for the result."""
        return self._start(numbers, lambda tensor: dist.all_reduce(tensor, dist.ReduceOp.MAX))

    def everyone(self, well: bool) -> bool:
        """Whether all ranks passed True."""
        return self.most([int(not well)]) == [0]

    def _start(
        self, numbers: list[int], collective: Callable[[torch.Tensor], object]
    ) -> Callable[[], list[int]]:
        if self.lone:
            return lambda: numbers
        device = collective_device()
        tensor = torch.tensor(numbers, dtype=torch.int64, device="cpu")
        tensor = tensor.to(device, non_blocking=True)
        collective(tensor)
        result = copy_to_host(tensor)
        arrived = StreamEvents([device] if tensor.is_cuda else [])

        def wait() -> list[int]:
            arrived.synchronize()
            return [int(number) for number in result.tolist()]

        return wait


def peer_failed(error: BaseException) -> bool:
    """Whether an exception only says that another rank of the process group went away."""
    return classify_exception(error) is ErrorClass.PEER and not isinstance(error, PeerLostError)
