"""Counts the training's collectives in the default group, which all ranks must make alike.

torch's sequence number also counts two kinds of calls that say nothing about a step:

- Sends and receives, with gloo and nccl2.  A middle stage of a pipeline makes twice as many.
- The calls of a thread that the script has started, such as the one of ``dcp.async_save``.  At a
  step boundary, each rank's thread has come to another point.

Wrappers on ``ProcessGroup`` subtract both.  Native threads count as the training, because they run
the backward pass and DDP's communication hooks.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from threading import get_ident
from types import NoneType
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from ftrain.runtime.base.collective_kernels import never_compiled
from ftrain.runtime.base.patching.catalog import COLLECTIVE_COUNT, missing
from ftrain.runtime.base.patching.patches import Patches, wrap_with
from ftrain.runtime.base.process_group import backends, current_group
from ftrain.runtime.step.monitor.frames import wrapper_files

_TRANSFERS = ("send", "recv", "recv_anysource", "_end_coalescing")
# The methods' names begin with these, and differ between versions of torch.
_COLLECTIVES = (
    *("allreduce", "allgather", "all_gather", "alltoall", "all_to_all"),
    *("reduce", "broadcast", "gather", "scatter", "barrier", "monitored_barrier"),
)

_threading: Any = threading


@dataclass(slots=True)
class _LeftOut:
    """The part of one group's sequence number that is not the training's."""

    count: int = 0
    exact: bool = True
    # The calls of the script's threads that have begun, and those that have ended.
    begun: int = 0
    ended: int = 0
    lock: threading.RLock = field(default_factory=threading.RLock)


_left_out: WeakKeyDictionary[Any, _LeftOut] = WeakKeyDictionary()  # by process group
_NOTHING = _LeftOut()


def collectives_enqueued(*, exact: bool = True) -> int:
    """The training's collectives that this rank has enqueued so far; -1 without a group.

    With ``exact``, it is also -1 if another thread's calls can't be told from the training's.
    """
    if not dist.is_available() or not dist.is_initialized():
        return -1
    try:
        group = current_group(dist.distributed_c10d._get_default_group())
        before = _left_out.get(group, _NOTHING)
        ended, left_out = before.ended, before.count
        total = int(group._get_sequence_number_for_group())  # it releases the GIL
    except RuntimeError, AttributeError, ValueError:
        return -1
    after = _left_out.get(group, _NOTHING)
    is_exact = after.exact and after.begun == ended
    return total - left_out if is_exact or not exact else -1


def _wrapper_of(name: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """What ``wrap_with`` needs for the method ``name``.  The wrapper runs in every collective."""
    is_transfer = name in _TRANSFERS
    threads = _threading._active
    training_threads = NoneType, _threading._MainThread, _threading._DummyThread

    def wrap(method: Callable[..., Any]) -> Callable[..., Any]:
        def wrapper(group: Any, /, *args: Any, **kwargs: Any) -> Any:
            of_script = type(threads.get(get_ident())) not in training_threads
            if not (of_script or is_transfer) or group is not dist.group.WORLD:
                return method(group, *args, **kwargs)
            if not _advances_count(group, name, (*args, *kwargs.values())):
                return method(group, *args, **kwargs)
            counted = current_group(group)
            left_out = _left_out.setdefault(counted, _LeftOut())
            with left_out.lock:
                left_out.begun += of_script
            before = counted._get_sequence_number_for_group()
            try:
                return method(group, *args, **kwargs)
            finally:
                advance = counted._get_sequence_number_for_group() - before
                with left_out.lock:
                    # More than one may include a call of another thread.  A transfer is one.
                    left_out.count += min(advance, 1) if is_transfer else advance
                    left_out.exact &= is_transfer or advance <= 1
                    left_out.ended += of_script

        # In a subclass of ProcessGroup, pybind11 takes the wrapper for an override.  It ends that
        # recursion only if the calling frame has the method's name.
        wrapper.__code__ = wrapper.__code__.replace(co_name=name)
        return never_compiled(wrapper)

    return wrap


def _advances_count(group: Any, name: str, arguments: Iterable[Any]) -> bool:
    """Whether a call goes to the backend that has the sequence number: of two, the GPU's."""
    if type(group) is not dist.ProcessGroup:
        return False
    if len(set(backends(group).values())) == 1:
        return True
    device = _first_device(arguments)
    return name != "monitored_barrier" and (device is None or device.type != "cpu")


def _first_device(values: Iterable[Any]) -> torch.device | None:
    """The device of the first tensor among a call's arguments, or of a barrier's options."""
    for value in values:
        device = _first_device(value) if isinstance(value, list) else getattr(value, "device", None)
        if isinstance(device, torch.device):
            return device
    return None


# At import, because a script may send or start its threads before it creates its Session.
if dist.is_available() and not missing(COLLECTIVE_COUNT):
    wrapper_files.add(__file__)
    _patches = Patches(COLLECTIVE_COUNT)
    for _name in dir(dist.ProcessGroup):
        if _name in _TRANSFERS or _name.removeprefix("_").startswith(_COLLECTIVES):
            wrap_with(_patches, dist.ProcessGroup, _name, _wrapper_of(_name))
