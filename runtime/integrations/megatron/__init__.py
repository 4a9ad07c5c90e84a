"""Megatron-Core's objects in a Session, and adapters for Megatron-LM and Megatron-Bridge.

For an export, ``runtime/integrations/interop/parts.py`` joins the parts that the ranks have saved.

- ``state.py``: saves and restores the model and the optimizer; read this first.
- ``layout.py``: reads how the rank's model chunks are sharded.
- ``optimizer.py``: cuts the master weights and optimizer state by model parameter.
- ``slices.py``: one such part, for the plain, the precision-aware and the offloading optimizer.
- ``fp8.py``: checks the FP8 parameters that a restore casts from the master weights.
- ``support.py``: the settings that can't be saved.
- ``objects.py``: gives Megatron's RNG tracker and scheduler a ``state_dict``.
- ``tracker.py``: reads which of its own checkpoints Megatron would resume from.
- ``loop.py``: drives a Session's steps from either trainer's loop.
- ``pretrain.py``, ``bridge.py``: its hooks in Megatron-LM and in Megatron-Bridge.
"""

from __future__ import annotations

from ftrain.runtime.integrations.interface import FunctionAdapter

VERSIONS = "megatron.core>=0.21,<0.22"  # the module, which a checkout of Megatron-LM has too
BRIDGE_VERSIONS = "megatron.bridge>=0.8,<0.9"

ADAPTER = FunctionAdapter(
    function="megatron.training.training:pretrain",
    connect=f"{__name__}.pretrain:PretrainAdapter",
    versions=[VERSIONS],
)
# It checks the versions itself, because a job with an older one trains on without snapshots.
BRIDGE_ADAPTER = FunctionAdapter(
    function="megatron.bridge.training.pretrain:pretrain",
    connect=f"{__name__}.bridge:BridgeAdapter",
)


def is_a(value: object, name: str) -> bool:
    """Whether it is an instance of Megatron's class of that name, in any version."""
    kinds = type(value).__mro__
    return any(one.__name__ == name and one.__module__.startswith("megatron.") for one in kinds)
