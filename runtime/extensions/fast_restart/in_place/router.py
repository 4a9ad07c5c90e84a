"""Sends each collective to its group's current connections, or answers it without any peer.

A loop over ``session.steps()`` can't catch an exception from its body.  So a step whose peer has
failed gets none: it runs to its end with local answers, which are wrong, and is then discarded.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NoReturn, Protocol

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import HashStore

from ftrain.runtime.base.collective_kernels import (
    Kernel,
    Operator,
    flat,
    intercepting,
    keys_below,
    never_compiled,
    work_of,
)
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.base.process_group import backends, current_group

_core: Any = torch._C


@dataclass(slots=True)
class Collective:
    """One call of an operator."""

    operator: Operator
    group: Any  # the script's
    keys: Any
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    below: Kernel

    @property
    def outputs(self) -> list[torch.Tensor]:
        """The tensors that it writes to."""
        return flat(self.args[0])

    @property
    def inputs(self) -> list[torch.Tensor]:
        """The tensors that it reads."""
        return flat(self.args[self.operator.position - 1])

    def run(self) -> Any:
        """Start it with the peers."""
        return self._call(self.below, current_group(self.group))

    def run_alone(self) -> Any:
        """Complete it at once, with this rank's own values or with none."""
        alone = _group_without_peers(self.group.rank(), self.group.size())
        result = self._call(self.operator.backend_kernel, alone)
        if self.operator.name != "allreduce_":
            return result
        done = torch.futures.Future[Any]()  # DDP takes its gradients from the future
        done.set_result(self.outputs)
        return _with_work(result, done)

    def _call(self, kernel: Kernel, group: Any) -> Any:
        args, position = self.args, self.operator.position
        if group is not self.group:
            args = (*args[:position], group.boxed(), *args[position + 1 :])
        return kernel(self.keys, *args, **self.kwargs)


class ErrorHandler(Protocol):
    """Decides what becomes of a failed collective."""

    @property
    def active(self) -> bool: ...
    def discards(self, error: RuntimeError) -> bool: ...
    def fail(self, error: RuntimeError) -> NoReturn: ...


class Router:
    """A layer of collective kernels, until ``patches`` is closed."""

    def __init__(self, patches: Patches, *, alone: bool) -> None:
        self.alone = alone  # collectives are answered locally
        self.set_up: Callable[[Collective], Any] | None = None  # takes them instead
        self.errors: ErrorHandler | None = None
        self.unsupported = ""  # something that the script has used, and that can't be aborted
        patches.enter_context(intercepting(self._kernel))
        for name in ("_start_coalescing", "_end_coalescing"):
            never_compiled(patches.wrap(dist.ProcessGroup, name, self._coalescing))

    def _coalescing(self, method: Callable[..., Any], group: Any, *args: Any, **kwargs: Any) -> Any:
        self.unsupported = "coalesced operations"
        return method(current_group(group), *args, **kwargs)

    def _kernel(self, operator: Operator, below: Kernel) -> Kernel:
        lower_keys, unbox = keys_below(), dist.ProcessGroup.unbox
        is_transfer = operator.operation in ("send", "recv")

        def kernel(keys: Any, *args: Any, **kwargs: Any) -> Any:
            group = unbox(args[operator.position])
            call = Collective(operator, group, keys & lower_keys, args, kwargs, below)
            tensors = call.outputs or call.inputs
            if not tensors or tensors[0].is_meta:  # the compiler is tracing
                return below(call.keys, *args, **kwargs)
            if is_transfer:
                self.unsupported = "send and recv"
            if self.set_up is not None:
                return self.set_up(call)
            if self.alone:
                return call.run_alone()
            if self.errors is None or not self.errors.active or self.unsupported:
                return call.run()
            return _without_error(call, tensors[0].device, self.errors)

        return kernel


def _without_error(call: Collective, device: torch.device, errors: ErrorHandler) -> Any:
    """gloo reports a failure to whoever waits for it, so the waiting is done here."""
    try:
        result = call.run()
        if backends(call.group).get(device.type) != "gloo" or (work := work_of(result)) is None:
            return result
        if call.operator.name == "allreduce_" and _core._current_graph_task_id() >= 0:
            finish = functools.partial(_reduced, call.outputs, errors)  # overlaps with backward
            return _with_work(result, work.get_future().then(finish))
        work.wait()
        return result
    except RuntimeError as error:
        if not errors.discards(error):
            raise
    return call.run_alone()


def _reduced(outputs: list[torch.Tensor], errors: ErrorHandler, future: Any) -> Any:
    try:
        return future.value()
    except RuntimeError as error:
        if not errors.discards(error):
            errors.fail(error)  # a Work that wraps a future would not raise it
    return outputs


def _with_work(result: tuple[Any, ...], future: Any) -> tuple[Any, ...]:
    return *result[:-1], _core._distributed_c10d._create_work_from_future(future).boxed()


@functools.cache
def _group_without_peers(rank: int, size: int) -> Any:
    backend = _core._distributed_c10d.FakeProcessGroup._create_internal(rank, size)
    group: Any = dist.ProcessGroup(HashStore(), rank, size)
    kind = dist.ProcessGroup.BackendType.CUSTOM
    group._set_default_backend(kind)
    for device_type in ("cpu", "cuda"):
        group._register_backend(torch.device(device_type), kind, backend)
    return group
