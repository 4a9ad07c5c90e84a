"""Opens the store that a job's checkpoints go to: the checkpoint directory, or the bucket."""

from __future__ import annotations

from ftrain.checkpoint.file_io.rate_limit import Pace
from ftrain.checkpoint.protocol.bucket_access import BucketAccess
from ftrain.checkpoint.protocol.retention import VersionKey
from ftrain.checkpoint.storage.claim import claim_of
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.environment import RankContext
from ftrain.comms.errors import ConfigError


def open_store(
    directory: str, access: BucketAccess, launch: str, bucket: str | None, pace: Pace | None = None
) -> DurableStore:
    """The store of a generation; ``launch`` and ``bucket`` are as in its ``Formation``.

    No request is made yet.  Raises ``ConfigError`` on a host that has no URI for direct uploads.
    """
    if bucket is None:
        return DurableStore(directory, pace, claim_of(directory, launch))
    if not access.uri:
        raise ConfigError(
            "the job uploads its checkpoints directly, but this host has no checkpoint.remote: "
            "give it to every host"
        )
    # Imported late, so that other jobs don't load a storage client.
    from ftrain.checkpoint.remote.bucket import BucketStore
    from ftrain.checkpoint.remote.place import Place
    from ftrain.checkpoint.remote.protocol.limits import Limits
    from ftrain.checkpoint.remote.store import RemoteStore

    place = Place(access.uri, Limits(threads=access.streams))
    return BucketStore(directory, RemoteStore(place, bucket), pace)


def write_limit(bytes_per_s_max: float, access: BucketAccess, bucket: str | None) -> float:
    """A node's limit for writing a checkpoint, given ``checkpoint.bytes_per_s_max``; 0: none."""
    limits = (bytes_per_s_max, 0.0 if bucket is None else access.bytes_per_s_max)
    return min(filter(None, limits), default=0.0)


def rank_store(context: RankContext | None, directory: str) -> DurableStore:
    """The store in which a rank lists, reads and pins the checkpoints of ``directory``."""
    if context is None:
        return DurableStore(directory)
    return open_store(directory, BucketAccess.of(context.config), "", context.formation.bucket)


def store_holding(key: VersionKey, context: RankContext | None, directory: str) -> DurableStore:
    """Where a rank finds an earlier run's checkpoint.  A new machine has only that one's pin."""
    store = rank_store(context, directory)
    if context is None or not (store.is_local and context.config.checkpoint.remote):
        return store
    if key in store.published_keys() or key not in store.pinned():
        return store
    return open_store(directory, BucketAccess.of(context.config), "", "")


def store_of_manifest(where: str, context: RankContext | None, directory: str) -> DurableStore:
    """The store from which a rank reads the checkpoint whose manifest has this path or URI."""
    if context is None or "://" not in where:
        return DurableStore(directory)
    return open_store(directory, BucketAccess.of(context.config), "", "")


def rank_writer(context: RankContext, local_ranks: int) -> DurableStore:
    """The store to which a rank writes, at the same time as the other ranks of its node."""
    config = context.config.checkpoint
    formation = context.formation
    access = BucketAccess.of(context.config)
    limit = write_limit(config.bytes_per_s_max, access, formation.bucket)
    folder = config.dir or f"{context.run_dir}/checkpoints"
    return open_store(folder, access, formation.launch, formation.bucket, Pace(limit / local_ranks))
