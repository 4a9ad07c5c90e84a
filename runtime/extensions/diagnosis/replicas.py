"""Which ranks can be compared: by the part of the model they hold, and by equal parameters."""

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
    """Equal on ranks whose parameters have the same names and global shapes."""
    return identifier(
        [
            (model, name, () if torch.nn.parameter.is_lazy(value) else tuple(value.shape))
            for model, module in models.items()
            for name, value in module.named_parameters()
        ]
    )


def optimizer_role(optimizer: torch.optim.Optimizer) -> int:
    """Equal on ranks whose optimizers have parameters of the same global shapes.

    FSDP1 shows each rank a flat slice of a parameter, whose length says nothing.
    """
    parameters = (one for group in optimizer.param_groups for one in group["params"])
    return identifier(
        [() if getattr(one, "_fsdp_flattened", False) else tuple(one.shape) for one in parameters]
    )


@dataclass(frozen=True, slots=True)
class StartedDigest:
    """A digest whose ``result`` may be taken once the GPU's sums have ``arrived``."""

    arrived: StreamEvents
    result: Callable[[], ReplicaDigest]


def replica_digest(
    models: Mapping[str, torch.nn.Module], rank: int, world_size: int, step: int
) -> ReplicaDigest | None:
    """A digest of the largest set of parameters that other ranks hold too; None without any."""
    if (started := start_replica_digest(models, rank, world_size, step)) is None:
        return None
    started.arrived.synchronize()
    return started.result()


def start_replica_digest(
    models: Mapping[str, torch.nn.Module],
    rank: int,
    world_size: int,
    step: int,
    optimizer_state: Callable[[str], Iterable[torch.Tensor]] = lambda ranks: (),
) -> StartedDigest | None:
    """:func:`replica_digest` without waiting for a GPU, and of those ranks' ``optimizer_state``."""
    held = holdings(models.values(), rank, world_size)
    parameters = {id(p): p for module in models.values() for p in module.parameters()}
    shared = [
        (held[key].key, local)
        for key, parameter in parameters.items()
        if held[key].key != str(rank) and is_dense(local := local_part(parameter))
    ]
    sizes: Counter[str] = Counter()
    for ranks, local in shared:
        sizes[ranks] += local.nbytes
    if not sizes:
        return None
    [(ranks, nbytes)] = sizes.most_common(1)
    tensors = [local for key, local in shared if key == ranks]
    try:
        arrived, digest = start_digest([*tensors, *optimizer_state(ranks)])
    except TensorGoneError:  # the script has offloaded the state
        return None
    replicas, count = identifier(ranks, nbytes), len(ranks_of(ranks))
    return StartedDigest(arrived, lambda: ReplicaDigest(rank, step, replicas, count, digest()))
