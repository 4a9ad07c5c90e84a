"""Puts Python code between a rank's collectives and their backend, without a change to the script.

Every collective goes through an operator of torch's ``c10d`` library, whether Python, DDP's reducer
or a compiled graph calls it.  A kernel registered just above the backend's sees them all.  torch
allows one such kernel per operator, so its users are layers that call each other.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist

KEY = "BackendSelect"  # below autograd and tensor subclasses, and active in inference mode too


@dataclass(frozen=True, slots=True)
class Operator:
    """One of ``torch.ops.c10d``.  Its first argument holds the tensors that it writes to."""

    name: str
    operation: str  # its name in diagnosis; "": it has no Work to follow
    position: int  # of its process group among the arguments; its inputs come just before

    @property
    def is_transfer(self) -> bool:
        """Whether it is a send or a receive."""
        return self.operation in ("send", "recv")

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

_KEPT_S = 10.0
_removed: deque[tuple[float, object]] = deque()  # kernels, with the time of their removal


class _Kernels:
    """The layers on the operators for transfers, or on those for collectives."""

    def __init__(self, transfers: bool) -> None:
        self._transfers = transfers
        self._layers: list[Layer] = []
        self._registered = ExitStack()

    @contextmanager
    def with_layer(self, layer: Layer) -> Iterator[None]:
        self._layers.append(layer)
        try:
            self._register()
            yield
        finally:
            self._layers.remove(layer)
            self._register()

    def _register(self) -> None:
        self._registered.close()
        if not self._layers:
            return
        c10d = library("c10d", self._registered)
        newer = (one for one in _NEWER_OPERATORS if hasattr(torch.ops.c10d, one.name))
        for operator in (*OPERATORS, *newer):
            if operator.is_transfer != self._transfers:
                continue
            kernel = lowest = operator.backend_kernel
            for layer in reversed(self._layers):
                kernel = layer(operator, kernel)
            if kernel is not lowest:
                add_kernel(c10d, operator.name, never_compiled(kernel), self._registered)


_collectives, _transfers = _Kernels(transfers=False), _Kernels(transfers=True)


@contextmanager
def intercepting(
    layer: Layer, *, collectives: bool = True, transfers: bool = True
) -> Iterator[None]:
    """Pass collectives, and sends and receives, through ``layer``, below the existing layers."""
    with ExitStack() as undo:
        if collectives:
            undo.enter_context(_collectives.with_layer(layer))
        if transfers:
            undo.enter_context(_transfers.with_layer(layer))
        yield


def add_kernel(to: Any, name: str, kernel: Kernel, undo: ExitStack) -> None:
    """Register a kernel in a :func:`library` that ``undo`` removes.

    Another thread may have looked the kernel up, and wait for the GIL to run it.  torch would free
    it under that thread, so a reference to it outlasts its removal.
    """
    to.impl(name, kernel, KEY, with_keyset=True)
    core: Any = torch._C
    if find := getattr(core, "_dispatch_get_computed_kernel_for_dispatch_key", None):
        undo.callback(_keep, find(f"{to.ns}::{name}", getattr(core.DispatchKey, KEY)))


def _keep(reference: object) -> None:
    now_s = time.monotonic()
    while _removed and _removed[0][0] < now_s - _KEPT_S:
        _removed.popleft()
    _removed.append((now_s, reference))


def keys_below() -> Any:
    """The dispatch keys with which a kernel passes a call on."""
    core: Any = torch._C
    return core._dispatch_keyset_full_after(getattr(core.DispatchKey, KEY))


def library(namespace: str, undo: ExitStack, kind: str = "IMPL") -> Any:
    """Create a ``torch.library.Library`` whose kernels are removed when ``undo`` closes."""
    made: Any = torch.library.Library(namespace, kind)  # type: ignore[no-untyped-call]
    undo.callback(made._destroy)
    return made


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
