"""Puts Python code between a rank's collectives and their backend, without a change to the script.

Every collective goes through an operator of torch's ``c10d`` library, whether Python, DDP's reducer
or a compiled graph calls it.  A kernel registered just above the backend's sees them all.  torch
allows one such kernel per operator, so its users are layers that call each other.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist

from ftrain.runtime.base.patching.patches import Patches

KEY = "BackendSelect"  # below autograd and tensor subclasses, and active in inference mode too


@dataclass(frozen=True, slots=True)
class Operator:
    """One of ``torch.ops.c10d``.  Its first argument holds the tensors that it writes to."""

    name: str
    operation: str  # its name in diagnosis; "": it has no Work to follow
    position: int  # of its process group among the arguments; its inputs come just before

    @property
    def backend_kernel(self) -> Kernel:
        """The backend's own kernel, which runs below all layers."""
        kernel: Kernel = getattr(torch.ops.c10d, self.name).default._handle.redispatch_boxed
        return kernel


Kernel = Callable[..., Any]  # takes a dispatch key set, and the operator's arguments
Layer = Callable[[Operator, Kernel], Kernel]  # returns its kernel, given the one below

OPERATORS = (
    Operator("allreduce_", "all_reduce", 1),
    Operator("allreduce_coalesced_", "all_reduce", 1),
    Operator("allgather_", "all_gather", 2),
    Operator("_allgather_base_", "all_gather", 2),
    Operator("allgather_coalesced_", "all_gather", 2),
    Operator("allgather_into_tensor_coalesced_", "all_gather", 2),
    Operator("reduce_scatter_", "reduce_scatter", 2),
    Operator("_reduce_scatter_base_", "reduce_scatter", 2),
    Operator("reduce_scatter_tensor_coalesced_", "reduce_scatter", 2),
    Operator("broadcast_", "broadcast", 1),
    Operator("reduce_", "reduce", 1),
    Operator("gather_", "gather", 2),
    Operator("scatter_", "scatter", 2),
    Operator("alltoall_", "all_to_all", 2),
    Operator("alltoall_base_", "all_to_all", 2),
    Operator("barrier", "barrier", 1),
    Operator("monitored_barrier_", "", 1),
    Operator("send", "send", 1),
    Operator("recv_", "recv", 1),
    Operator("recv_any_source_", "recv", 1),
)
_NEWER_OPERATORS = (Operator("gather_into_tensor_", "gather", 2),)  # since torch 2.14

_layers: list[Layer] = []
_registered = ExitStack()


@contextmanager
def intercepting(layer: Layer) -> Iterator[None]:
    """Pass all collectives through ``layer``, below the layers that exist already."""
    _layers.append(layer)
    try:
        _register()
        yield
    finally:
        _layers.remove(layer)
        _register()


def _register() -> None:
    _registered.close()
    c10d = library("c10d", _registered)
    newer = (one for one in _NEWER_OPERATORS if hasattr(torch.ops.c10d, one.name))
    for operator in (*OPERATORS, *newer) if _layers else ():
        kernel = lowest = operator.backend_kernel
        for layer in reversed(_layers):
            kernel = layer(operator, kernel)
        if kernel is not lowest:
            c10d.impl(operator.name, never_compiled(kernel), KEY, with_keyset=True)


def keys_below() -> Any:
    """The dispatch keys with which a kernel passes a call on."""
    core: Any = torch._C
    return core._dispatch_keyset_full_after(getattr(core.DispatchKey, KEY))


def library(namespace: str, undo: ExitStack, kind: str = "IMPL") -> Any:
    """Create a ``torch.library.Library`` whose kernels are removed when ``undo`` closes."""
    made: Any = torch.library.Library(namespace, kind)  # type: ignore[no-untyped-call]
    undo.callback(made._destroy)
    return made


def wrap_method(
    owner: Any, name: str, wrapper: Callable[..., Callable[..., Any]], undo: ExitStack
) -> None:
    """Patch a method until ``undo``.  For outside callers: ftrain uses :class:`Patches`."""
    undo.enter_context(Patches()).replace(
        owner, name, never_compiled(wrapper(getattr(owner, name)))
    )


def work_of(result: Any) -> Any:
    """An operator's Work; None after a synchronous call that ran in the current stream."""
    boxed = result[-1] if isinstance(result, tuple) else result
    return None if boxed is None else dist.Work.unbox(boxed)


def flat(tensors: Any) -> list[torch.Tensor]:
    """The tensors of one of an operator's arguments."""
    if not isinstance(tensors, list):
        return [tensors]
    if tensors and isinstance(tensors[0], list):
        return [tensor for inner in tensors for tensor in inner]
    return tensors


def never_compiled(function: Callable[..., Any]) -> Callable[..., Any]:
    """Keep torch.compile from tracing a function and what it calls, at no cost per call."""
    frames: Any = torch._C._dynamo.eval_frame
    skip = frames._FrameAction.SKIP
    frames.set_code_exec_strategy(function.__code__, frames._FrameExecStrategy(skip, skip))
    return function
