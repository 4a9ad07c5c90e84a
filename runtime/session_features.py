"""Which private interfaces a Session depends on; it checks them before it touches any state."""

from __future__ import annotations

from collections.abc import Collection, Iterator

import torch

from ftrain.comms.environment import RankEnvironment
from ftrain.runtime.adapters import adapters
from ftrain.runtime.base.patching import catalog as private
from ftrain.runtime.state.models.ddp import modules_of
from ftrain.runtime.state.tensors.fsdp1 import fsdp1_units
from ftrain.runtime.state.tensors.sharding import is_dtensor


def features_of(
    models: Collection[torch.nn.Module],
    environment: RankEnvironment,
    *,
    has_data: bool,
    has_replicas: bool,
) -> Iterator[private.Feature]:
    """The features that a Session with these arguments uses."""
    yield from (private.SESSION, private.BACKWARD, private.WRAPPER_NAMES, private.OPTIMIZER_SIZE)
    yield private.FSDP2_GRADIENTS
    yield from (private.DYNAMIC_SHAPES, private.PROFILER_LABELS)
    if has_data:
        yield from (private.DATA_LOADER, private.STATEFUL_LOADER)
    if has_replicas:
        yield private.REPLICA_GROUPS
    if modules_of(models):
        yield from (private.DDP, private.DDP_BUCKETS)
    tensors = (one for m in models for one in (*m.named_parameters(), *m.named_buffers()))
    if any(is_dtensor(one) for _, one in tensors):
        yield private.DTENSOR
    if fsdp1_units(models):
        yield private.FSDP1
    for adapter in adapters():
        yield from adapter.features(models)
    if environment.world_size > 1:
        yield private.COLLECTIVE_COUNT
    if environment.context is None:
        return
    yield private.WORKER_SIGNALS
    if environment.config.recovery.skip_init:
        yield private.SKIP_INIT
    if environment.config.recovery.in_place:
        yield private.IN_PLACE
    detection = environment.config.detection
    if detection.enabled and environment.world_size > 1:
        yield private.BACKWARD_FRAME
        if detection.diagnosis:
            yield private.DIAGNOSIS
            yield private.FLIGHT_RECORDER
