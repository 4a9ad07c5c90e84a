"""Runs micro-batches through the stages in one order, on a schedule of torch's."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from ftrain.checkpoint.device import fork_rng

SCHEDULES = {"gpipe": "ScheduleGPipe", "1f1b": "Schedule1F1B"}
LossFunction = Callable[[Any, Tensor], Tensor]


class StageModule(nn.Module):
    """What a rank computes at one position of the pipeline."""

    def __init__(
        self, first: Sequence[nn.Module], blocks: Sequence[nn.Module], last: Sequence[nn.Module]
    ) -> None:
        super().__init__()
        self.first, self.last = nn.Sequential(*first), nn.Sequential(*last)
        self.blocks = nn.ModuleList(blocks)

    def forward(self, x: Any, /, **kwargs: Any) -> Any:
        """Apply the modules in order; the blocks also get ``kwargs``."""
        x = self.first(x)
        for block in self.blocks:
            x = block(x, **kwargs)
        return self.last(x)


class _Position(nn.Module):
    """What torch's schedule calls.  It hides the stage's modules, because torch would discard the
    gradients of sharded ones whenever it infers shapes."""

    def __init__(self, compute: Callable[..., Any], root: nn.Module, *, sends: bool) -> None:
        super().__init__()
        self._parts, self._sends = (compute, root), sends
        self.probing = False  # the next call only infers shapes

    def forward(self, *xs: Tensor, **kwargs: Any) -> Any:
        compute, root = self._parts
        probing, self.probing = self.probing, False
        for x in xs if len(xs) > 1 else ():
            if x.requires_grad and x.is_leaf:
                x.grad = torch.zeros_like(x)  # torch sends one back, even if x is not used
        # torch infers shapes from uninitialised input, again after every restart.
        with without_trace(root, xs[0].device) if probing else nullcontext():
            output = root(compute, xs if len(xs) > 1 else xs[0], **kwargs)
        return (
            map_tensors(_sendable, output) if self._sends or isinstance(output, Tensor) else output
        )


def _sendable(output: Tensor) -> Tensor:
    if torch.is_grad_enabled() and output.is_floating_point() and not output.requires_grad:
        # torch decides once whether a stage gets gradients, and it may be unfrozen later.
        output = output.detach().requires_grad_()
    return output.contiguous()


@contextmanager
def without_trace(root: nn.Module, device: torch.device) -> Iterator[None]:
    """Undoes changes to the RNG state and to persistent buffers; the other buffers are caches."""
    saved = [
        (module._buffers, name, buffer)
        for module in root.modules()
        for name, buffer in module._buffers.items()
        if buffer is not None and name not in module._non_persistent_buffers_set
    ]
    for buffers, name, buffer in saved:
        buffers[name] = buffer.clone()
    try:
        with fork_rng(device):
            yield
    finally:
        for buffers, name, buffer in saved:
            buffers[name] = buffer


class Route:
    """One order of the stages; ``order`` has the group rank for each position.

    ``compute`` is this rank's part, and ``root`` the :class:`Stage` that holds its modules.
    """

    def __init__(
        self,
        compute: Callable[..., Any],
        root: nn.Module,
        order: Sequence[int],
        group: dist.ProcessGroup | None,
        schedule: str,
        microbatches: int,
        loss_fn: LossFunction,
    ) -> None:
        self.compute, self._order, self._group = compute, list(order), group
        self._kind, self._microbatches, self._loss_fn = SCHEDULES[schedule], microbatches, loss_fn
        self._position = self._order.index(dist.get_rank(group)) if len(order) > 1 else 0
        self._module = _Position(compute, root, sends=self._position < len(order) - 1)
        self._newest: tuple[object, Any] = None, None  # a schedule serves one shape of input
        self.sharing: dist.ProcessGroup | None = None
        """A gloo group of the replicas that shard the stage: they have to infer shapes together."""

    def run(
        self, inputs: Tensor, targets: Tensor, kwargs: Mapping[str, Any], *, backward: bool
    ) -> list[Tensor]:
        """The micro-batches' losses on the last stage, and none elsewhere."""
        losses: list[Tensor] = []
        if len(self._order) == 1:
            for x, y, options in split(inputs, targets, kwargs, self._microbatches):
                losses.append(self._loss_fn(self._module(x, **options), y))
                if backward:
                    torch.autograd.backward(losses[-1])
            return losses
        schedule = self._schedule(inputs)
        (schedule.step if backward else schedule.eval)(
            *([inputs] if self._position == 0 else []),
            target=targets if self._position == len(self._order) - 1 else None,
            losses=losses,
            return_outputs=False,
            **kwargs,
        )
        return losses

    def _schedule(self, inputs: Tensor) -> Any:
        from torch.distributed import pipelining  # slow to import

        kind = inputs.device.type
        autocast = torch.is_autocast_enabled(kind) and torch.get_autocast_dtype(kind)
        key = inputs.shape, inputs.dtype, autocast
        changed = self._newest[0] != key
        if self.sharing is not None:
            dist.all_reduce(count := torch.tensor(int(changed), device="cpu"), group=self.sharing)
            changed = bool(count)
        if changed:
            stage = pipelining.PipelineStage(
                self._module, self._position, len(self._order), inputs.device, group=self._group
            )
            stage.stage_index_to_group_rank = dict(enumerate(self._order))
            # torch's scaling would divide the gradients of an earlier route a second time.
            schedule = getattr(pipelining, self._kind)(
                stage, self._microbatches, loss_fn=self._loss_fn, scale_grads=False
            )
            self._newest = key, schedule
            self._module.probing = True
        return self._newest[1]


def split(
    inputs: Tensor, targets: Tensor, kwargs: Mapping[str, Any], parts: int
) -> list[tuple[Tensor, Tensor, dict[str, Any]]]:
    """Equal parts of a batch; what has no row for each sample goes to every part."""

    def part(value: Any, index: int) -> Any:
        def rows(one: Tensor) -> Tensor:
            return one.tensor_split(parts)[index] if one.shape[:1] == inputs.shape[:1] else one

        return map_tensors(rows, value)

    return [
        (part(inputs, i), part(targets, i), {key: part(value, i) for key, value in kwargs.items()})
        for i in range(parts)
    ]


def tensors_in(value: Any) -> list[Tensor]:
    """The tensors in nested tuples, lists and dicts."""
    if isinstance(value, tuple | list | Mapping):
        items = value.values() if isinstance(value, Mapping) else value
        return [tensor for item in items for tensor in tensors_in(item)]
    return [value] if isinstance(value, Tensor) else []


def map_tensors(function: Callable[[Tensor], Tensor], value: Any) -> Any:
    """``value`` with the function applied to the tensors in its tuples, lists and dicts."""
    if isinstance(value, Tensor):
        return function(value)
    if not tensors_in(value):
        return value
    if type(value) is dict:
        return {key: map_tensors(function, item) for key, item in value.items()}
    if type(value) in (tuple, list) or hasattr(value, "_make"):  # the latter: a named tuple
        return getattr(value, "_make", type(value))([map_tensors(function, v) for v in value])
    return value
