"""Decides whether a launch downloads the newest checkpoint, or its ranks read the bucket."""

from __future__ import annotations

from collections.abc import Collection

from ftrain.checkpoint.remote.filesystems import place_name
from ftrain.checkpoint.remote.protocol.messages import StoreVersion
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import ObjectStoreError
from ftrain.comms.files.background import off_loop
from ftrain.comms.protocol.messages import VersionId
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.common.checkpoints.direct_uploads import (
    InBucket,
    read_in_bucket,
    write_in_bucket,
)
from ftrain.launch.common.object_store.remote_copies import (
    Say,
    fetch_generations,
    fetch_newest,
    list_uploads,
)


async def prepare_checkpoints(
    config: FtrainConfig,
    local: DurableStore,
    say: Say,
    hosts: int,
    *,
    owner: str = "",
    withdrawn: Collection[VersionId] = (),
) -> str:
    """Download the newest checkpoint, or mark ``local`` for direct uploads.

    Returns the id of the uploaded run if the launch has to take it, and raises as ``fetch_newest``.
    """
    settings = config.checkpoint
    here = await off_loop(local.versions)
    before = await off_loop(read_in_bucket, local.directory)
    direct = None
    if before is not None or hosts > 1 or config.spot.preemptible:
        try:
            held = await list_uploads(settings, local, say, owner)
        except ObjectStoreError:
            if before is not None or not here:
                raise
        else:
            if before is not None and not held.fence:
                before.require_empty()
            newest = held.versions[0] if held.versions else None
            if _is_direct(config, hosts, newest, here[0].key if here else None):
                step = newest.version.step if newest else -1
                direct = InBucket(place_name(settings.remote), step)
    run_id = ""
    if direct is None:
        run_id = await fetch_newest(settings, local, say, hosts, owner=owner, withdrawn=withdrawn)
    elif not here:
        await fetch_generations(settings, local, say)
    if direct != before:
        await off_loop(write_in_bucket, local.directory, direct)
    if not (run_id or here) and (direct is not None or hosts > 1):
        # Even without a checkpoint, the run's other hosts may be waiting with their snapshots.
        generations = await off_loop(local.fence_files)
        run_id = generations[-1].run_id if generations else ""
    return run_id


def _is_direct(
    config: FtrainConfig, hosts: int, uploaded: StoreVersion | None, local: tuple[int, int] | None
) -> bool:
    """Where this says no, a host that joins without the directory can still change the job over."""
    if hosts == 1:
        return config.spot.preemptible
    if uploaded is None or (local is not None and local >= (uploaded.fence, uploaded.version.step)):
        return False
    return uploaded.direct or config.spot.preemptible
