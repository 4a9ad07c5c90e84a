"""Group commit without a central message: each node tells its neighbours what it has sealed.

Every node decides for itself; :class:`VersionCommit` makes sure that all decide the same.  Each
pair of neighbours has two connections, each used in one direction.  What has not been sent yet may
be replaced by something newer, so a slow or dead peer costs a few messages of memory and no time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import replace
from itertools import count

from ftrain.checkpoint.protocol.commit import Committed, VersionCommit
from ftrain.checkpoint.protocol.coverage import Coverage
from ftrain.checkpoint.protocol.tree_vote import SideVote, VotesSeen
from ftrain.comms.driver import Driver
from ftrain.comms.errors import AuthenticationError, FtrainError, RemoteProtocolError
from ftrain.comms.protocol.messages import Sealed, SealedSeen, VersionId
from ftrain.comms.protocol.ready import Address
from ftrain.comms.timers import Ticker
from ftrain.comms.transport.channel import Identity, connect
from ftrain.snapshot.protocol import protection
from ftrain.snapshot.protocol.messages import Peer, SetGroup, Standing, Whereabouts
from ftrain.snapshot.protocol.schedule import Schedule, Wish
from ftrain.snapshot.protocol.standings import Standings
from ftrain.snapshot.protocol.topology import Neighbours, tree_of
from ftrain.snapshot.store import SlotStore

TICK_S = 0.05
_IDLE_TICKS = 20  # between two ticks while no snapshot is on its way to a commit
_REPEAT_STANDING_TICKS = 4  # one that has changed is sent with the next tick
_QUEUED_VERSIONS_MAX = 8
_HEARD_MAX = 8  # versions whose records from other nodes are kept for comparison
_RETRY_S_MIN = 0.02
_RETRY_S_MAX = 1.0
_CONNECT_S_MAX = 5.0


class Gossip:
    """This node's part in the group's commit.

    Args:
        store: whose sealed versions are announced, and which keeps the others' small images.
        identity: of this manager (role ``smp``).
        address: where it listens.
        on_committed: every node of the group holds this version.
        on_heard: a neighbour announced a version of its present epoch.
        on_parity: a message of the rounds of parity came from a node of the group.
        on_schedule: likewise, one about the snapshots' schedule.
        on_trouble: a message for the user.
    """

    def __init__(
        self,
        store: SlotStore,
        identity: Identity,
        secret: bytes,
        *,
        address: str,
        on_committed: Callable[[VersionId], None],
        on_heard: Callable[[Sealed], None],
        on_parity: Callable[[object], None],
        on_trouble: Callable[[str], None],
        on_schedule: Callable[[object], None] = lambda message: None,
    ) -> None:
        self._store = store
        self._identity = identity
        self._secret = secret
        self._on_committed = on_committed
        self._on_heard = on_heard
        self._on_parity = on_parity
        self._on_schedule = on_schedule
        self._on_trouble = on_trouble
        self._commit = VersionCommit(me=identity.node)
        self._driver: Driver[None] = Driver(
            self._commit, persist=lambda _: None, send=self._send, perform=self._perform
        )
        self._peers: dict[int, Peer] = {}  # all other nodes of the group
        self._links: dict[int, PeerLink] = {}  # to a few of them
        self._neighbours = Neighbours()
        self._standings = self._make_standings()
        self._hail = Whereabouts(identity.node, identity.incarnation, address)
        self._given: frozenset[Peer] = frozenset()  # the peers as the agent last named them
        self._announced: set[VersionId] = set()
        self._heard: dict[VersionId, dict[int, Coverage]] = {}  # of this node and its neighbours
        self._newest: Committed | None = None
        self._warned_of_smalls = False
        self._warned_of_epoch = 0  # in which collectives disagreed
        self._ticking: asyncio.Task[None] | None = None
        self._ticker = Ticker(TICK_S)

    def set_group(self, group: SetGroup) -> None:
        """Another membership, or a peer's new address."""
        me = self._identity.node
        # The address from a peer's greeting holds only until the agent reports on that peer.
        self._peers = {p.node: self._peers[p.node] if p in self._given else p for p in group.peers}
        self._given = frozenset(group.peers)
        nodes = [me, *self._peers]
        near = self._neighbours = Neighbours.of(me, nodes, group.holders, group.fan_out)
        self._standings = self._make_standings()
        members = sorted([me, *near.nodes])
        self._commit.new_group(group.epoch, members, members, tree=near.tree, holders=near.holders)
        self._announced = {v for v in self._announced if v.epoch >= group.epoch}
        # Parity rounds and schedules use the tree.
        # The parity group is linked to learn of a new address.
        parent, children = tree_of(me, nodes, group.fan_out)
        linked = {*near.nodes, parent, *children, *group.guards}
        wanted = {node: peer for node, peer in self._peers.items() if node in linked}
        for node in [node for node, link in self._links.items() if wanted.get(node) != link.peer]:
            self._links.pop(node).close()
        for node, peer in wanted.items():
            if node not in self._links:
                self._links[node] = self._link(peer)
        if self._peers and self._ticking is None:
            self._ticking = asyncio.get_running_loop().create_task(self._tick())
        self._ticker.hurry()
        self._driver.pump()

    def hurry(self) -> None:
        """A local rank has sealed a snapshot, so the others may soon need this node's standing."""
        self._ticker.hurry()

    def sealed(self, version: VersionId) -> None:
        """``version`` is complete on this node."""
        self._ticker.hurry()
        if version in self._announced:
            return
        self._announced.add(version)
        who = self._identity
        payload = (
            self._store.announcement(version, who.node, who.incarnation)
            if self._peers
            else Sealed(version, who.node, who.incarnation, (), ())
        )
        if self._agrees(payload):
            self._commit.sealed_here(version, payload)
            self._driver.pump()
            return
        # It will not be committed, but the others have to learn which rank it is that differs.
        payload = replace(payload, smalls=(b"",) * len(payload.held))
        self._send_all((node, payload) for node in self._neighbours.nodes)

    def withdrawn(self, version: VersionId) -> None:
        """``version`` is not complete on this node any more, and never will be."""
        self._commit.dropped_here(version)
        self._driver.pump()
        self.tell_standing()

    def warn_if_smalls_are_exposed(self) -> None:
        """For a job without parity: say once that a node's small sections would be lost with it."""
        if self._store.smalls_too_large and not self._warned_of_smalls:
            self._warned_of_smalls = True
            self._on_trouble(
                "session.state, buffers and registered objects are too large to be copied to the "
                "other nodes, so losing a node goes back to the last checkpoint: set "
                "snapshot.parity=1"
            )

    def _agrees(self, sealed: Sealed) -> bool:
        """Note an announcement; whether all ranks known here belong to one state at its version."""
        version = sealed.version
        heard = self._heard.setdefault(version, {})
        heard[sealed.node] = Coverage.of(sealed)
        while len(self._heard) > _HEARD_MAX:
            del self._heard[min(self._heard)]
        counts = {one for coverage in heard.values() for one in coverage.collectives}
        counts.update(h.collectives for h in self._store.records(version) if h.collectives >= 0)
        # With a tree, an agent sees too few ranks to always tell which of them are wrong.
        if len(counts) > 1 and self._neighbours.tree and self._warned_of_epoch < version.epoch:
            self._warned_of_epoch = version.epoch
            self._on_trouble(
                f"step {version.step} is not committed: ranks on nodes {sorted(heard)} had joined "
                f"between {min(counts)} and {max(counts)} collectives. Check that the script calls "
                "the same collectives on all ranks"
            )
        return len(counts) <= 1

    def tell_standing(self) -> None:
        """Let the others know which versions this node has passed over."""
        self._send_all(self._standings.tell())

    def receive(self, message: object, peer: Identity) -> None:
        """A message of another node; what is not of this group's members is dropped here.

        RemoteProtocolError for what a manager never says.
        """
        known = self._peers.get(peer.node)
        if known is None or known.incarnation != peer.incarnation:
            return
        said = message.message if isinstance(message, protection.ParityMade) else message
        if isinstance(said, Sealed | SideVote | Standing | Wish) and said.node != peer.node:
            raise RemoteProtocolError(f"{peer} speaks for node {said.node}")
        if isinstance(message, Sealed):
            if message.incarnation != peer.incarnation:
                raise RemoteProtocolError(f"{peer} speaks for node {message.node}")
            if message.version.epoch == self._store.custody.epoch:
                self._store.keep_smalls(message)
                self._on_heard(message)
                if self._agrees(message):
                    self._driver.receive(message)
        elif isinstance(message, SealedSeen | SideVote | VotesSeen):
            self._ticker.hurry()
            self._driver.receive(message)
        elif isinstance(message, protection.MESSAGES):
            self._on_parity(message)
        elif isinstance(message, Wish | Schedule):
            self._on_schedule(message)
        elif isinstance(message, Standing):
            self._send_all(self._standings.hear(message))
        elif isinstance(message, Whereabouts):
            moved = self._peers[peer.node] = replace(known, address=message.address)
            if moved != known and peer.node in self._links:
                self._links[peer.node].close()
                self._links[peer.node] = self._link(moved)
        else:
            raise RemoteProtocolError(f"{peer} sent a {type(message).__name__}")

    def post(self, node: int, message: object) -> None:
        """Send to a neighbour in the tree soon."""
        self._send(node, message)

    def address_of(self, node: int) -> str:
        """Where a node of the group's manager listens; "" while that is unknown."""
        peer = self._peers.get(node)
        return peer.address if peer is not None else ""

    def replicated(self, version: VersionId, losses: int) -> bool:
        """Whether so many nodes may be lost and every byte of ``version`` is still on another one.

        False also when that is not known here.
        """
        if len(self._peers) < losses:
            return False
        newest, heard = self._newest, self._heard.get(version, {})
        if newest is not None and newest.version == version and newest.coverage is not None:
            return newest.coverage.survives(losses) and len(self._neighbours.holders) >= losses
        everyone = len(heard) == len(self._peers) + 1
        return everyone and Coverage.merged(heard.values()).survives(losses)

    def disconnect(self) -> None:
        """Forget where the other managers are, until the next :meth:`set_group`."""
        self._given = frozenset()
        while self._links:
            self._links.popitem()[1].close()

    def close(self) -> None:
        """End every connection."""
        if self._ticking is not None:
            self._ticking.cancel()
        for link in self._links.values():
            link.close()

    def _make_standings(self) -> Standings:
        who = self._identity
        return Standings(self._store.custody, self._neighbours, who.node, who.incarnation)

    def _link(self, peer: Peer) -> PeerLink:
        return PeerLink(peer, self._identity, self._secret, self._hail, self._on_trouble)

    def _send(self, address: Address, message: object) -> None:
        link = self._links.get(address) if isinstance(address, int) else None
        if link is not None:
            link.post(message)

    def _send_all(self, messages: Iterable[tuple[int, object]]) -> None:
        for node, message in messages:
            self._send(node, message)

    def _perform(self, effect: object) -> None:
        # What was given up here meanwhile does not count, however complete it is elsewhere.
        if isinstance(effect, Committed) and self._store.custody.complete(effect.version):
            self._announced = {v for v in self._announced if v >= effect.version}
            self._newest = effect
            self._on_committed(effect.version)

    async def _tick(self) -> None:
        for ticks in count(1):
            is_idle = not self._peers or (self._commit.is_settled and not self._behind())
            await self._ticker.wait(_IDLE_TICKS if is_idle else 1)
            if self._peers:
                self._driver.tick()
                if self._behind():
                    repeat = ticks % _REPEAT_STANDING_TICKS == 0
                    self._send_all(self._standings.tell(repeat=repeat))

    def _behind(self) -> bool:
        """Whether something sealed here still waits for the others."""
        custody = self._store.custody
        newest = custody.committed
        return any(
            version.epoch == custody.epoch and (newest is None or version > newest)
            for version in custody.sealed_versions()
        )


class PeerLink:
    """Sends to one peer, reconnecting for ever; holds the newest few messages meanwhile."""

    def __init__(
        self,
        peer: Peer,
        identity: Identity,
        secret: bytes,
        hail: Whereabouts,
        on_trouble: Callable[[str], None],
    ) -> None:
        self.peer = peer
        self._identity = identity
        self._secret = secret
        self._hail = hail
        self._on_trouble = on_trouble
        self._queue: dict[tuple[type, VersionId | None], object] = {}  # oldest first
        self._changed = asyncio.Event()
        self._task = asyncio.get_running_loop().create_task(self._run())

    def post(self, message: object) -> None:
        """Send soon; replaces an unsent message about the same."""
        kind = type(message)
        key = kind, message.version if isinstance(message, Sealed | SideVote) else None
        self._queue.pop(key, None)
        self._queue[key] = message
        versions = [version for other, version in self._queue if version and other is kind]
        if len(versions) > _QUEUED_VERSIONS_MAX:
            del self._queue[kind, min(versions)]
        self._changed.set()

    def close(self) -> None:
        """Stop."""
        self._task.cancel()

    async def _run(self) -> None:
        if not self.peer.address:
            return  # its own message or a new SetGroup will bring it
        retry_s, warned = _RETRY_S_MIN, False
        while True:
            try:
                channel = await connect(
                    self.peer.address, self._identity, self._secret, timeout_s=_CONNECT_S_MAX
                )
                retry_s = _RETRY_S_MIN
                async with channel:
                    await channel.send(self._hail)
                    while True:
                        await self._changed.wait()
                        while self._queue:
                            message = self._queue.pop(next(iter(self._queue)))
                            await channel.send(message)
                        self._changed.clear()
            except AuthenticationError as error:
                if not warned:
                    self._on_trouble(
                        f"node {self.peer.node} refuses this node's snapshots: {error}"
                    )
                warned, retry_s = True, _RETRY_S_MAX
            except (FtrainError, OSError):
                pass  # it will be back, or a new group comes without it
            await asyncio.sleep(retry_s)
            retry_s = min(2 * retry_s, _RETRY_S_MAX)
