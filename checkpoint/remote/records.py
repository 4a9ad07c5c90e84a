"""The object with the run's records.  Only the launcher knows its content."""

from __future__ import annotations

from ftrain.checkpoint.remote.protocol.messages import StoreRecords
from ftrain.checkpoint.remote.store import RemoteStore
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import ObjectStoreError

RECORDS_NAME = "records"


def is_copy_of(store: RemoteStore, local: DurableStore) -> bool:
    """Whether the store is this run's: what is known of another run would mislead this one."""
    here = {file.run_id for file in local.fence_files()}
    there = {file.run_id for file in store.fence_files()}
    return not (here and there) or bool(here & there)


def read_records(store: RemoteStore, local: DurableStore, *, survey: bool) -> StoreRecords:
    """The object.  With ``survey``, also what a listing of the store says about it."""
    found = store.place.get_tagged(RECORDS_NAME)
    content = found.content if found else None
    tag = found.tag if found else None
    rollback = store.marks().rollback
    rolled_back = rollback.fence if rollback else 0
    if not survey:
        return StoreRecords(content, tag, rolled_back)
    keys = [one.key for side in (store, local) for one in side.versions()]
    is_foreign = not is_copy_of(store, local)
    return StoreRecords(content, tag, rolled_back, max(keys, default=None), is_foreign)


def write_records(store: RemoteStore, local: DurableStore, content: bytes, tag: str | None) -> None:
    """Replace the object that was read with ``tag``, if this job still owns the store."""
    store.require_owner()
    # With a rewind's skips but without its marks, a launch would resume after the spike.
    store.add_marks(local.marks())
    if store.place.put_if(RECORDS_NAME, content, tag) is None:
        raise ObjectStoreError(
            f"another process has just written {store.place.where(RECORDS_NAME)}"
        )
