"""ftrain: fault-tolerant distributed training on PyTorch.

These names and the modules that the manual describes are the public API.  ``import ftrain`` stays
cheap: torch is imported when :class:`Session` is first used.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

from ftrain._compat import MovedModules
from ftrain.comms.errors import (
    AuthenticationError,
    ConfigError,
    CorruptionError,
    FleetChangedError,
    FleetLeftError,
    FtrainError,
    MemoryShortError,
    ObjectStoreError,
    PeerLostError,
    RestoreCheckError,
    RestoreError,
    RunDirectoryError,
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
    from ftrain.runtime.state.kept import keep
    from ftrain.runtime.step.monitor.allow_idle import allow_idle

__all__ = [
    "AuthenticationError",
    "ConfigError",
    "CorruptionError",
    "FleetChangedError",
    "FleetLeftError",
    "FtrainError",
    "MemoryShortError",
    "ObjectStoreError",
    "PeerLostError",
    "Pipeline",
    "RestoreCheckError",
    "RestoreError",
    "RunDirectoryError",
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
    "keep",
    "replica_group",
]
__version__ = "0.4.0"

sys.meta_path.append(MovedModules())


def __getattr__(name: str) -> Any:
    if name == "Session":
        from ftrain.runtime.session import Session

        return Session
    if name == "allow_idle":
        from ftrain.runtime.step.monitor.allow_idle import allow_idle

        return allow_idle
    if name == "attach":
        from ftrain.runtime.integrations.attach import attach

        return attach
    if name == "attempt":
        from ftrain.runtime.base.attempts import attempt

        return attempt
    if name == "cached":
        from ftrain.runtime.extensions.fast_restart.cache.cached import cached

        return cached
    if name == "keep":
        from ftrain.runtime.state.kept import keep

        return keep
    if name == "Pipeline":
        from ftrain.runtime.extensions.pipeline.module import Pipeline

        return Pipeline
    if name == "replica_group":
        from ftrain.runtime.extensions.replicas.identity import replica_group

        return replica_group
    raise AttributeError(f"module 'ftrain' has no attribute {name!r}")
