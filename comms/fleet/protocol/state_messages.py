"""The messages of a state transfer between peers.

``synchronise`` (``comms/fleet/shared_state.py``) all-gathers a :class:`StateWord` from every peer
twice in each attempt: first an offer, and then the outcome.  In between, a peer fetches what it
lacks over direct connections, on which it sends :class:`StateAsk` and gets :class:`StateAnswer`.  A
state's *content* is the list of its tensors with the digests of their blocks.

The names of these classes and of their fields are part of the wire format.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from ftrain.comms.fleet.protocol.shared_state import BlockId, Content, Role


class StateStep(Enum):
    """The kind of a :class:`StateWord`: an offer, or one of three outcomes."""

    OFFER = "offer"  # announces the peer's state, and where to fetch it
    DONE = "done"  # the peer has all of the elected state
    REFUSED = "refused"  # the offers are incompatible, which every peer finds alike
    FAILED = "failed"  # the peer could not fetch everything


@dataclass(frozen=True, slots=True)
class StateWord:
    """One peer's message in an all-gather of ``synchronise``."""

    step: StateStep
    peer: int
    attempt: int  # how many attempts have failed with the same members
    revision: int = 0  # the revision of the peer's state; the newest is elected
    role: Role = Role.ENFORCE_POPULAR
    expects: bool = False  # the peer expects its state not to change (`expect_unchanged`)
    address: str = ""  # where the peer serves its state
    digest: bytes = b""  # the hash of its encoded content.  In hex, it is the name to ask for
    why: str = ""  # for FAILED: the error


@dataclass(frozen=True, slots=True)
class StateContent:
    """A state's content, as a donor sends it after a :class:`StateAnswer`."""

    content: Content
    small: bytes = b""  # encoded state other than tensors, which the receiver also needs


@dataclass(frozen=True, slots=True)
class StateAsk:
    """A request for the content of the state offered under ``name``, or for blocks of it."""

    name: str
    blocks: tuple[BlockId, ...] = ()  # empty to ask for the content


@dataclass(frozen=True, slots=True)
class StateAnswer:
    """The reply to :class:`StateAsk`.  If ``found``, the content or the blocks follow it."""

    found: bool
    # The offered state's revision.  If `new`, the revision that the peer joined with.
    revision: int = 0
    nbytes: int = 0  # the size of the encoded content, if that follows
    new: bool = False  # the peer has nothing to offer, because it is itself still joining
