"""The public API for pipeline parallelism: :class:`Pipeline`."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from ftrain.checkpoint.device import fork_rng
from ftrain.comms.environment import rank_environment
from ftrain.comms.errors import SessionError
from ftrain.configs.schema import RecoveryConfig
from ftrain.runtime.pipeline.averaging import gradient_norm_on, swapped_order
from ftrain.runtime.pipeline.batch_check import BatchCheck, checksum
from ftrain.runtime.pipeline.partition import Partition, within
from ftrain.runtime.pipeline.route import SCHEDULES, LossFunction, Route, StageModule, split
from ftrain.runtime.pipeline.shared import SharedParameters, summing_gradients
from ftrain.runtime.state.sharding import ModelPart, is_dtensor


class Pipeline(ModelPart):
    """This rank's stage of a model that applies ``first``, its ``blocks`` and ``last`` in order.

    ::

        pipeline = ftrain.Pipeline(model, first="embed", blocks="layers", last="head", loss_fn=f)
        optimizer = torch.optim.AdamW(pipeline.parameters())
        session = ftrain.Session(model=pipeline, optimizer=optimizer, data=loader)
        for step, (inputs, targets) in session.steps():
            session.log(loss=pipeline.step(inputs, targets))
            optimizer.step()
            optimizer.zero_grad()

    Rank ``r`` runs stage ``r % stages`` of replica ``r // stages``.  The constructor, :meth:`step`,
    :meth:`evaluate` and :meth:`clip_grad_norm_` are collectives.

    Args:
        model: the whole model.  Its ``forward`` is not called, and only this stage's part is kept.
        first, last: names of the modules before and after the blocks.
        blocks: name of the container of the blocks; each maps one tensor to one tensor.
        loss_fn: ``loss_fn(output, targets)``, the mean loss of a micro-batch.
        stages: default: one for each rank.  With fewer, stages have data-parallel replicas.
        microbatches: parts of each batch; default: twice the number of stages.
        schedule: "1f1b" or "gpipe".
        swap: run the second half of each batch with the first two and the last two stages
            swapped.  ``recovery=checkfree_plus`` switches it on.
        device: where the stage is moved; default: where it is.
        init_fn: for a model on the meta device: initialises a module's parameters and buffers.

    Raises:
        SessionError: the model can't be split this way, or CheckFree could not rebuild it.
    """

    def __init__(
        self,
        model: nn.Module,
        *,
        blocks: str,
        loss_fn: LossFunction,
        first: str | Sequence[str] = (),
        last: str | Sequence[str] = (),
        stages: int | None = None,
        microbatches: int | None = None,
        schedule: str = "1f1b",
        swap: bool = False,
        device: torch.device | str | None = None,
        init_fn: Callable[[nn.Module], None] | None = None,
    ) -> None:
        super().__init__()
        environment = rank_environment()
        if environment.world_size > 1 and not dist.is_initialized():
            raise SessionError("call torch.distributed.init_process_group() before Pipeline()")
        context = environment.context
        self.recovery = context.config.recovery if context is not None else RecoveryConfig()
        self._rank = dist.get_rank() if dist.is_initialized() else 0
        self._world_size = world_size = dist.get_world_size() if dist.is_initialized() else 1
        self.stages = world_size if stages is None else stages
        if not isinstance(self.stages, int) or self.stages < 1 or world_size % self.stages:
            raise SessionError(f"Pipeline(stages={stages!r}) must divide the {world_size} ranks")
        self.replica, self.stage = divmod(self._rank, self.stages)
        self.replicas = world_size // self.stages
        self.microbatches = 2 * self.stages if microbatches is None else microbatches
        swap = swap or self.recovery.plus
        self.partition = Partition(model, _names(first), blocks, _names(last), self.stages, swap)
        _check_schedule(schedule, self.microbatches, self.stages, swap)
        if self.recovery.checkfree:
            self.partition.require_rebuildable(model)
        self.module = self.partition.extract(model, self.stage)
        self.device = self._place(device, init_fn)
        self.gradient_norm: float | Tensor = 0.0
        """Of the blocks in the newest step(), measured for CheckFree only; a tensor on a GPU."""
        self.batch_check = BatchCheck(self.stages)
        self._loss_fn = loss_fn
        self._connect()
        orders = [list(range(self.stages)), swapped_order(self.stages)][: 1 + swap]
        each = self.microbatches // len(orders)
        self._routes = [self._route(order, schedule, each) for order in orders]
        self._evaluation = self._route(orders[0], "gpipe", self.microbatches)

    def step(self, inputs: Tensor, targets: Tensor, **kwargs: Any) -> Tensor:
        """Run forward and backward, and add to the gradients.  Returns the mean loss on every rank.

        All stages of a replica pass the same batch.  ``kwargs`` go to every block; tensors among
        them are split like the batch.
        """
        batch = self._batch(inputs, targets, kwargs)
        parts = split(*batch, len(self._routes))
        losses: list[Tensor] = []
        with summing_gradients(self.shared):
            for route, part in zip(self._routes, parts, strict=True):
                losses += route.run(*part, backward=True)
        if self.recovery.checkfree:
            norm = gradient_norm_on(self.block_parameters().values(), self.device)
            self.gradient_norm = norm if norm.is_cuda else float(norm)
        return self._total(losses, batch[1])

    @torch.no_grad()
    def evaluate(self, inputs: Tensor, targets: Tensor, **kwargs: Any) -> Tensor:
        """The mean loss in evaluation mode, with the stages in their usual order."""
        batch = self._batch(inputs, targets, kwargs)
        modes = {module: module.training for module in self.modules()}
        self.eval()
        try:
            losses = self._evaluation.run(*batch, backward=False)
        finally:
            for module, training in modes.items():
                module.training = training
        loss = self._total(losses, batch[1])
        self.batch_check.verify(wait=True)
        return loss

    def clip_grad_norm_(self, max_norm: float) -> Tensor:
        """Clip by the L2 norm of the whole model's gradient, and return that norm."""
        own = (p for p, ranks in self.holders() if ranks[0] == self._rank)
        norms = self._gather(gradient_norm_on(own, self.device))
        norm = norms.square().sum().sqrt().to(torch.get_default_dtype())
        nn.utils.clip_grads_with_norm_(self.parameters(), max_norm, norm)
        return norm

    def forward(self, *args: Any, **kwargs: Any) -> Tensor:
        """A stage can't be called by itself."""
        raise SessionError("call pipeline.step(inputs, targets) or pipeline.evaluate(...)")

    def block_parameters(self) -> dict[str, nn.Parameter]:
        """The parameters of this stage's blocks, in the order in which stages correspond."""
        return self.partition.block_parameters(self.module, self.stage)

    def holders(self) -> Iterator[tuple[nn.Parameter, Sequence[int]]]:
        """Each parameter, with the ranks that hold it."""
        ranks = {p: shared.ranks for shared in self.shared for p in shared.parameters}
        return ((p, ranks.get(p, (self._rank,))) for p in self.parameters())

    def held_elsewhere(self, name: str) -> bool:
        """Whether the tensor or module of this name is part of other stages only."""
        units = self.partition.units
        return within(name, units) and not within(name, self.partition.units_of(self.stage))

    def _place(
        self, device: torch.device | str | None, init_fn: Callable[[nn.Module], None] | None
    ) -> torch.device:
        parameters = dict(self.module.named_parameters())
        if sharded := [name for name, parameter in parameters.items() if is_dtensor(parameter)]:
            raise SessionError(
                f"{sharded[0]} is sharded, which Pipeline does not support: give Session the stage "
                "of your own torch.distributed.pipelining schedule"
            )
        if any(parameter.is_meta for parameter in parameters.values()):
            if init_fn is None:
                raise SessionError("the model is on the meta device: pass Pipeline(init_fn=...)")
            target = torch.device(device or "cpu")
            self.module.to_empty(device=target)
            for name in dict(self.module.named_parameters(remove_duplicate=False)):
                owner, _, leaf = name.rpartition(".")  # to_empty() unties parameters
                tied = self.module.get_parameter(self.partition.first_name[name])
                setattr(self.module.get_submodule(owner), leaf, tied)
            # Ranks that are seeded alike would otherwise begin with identical stages.
            seed = int(torch.randint(2**62, ()))
            for unit in self.partition.units_of(self.stage):
                with torch.no_grad(), fork_rng(target):
                    torch.manual_seed(seed + self.partition.units.index(unit))
                    self.module.get_submodule(unit).apply(init_fn)
        elif device is not None:
            self.module.to(device)
        return next((p.device for p in self.parameters()), torch.device(device or "cpu"))

    def _connect(self) -> None:
        """Create the process groups, in one order on all ranks, and equalise shared parameters."""

        @functools.cache
        def group_of(ranks: tuple[int, ...]) -> dist.ProcessGroup | None:
            return dist.new_group(ranks) if 1 < len(ranks) < self._world_size else None

        world, stages = tuple(range(self._world_size)), self.stages
        self.group = [group_of(world[at : at + stages]) for at in world[::stages]][self.replica]
        names: dict[frozenset[int], list[str]] = {}
        for name, holders in self.partition.stages_of.items():
            names.setdefault(frozenset(holders), []).append(name)
        self.shared: list[SharedParameters] = []
        for of_stages, members in names.items():
            ranks = tuple(rank for rank in world if rank % stages in of_stages)
            group = group_of(ranks)
            if self._rank in ranks and len(ranks) > 1:
                parameters = [self.module.get_parameter(name) for name in members]
                self.shared.append(SharedParameters(ranks, group, parameters))
        for shared in self.shared:
            shared.broadcast()

    def _route(self, order: list[int], schedule: str, microbatches: int) -> Route:
        partition = self.partition
        first = partition.first if order[0] == self.stage else []
        last = partition.last if order[-1] == self.stage else []
        units = first, partition.blocks[self.stage], last
        module = StageModule(*([self.module.get_submodule(u) for u in part] for part in units))
        return Route(module, order, self.group, schedule, microbatches, self._scaled_loss)

    def _scaled_loss(self, output: Any, targets: Tensor) -> Tensor:
        return self._loss_fn(output, targets) / (self.microbatches * self.replicas)

    def _batch(
        self, inputs: Tensor, targets: Tensor, kwargs: Mapping[str, Any]
    ) -> tuple[Tensor, Tensor, dict[str, Any]]:
        tensors = {key: value for key, value in kwargs.items() if isinstance(value, Tensor)}
        for name, value in {"inputs": inputs, "targets": targets, **tensors}.items():
            if not isinstance(value, Tensor) or not value.dim() or len(value) != len(inputs):
                raise SessionError(
                    f"the pipeline's {name} must be a tensor with one row for each sample, on "
                    "every stage"
                )
        if not len(inputs) or len(inputs) % self.microbatches:
            raise SessionError(
                f"a batch of {len(inputs)} can't be split into {self.microbatches} equal "
                "micro-batches: change the batch size, or give the DataLoader drop_last=True"
            )
        moved = {key: self._moved(value) for key, value in tensors.items()}
        return self._moved(inputs), self._moved(targets), {**kwargs, **moved}

    def _moved(self, tensor: Tensor) -> Tensor:
        if not tensor.is_cpu or self.device.type != "cuda" or tensor.requires_grad:
            return tensor.to(self.device)
        # Through a pinned copy: nothing waits for the GPU, and the script may reuse its tensor.
        staged = torch.empty_like(tensor, pin_memory=True).copy_(tensor)
        return staged.to(self.device, non_blocking=True)

    def _total(self, losses: Sequence[Tensor], targets: Tensor) -> Tensor:
        """The loss of all replicas; NaN if the stages' batches differ, which is also raised."""
        own = checksum(targets)
        loss = sum((one.detach().double().sum() for one in losses), torch.zeros_like(own))
        rows = self._gather(torch.stack([loss, own]))
        total = rows[:, 0].sum().to(torch.get_default_dtype())
        return total.masked_fill(self.batch_check.add(rows[:, 1]), math.nan)

    def _gather(self, own: Tensor) -> Tensor:
        """Every rank's tensor, stacked."""
        if self._world_size == 1:
            return own[None]
        rows = own.new_empty((self._world_size, *own.shape))
        dist.all_gather(list(rows), own)
        return rows


def _names(value: Any) -> list[str]:
    return list(value) if isinstance(value, list | tuple) else [value]


def _check_schedule(schedule: str, microbatches: int, stages: int, swap: bool) -> None:
    if schedule not in SCHEDULES:
        raise SessionError(f"Pipeline(schedule={schedule!r}): choose one of {list(SCHEDULES)}")
    routes = 1 + swap
    least = routes * (stages if schedule == "1f1b" else 1)
    if not isinstance(microbatches, int) or microbatches < least or microbatches % routes:
        swapped = ", and an even number, because half of them run swapped" if swap else ""
        raise SessionError(
            f"Pipeline(microbatches={microbatches!r}): {schedule} on {stages} stages needs at "
            f"least {least}{swapped}"
        )
