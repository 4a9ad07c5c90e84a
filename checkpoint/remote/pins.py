"""Keeps the pins of a checkpoint directory and of its copy in an object store equal.

The directory lists the pins that both had last time.  That tells a pin which one side has added
from a pin which the other side has removed.  A local pin needs no local checkpoint.
"""

from __future__ import annotations

from contextlib import suppress

import msgspec

from ftrain.checkpoint.file_io.directory import explained, make_folders, replace_file
from ftrain.checkpoint.protocol.retention import VersionKey
from ftrain.checkpoint.remote.records import is_copy_of
from ftrain.checkpoint.remote.store import RemoteStore
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.wire import BAD_INPUT

_COMMON_NAME = "uploaded_pins.json"


def download_pins(store: RemoteStore, local: DurableStore) -> None:
    """Add the store's new pins to ``local``, so that a rank can remove them later."""
    common = _common(store, local)
    if (new := store.pinned() - common) and is_copy_of(store, local):
        for key in new:
            with explained(local.directory, 0):
                make_folders(local.directory / str(key[0]))
            local.pin(key)
        _store_common(store, local, common | new)


def upload_pins(store: RemoteStore, local: DurableStore) -> None:
    """Repeat in the store what was pinned and unpinned in ``local``."""
    here = local.pinned()
    # This comes second, so that a directory that was just deleted unpins nothing.
    common = _common(store, local)
    for key in here ^ common:
        store.pin(key, pinned=key in here)
    if here != common:
        _store_common(store, local, here)


def _common(store: RemoteStore, local: DurableStore) -> frozenset[VersionKey]:
    with suppress(OSError, *BAD_INPUT):
        content = (local.directory / _COMMON_NAME).read_bytes()
        name, keys = msgspec.json.decode(content, type=tuple[str, frozenset[VersionKey]])
        if name == store.name:
            return keys
    return frozenset()


def _store_common(store: RemoteStore, local: DurableStore, keys: frozenset[VersionKey]) -> None:
    with suppress(OSError):  # on a full disk, the same pins are copied again
        replace_file(
            local.directory / _COMMON_NAME, msgspec.json.encode((store.name, sorted(keys)))
        )
