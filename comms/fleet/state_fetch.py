"""The receiver's side of a state transfer: fetches blocks of tensors from several donors at once.

A *donor* is a peer whose :mod:`.state_server` offers the state.  :mod:`.state_snapshot` defines
blocks and content.  A transfer has three steps:

1. :meth:`Fetcher.look` gets each donor's content, which has the digest of every block.
2. ``agree`` (:mod:`.protocol.shared_state`) elects one content, and makes a :class:`Plan` that
   spreads the blocks which the receiver lacks over the donors that have them.
3. :meth:`Fetcher.blocks` fetches them, with a connection and a blocking thread for each donor.

Each block is checked against its digest on arrival.  If a donor dies or sends wrong bytes, the
blocks concerned are requested from other donors.  The transfer fails only when no donor is left
for some block.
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

_DONORS_MAX = 16  # that are fetched from at the same time
# TLS keys may protect only a limited amount of data, so a long transfer reconnects for new ones.
_BLOCKS_PER_CONNECTION = KEY_BYTES_MAX // BLOCK_BYTES // 2


@dataclass(frozen=True, slots=True)
class Donor:
    """A peer from which blocks can be fetched.

    Attributes:
        member: the number by which the :class:`Plan` refers to it.
        peer: the peer number that its handshake has to show.
        address: the address of its state server.
        name: the name under which it offers the state.
    """

    member: int
    peer: int
    address: str
    name: str


@dataclass(frozen=True, slots=True)
class Found:
    """A peer's answer when it is asked what it offers under a name.

    Attributes:
        peer, address: the peer's number, and the address of its state server.
        revision: the revision of the offered state.
        content: the state's tensors and block digests.
        small: the state other than tensors, encoded.
        digest: the hash of the encoded ``content`` and ``small``; empty if the peer offers nothing.
        new: the peer offers nothing because it has just joined too.  ``revision`` is then that of
            the state with which it came.
    """

    peer: int
    address: str
    revision: int
    content: Content = ()
    small: bytes = b""
    digest: bytes = b""
    new: bool = False


class Fetcher:
    """Fetches state for one peer, and keeps the statistics of one transfer over all its attempts.

    ``synchronise`` and ``fetch`` use one, and so does a replica group that joins a fleet.  Its
    methods block.  ``patience_s`` is the timeout for a donor that sends nothing.

    Attributes:
        received: the tensor bytes that came from each donor's ``member``, including corrupt ones.
        faults: a message for each error after which another donor had to be tried.
    """

    def __init__(self, access: Access, patience_s: float) -> None:
        self._access = access
        self._timeout_s = patience_s

        self._lock = threading.Lock()  # guards the following fields against the donors' threads
        self.received: dict[int, int] = {}
        self.faults: list[str] = []
        self._failed_donors: set[int] = set()  # not to be asked again in this call of blocks()

    def tell(self, fault: str) -> None:
        """Record an error from which the transfer may recover."""
        with self._lock:
            self.faults.append(fault)

    def content(self, address: str, name: str) -> Found:
        """Like :meth:`look`, but raise PeerLostError if the peer offers nothing under ``name``."""
        offered = self.look(address, name)
        if not offered.digest:
            raise PeerLostError(f"{address} does not offer that state any more")
        return offered

    def look(self, address: str, name: str) -> Found:
        """Ask the state server at ``address`` what it offers under ``name``; thread-safe.

        Raises the errors of :meth:`Access.connect`, and RemoteProtocolError for an invalid answer.
        """
        with self._access.connect(address, self._timeout_s) as channel:
            answer = _request(channel, StateAsk(name))
            peer = channel.peer.node
            if not answer.found:
                return Found(peer, address, answer.revision, new=answer.new)
            if not 0 < answer.nbytes <= CONTENT_BYTES_MAX:
                raise RemoteProtocolError(f"{channel.peer} offers a list of {answer.nbytes} bytes")

            encoded = bytearray(answer.nbytes)
            channel.receive_into(encoded)
            message = wire.decode(memoryview(encoded))
            if not isinstance(message, StateContent):
                raise RemoteProtocolError(f"{channel.peer} sent an unexpected message")
            digest = xxhash.xxh3_128_digest(encoded)
            return Found(peer, address, answer.revision, message.content, message.small, digest)

    def everything(self, found: Sequence[Found], name: str, snapshot: Snapshot) -> Plan:
        """Elect one of the offered states, fetch it in place, and return the plan that was used.

        The most common content of the newest revision is elected.  This is not a collective, so the
        plan refers to donors by their peer numbers.

        Args:
            found: the results of :meth:`look` for the peers that offer a state under ``name``.
            snapshot: this peer's tensors.  Only their blocks that differ are fetched.

        Raises:
            StateError: the offered tensors are incompatible with each other or with this peer's.
            PeerLostError: a block can't be fetched.  The tensors are then undefined.
            CorruptionError: a tensor does not hold what was written to it.
        """
        own_peer = self._access.identity.node
        own_offer = Offer(own_peer, -1, Role.RECEIVE_ONLY, snapshot.content)
        plan = agree([own_offer, *map(offer_of, found)])

        donors = {
            offered.peer: Donor(offered.peer, offered.peer, offered.address, name)
            for offered in found
        }
        landing = Landing(snapshot.memories, in_place=True)
        self.blocks(plan, own_peer, donors, landing)
        landing.commit(plan, own_peer)
        return plan

    def blocks(
        self, plan: Plan, member: int, donors: Mapping[int, Donor], landing: Landing
    ) -> None:
        """Fetch into ``landing`` all blocks that ``plan`` lists for ``member``, which is this peer.

        The caller commits the landing.  Raises PeerLostError if no donor can supply some block.
        """
        self._failed_donors.clear()
        requests: dict[int, list[BlockId]] = {}  # donor -> the blocks to ask it for
        for donor, planned in plan.fetches.get(member, {}).items():
            needed = [block for block in planned if not landing.has(block, plan.digest(block))]
            if needed:
                requests[donor] = needed

        def fetch_from(donor: int, blocks: list[BlockId]) -> list[BlockId]:
            return self._fetch_from(donors[donor], blocks, plan, landing)

        # Each pass asks its donors in parallel, and gives what they failed to send to other donors.
        tried: dict[BlockId, set[int]] = defaultdict(set)  # block -> the donors that failed at it
        while requests:
            with ThreadPoolExecutor(min(len(requests), _DONORS_MAX), "ftrain-fetch") as pool:
                missing_by_donor = list(pool.map(fetch_from, requests, requests.values()))

            missing: list[BlockId] = []
            for donor, blocks in zip(requests, missing_by_donor, strict=True):
                missing += blocks
                for block in blocks:
                    tried[block].add(donor)
            requests = self._reassign(plan, missing, tried)

    def _reassign(
        self, plan: Plan, blocks: Iterable[BlockId], tried: Mapping[BlockId, set[int]]
    ) -> dict[int, list[BlockId]]:
        """Give each block to the least loaded donor that is left for it, or raise PeerLostError."""
        requests: dict[int, list[BlockId]] = {}
        for block in blocks:
            excluded = tried[block] | self._failed_donors
            candidates = [member for member in plan.holders(block) if member not in excluded]
            if not candidates:
                # The reason is the last fault that names this tensor, or else the last of all.
                tensor_index, _ = block
                key = repr(plan.content[tensor_index].key)
                tensor_faults = [fault for fault in self.faults if fault.endswith(f" {key}")]
                why = (tensor_faults or self.faults)[-1]
                raise PeerLostError(f"a part of tensor {key} is not to be had any more: {why}")

            donor = min(candidates, key=lambda member: len(requests.get(member, ())))
            requests.setdefault(donor, []).append(block)
        return requests

    def _fetch_from(
        self, donor: Donor, blocks: list[BlockId], plan: Plan, landing: Landing
    ) -> list[BlockId]:
        """Fetch blocks from one donor, in its thread; return those that are missing or corrupt."""
        missing = dict.fromkeys(blocks)  # an ordered set
        try:
            for start in range(0, len(blocks), _BLOCKS_PER_CONNECTION):
                batch = tuple(blocks[start : start + _BLOCKS_PER_CONNECTION])
                with self._access.connect(donor.address, self._timeout_s) as channel:
                    if channel.peer.node != donor.peer:
                        raise PeerLostError(f"{channel.peer} answers in its place")
                    if not _request(channel, StateAsk(donor.name, batch)).found:
                        raise PeerLostError("it does not offer that state any more")

                    for block in batch:
                        try:
                            self._receive_block(channel, donor, block, plan, landing)
                            del missing[block]
                        except CorruptionError as error:  # its other blocks may still be right
                            self.tell(str(error))
        except (FtrainError, OSError) as error:
            with self._lock:
                self._failed_donors.add(donor.member)
            self.tell(f"member {donor.member} sent {len(missing)} blocks less than asked: {error}")
        return list(missing)

    def _receive_block(
        self, channel: BlockingChannel, donor: Donor, block: BlockId, plan: Plan, landing: Landing
    ) -> None:
        """Receive the next block into ``landing``; CorruptionError if its digest is wrong."""
        buffer = landing.room(plan, block)
        channel.receive_into(buffer)
        with self._lock:
            received_bytes = self.received.get(donor.member, 0)
            self.received[donor.member] = received_bytes + buffer.nbytes

        expected_digest = plan.digest(block)
        if xxhash.xxh3_128_digest(buffer) != expected_digest:
            tensor_index, _ = block
            key = plan.content[tensor_index].key
            raise CorruptionError(f"member {donor.member} sent wrong bytes of tensor {key!r}")
        landing.arrived(plan, block, buffer)


def _request(channel: BlockingChannel, request: StateAsk) -> StateAnswer:
    """Send a request and return its answer.  The caller receives the data that follows."""
    channel.send(request)
    answer = channel.receive()
    if not isinstance(answer, StateAnswer):
        raise RemoteProtocolError(f"{channel.peer} sent an unexpected message")
    return answer


def offer_of(found: Found) -> Offer:
    """Turn what a donor offers into its vote in the election of the state to fetch."""
    return Offer(found.peer, found.revision, Role.ENFORCE_POPULAR, found.content)
