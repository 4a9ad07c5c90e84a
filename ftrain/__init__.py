"""ftrain: fault-tolerant distributed training on PyTorch.

The public API is ``__all__`` of this module and of ``adapters``, ``dcp``, ``deepspeed``, ``fleet``
and ``testing``, as docs/reference/api.md describes it.  All other modules are internal.

``import ftrain`` stays cheap: torch is imported when :class:`Session` is first used.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

from ftrain.comms.errors import (
    AuthenticationError,
    ConfigError,
    CorruptionError,
    FleetChangedError,
    FleetLeftError,
    FtrainError,
    MemoryShortError,
    NumericsError,
    ObjectStoreError,
    PeerLostError,
    RestoreCheckError,
    RestoreError,
    RunDirectoryError,
    RunEndedError,
    SessionError,
    StateError,
    SuspectError,
    UsageError,
)

if TYPE_CHECKING:
    from ftrain.runtime.base.attempts import attempt
    from ftrain.runtime.extensions.fast_restart.cache.cached import cached
    from ftrain.runtime.extensions.pipeline.module import Pipeline
    from ftrain.runtime.extensions.replicas.identity import replica_group
    from ftrain.runtime.integrations.attach import attach
    from ftrain.runtime.session import Session
    from ftrain.runtime.state.user.kept import ignore, keep
    from ftrain.runtime.step.monitor.allow_idle import allow_idle

__all__ = [
    "AuthenticationError",
    "ConfigError",
    "CorruptionError",
    "FleetChangedError",
    "FleetLeftError",
    "FtrainError",
    "MemoryShortError",
    "NumericsError",
    "ObjectStoreError",
    "PeerLostError",
    "Pipeline",
    "RestoreCheckError",
    "RestoreError",
    "RunDirectoryError",
    "RunEndedError",
    "Session",
    "SessionError",
    "StateError",
    "SuspectError",
    "UsageError",
    "__version__",
    "allow_idle",
    "attach",
    "attempt",
    "cached",
    "ignore",
    "keep",
    "replica_group",
]
__version__ = "0.8.0"

# The exports that are imported at their first use, and their modules in ftrain.runtime.
_LAZY = {
    "Session": "session",
    "allow_idle": "step.monitor.allow_idle",
    "attach": "integrations.attach",
    "attempt": "base.attempts",
    "cached": "extensions.fast_restart.cache.cached",
    "ignore": "state.user.kept",
    "keep": "state.user.kept",
    "Pipeline": "extensions.pipeline.module",
    "replica_group": "extensions.replicas.identity",
}


def __getattr__(name: str) -> Any:
    if name in _LAZY:
        return getattr(importlib.import_module(f"ftrain.runtime.{_LAZY[name]}"), name)
    raise AttributeError(f"module 'ftrain' has no attribute {name!r}")
