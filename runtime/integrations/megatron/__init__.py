"""Megatron-Core's objects in a Session (state.py), and ``pretrain()`` under ``--attach``."""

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
