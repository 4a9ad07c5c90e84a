"""A Pipeline's part in a Session: its saved state, and a rank's side of CheckFree.

The planner names the lost stages (recovery/protocol/checkfree.py).  Every rank first restores what
is left of its state.  The neighbours then send their weights and gradient norms to the lost stage.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack
from typing import Any

import torch
import torch.distributed as dist
from torch.optim import Optimizer

from ftrain.checkpoint.boxes import Placement
from ftrain.checkpoint.tensors import StateTensor
from ftrain.comms.environment import RankEnvironment
from ftrain.comms.errors import SessionError
from ftrain.comms.protocol.messages import StageRebuild
from ftrain.recovery.protocol.checkfree import stage_marker
from ftrain.runtime.extensions.pipeline.averaging import average_into, neighbour_weights
from ftrain.runtime.extensions.pipeline.module import Pipeline
from ftrain.runtime.extensions.pipeline.repartition import Tree, repartition
from ftrain.runtime.extensions.pipeline.skipping import skip
from ftrain.runtime.state.optimizers.optimizer_state import is_zero, kept_by
from ftrain.runtime.state.optimizers.overrides import inner_optimizers
from ftrain.runtime.state.seeding.batch_groups import BatchGroup
from ftrain.runtime.state.stages import STAGE
from ftrain.runtime.state.tensors.sharding import is_dtensor, key_of, local_part
from ftrain.runtime.state.training_state import TrainingState


class StageState:
    """Holds what is saved of this rank's stage besides its modules, and rebuilds a lost stage.

    The Session registers it under the name ``STAGE``, so each snapshot has its :meth:`state_dict`.
    ``observer.py`` calls :meth:`prepare`, :meth:`rebuild` and the optimizer hooks, in the training
    thread.

    Attributes:
        name: the Pipeline's name among the Session's models.
        index: the number of this rank's stage.
        lr_scales: the factor for the learning rate of each rebuilt block, by the block's path.
        first_weight: the first source's weight in this stage's newest rebuild, for the report of
            the incident.  A second source had the rest.
    """

    def __init__(self, name: str, pipeline: Pipeline) -> None:
        self.name = name
        self.pipeline = pipeline
        self.index = pipeline.stage
        self.lr_scales: dict[str, float] = {}
        self.first_weight = 0.0
        # Each optimizer's state before the restore, which rebuilt blocks start from again.
        self._initial_state: dict[Optimizer, dict[torch.Tensor, Any]] = {}
        # What restores the parameter groups, for each running ``step()`` of an optimizer.  There
        # can be several, because the hooks run again when a subclass calls ``super().step()``.
        self._undo: dict[Optimizer, list[ExitStack]] = {}

    @staticmethod
    def of(state: TrainingState) -> StageState | None:
        """The stage's state, if the Session's model is a Pipeline."""
        return state.objects.get(STAGE)

    @property
    def layout(self) -> list[int]:
        """The pipeline's shape, which a restore compares with the saved one.

        It is ``[stages, replicas, swap]``, followed by a 1 if each stage's ranks are consecutive.
        """
        ranks = self.pipeline.ranks
        swap = self.pipeline.partition.swap
        return [ranks.stages, ranks.replicas, int(swap), *[1] * ranks.consecutive]

    @property
    def data_place(self) -> tuple[int, int]:
        """This rank's replica and the number of replicas.  A replica's stages share their data."""
        return self.pipeline.replica, self.pipeline.replicas

    @property
    def batch_group(self) -> BatchGroup:
        """The ranks that work on the same batches as this one: the stages of its replica."""
        ranks = self.pipeline.ranks
        return BatchGroup(ranks.replica, ranks.stages, ranks.replicas if ranks.consecutive else 1)

    @property
    def share(self) -> str:
        """The share key of this stage's blocks and their optimizer state.  It names its ranks."""
        return key_of(self.pipeline.ranks.of_stage[self.pipeline.stage])

    def rank_of(self, stage: int) -> int:
        """The rank that runs a stage in this replica."""
        return self.pipeline.ranks.of_stage[stage][self.pipeline.replica]

    def state_dict(self) -> dict[str, Any]:
        """The state at this boundary."""
        return {
            "layout": self.layout,
            "gradient_norm": self.pipeline.gradient_norm,
            "lr_scales": self.lr_scales,
            "first_weight": self.first_weight,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from a saved state."""
        self.pipeline.gradient_norm = float(state["gradient_norm"])
        self.lr_scales = dict(state["lr_scales"])
        self.first_weight = state["first_weight"]

    def repartition(
        self, state: TrainingState, saved: Sequence[Tree], tensors: Collection[str]
    ) -> Tree:
        """This rank's non-sharded state, made from a run that was saved with other stages."""
        return repartition(state, self, saved, tensors)

    # ---- CheckFree

    def prepare(self, state: TrainingState, local_ranks: int, warn: Callable[[str], None]) -> None:
        """Check the script's set-up, and prepare for a rebuild.  Called before the restore.

        ``local_ranks`` is the number of ranks on this node.  Raises SessionError for an optimizer
        that was created before ``fully_shard``, and for state that CheckFree could not rebuild.
        """
        pipeline = self.pipeline
        if not pipeline.recovery.checkfree and not pipeline.sharded:
            return
        optimizers = dict(state.optimizers)
        for name, optimizer in state.optimizers.items():
            optimizers |= inner_optimizers(name, optimizer)
        trained = {p for o in optimizers.values() for g in o.param_groups for p in g["params"]}
        shards = {p for p in pipeline.parameters() if is_dtensor(p) and p.requires_grad}
        if shards and shards.isdisjoint(trained) and trained - set(pipeline.parameters()):
            raise SessionError(
                "the optimizer holds none of the pipeline's sharded parameters: create it after "
                "fully_shard, which replaces them"
            )
        if not pipeline.recovery.checkfree:
            return

        for name, parameter in pipeline.block_parameters().items():
            if not parameter.requires_grad or parameter not in trained:
                raise SessionError(
                    f"CheckFree can't rebuild {name}: it is frozen or in no optimizer, so training "
                    "would never correct the approximation. Use parity"
                )
        # A tensor with an owner is held by some ranks only, so it may be lost with a stage.
        own_prefixes = (
            f"{self.name}/",
            *(f"{name}/{self.name}/" for name in optimizers),
            f"{STAGE}/",
        )
        foreign = [name for name, optimizer in optimizers.items() if is_zero(optimizer)] + [
            tensor.name
            for tensor in state.layout().tensors
            if tensor.place.owner and not tensor.name.startswith(own_prefixes)
        ]
        if foreign:
            raise SessionError(
                f"CheckFree can't rebuild {foreign[0]}, which is neither part of the Pipeline nor "
                "replicated on all ranks: leave it out, or use parity"
            )

        ranks = pipeline.ranks
        node_has_two_stages = ranks.replicas % local_ranks if ranks.consecutive else local_ranks > 1
        # A stage with unsharded replicas can be restored from one of those instead.
        if node_has_two_stages and (pipeline.replicas == 1 or pipeline.sharded):
            advice = "one stage per node" if ranks.consecutive else "one rank per node"
            warn(
                "adjacent stages run on one node, and CheckFree can't rebuild them if that node is "
                f"lost: launch {advice}, or use parity"
            )

        # No shard's key names all ranks of a stage, so a marker tensor tells them to the planner.
        if pipeline.sharded and pipeline.replicas > 1:
            key = stage_marker(ranks.of_stage[pipeline.stage])
            place = Placement.whole((1,), self.share)
            marker = StateTensor(f"{STAGE}/marker", torch.zeros(1, device="cpu"), key, place)
            state.attach(STAGE, [marker], str(self.layout))
        # Some optimizers, such as Adagrad, create their state in the constructor.
        self._initial_state = {o: dict(kept_by(o)) for o in optimizers.values()}

    def rebuild(self, rebuilds: Sequence[StageRebuild]) -> None:
        """Rebuild the lost stages.  Every rank calls this after the restore, with the plan's list.

        Within each replica, a lost stage's sources send their gradient norm and then their blocks'
        parameters, one at a time.  Other stages do nothing.  The sends block, but all ranks go
        through the list in the same order, so they can't deadlock.
        """
        pipeline = self.pipeline
        for rebuild in rebuilds:
            if pipeline.stage == rebuild.stage:
                self._rebuild_from(rebuild.sources)
            elif pipeline.stage in rebuild.sources:
                for tensor in (self._norm_tensor(), *self._parameters_to_average()):
                    data = local_part(tensor).contiguous()
                    dist.send(data, group=pipeline.group, group_dst=rebuild.stage)
        self._initial_state = {}

    def _parameters_to_average(self) -> list[torch.Tensor]:
        """The blocks' parameters; none with ``initial``, which keeps the script's weights."""
        parameters = self.pipeline.block_parameters().values()
        return [] if self.pipeline.recovery.rebuild == "initial" else list(parameters)

    def _norm_tensor(self) -> torch.Tensor:
        """This stage's newest gradient norm, as a tensor that can be sent."""
        norm = float(self.pipeline.gradient_norm)
        return torch.tensor([norm], dtype=torch.float64, device=self.pipeline.device)

    def _rebuild_from(self, sources: Sequence[int]) -> None:
        """Rebuild this rank's stage from what the stages ``sources`` send."""
        pipeline = self.pipeline
        config = pipeline.recovery
        blocks = pipeline.partition.blocks[pipeline.stage]

        def receive_from_each(like: torch.Tensor) -> list[torch.Tensor]:
            received = [like.new_empty(like.shape) for _ in sources]
            for source, tensor in zip(sources, received, strict=True):
                dist.recv(tensor, group=pipeline.group, group_src=source)
            return received

        # 1. Average the sources' parameters, weighted by their gradient norms.
        norms = list(map(float, receive_from_each(self._norm_tensor())))
        weights = neighbour_weights(norms, config.norm_power)
        for parameter in self._parameters_to_average():
            shard = local_part(parameter)
            average_into(shard, receive_from_each(shard), weights)
        if config.rebuild == "skip":
            for path in blocks:
                skip(pipeline.module.get_submodule(path))

        # 2. Reset the blocks' optimizer state, which the restore has allocated but not filled.
        for parameter in pipeline.block_parameters().values():
            for optimizer, initial_state in self._initial_state.items():
                kept_by(optimizer).pop(parameter, None)
                if parameter in initial_state:
                    kept_by(optimizer)[parameter] = initial_state[parameter]

        # 3. Make the stage's replicas equal.  On different hardware they may round differently.
        for shared in pipeline.shared:
            if key_of(shared.ranks) == self.share:
                shared.broadcast()

        # 4. The saved gradient norm was that of the lost weights, and 0 means unknown.
        self.first_weight = weights[0]
        pipeline.gradient_norm = 0.0
        self.lr_scales = dict.fromkeys(blocks, config.lr_scale)

    # ---- the learning rate of rebuilt blocks

    def before_optimizer(self, optimizer: Optimizer, *_: Any) -> None:
        """Give rebuilt blocks their higher learning rate.  Called before each ``step()``.

        Each parameter group is split by factor, until :meth:`after_optimizer`.  A scheduler would
        overwrite a lasting change.  The whole group can't be scaled either, because an embedding
        in it has to get the same update as its copy on another stage.
        """
        running_steps = self._undo.setdefault(optimizer, [])
        undo = ExitStack()
        running_steps.append(undo)
        if not self.lr_scales or len(running_steps) > 1:
            return
        block = self.pipeline.module.get_submodule
        scales = {p: s for path, s in self.lr_scales.items() for p in block(path).parameters()}
        for group in list(optimizer.param_groups):
            if group.get("lr") is None:
                continue
            by_scale: dict[float, list[torch.Tensor]] = {}
            for parameter in group["params"]:
                by_scale.setdefault(scales.get(parameter, 1.0), []).append(parameter)
            parts = [{"params": ps, "lr": group["lr"] * scale} for scale, ps in by_scale.items()]
            # The first part stays in the script's group, and the others get temporary groups.
            for part in parts[1:]:
                optimizer.param_groups.append(group | part)
                undo.callback(optimizer.param_groups.pop)
            if parts:
                undo.callback(group.update, params=group["params"], lr=group["lr"])
                group.update(parts[0])

    def after_optimizer(self, optimizer: Optimizer, *_: Any) -> None:
        """Restore the script's parameter groups.  Called after each ``step()``."""
        self._undo[optimizer].pop().close()


def find_stage(
    models: Mapping[str, torch.nn.Module], environment: RankEnvironment, scaler: Any
) -> StageState | None:
    """Return the state of the Pipeline among a new Session's models; None if there is none.

    Raises SessionError for a combination that a Pipeline does not support.
    """
    stages = [StageState(name, m) for name, m in models.items() if isinstance(m, Pipeline)]
    config = environment.context.config if environment.context is not None else None
    if not stages and config is not None and config.recovery.checkfree:
        raise SessionError(
            "CheckFree needs to know the stages: pass Session(model=ftrain.Pipeline(...)), or "
            "leave out the recovery setting"
        )
    if len(stages) > 1:
        raise SessionError(
            f"{stages[0].name} and {stages[1].name} are Pipelines: register only one"
        )
    if stages and scaler is not None and scaler.is_enabled():
        raise SessionError("a GradScaler would skip steps on some stages only: train in bfloat16")
    if stages and config is not None and config.fleet.numbers:
        raise SessionError(
            "a Pipeline can't train in replica groups: for data parallelism, pass "
            "Pipeline(stages=N) and launch a multiple of N ranks"
        )
    if stages:
        stages[0].pipeline.fix_sharding()
    return stages[0] if stages else None
