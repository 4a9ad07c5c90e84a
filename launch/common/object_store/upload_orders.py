"""Messages between the coordinator and the agents, which each upload a part of a checkpoint."""

from __future__ import annotations

from dataclasses import dataclass

from ftrain.checkpoint.remote.protocol.messages import StoreFile
from ftrain.comms import wire


@dataclass(frozen=True, slots=True)
class UploadOrder:
    """Upload these ranks' files of a published checkpoint."""

    order: int  # random, so that no other coordinator has used it
    place: str  # without secrets: each host has its own URI and credentials
    fence: int
    step: int
    ranks: tuple[int, ...]
    bytes_per_s: float  # this node's share of the limit; 0: none


@dataclass(frozen=True, slots=True)
class UploadCancel:
    """Nobody waits for this order any more."""

    order: int


@dataclass(frozen=True, slots=True)
class UploadHeartbeat:
    """The agent still works on this order."""

    order: int


@dataclass(frozen=True, slots=True)
class UploadResult:
    """The order's objects are in the store, or the node did not upload them."""

    order: int
    files: tuple[StoreFile, ...] = ()
    error: str = ""  # empty, and no files: this host has no URI of that place


wire.register(UploadOrder, UploadCancel, UploadHeartbeat, UploadResult)
