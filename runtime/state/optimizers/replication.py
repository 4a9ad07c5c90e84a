"""Which optimizers keep the same state on all ranks that hold the same parameters.

Equal values say nothing about the next step.  So state counts as replicated only where that follows
from the optimizer's code, as a function of the parameters and gradients alone, and where the first
updates confirm it (replica_comparison.py).  All other state is saved per rank, and is compared when
a run is resized.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from enum import IntEnum
from typing import Any

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.checkpoint.formats.value_types import DICTS
from ftrain.comms.errors import RestoreLimitError
from ftrain.runtime.state.optimizers.optimizer_state import is_zero, kept_by
from ftrain.runtime.state.optimizers.overrides import inner_optimizers
from ftrain.runtime.state.tensors.sharding import (
    DECLARATION,
    Holding,
    dtensor_holding,
    is_dtensor,
    key_of,
)

_RANK_INDEPENDENT = (  # modules whose optimizers never ask for the rank
    "torch.optim.",
    "torchao.optim.adam.",
    "transformers.optimization.",
    "schedulefree.",
    "deepspeed.ops.adam.",
    "deepspeed.ops.adagrad.",
    "deepspeed.ops.lamb.",
    "deepspeed.ops.lion.",
    "apex.optimizers.",
    "transformer_engine.pytorch.optimizers.fused_adam.",
    "transformer_engine.pytorch.optimizers.fused_sgd.",
    "bitsandbytes.optim.",
    "lion_pytorch.",
)


class Unequal(IntEnum):
    """What was found to differ between DDP's replicas; each includes the one before."""

    NOTHING = 0
    OPTIMIZER_STATE = 1
    PARAMETERS = 2


def per_rank_optimizers(
    models: Iterable[torch.nn.Module],
    optimizers: Mapping[str, Optimizer],
    others: Collection[int],
    unequal: Unequal = Unequal.NOTHING,
) -> set[str]:
    """The names of the optimizers whose state may differ between replicas.

    ``others``: ``id()`` of parameters that something else than these optimizers trains.
    """
    if unequal:
        return {name for name, one in optimizers.items() if not is_zero(one)}
    reduced = _always_reduced(models)
    inner = [one for name, one in optimizers.items() if not inner_optimizers(name, one)]
    wrappers = [one for one in optimizers.values() if one not in inner and kept_by(one)]
    covered = {id(p) for one in (*inner, *wrappers) for p in _parameters(one)}
    divided = not reduced <= covered.union(others)  # other ranks' optimizers may have the rest
    return {name for name, one in optimizers.items() if not _is_replicated(one, reduced, divided)}


def _is_replicated(optimizer: Optimizer, reduced: Collection[int], divided: bool) -> bool:
    if (declared := getattr(optimizer, DECLARATION, None)) is not None:
        return bool(declared)
    if is_zero(optimizer):
        return True  # each tensor is on one rank, as moment_holding() says
    kind, kept = type(optimizer), kept_by(optimizer)
    methods = (kind.step, getattr(kind, "_init_group", kind.step))
    known = all(f"{method.__module__}.".startswith(_RANK_INDEPENDENT) for method in methods)
    # Some with state and some without: the script drops the gradients of other ranks' parameters.
    stepped = {bool(kept.get(p)) for p in _parameters(optimizer) if id(p) in reduced}
    return known and len(stepped) < 2 and not (divided and stepped)


def _parameters(optimizer: Optimizer) -> list[torch.Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _always_reduced(models: Iterable[torch.nn.Module]) -> set[int]:
    """``id()`` of the parameters to which DDP gives a gradient in every step."""
    return {
        id(parameter)
        for model in models
        for module in model.modules()
        if isinstance(module, DistributedDataParallel)
        and not (module.find_unused_parameters or module.static_graph)
        for name, parameter in module.module.named_parameters()
        if parameter.requires_grad and name not in module.parameters_to_ignore
    }


def own_holding(like: torch.Tensor, rank: int, world_size: int) -> Holding:
    """The holding of a tensor, laid out as ``like``, that may differ from its replicas."""
    if not is_dtensor(like):
        return Holding.of_plain(like, [rank], world_size)
    holding, mesh = dtensor_holding(like, world_size), like.device_mesh
    coordinate = mesh.get_coordinate()
    if coordinate is None or holding.key == key_of([rank]):
        return holding
    index = tuple(
        coordinate[dim] if placement.is_replicate() else slice(None)
        for dim, placement in enumerate(like.placements)
    )
    replica = key_of(mesh.mesh[index].reshape(-1).tolist())  # the ranks that hold one whole copy
    return Holding(key_of([rank]), replace(holding.place, owner=replica))


def require_same_state(states: Sequence[Mapping[str, Any]], ranks: int = 0) -> None:
    """Before a resize: raise StateError unless the saved ranks' per-rank optimizers have the same
    entries for each parameter.  The restore compares the tensors that are not in these ``states``.

    ``ranks``: the saved run's number of ranks, if ``states`` are those of only some.
    """
    first: dict[str, tuple[list[str], bytes]] = {}
    for state in states:
        for path, found in per_rank_entries(state):
            if first.setdefault(path, found) != found:
                raise RestoreLimitError(
                    f"{path} is each rank's own in the saved run, and the ranks' differ: "
                    f"launch with {ranks or len(states)} ranks, as it was saved"
                )


def per_rank_entries(state: Mapping[str, Any]) -> Iterator[tuple[str, tuple[list[str], bytes]]]:
    """For each parameter of a per-rank optimizer: its tensors' keys, and its other values."""
    for name, layout in decode_tree(state["layout"]).items():
        for parameter, places in layout["state"].items() if "per_rank" in layout else ():
            path = f"{name}/{parameter}"
            yield path, (sorted(places), encode_tree(_values(state["numbers"].get(path, {}))))


def _values(tree: Any) -> Any:
    """The tree with names in place of the references of nested.py, which differ by rank."""
    if type(tree) in DICTS:
        return tree.get("ftrain.nested") or {key: _values(value) for key, value in tree.items()}
    return [_values(value) for value in tree] if type(tree) in (list, tuple) else tree
