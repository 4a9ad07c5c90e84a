"""Runs micro-batches through the stages in one order, with one of torch's pipeline schedules.

A stage's *position* is its place in that order.  The two differ only on CheckFree+'s swapped route.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from ftrain.checkpoint.device import fork_rng
from ftrain.checkpoint.formats.value_types import DICTS

SCHEDULES = {"gpipe": "ScheduleGPipe", "1f1b": "Schedule1F1B"}
LossFunction = Callable[[Any, Tensor], Tensor]


class StageModule(nn.Module):
    """What a rank computes at one position of the pipeline."""

    def __init__(
        self, first: Sequence[nn.Module], blocks: Sequence[nn.Module], last: Sequence[nn.Module]
    ) -> None:
        super().__init__()
        self.first = nn.Sequential(*first)
        self.last = nn.Sequential(*last)
        self.blocks = nn.ModuleList(blocks)

    def forward(self, x: Any, /, **kwargs: Any) -> Any:
        """Apply the modules in order; the blocks also get ``kwargs``."""
        x = self.first(x)
        for block in self.blocks:
            x = block(x, **kwargs)
        return self.last(x)


class _Position(nn.Module):
    """The module that torch's schedule calls on this rank.

    It hides the stage's modules from torch, which would discard the gradients of sharded ones
    whenever it infers shapes.  ``sends`` is whether another stage follows.
    """

    def __init__(self, compute: Callable[..., Any], root: nn.Module, *, sends: bool) -> None:
        super().__init__()
        self._hidden = (compute, root)  # modules in a tuple are not registered as children
        self._sends = sends
        self.probing = False  # the next call only infers shapes

    def forward(self, *xs: Tensor, **kwargs: Any) -> Any:
        compute, root = self._hidden
        probing = self.probing
        self.probing = False
        # torch sends a gradient back for every input, even for one that the blocks don't use.
        if len(xs) > 1:
            for x in xs:
                if x.requires_grad and x.is_leaf:
                    x.grad = torch.zeros_like(x)
        # torch infers shapes with an extra pass on uninitialised input, again after every restart.
        # That pass must not change the training state, or a resumed run would differ.
        with without_trace(root, xs[0].device) if probing else nullcontext():
            output = root(compute, xs if len(xs) > 1 else xs[0], **kwargs)
        if self._sends or isinstance(output, Tensor):
            return map_tensors(_sendable, output)
        return output


def _sendable(output: Tensor) -> Tensor:
    """Return a stage's output as torch's sends need it: contiguous, and expecting a gradient."""
    if torch.is_grad_enabled() and output.is_floating_point() and not output.requires_grad:
        # torch decides once whether a stage gets gradients, and a frozen one may be unfrozen later.
        output = output.detach().requires_grad_()
    return output.contiguous()


@contextmanager
def without_trace(root: nn.Module, device: torch.device) -> Iterator[None]:
    """Undo the block's changes to the RNG state and to persistent buffers.  Others are caches."""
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
    """Runs micro-batches through the stages of one replica, in one order.

    Args:
        compute: what this rank computes at its position.
        root: the ``Stage`` that holds this rank's modules.
        order: the stage at each position, which is also its rank in ``group``.
        schedule: a key of ``SCHEDULES``.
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
        self.compute = compute
        self._order = list(order)
        self._group = group
        self._schedule_class = SCHEDULES[schedule]
        self._microbatches = microbatches
        self._loss_fn = loss_fn
        self._position = self._order.index(dist.get_rank(group)) if len(order) > 1 else 0
        self._module = _Position(compute, root, sends=self._position < len(order) - 1)
        # A schedule serves one kind of input.  The newest is kept, with that input's description.
        self._input_key: object = None
        self._cached_schedule: Any = None
        self.sharing: dist.ProcessGroup | None = None
        """A gloo group of the replicas that shard the stage: they have to infer shapes together."""

    def run(
        self, inputs: Tensor, targets: Tensor, kwargs: Mapping[str, Any], *, backward: bool
    ) -> list[Tensor]:
        """Run a batch forward, and with ``backward`` also back.  All stages call this together.

        Returns the micro-batches' losses at the last position, and [] at the others.
        """
        losses: list[Tensor] = []
        if len(self._order) == 1:  # a single stage needs no schedule
            for x, y, options in split(inputs, targets, kwargs, self._microbatches):
                losses.append(self._loss_fn(self._module(x, **options), y))
                if backward:
                    torch.autograd.backward(losses[-1])
            return losses
        schedule = self._schedule(inputs)
        run_schedule = schedule.step if backward else schedule.eval
        run_schedule(
            *([inputs] if self._position == 0 else []),
            target=targets if self._position == len(self._order) - 1 else None,
            losses=losses,
            return_outputs=False,
            **kwargs,
        )
        return losses

    def _schedule(self, inputs: Tensor) -> Any:
        """Return torch's schedule for such inputs.  A new shape, dtype or autocast replaces it."""
        from torch.distributed import pipelining  # slow to import

        device_type = inputs.device.type
        autocast = torch.is_autocast_enabled(device_type) and torch.get_autocast_dtype(device_type)
        key = inputs.shape, inputs.dtype, autocast
        changed = self._input_key != key
        # The pass that infers shapes runs FSDP2's collectives, so all replicas make it, or none.
        if self.sharing is not None:
            count = torch.tensor(int(changed), device="cpu")
            dist.all_reduce(count, group=self.sharing)
            changed = bool(count)
        if changed:
            stage = pipelining.PipelineStage(
                self._module, self._position, len(self._order), inputs.device, group=self._group
            )
            stage.stage_index_to_group_rank = dict(enumerate(self._order))
            # torch's scaling would divide the gradients of an earlier route a second time.
            schedule = getattr(pipelining, self._schedule_class)(
                stage, self._microbatches, loss_fn=self._loss_fn, scale_grads=False
            )
            self._input_key = key
            self._cached_schedule = schedule
            self._module.probing = True
        return self._cached_schedule


def split(
    inputs: Tensor, targets: Tensor, kwargs: Mapping[str, Any], parts: int
) -> list[tuple[Tensor, Tensor, dict[str, Any]]]:
    """Split a batch into equal parts.  A value without one row per sample goes to every part."""

    def part(value: Any, index: int) -> Any:
        def rows(tensor: Tensor) -> Tensor:
            has_samples = tensor.shape[:1] == inputs.shape[:1]
            return tensor.tensor_split(parts)[index] if has_samples else tensor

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
    """Return ``value`` with ``function`` applied to the tensors in its tuples, lists and dicts."""
    if isinstance(value, Tensor):
        return function(value)
    if not tensors_in(value):
        return value
    if type(value) in DICTS:
        return type(value)({key: map_tensors(function, item) for key, item in value.items()})
    if type(value) in (tuple, list) or hasattr(value, "_make"):  # a named tuple has _make
        return getattr(value, "_make", type(value))([map_tensors(function, v) for v in value])
    return value
