"""Which ranks form a stage, and which saved stage each new one continues.

A *stage* is a set of ranks that hold one part of the model together.  They have the same
*topology*, which is the hash of their parameters' names, shapes and dtypes, and share a device mesh
or a DDP module.  Ranks that share neither count as a stage each, although they may be replicas.
"""

from __future__ import annotations

import sys
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from itertools import chain

import msgspec
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from ftrain.runtime.state.loading.barrier import RestoreBarrier
from ftrain.runtime.state.stages import stage_of
from ftrain.runtime.state.tensors.sharding import key_of, ranks_of
from ftrain.runtime.state.training_state import TrainingState

_FSDP = "torch.distributed.fsdp"


class Holders(msgspec.Struct, frozen=True):
    """Ranks with one topology, and the ``Placement.owner`` values of their parameters."""

    topology: str
    ranks: list[int]
    owners: set[str]


class Stage(msgspec.Struct, frozen=True):
    """A stage.  ``key`` names its ranks, as ``key_of`` does."""

    topology: str
    key: str

    @property
    def ranks(self) -> list[int]:
        """Its ranks, in order."""
        return list(ranks_of(self.key))


class _Offer(msgspec.Struct, frozen=True):
    holders: Holders
    names: list[str]


def owners_of(state: TrainingState) -> set[str]:
    """The sets of ranks with which this rank holds its parameters; "" stands for all ranks."""
    owners = state.parameter_owners()
    # DDP's ranks are replicas of one stage, also if each saves its own weights.
    for model in state.models.values():
        for module in model.modules():
            if isinstance(module, DistributedDataParallel):
                ranks = dist.get_process_group_ranks(module.process_group)
                owners.add("" if len(ranks) == state.world_size else key_of(ranks))
    return owners


def data_parallel_size(state: TrainingState) -> int:
    """How many groups of ranks work on different batches.

    If FSDP2 or DDP spans only some ranks, the others are other stages, with the same batches.
    """
    ranks = state.world_size
    wrappers = (DistributedDataParallel, getattr(sys.modules.get(_FSDP), "FSDPModule", ()))
    modules = (module for model in state.models.values() for module in model.modules())
    if state.finds_stages_by_names and stage_of(state) is None:
        owners = owners_of(state)
        if owners and "" not in owners and any(isinstance(one, wrappers) for one in modules):
            ranks = max(len(ranks_of(owner)) for owner in owners)
    return max(1, ranks // state.batch_group.size)


def stages_of(holders: Iterable[Holders]) -> list[Stage]:
    """The stages that these ranks form, in the order of their first ranks."""
    ranks: dict[str, set[int]] = defaultdict(set)
    owners: dict[str, set[str]] = defaultdict(set)
    for one in holders:
        ranks[one.topology].update(one.ranks)
        owners[one.topology] |= one.owners
    found: list[tuple[list[int], str]] = []
    for topology, remaining in ranks.items():
        meshes = [] if "" in owners[topology] else map(ranks_of, sorted(owners[topology]))
        # The widest first: a stage may also have parameters that only some of its ranks share.
        for mesh in sorted(meshes, key=len, reverse=True):
            members = remaining.intersection(mesh)
            if members:
                found.append((sorted(members), topology))
                remaining -= members
        if remaining:
            found.append((sorted(remaining), topology))
    return [Stage(topology, key_of(members)) for members, topology in sorted(found)]


def gather_stages(
    state: TrainingState, barrier: RestoreBarrier, names: Collection[str]
) -> tuple[list[Stage], dict[Stage, set[str]]]:
    """On all ranks: the job's stages.  Rank 0 also gets the ``names`` that each stage has given."""
    names_of: dict[Stage, set[str]] = {}

    def decide(values: list[bytes]) -> list[bytes]:
        offers = [msgspec.msgpack.decode(value, type=_Offer) for value in values]
        stages = stages_of(offer.holders for offer in offers)
        for stage in stages:
            names_of[stage] = {name for rank in stage.ranks for name in offers[rank].names}
        return [msgspec.msgpack.encode(stages)] * len(values)

    offer = _Offer(Holders(state.topology(), [state.rank], owners_of(state)), list(names))
    reply = barrier.distribute(state.rank, msgspec.msgpack.encode(offer), decide)
    return msgspec.msgpack.decode(reply, type=list[Stage]), names_of


def has_same_parts(saved: Sequence[Stage], new: Sequence[Stage]) -> bool:
    """Whether the model is cut as it was, so that at most the number of replicas has changed."""
    before = Counter(stage.topology for stage in saved)
    now = Counter(stage.topology for stage in new)
    return before.keys() == now.keys() and all(
        before[topology] * len(new) == now[topology] * len(saved) for topology in now
    )


def counterpart(saved: Sequence[Stage], new: Sequence[Stage], rank: int) -> tuple[int, set[int]]:
    """The saved rank whose data position and other values ``rank`` continues, and the saved ranks
    that may have its tensors.

    The first stage continues the first and the last the last, because those read the data.  While
    the stages stay, their order identifies them, even if all have the same names.
    """
    same_parts = has_same_parts(saved, new)
    if same_parts:
        topology = next(stage.topology for stage in new if rank in stage.ranks)
        before = [stage.ranks for stage in saved if stage.topology == topology]
        now = [stage.ranks for stage in new if stage.topology == topology]
    else:
        before = _ranks_by_topology(saved)
        now = _ranks_by_topology(new)
    own = next(ranks for ranks in now if rank in ranks)
    source = before[round(now.index(own) * (len(before) - 1) / max(1, len(now) - 1))]
    candidates = [source] if same_parts and len(before) == len(now) else before
    return source[own.index(rank) % len(source)], set(chain.from_iterable(candidates))


def _ranks_by_topology(stages: Iterable[Stage]) -> list[list[int]]:
    """The ranks of each part of the model, also if its replicas share no mesh and no DDP module."""
    found: dict[str, list[int]] = defaultdict(list)
    for stage in stages:
        found[stage.topology] += stage.ranks
    return list(found.values())
