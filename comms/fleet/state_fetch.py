"""Getting blocks of shared state from several donors at once.

Every donor has a connection and a thread, which waits in the kernel.  A block is checked against
its digest when it has come; what a donor does not send, or sends wrong, is asked for elsewhere.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import xxhash

from ftrain.comms import wire
from ftrain.comms.errors import CorruptionError, FtrainError, PeerLostError, RemoteProtocolError
from ftrain.comms.fleet.access import Access
from ftrain.comms.fleet.protocol.shared_state import (
    BLOCK_BYTES,
    BlockId,
    Content,
    Offer,
    Plan,
    Role,
    agree,
)
from ftrain.comms.fleet.protocol.state_messages import StateAnswer, StateAsk, StateContent
from ftrain.comms.fleet.state_snapshot import CONTENT_BYTES_MAX, Landing, Snapshot
from ftrain.comms.transport.channel_blocking import BlockingChannel
from ftrain.comms.transport.tls import KEY_BYTES_MAX

_DONORS_MAX = 16  # at a time
_BLOCKS_PER_CONNECTION = KEY_BYTES_MAX // BLOCK_BYTES // 2  # then the next one brings new keys


@dataclass(frozen=True, slots=True)
class Donor:
    """Where somebody's state is to be had, and under which name."""

    member: int
    peer: int
    address: str
    name: str


@dataclass(frozen=True, slots=True)
class Found:
    """What a peer has under a name: nothing if there is no ``digest``."""

    peer: int
    address: str
    revision: int
    content: Content = ()
    small: bytes = b""
    digest: bytes = b""
    new: bool = False  # it has nothing because it came itself, with this revision


class Fetcher:
    """One peer's fetching, and what there is to tell about it.

    ``received``: bytes of tensors that came, right or wrong, from each member.  ``faults``: a
    message for everything that had to be got elsewhere.
    """

    def __init__(self, access: Access, patience_s: float) -> None:
        self._access = access
        self._timeout_s = patience_s
        self._lock = threading.Lock()  # of what follows
        self.received: dict[int, int] = {}
        self.faults: list[str] = []
        self._lost: set[int] = set()  # members whose connection ended, in this attempt

    def tell(self, fault: str) -> None:
        """Record an error from which the transfer may recover."""
        with self._lock:
            self.faults.append(fault)

    def content(self, address: str, name: str) -> Found:
        """What is offered under a name; raises PeerLostError if nothing is, and as :meth:`look`."""
        found = self.look(address, name)
        if not found.digest:
            raise PeerLostError(f"{address} does not offer that state any more")
        return found

    def look(self, address: str, name: str) -> Found:
        """What a peer has under a name; raises what connecting raises, RemoteProtocolError."""
        with self._access.connect(address, self._timeout_s) as channel:
            answer = _ask(channel, StateAsk(name))
            peer = channel.peer.node
            if not answer.found:
                return Found(peer, address, answer.revision, new=answer.new)
            if not 0 < answer.nbytes <= CONTENT_BYTES_MAX:
                raise RemoteProtocolError(f"{channel.peer} offers a list of {answer.nbytes} bytes")
            encoded = bytearray(answer.nbytes)
            channel.receive_into(encoded)
            message = wire.decode(memoryview(encoded))
            if not isinstance(message, StateContent):
                raise RemoteProtocolError(f"{channel.peer} sent what it may not say")
            digest = xxhash.xxh3_128_digest(encoded)
            return Found(peer, address, answer.revision, message.content, message.small, digest)

    def everything(self, found: Sequence[Found], name: str, snapshot: Snapshot) -> Plan:
        """Make ``snapshot``'s tensors, in place, what others have under a name: the newest
        revision, the most popular content of it, from all of them at once that have it.

        Raises StateError for contents that do not go together, PeerLostError when not all is to be
        had: then there is anything in the tensors.
        """
        me = self._access.identity.node
        offers = [Offer(me, -1, Role.RECEIVE_ONLY, snapshot.content), *map(offer_of, found)]
        plan = agree(offers)
        donors = {one.peer: Donor(one.peer, one.peer, one.address, name) for one in found}
        landing = Landing(snapshot.memories, in_place=True)
        self.blocks(plan, me, donors, landing)
        landing.commit(plan, me)
        return plan

    def blocks(
        self, plan: Plan, member: int, donors: Mapping[int, Donor], landing: Landing
    ) -> None:
        """Get everything that ``member`` lacks; raises PeerLostError if that is not to be had."""
        self._lost.clear()
        wanted = {
            donor: [block for block in blocks if not landing.has(block, plan.digest(block))]
            for donor, blocks in plan.fetches.get(member, {}).items()
        }
        tried: dict[BlockId, set[int]] = defaultdict(set)
        while wanted := {donor: blocks for donor, blocks in wanted.items() if blocks}:
            with ThreadPoolExecutor(min(len(wanted), _DONORS_MAX), "ftrain-fetch") as pool:
                parts = pool.map(
                    lambda part: self._from(donors[part[0]], part[1], plan, landing),
                    wanted.items(),
                )
                left = list(zip(wanted, parts, strict=True))
            for donor, blocks in left:
                for block in blocks:
                    tried[block].add(donor)
            wanted = self._elsewhere(plan, [b for _, blocks in left for b in blocks], tried)

    def _elsewhere(
        self, plan: Plan, blocks: Iterable[BlockId], tried: Mapping[BlockId, set[int]]
    ) -> dict[int, list[BlockId]]:
        wanted: dict[int, list[BlockId]] = {}
        for block in blocks:
            out = tried[block] | self._lost
            donors = [member for member in plan.holders(block) if member not in out]
            if not donors:
                key = repr(plan.content[block[0]].key)
                own = [fault for fault in self.faults if fault.endswith(f" {key}")]
                why = (own or self.faults)[-1]
                raise PeerLostError(f"a part of tensor {key} is not to be had any more: {why}")
            donor = min(donors, key=lambda member: len(wanted.get(member, ())))
            wanted.setdefault(donor, []).append(block)
        return wanted

    def _from(
        self, donor: Donor, blocks: list[BlockId], plan: Plan, landing: Landing
    ) -> list[BlockId]:
        """Fetch blocks from one donor; returns those that are missing or corrupt."""
        missing = dict.fromkeys(blocks)
        try:
            for start in range(0, len(blocks), _BLOCKS_PER_CONNECTION):
                part = tuple(blocks[start : start + _BLOCKS_PER_CONNECTION])
                with self._access.connect(donor.address, self._timeout_s) as channel:
                    if channel.peer.node != donor.peer:
                        raise PeerLostError(f"{channel.peer} answers in its place")
                    if not _ask(channel, StateAsk(donor.name, part)).found:
                        raise PeerLostError("it does not offer that state any more")
                    for block in part:
                        try:
                            self._receive(channel, donor, block, plan, landing)
                            del missing[block]
                        except CorruptionError as error:
                            self.tell(str(error))
        except (FtrainError, OSError) as error:
            with self._lock:
                self._lost.add(donor.member)
            self.tell(f"member {donor.member} sent {len(missing)} blocks less than asked: {error}")
        return list(missing)

    def _receive(
        self, channel: BlockingChannel, donor: Donor, block: BlockId, plan: Plan, landing: Landing
    ) -> None:
        room = landing.room(plan, block)
        channel.receive_into(room)
        with self._lock:
            count = self.received.get(donor.member, 0)
            self.received[donor.member] = count + room.nbytes
        digest = plan.digest(block)
        if xxhash.xxh3_128_digest(room) != digest:
            key = plan.content[block[0]].key
            raise CorruptionError(f"member {donor.member} sent wrong bytes of tensor {key!r}")
        landing.arrived(plan, block, room)


def _ask(channel: BlockingChannel, ask: StateAsk) -> StateAnswer:
    channel.send(ask)
    answer = channel.receive()
    if not isinstance(answer, StateAnswer):
        raise RemoteProtocolError(f"{channel.peer} sent what it may not say")
    return answer


def offer_of(found: Found) -> Offer:
    """What a donor brings to an election."""
    return Offer(found.peer, found.revision, Role.ENFORCE_POPULAR, found.content)
