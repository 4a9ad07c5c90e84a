"""Runs micro-batches through the stages in one order, on a schedule of torch's."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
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
        self.probing = False  # the next call only infers shapes

    def forward(self, x: Tensor, /, **kwargs: Any) -> Any:
        """Apply the modules in order; the blocks also get ``kwargs``."""
        if self.probing:
            # torch infers shapes from uninitialised input, again after every restart.  That must
            # change neither buffers, such as BatchNorm's statistics, nor the RNG state.
            self.probing = False
            saved = self.state_dict().keys()  # the other buffers are caches
            buffers = {name: one.clone() for name, one in self.named_buffers() if name in saved}
            with fork_rng(x.device):
                return torch.func.functional_call(self, buffers, (x,), kwargs)
        x = self.first(x)
        for block in self.blocks:
            x = block(x, **kwargs)
        output = self.last(x)
        if not isinstance(output, Tensor):
            return output
        if torch.is_grad_enabled() and output.is_floating_point() and not output.requires_grad:
            # torch decides once whether a stage gets gradients, and it may be unfrozen later.
            output = output.detach().requires_grad_()
        return output.contiguous()


class Route:
    """One order of the stages; ``order`` has the group rank for each position."""

    def __init__(
        self,
        module: StageModule,
        order: Sequence[int],
        group: dist.ProcessGroup | None,
        schedule: str,
        microbatches: int,
        loss_fn: LossFunction,
    ) -> None:
        self._module, self._order, self._group = module, list(order), group
        self._kind, self._microbatches, self._loss_fn = SCHEDULES[schedule], microbatches, loss_fn
        self._position = self._order.index(dist.get_rank(group)) if len(order) > 1 else 0
        self._newest: tuple[object, Any] = None, None  # a schedule serves one shape of input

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
        if self._newest[0] != key:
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
    """Equal parts of a batch; values that are not tensors go to every part."""

    def part(value: Any, index: int) -> Any:
        return value.tensor_split(parts)[index] if isinstance(value, Tensor) else value

    return [
        (part(inputs, i), part(targets, i), {key: part(value, i) for key, value in kwargs.items()})
        for i in range(parts)
    ]
