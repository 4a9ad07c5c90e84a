"""Decides which ranks can be compared, and hashes the parameters that they share.

Ranks with the same *role* hold the same part of the model, so their step times should be alike.
*Replicas* are ranks that hold the very same parameters, so their *digests* (hashes) must be equal.
The coordinator compares both (``recovery/protocol/diagnosis/``).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

import torch

from ftrain.checkpoint.device import StreamEvents
from ftrain.checkpoint.weak_tensor import TensorGoneError
from ftrain.comms.protocol.diagnosis_messages import ReplicaDigest
from ftrain.runtime.extensions.diagnosis.recorder import identifier
from ftrain.runtime.state.tensors.sharding import holdings, local_part, ranks_of
from ftrain.runtime.state.values.digests import is_dense, start_digest


def role_of(models: Mapping[str, torch.nn.Module]) -> int:
    """Return a role that is equal on ranks whose parameters have equal names and global shapes."""
    return identifier(
        [
            (model, name, () if torch.nn.parameter.is_lazy(value) else tuple(value.shape))
            for model, module in models.items()
            for name, value in module.named_parameters()
        ]
    )


def optimizer_role(optimizer: torch.optim.Optimizer) -> int:
    """Return a role for a script without a Session, from its parameters' global shapes.

    FSDP1 shows each rank a flat slice of a parameter, whose length says nothing and is left out.
    """
    parameters = (parameter for group in optimizer.param_groups for parameter in group["params"])
    shapes = [
        () if getattr(parameter, "_fsdp_flattened", False) else tuple(parameter.shape)
        for parameter in parameters
    ]
    return identifier(shapes)


@dataclass(frozen=True, slots=True)
class StartedDigest:
    """A digest whose ``result`` may be taken once the GPU's sums have ``arrived``."""

    arrived: StreamEvents
    result: Callable[[], ReplicaDigest]


def start_replica_digest(
    models: Mapping[str, torch.nn.Module],
    rank: int,
    world_size: int,
    step: int,
    optimizer_state: Callable[[str], Iterable[torch.Tensor]] = lambda ranks: (),
) -> StartedDigest | None:
    """Start hashing the parameters that other ranks hold too, without waiting for the GPU.

    Parameters may be replicated over different sets of ranks.  Only the set that shares the most
    bytes is compared.  Returns None if no parameter is replicated, or if a tensor is offloaded.

    Args:
        step: the number of completed steps.
        optimizer_state: returns the optimizer state that a set of ranks shares, to be hashed too.
    """
    # A set of ranks is given as a string, which is `str(rank)` for a parameter without replicas.
    held = holdings(models.values(), rank, world_size)
    parameters = {id(p): p for module in models.values() for p in module.parameters()}
    replicated: list[tuple[str, torch.Tensor]] = []  # each local tensor, with its set of ranks
    nbytes_by_ranks: Counter[str] = Counter()
    for parameter_id, parameter in parameters.items():
        holders = held[parameter_id].key
        if holders == str(rank):
            continue
        local = local_part(parameter)
        if is_dense(local):
            replicated.append((holders, local))
            nbytes_by_ranks[holders] += local.nbytes
    if not nbytes_by_ranks:
        return None

    [(ranks, nbytes)] = nbytes_by_ranks.most_common(1)
    tensors = [local for holders, local in replicated if holders == ranks]
    try:
        arrived, digest = start_digest([*tensors, *optimizer_state(ranks)])
    except TensorGoneError:  # the script has offloaded the state
        return None
    replicas = identifier(ranks, nbytes)
    count = len(ranks_of(ranks))
    return StartedDigest(arrived, lambda: ReplicaDigest(rank, step, replicas, count, digest()))
