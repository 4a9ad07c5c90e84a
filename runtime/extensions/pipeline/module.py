"""The public API for pipeline parallelism: :class:`Pipeline`.

Each rank builds its own stage from the whole model.  In ``Pipeline.step``:

1. The batch is checked and moved to the device.  The first one also goes through a comparison with
   the model's own ``forward`` (``forward_check.py``).
2. A ``Route`` runs the micro-batches forward and backward.  Under CheckFree+ there are two routes,
   with half of the batch each.
3. Ranks that hold the same parameter sum its gradients (``shared.py``).
4. One all-gather shares the loss, the batch's checksum and, for CheckFree, the gradient norms.
"""

from __future__ import annotations

import functools
import math
import os
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from ftrain.checkpoint.device import fork_rng
from ftrain.comms.environment import rank_environment
from ftrain.comms.errors import SessionError
from ftrain.configs.schema import RecoveryConfig
from ftrain.runtime.extensions.pipeline import causal_lm, fsdp
from ftrain.runtime.extensions.pipeline.averaging import gradient_norm_on, swapped_order
from ftrain.runtime.extensions.pipeline.batch_check import BatchCheck, checksum
from ftrain.runtime.extensions.pipeline.forward_check import ForwardCheck
from ftrain.runtime.extensions.pipeline.outline import Outline
from ftrain.runtime.extensions.pipeline.partition import Partition, within
from ftrain.runtime.extensions.pipeline.ranks import Ranks
from ftrain.runtime.extensions.pipeline.route import (
    SCHEDULES,
    LossFunction,
    Route,
    StageModule,
    split,
)
from ftrain.runtime.extensions.pipeline.shared import SharedParameters, summing_gradients
from ftrain.runtime.extensions.pipeline.weights import Weights, materialize
from ftrain.runtime.state.tensors.sharding import (
    ModelPart,
    dtensor_holding,
    is_dtensor,
    local_part,
    ranks_of,
)

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh

Batch = tuple[Tensor, Tensor, dict[str, Any]]  # inputs, targets and keyword arguments


class Pipeline(ModelPart):
    """This rank's stage of a Hugging Face causal language model, or of any model that applies
    ``first``, its ``blocks`` and ``last`` in order.

    ::

        pipeline = ftrain.Pipeline(model, first="embed", blocks="layers", last="head", loss_fn=f)
        optimizer = torch.optim.AdamW(pipeline.parameters())
        session = ftrain.Session(model=pipeline, optimizer=optimizer, data=loader)
        for step, (inputs, targets) in session.steps():
            session.log(loss=pipeline.step(inputs, targets))
            optimizer.step()
            optimizer.zero_grad()

    Rank ``r`` runs stage ``r % stages``, and with ``shard`` stage ``r // replicas``.  The
    constructor, :meth:`step`, :meth:`evaluate` and :meth:`clip_grad_norm_` are collectives.

    Args:
        model: the whole model.  Only this stage's part is kept.
        first, last: names of the modules before and after the blocks.
        blocks: name of the container of the blocks; each maps a tensor, or a tuple of tensors, to
            the next one's input.  Leave it out for a Hugging Face causal language model.
        loss_fn: ``loss_fn(output, targets)``, the mean loss of a micro-batch.  Default for a
            Hugging Face model: its own loss.
        stages: default: one for each rank.  With fewer, stages have data-parallel replicas.
        microbatches: parts of each batch; default: twice the number of stages.
        schedule: "1f1b" or "gpipe".
        swap: run the second half of each batch with the first two and the last two stages
            swapped.  ``recovery=checkfree_plus`` switches it on.
        device: where the stage is moved; default: where it is.
        init_fn: for a model on the meta device: initialises a module's parameters and buffers.
            Default for a Hugging Face model: its own initialisation.
        weights: a folder or Hugging Face Hub repository with safetensors files, from which each
            stage loads its own tensors.
        shard: shard each stage over its replicas with FSDP2.  A dict holds arguments for
            ``fully_shard``, such as ``mp_policy``.
        check: compare the pipeline with the model's ``forward`` on the first batch.

    Raises:
        SessionError: the model can't be split this way, or CheckFree could not rebuild it.
    """

    def __init__(
        self,
        model: nn.Module,
        *,
        blocks: str | None = None,
        loss_fn: LossFunction | None = None,
        first: str | Sequence[str] = (),
        last: str | Sequence[str] = (),
        stages: int | None = None,
        microbatches: int | None = None,
        schedule: str = "1f1b",
        swap: bool = False,
        device: torch.device | str | None = None,
        init_fn: Callable[[nn.Module], None] | None = None,
        weights: str | os.PathLike[str] | None = None,
        shard: bool | Mapping[str, Any] = False,
        check: bool = True,
    ) -> None:
        super().__init__()
        environment = rank_environment()
        fsdp_options = _fsdp_options(shard)
        if (environment.world_size > 1 or fsdp_options is not None) and not dist.is_initialized():
            raise SessionError("call torch.distributed.init_process_group() before Pipeline()")
        context = environment.context
        self.recovery = context.config.recovery if context is not None else RecoveryConfig()
        self.ranks = Ranks(stages, consecutive=fsdp_options is not None)
        self.stages = self.ranks.stages
        self.stage = self.ranks.stage
        self.group = self.ranks.pipeline
        self.replicas = self.ranks.replicas
        self.replica = self.ranks.replica
        self.microbatches = 2 * self.stages if microbatches is None else microbatches
        swap = swap or self.recovery.plus
        self._causal_lm = blocks is None
        self._loss_fn = loss_fn  # None: a Hugging Face model's own loss
        self._is_check_due = check

        # Divide the model into stages, and keep only this rank's.
        first = _names(first)
        last = _names(last)
        if blocks is None:
            default_first, blocks, default_last = causal_lm.parts_of(model)
            first = first or default_first
            last = last or default_last
            init_fn = init_fn or causal_lm.initializer(model)
        elif loss_fn is None:
            raise SessionError("Pipeline(blocks=...) needs a loss_fn")
        self.partition = Partition(model, first, blocks, last, self.stages, swap)
        if not self._causal_lm:
            self.partition.warn_of_unused(model)
        _check_schedule(schedule, self.microbatches, self.stages, swap)
        if self.recovery.checkfree:
            self.partition.require_rebuildable(model)
        self.module = self.partition.extract(model, self.stage)
        self.device = _target_device(model, self.module, device)
        self._outline = self._make_outline(model) if self._causal_lm or check else None
        files = None if weights is None else Weights(weights, model, self.partition)
        self._place(init_fn, files, fsdp_options, move=device is not None)

        self.gradient_norm: float | Tensor = 0.0
        """The blocks' gradient norm in the newest step(), for CheckFree only; a tensor on a GPU."""
        self.batch_check = BatchCheck(self.stages)
        self._label_count = torch.ones(())  # the labels of the current batch, in all replicas
        # The modules that FSDP2 manages; None while the script may still call ``fully_shard``.
        self._fsdp_units: list[Any] | None = None
        # For each sharded parameter: the ranks that hold the same shard, and those that hold any.
        self._shards: dict[Tensor, tuple[tuple[int, ...], tuple[int, ...]]] = {}
        self._prepare_steps(schedule, swap=swap, is_sharded=fsdp_options is not None)

    def step(self, inputs: Tensor, targets: Tensor, **kwargs: Any) -> Tensor:
        """Run forward and backward, and add to the gradients.  Returns the mean loss on every rank.

        All stages of a replica pass the same batch.  ``kwargs`` go to every block; tensors among
        them are split like the batch.  A Hugging Face model takes ``input_ids``, ``labels`` and
        the other arguments of its ``forward``, such as ``attention_mask``.
        """
        batch = self._prepare_batch(inputs, targets, kwargs)
        parts = split(*batch, len(self._routes))
        losses: list[Tensor] = []
        with summing_gradients(self.shared):
            for route, part in zip(self._routes, parts, strict=True):
                losses += route.run(*part, backward=True)
        self._reshard()
        return self._gather_loss(losses, batch[1], measure=self.recovery.checkfree)

    @torch.no_grad()
    def evaluate(self, inputs: Tensor, targets: Tensor, **kwargs: Any) -> Tensor:
        """The mean loss in evaluation mode, with the stages in their usual order."""
        batch = self._prepare_batch(inputs, targets, kwargs)
        modes = {module: module.training for module in self.modules()}
        self.eval()
        try:
            losses = self._evaluation.run(*batch, backward=False)
        finally:
            for module, training in modes.items():
                module.training = training
            self._reshard()
        loss = self._gather_loss(losses, batch[1], measure=False)
        self.batch_check.verify(wait=True)
        return loss

    def clip_grad_norm_(self, max_norm: float) -> Tensor:
        """Clip by the L2 norm of the whole model's gradient, and return that norm."""
        self.fix_sharding()
        norms = self.ranks.gather(gradient_norm_on(self._counted_here(), self.device))
        norm = norms.square().sum().sqrt().to(torch.get_default_dtype())
        unsharded = [parameter for parameter in self.parameters() if parameter not in self._shards]
        nn.utils.clip_grads_with_norm_(unsharded, max_norm, norm)
        if shards := [local_part(p.grad) for p in self._shards if p.grad is not None]:
            factor = (max_norm / (norm + 1e-6)).clamp(max=1.0)  # the same formula as torch's
            for shard in shards:
                shard.mul_(factor)
        return norm

    def forward(self, *args: Any, **kwargs: Any) -> Tensor:
        """A stage can't be called by itself."""
        raise SessionError("call pipeline.step(inputs, targets) or pipeline.evaluate(...)")

    def block_parameters(self) -> dict[str, nn.Parameter]:
        """The parameters of this stage's blocks, in the order in which stages correspond."""
        return self.partition.block_parameters(self.module, self.stage)

    @functools.cached_property
    def mesh(self) -> DeviceMesh:
        """This stage's replicas, for ``fully_shard``.  The first use is a collective."""
        from torch.distributed.device_mesh import DeviceMesh

        ranks = self.ranks
        group = ranks.peers or dist.group.WORLD
        if self.replicas == 1:
            # The mesh is this rank alone.  Every rank has to create every rank's group.
            groups: list[Any] = [dist.new_group([rank]) for rank in range(ranks.count)]
            group = groups[ranks.own]
        assert group is not None
        return DeviceMesh.from_group(group, self.device.type)

    @property
    def sharded(self) -> bool:
        """Whether FSDP2 shards some of this stage's parameters."""
        return bool(self._shards)

    def fix_sharding(self) -> None:
        """Record what ``fully_shard`` was applied to, or check that this has not changed.

        The Session's constructor and every step call this, and the first call is a collective.
        Raises SessionError for sharding that is unsupported, or that came after the first call.
        """
        units = fsdp.units_in(self)
        if self._fsdp_units is None:
            self._adopt_sharding(units)
            self._fsdp_units = units
        self._reshard()
        if units != self._fsdp_units or sum(map(is_dtensor, self.parameters())) != len(
            self._shards
        ):
            raise SessionError(
                "the pipeline was sharded after its Session or its first step: call fully_shard "
                "right after Pipeline(), before creating the optimizer"
            )

    def holders(self) -> Iterator[tuple[nn.Parameter, Sequence[int]]]:
        """Yield each parameter, with the ranks that hold it or the same shard of it."""
        ranks = {p: shared.ranks for shared in self.shared for p in shared.parameters}
        for p in self.parameters():
            yield p, self._shards[p][0] if p in self._shards else ranks.get(p, (self.ranks.own,))

    def owners(self, parameter: Tensor) -> Sequence[int]:
        """The ranks that hold any shard of a sharded parameter."""
        return self._shards[parameter][1]

    def whole_model(self) -> nn.Module:
        """Return what an export describes: a Hugging Face model's outline, or else this stage."""
        return self._outline.model if self._causal_lm and self._outline is not None else self

    def held_elsewhere(self, name: str) -> bool:
        """Whether the tensor or module of this name is part of other stages only."""
        units = self.partition.units
        return within(name, units) and not within(name, self.partition.units_of(self.stage))

    # ---- set-up

    def _prepare_steps(self, schedule: str, *, swap: bool, is_sharded: bool) -> None:
        """Create the routes, and make the parameters equal that several ranks hold."""
        orders = [list(range(self.stages))]
        if swap:
            orders.append(swapped_order(self.stages))
        route_microbatches = self.microbatches // len(orders)
        self._routes = [self._route(order, schedule, route_microbatches) for order in orders]
        self._evaluation = self._route(orders[0], "gpipe", self.microbatches)
        self._own_modules = self._by_path(self.partition.units_of(self.stage))

        if is_sharded:
            self.fix_sharding()
        else:
            self._find_shared(())
        for shared in self.shared:
            shared.broadcast()

    def _make_outline(self, model: nn.Module) -> Outline:
        """Copy the whole model without its weights, and leave the RNG state as it was."""
        init_fn = causal_lm.initializer(model) if self._causal_lm else None
        with torch.no_grad(), fork_rng(self.device):
            outline = Outline(model, self.partition.units, self.device, init_fn)
        if self._causal_lm and outline.obstacle:
            raise SessionError(f"{outline.obstacle}: pass the plain model, and compile its blocks")
        return outline

    def _place(
        self,
        init_fn: Callable[[nn.Module], None] | None,
        files: Weights | None,
        shard: Mapping[str, Any] | None,
        *,
        move: bool,
    ) -> None:
        """Initialise, load and shard one module at a time, since the stage may not fit whole."""
        partition = self.partition
        meta = any(p.is_meta for p in self.parameters())
        # Each module gets a seed of its own.  Ranks that the script has seeded alike would
        # otherwise begin with identical stages.
        seed = int(torch.randint(2**62, (), device="cpu")) if meta else 0
        made: dict[Tensor, Tensor] = {}
        for unit in partition.units_of(self.stage):
            module = self.module.get_submodule(unit)
            saved = module.state_dict().keys() if meta and files else ()
            # The files lack non-persistent buffers, such as a rotary embedding's frequencies.
            has_unsaved_buffers = any(
                buffer.is_meta and name not in saved for name, buffer in module.named_buffers()
            )
            initialize = meta and (files is None or has_unsaved_buffers)
            if initialize and init_fn is None:
                raise SessionError("the model is on the meta device: pass Pipeline(init_fn=...)")
            materialize(module, self.device, made)
            if move or meta or shard is not None:
                module.to(self.device)
            if initialize and init_fn is not None:
                with torch.no_grad(), fork_rng(self.device):
                    torch.manual_seed(seed + partition.units.index(unit))
                    module.apply(init_fn)
            if files is not None:
                files.load(module, unit)
            if shard is not None and self.replicas > 1:
                # The replicas' shards must be cut from the same values.
                replicas = tuple(self.ranks.of_stage[self.stage])
                SharedParameters(replicas, self.ranks.peers, list(module.parameters())).broadcast()
            if shard is not None and unit in partition.blocks[self.stage]:
                # Sharding frees the block's whole parameters, unless ``made`` refers to them.
                whole = set(module.parameters())
                made = {old: new for old, new in made.items() if new not in whole}
                self._fully_shard(module, shard)
        # This covers the names that tied parameters have on other stages.
        materialize(self.module, self.device, made)
        if shard is not None:
            self._fully_shard(self.module, shard)

    def _fully_shard(self, module: nn.Module, options: Mapping[str, Any]) -> None:
        from torch.distributed.fsdp import fully_shard  # slow to import

        fully_shard(module, **{"mesh": self.mesh, **options})

    def _adopt_sharding(self, units: Sequence[Any]) -> None:
        """Check the sharding on all ranks, and record which ranks hold each shard.  A collective.

        The ranks exchange their problems, so that all of them raise the same SessionError.
        """
        ranks = self.ranks
        partition = self.partition
        stage_ranks = ranks.of_stage[self.stage]
        for unit in units:
            unit.reshard()
        problem = next(fsdp.problems(self.module, partition, stage_ranks, self.device), "")
        if self in units:
            problem = f"fully_shard was applied to the Pipeline itself: {fsdp.ADVICE}"
        layouts = fsdp.layouts(self.module, stage_ranks)
        reports = ranks.gather_values([problem, layouts], self.device)
        problem = next((text for text, _ in reports if text), "") or fsdp.difference(
            [[reports[rank][1] for rank in of_stage] for of_stage in ranks.of_stage],
            partition,
            checkfree=self.recovery.checkfree,
        )
        if problem:
            raise SessionError(problem)

        sharded = {name for _, of_rank in reports for name in of_rank}
        if not sharded:
            return
        fsdp.sum_gradients(units)
        self._find_shared(sharded)
        for name, parameter in self.module.named_parameters():
            if is_dtensor(parameter):
                stages = partition.stages_of.get(name, [self.stage])
                # Under HSDP, several replicas hold the same shard.
                same_shard = ranks_of(dtensor_holding(parameter, ranks.count).key)
                replicas = list(map(stage_ranks.index, same_shard))
                self._shards[parameter] = ranks.at(stages, replicas), ranks.at(stages)
        if self.replicas > 1 and self.stages > 1:
            groups: list[Any] = [
                dist.new_group(list(of_stage), backend="gloo") for of_stage in ranks.of_stage
            ]
            for route in (*self._routes, self._evaluation):
                route.sharing = groups[self.stage]

    def _find_shared(self, sharded: Collection[str]) -> None:
        """Set :attr:`shared`: this rank's parameters, grouped by the ranks that sum the gradients.

        FSDP2 itself sums a parameter in ``sharded`` over the replicas.  So that one is summed here
        only over the stages that hold it, within each replica.  This is a collective.
        """
        names: dict[tuple[int, ...], list[str]] = {}
        for name, stages in self.partition.stages_of.items():
            # An empty list stands for all replicas.
            replica_sets = [[r] for r in range(self.replicas)] if name in sharded else [[]]
            for replicas in replica_sets:
                names.setdefault(self.ranks.at(stages, replicas), []).append(name)
        self.shared: list[SharedParameters] = []
        for ranks, members in names.items():
            group = self.ranks.group(ranks)
            if self.ranks.own in ranks and len(ranks) > 1:
                parameters = [self.module.get_parameter(name) for name in members]
                self.shared.append(SharedParameters(ranks, group, parameters))

    def _route(self, order: list[int], schedule: str, microbatches: int) -> Route:
        """Create the route on which the stages run in ``order``."""
        partition = self.partition
        first = order[0] == self.stage
        last = order[-1] == self.stage
        blocks = partition.blocks[self.stage]
        units = (partition.first if first else []), blocks, (partition.last if last else [])
        compute: Callable[..., Any]
        if self._causal_lm and self._outline is not None:
            modules = self._by_path([unit for part in units for unit in part])
            compute = causal_lm.CausalLMStage(
                self._outline, partition, blocks, modules, first=first, last=last
            )
        else:
            compute = StageModule(*([self.module.get_submodule(u) for u in part] for part in units))
        return Route(
            compute, self.module, order, self.group, schedule, microbatches, self._scaled_loss
        )

    def _by_path(self, units: Sequence[str]) -> dict[str, nn.Module]:
        """The modules at these paths and their submodules, by path."""
        return {
            path: module
            for unit in units
            for path, module in self.module.get_submodule(unit).named_modules(None, unit, False)
        }

    # ---- a step

    def _prepare_batch(self, inputs: Tensor, targets: Tensor, kwargs: Mapping[str, Any]) -> Batch:
        """Check a batch and move it to the device, and count its labels for the model's loss."""
        self.fix_sharding()
        inputs, targets, options = self._checked_batch(inputs, targets, kwargs)
        if self._causal_lm:
            if taken := options.keys() & {"input_ids", "inputs_embeds", "labels"}:
                raise SessionError(f"leave out {min(taken)}: call pipeline.step(input_ids, labels)")
            options["input_ids"] = inputs
        if self._is_check_due:
            self._compare_with_forward((inputs, targets, options))
        if self._loss_fn is None:
            self._label_count = causal_lm.count_labels(targets)
            if self.replicas > 1:
                dist.all_reduce(self._label_count, group=self.ranks.peers)
        return inputs, targets, options

    def _compare_with_forward(self, batch: Batch) -> None:
        """Compare the pipeline with the model's ``forward``, on the batch's first micro-batch."""
        assert self._outline is not None
        if self._loss_fn is None:
            causal_lm.require_unshifted(*batch[:2])
        check = ForwardCheck(
            self._outline,
            self.partition,
            self.ranks,
            self.device,
            self._own_modules,
            self._evaluation.compute,
            causal_lm=self._causal_lm,
        )
        first = split(*batch, self.microbatches)[0]
        if self._loss_fn is None:
            self._label_count = causal_lm.count_labels(first[1])
        try:
            check.run(
                self.module,
                first,
                self._loss_fn or self._scaled_loss,
                own_loss=self._loss_fn is None,
            )
        finally:
            self._reshard()
        self._is_check_due = False
        if not self._causal_lm:  # only a Hugging Face model also trains through its outline
            self._outline = None

    def _scaled_loss(self, output: Any, targets: Tensor) -> Tensor:
        """A micro-batch's loss, scaled so that the sum over all of them is the batch's mean."""
        if self._loss_fn is not None:
            return self._loss_fn(output, targets) / (self.microbatches * self.replicas)
        return causal_lm.summed_loss(self.whole_model(), output, targets, self._label_count)

    def _reshard(self) -> None:
        """Free FSDP2's gathered parameters, which its modules may keep after a forward pass."""
        for unit in self._fsdp_units or ():
            unit.reshard()

    def _counted_here(self) -> list[nn.Parameter]:
        """The parameters and shards of which this rank is the first holder, so each counts once."""
        return [parameter for parameter, ranks in self.holders() if ranks[0] == self.ranks.own]

    def _checked_batch(self, inputs: Tensor, targets: Tensor, kwargs: Mapping[str, Any]) -> Batch:
        """Return the batch on the device.  Raises SessionError unless it splits evenly."""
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
        moved = {key: self._to_device(value) for key, value in tensors.items()}
        return self._to_device(inputs), self._to_device(targets), {**kwargs, **moved}

    def _to_device(self, tensor: Tensor) -> Tensor:
        if not tensor.is_cpu or self.device.type != "cuda" or tensor.requires_grad:
            return tensor.to(self.device)
        # Through a pinned copy: nothing waits for the GPU, and the script may reuse its tensor.
        staged = torch.empty_like(tensor, pin_memory=True).copy_(tensor)
        return staged.to(self.device, non_blocking=True)

    def _gather_loss(self, losses: Sequence[Tensor], targets: Tensor, *, measure: bool) -> Tensor:
        """Return the loss of all replicas on every rank, from one all-gather.

        If a replica's stages were given different batches, the loss is NaN, and ``BatchCheck``
        raises.  With ``measure``, the all-gather also sets :attr:`gradient_norm`.
        """
        batch_sum = checksum(targets)
        loss = sum((part.detach().double().sum() for part in losses), torch.zeros_like(batch_sum))
        values = [loss, batch_sum]
        if measure:
            blocks = set(self.block_parameters().values())
            counted = (parameter for parameter in self._counted_here() if parameter in blocks)
            values.append(gradient_norm_on(counted, self.device))

        # ``rows[replica, stage]`` is that rank's loss, checksum and gradient norm.
        rows = self.ranks.gather(torch.stack(values))
        if measure:
            norm = rows[:, self.stage, 2].norm()
            self.gradient_norm = norm if norm.is_cuda else float(norm)
        total = rows[..., 0].sum().to(torch.get_default_dtype())
        return total.masked_fill(self.batch_check.add(rows[..., 1]), math.nan)


def _target_device(
    model: nn.Module, stage: nn.Module, device: torch.device | str | None
) -> torch.device:
    """The device on which the stage runs.  Raises SessionError if the model is sharded already."""
    if sharded := [name for name, parameter in model.named_parameters() if is_dtensor(parameter)]:
        raise SessionError(
            f"{sharded[0]} is sharded already: create the Pipeline first, and {fsdp.ADVICE}"
        )
    if device is None:
        return next((p.device for p in stage.parameters() if not p.is_meta), torch.device("cpu"))
    return torch.empty(0, device=device).device  # with the current GPU's index


def _fsdp_options(shard: bool | Mapping[str, Any]) -> dict[str, Any] | None:
    """The arguments for ``fully_shard``; None if the Pipeline does not shard."""
    if isinstance(shard, Mapping):
        return dict(shard)
    return {} if shard else None


def _names(value: Any) -> list[str]:
    return list(value) if isinstance(value, list | tuple) else [value]


def _check_schedule(schedule: str, microbatches: int, stages: int, swap: bool) -> None:
    """Raise SessionError for an unknown schedule, or too few micro-batches for each route."""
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
