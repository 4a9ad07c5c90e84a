"""Finds out whether a host may write to ``checkpoint.remote``.  Each host has its own key."""

from __future__ import annotations

import secrets
from contextlib import closing
from dataclasses import dataclass

from ftrain.checkpoint.remote.backends.interface import HIDDEN_SUFFIX
from ftrain.checkpoint.remote.place import Place
from ftrain.comms import wire
from ftrain.comms.errors import ObjectStoreError, StoreRefusedError

DIRECT_UPLOADS = "direct_uploads"  # kind of the notice that asks a supervisor for its WriteCheck


@dataclass(frozen=True, slots=True)
class WriteCheck:
    """A supervisor's result."""

    refusal: str  # the store's error; "" if it takes this host's writes, or can't be reached


wire.register(WriteCheck)


def probe_name() -> str:
    """A new name for a temporary object.  Listings leave it out, so no job ever sees it."""
    return f"write-test-{secrets.token_hex(8)}{HIDDEN_SUFFIX}"


def write_refusal(uri: str) -> str:
    """The error with which the store denies this host's writes, or "".  Blocks.

    An outage is no refusal.  Nor is a key that can't delete, if it can replace an object.
    """
    if not uri:
        return "checkpoint.remote is not set on that host: give it to every host"
    name = probe_name()
    with closing(Place(uri)) as place:
        try:
            place.put(name, b"created\n")
            try:
                place.remove(name)
            except StoreRefusedError:
                place.put(name, b"replaced\n")
        except ObjectStoreError as error:
            return "" if error.transient else str(error)
    return ""
