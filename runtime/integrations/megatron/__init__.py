"""Megatron-Core's objects in a Session, and Megatron-LM's ``pretrain()`` under ``--attach``.

For an export, ``runtime/integrations/interop/parts.py`` joins the parts that the ranks have saved.

- ``state.py``: saves and restores the model and the optimizer; read this first.
- ``layout.py``: reads how the rank's model chunks are sharded.
- ``optimizer.py``: cuts the master weights and optimizer state by model parameter.
- ``objects.py``: gives Megatron's RNG tracker and scheduler a ``state_dict``.
- ``pretrain.py``: drives a Session's steps from ``pretrain()``.
"""

from __future__ import annotations

from ftrain.runtime.integrations.interface import FunctionAdapter

VERSIONS = "megatron.core>=0.21,<0.22"  # the module, which a checkout of Megatron-LM has too

ADAPTER = FunctionAdapter(
    function="megatron.training.training:pretrain",
    connect=f"{__name__}.pretrain:PretrainAdapter",
    versions=[VERSIONS],
)


def is_a(value: object, name: str) -> bool:
    """Whether it is an instance of Megatron's class of that name, in any version."""
    kinds = type(value).__mro__
    return any(one.__name__ == name and one.__module__.startswith("megatron.") for one in kinds)
