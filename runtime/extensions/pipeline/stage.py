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
    """What is saved of a stage besides its modules; ``name`` is the Pipeline's in the Session."""

    def __init__(self, name: str, pipeline: Pipeline) -> None:
        self.name, self.pipeline, self.index = name, pipeline, pipeline.stage
        self.lr_scales: dict[str, float] = {}  # of rebuilt blocks, by path
        self.first_weight = 0.0  # of the first source in this stage's newest rebuild
        self._fresh: dict[Optimizer, dict[torch.Tensor, Any]] = {}
        self._undo: dict[Optimizer, list[ExitStack]] = {}  # a subclass's step() nests the hooks

    @staticmethod
    def of(state: TrainingState) -> StageState | None:
        """The stage's state, if the Session's model is a Pipeline."""
        return state.objects.get(STAGE)

    @property
    def layout(self) -> list[int]:
        """Stages, replicas, and whether the embeddings have a second copy; then 1 if a stage's
        ranks are consecutive."""
        ranks, swap = self.pipeline.ranks, self.pipeline.partition.swap
        return [ranks.stages, ranks.replicas, int(swap), *[1] * ranks.consecutive]

    @property
    def data_place(self) -> tuple[int, int]:
        """This rank's replica, and their number.  The stages of a replica read the same data."""
        return self.pipeline.replica, self.pipeline.replicas

    @property
    def batch_group(self) -> BatchGroup:
        """The stages of this rank's replica."""
        ranks = self.pipeline.ranks
        return BatchGroup(ranks.replica, ranks.stages, ranks.replicas if ranks.consecutive else 1)

    @property
    def share(self) -> str:
        """The key of this stage's ranks, which hold its blocks and their optimizer state."""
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
        self.lr_scales, self.first_weight = dict(state["lr_scales"]), state["first_weight"]

    def repartition(
        self, state: TrainingState, saved: Sequence[Tree], tensors: Collection[str]
    ) -> Tree:
        """This rank's non-sharded state, made from a run that was saved with other stages."""
        return repartition(state, self, saved, tensors)

    # ---- CheckFree

    def prepare(self, state: TrainingState, local_ranks: int, warn: Callable[[str], None]) -> None:
        """Before the restore: refuse a stale optimizer, and state that CheckFree can't rebuild."""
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
        known = (f"{self.name}/", *(f"{name}/{self.name}/" for name in optimizers), f"{STAGE}/")
        foreign = [name for name, optimizer in optimizers.items() if is_zero(optimizer)] + [
            tensor.name
            for tensor in state.layout().tensors
            if tensor.place.owner and not tensor.name.startswith(known)
        ]
        if foreign:
            raise SessionError(
                f"CheckFree can't rebuild {foreign[0]}, which is neither part of the Pipeline nor "
                "replicated on all ranks: leave it out, or use parity"
            )
        ranks = pipeline.ranks
        together = ranks.replicas % local_ranks if ranks.consecutive else local_ranks > 1
        if together and (pipeline.replicas == 1 or pipeline.sharded):
            advice = "one stage per node" if ranks.consecutive else "one rank per node"
            warn(
                "adjacent stages run on one node, and CheckFree can't rebuild them if that node is "
                f"lost: launch {advice}, or use parity"
            )
        if pipeline.sharded and pipeline.replicas > 1:
            key, place = (
                stage_marker(ranks.of_stage[pipeline.stage]),
                Placement.whole((1,), self.share),
            )
            marker = StateTensor(f"{STAGE}/marker", torch.zeros(1, device="cpu"), key, place)
            state.attach(STAGE, [marker], str(self.layout))
        self._fresh = {o: dict(kept_by(o)) for o in optimizers.values()}  # Adagrad's is not empty

    def rebuild(self, rebuilds: Sequence[StageRebuild]) -> None:
        """After the restore: rebuild the lost stages.  All ranks go through them in one order."""
        pipeline = self.pipeline
        for rebuild in rebuilds:
            if pipeline.stage == rebuild.stage:
                self._receive(rebuild.sources)
            elif pipeline.stage in rebuild.sources:
                for tensor in (self._norm(), *self._averaged()):
                    data = local_part(tensor).contiguous()
                    dist.send(data, group=pipeline.group, group_dst=rebuild.stage)
        self._fresh = {}

    def _averaged(self) -> list[torch.Tensor]:
        """The parameters to average; none with ``initial``, which keeps the script's weights."""
        parameters = self.pipeline.block_parameters().values()
        return [] if self.pipeline.recovery.rebuild == "initial" else list(parameters)

    def _norm(self) -> torch.Tensor:
        norm = float(self.pipeline.gradient_norm)
        return torch.tensor([norm], dtype=torch.float64, device=self.pipeline.device)

    def _receive(self, sources: Sequence[int]) -> None:
        pipeline, config = self.pipeline, self.pipeline.recovery

        def from_each(like: torch.Tensor) -> list[torch.Tensor]:
            received = [like.new_empty(like.shape) for _ in sources]
            for source, tensor in zip(sources, received, strict=True):
                dist.recv(tensor, group=pipeline.group, group_src=source)
            return received

        weights = neighbour_weights(list(map(float, from_each(self._norm()))), config.norm_power)
        for parameter in self._averaged():
            average_into(own := local_part(parameter), from_each(own), weights)
        for path in pipeline.partition.blocks[pipeline.stage] if config.rebuild == "skip" else ():
            skip(pipeline.module.get_submodule(path))
        for parameter in pipeline.block_parameters().values():
            for optimizer, fresh in self._fresh.items():
                kept_by(optimizer).pop(parameter, None)
                if parameter in fresh:
                    kept_by(optimizer)[parameter] = fresh[parameter]
        for shared in pipeline.shared:  # replicas on other hardware may round differently
            if key_of(shared.ranks) == self.share:
                shared.broadcast()
        self.first_weight, pipeline.gradient_norm = weights[0], 0.0
        self.lr_scales = dict.fromkeys(pipeline.partition.blocks[pipeline.stage], config.lr_scale)

    # ---- the learning rate of rebuilt blocks

    def before_optimizer(self, optimizer: Optimizer, *_: Any) -> None:
        """Give rebuilt blocks their higher rate, in groups that exist for this call only.

        A scheduler would overwrite a lasting change, and an embedding in the same group has to get
        the same update as its copy on the neighbour.
        """
        stack = self._undo.setdefault(optimizer, [])
        stack.append(undo := ExitStack())
        if not self.lr_scales or len(stack) > 1:
            return
        block = self.pipeline.module.get_submodule
        scales = {p: s for path, s in self.lr_scales.items() for p in block(path).parameters()}
        for group in list(optimizer.param_groups):
            by_scale: dict[float, list[torch.Tensor]] = {}
            for parameter in group["params"] if group.get("lr") is not None else ():
                by_scale.setdefault(scales.get(parameter, 1.0), []).append(parameter)
            parts = [{"params": ps, "lr": group["lr"] * scale} for scale, ps in by_scale.items()]
            for part in parts[1:]:
                optimizer.param_groups.append(group | part)
                undo.callback(optimizer.param_groups.pop)
            if parts:
                undo.callback(group.update, params=group["params"], lr=group["lr"])
                group.update(parts[0])

    def after_optimizer(self, optimizer: Optimizer, *_: Any) -> None:
        """Restore the script's parameter groups."""
        self._undo[optimizer].pop().close()


def find_stage(
    models: Mapping[str, torch.nn.Module], environment: RankEnvironment, scaler: Any
) -> StageState | None:
    """The stage among a Session's models.  Raises SessionError for what a Pipeline can't do."""
    found = [StageState(name, m) for name, m in models.items() if isinstance(m, Pipeline)]
    config = environment.context.config if environment.context is not None else None
    if not found and config is not None and config.recovery.checkfree:
        raise SessionError(
            "CheckFree needs to know the stages: pass Session(model=ftrain.Pipeline(...)), or "
            "leave out the recovery setting"
        )
    if len(found) > 1:
        raise SessionError(f"{found[0].name} and {found[1].name} are Pipelines: register only one")
    if found and scaler is not None and scaler.is_enabled():
        raise SessionError("a GradScaler would skip steps on some stages only: train in bfloat16")
    if found and config is not None and config.fleet.numbers:
        raise SessionError(
            "a Pipeline can't train in replica groups: for data parallelism, pass "
            "Pipeline(stages=N) and launch a multiple of N ranks"
        )
    if found:
        found[0].pipeline.fix_sharding()
    return found[0] if found else None
