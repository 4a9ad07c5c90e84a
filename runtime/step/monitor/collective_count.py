"""Counts the training's collectives in the default group, which all ranks must make alike.

torch's sequence number also counts two kinds of calls that say nothing about a step:

- Sends and receives, with gloo and nccl2.  A middle stage of a pipeline makes twice as many.
- The calls of a thread that the script has started, such as the one of ``dcp.async_save``.  At a
  step boundary, each rank's thread has come to another point.

Wrappers on ``ProcessGroup`` subtract both.  Native threads count as the training, because they run
the backward pass and DDP's communication hooks.
"""

from __future__ import annotations

import inspect
import threading
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter
from types import NoneType
from typing import Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist

from ftrain.runtime.base.collective_kernels import never_compiled
from ftrain.runtime.base.patching.catalog import COLLECTIVE_COUNT, missing
from ftrain.runtime.base.patching.patches import Patches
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


@never_compiled
def _left_out_call(name: str, method: Any, group: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Make a call that is a transfer, or a collective of one of the script's threads."""
    if group is not dist.group.WORLD or not _advances_count(group, name, [*args, *kwargs.values()]):
        return method(group, *args, **kwargs)
    is_transfer, of_script = name in _TRANSFERS, _in_thread_of_script()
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


def _in_thread_of_script() -> bool:
    thread = _threading._active.get(threading.get_ident())  # current_thread() would add an entry
    return type(thread) not in (NoneType, _threading._MainThread, _threading._DummyThread)


class _ByThread(threading.local):
    """A method that is torch's own in the training's threads, where it runs no Python code.

    Python calls ``__init__`` in each thread that uses it.
    """

    __call__ = property(attrgetter("_target"))

    @never_compiled
    def __init__(self, name: str, method: Any) -> None:
        is_left_out = name in _TRANSFERS or _in_thread_of_script()
        self._target = partial(_left_out_call, name, method) if is_left_out else method
        self.__name__ = name


def _advances_count(group: Any, name: str, arguments: Iterable[Any]) -> bool:
    """Whether a call goes to the backend that has the sequence number: of two, the GPU's."""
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


def _install() -> None:
    patches, base = Patches(COLLECTIVE_COUNT), dist.ProcessGroup
    originals = {
        name: method
        for name, method in vars(base).items()
        if name in _TRANSFERS or name.removeprefix("_").startswith(_COLLECTIVES)
    }

    def give_originals_to(subclass: Any) -> None:
        """pybind11 would take a wrapper for the subclass's override, and call it without end."""
        for name, method in originals.items():
            if inspect.getattr_static(subclass, name) is vars(base)[name]:
                setattr(subclass, name, method)

    def init_subclass(subclass: Any, /, **kwargs: Any) -> None:
        super(base, subclass).__init_subclass__(**kwargs)
        give_originals_to(subclass)

    for subclass in base.__subclasses__():
        give_originals_to(subclass)
    patches.replace(base, "__init_subclass__", classmethod(init_subclass))
    as_method = type(vars(base)["rank"])  # instancemethod binds any callable
    for name in originals:
        patches.replace(base, name, as_method(_ByThread(name, getattr(base, name))))


# At import, because a script may send or start its threads before it creates its Session.
if dist.is_available() and not missing(COLLECTIVE_COUNT):
    wrapper_files.add(_left_out_call.__code__.co_filename)
    _install()
