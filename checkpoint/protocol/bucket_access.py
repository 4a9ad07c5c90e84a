"""A host's settings for direct uploads, which its agent sends to its snapshot manager."""

from __future__ import annotations

from dataclasses import dataclass

from ftrain.configs.schema import CheckpointConfig, FtrainConfig


@dataclass(frozen=True, slots=True)
class BucketAccess:
    """How this host reaches ``checkpoint.remote``.  The URI may hold its credentials."""

    uri: str = ""
    streams: int = CheckpointConfig().direct_streams
    bytes_per_s_max: float = 0.0  # this node's share of the job's limit; 0: none

    @classmethod
    def of(cls, config: FtrainConfig) -> BucketAccess:
        """Read the settings."""
        settings = config.checkpoint
        nodes = config.launch.local_nodes or config.launch.nnodes
        share = settings.remote_bytes_per_s_max / nodes
        return cls(settings.remote, settings.direct_streams, share)


NO_BUCKET = BucketAccess()
