"""Commits snapshots without a coordinator: each node tells its neighbours what it has sealed.

This file has the connections and timers. The state machine is :class:`VersionCommit`, which makes
sure that all nodes decide alike. A snapshot commits in these steps:

1. Once all local ranks have sealed it, the node *announces* it to its neighbours with a
   :class:`Sealed` message. In a small job every other node is a neighbour.
2. A neighbour checks that all ranks it knows of had joined equally many collectives. If it is one
   of the node's *holders*, it also keeps the ranks' non-sharded state (their *small images*).
3. In a small job, a node commits once all nodes have announced. In a large one, it votes once its
   neighbours have announced, and commits when the votes of all nodes have come over a tree.

Messages are repeated until they are acknowledged, so a restarted manager catches up. While a node
is dead, only what it has announced can commit, and all nodes keep their newest committed snapshot.
A node also sends its *standing*, which says which snapshots it can still complete, so that the
others can reuse the slots of those that it has skipped.

The same connections carry the messages of parity rounds and of the snapshot schedule. In names,
``version`` identifies a snapshot, ``epoch`` counts the job's generations, and a *group* is the
nodes of one generation.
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
_IDLE_TICKS = 20  # ticks are this much rarer while no snapshot waits for a commit
_REPEAT_STANDING_TICKS = 4  # for an unchanged standing; a changed one goes out with the next tick
_QUEUED_VERSIONS_MAX = 8  # snapshots for which a link queues messages of one type
_COVERAGES_MAX = 8  # snapshots for which the nodes' coverages are kept
# The pause between attempts to connect doubles from the first value up to the second.
_RETRY_S_MIN = 0.02
_RETRY_S_MAX = 1.0
_CONNECT_S_MAX = 5.0


class Gossip:
    """This node's part in committing snapshots. The ``Manager`` runs it in its event loop.

    Args:
        store: supplies this node's announcements, and keeps other nodes' small images.
        identity: this manager's identity, with the role ``smp``.
        address: where this manager listens.
        on_committed: called when every node of the group has sealed this snapshot.
        on_heard: gets each neighbour's announcement of the current generation.
        on_parity: gets each message about parity rounds from a node of the group.
        on_schedule: gets each message about the snapshot schedule from a node of the group.
        on_trouble: gets a warning for the user.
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
        self._links: dict[int, PeerLink] = {}  # to the few of them that this node talks to
        self._neighbours = Neighbours()
        self._standings = self._make_standings()
        self._greeting = Whereabouts(identity.node, identity.incarnation, address)
        self._peers_from_agent: frozenset[Peer] = (
            frozenset()
        )  # the peers as the agent last named them

        self._announced: set[VersionId] = set()  # by this node
        # By snapshot and node, for this node and its neighbours: a summary of the announcement,
        # with the ranks' counts of collectives and the shares of the state that the node holds.
        self._coverages: dict[VersionId, dict[int, Coverage]] = {}
        self._newest_commit: Committed | None = None
        self._warned_of_smalls = False
        self._warned_of_epoch = 0  # the last generation with a warning about unequal collectives
        self._tick_task: asyncio.Task[None] | None = None
        self._ticker = Ticker(TICK_S)

    def set_group(self, group: SetGroup) -> None:
        """Apply a new generation's membership, or a change such as a peer's new address."""
        me = self._identity.node
        # A peer's greeting may have brought a newer address than the agent knows. That address is
        # kept for as long as the agent's entry for the peer is unchanged.
        self._peers = {
            p.node: self._peers[p.node] if p in self._peers_from_agent else p for p in group.peers
        }
        self._peers_from_agent = frozenset(group.peers)

        nodes = [me, *self._peers]
        neighbours = Neighbours.of(me, nodes, group.holders, group.fan_out)
        self._neighbours = neighbours
        self._standings = self._make_standings()
        members = sorted([me, *neighbours.nodes])
        self._commit.new_group(
            group.epoch, members, members, tree=neighbours.tree, holders=neighbours.holders
        )
        self._announced = {v for v in self._announced if v.epoch >= group.epoch}

        # Besides the neighbours, link to the parent and children in the tree, which parity rounds
        # and schedules use even in a small job. Also link to the parity group (`guards`), so that
        # its nodes learn this manager's address from the greeting.
        parent, children = tree_of(me, nodes, group.fan_out)
        linked = {*neighbours.nodes, parent, *children, *group.guards}
        wanted = {node: peer for node, peer in self._peers.items() if node in linked}
        for node in [node for node, link in self._links.items() if wanted.get(node) != link.peer]:
            self._links.pop(node).close()
        for node, peer in wanted.items():
            if node not in self._links:
                self._links[node] = self._open_link(peer)

        if self._peers and self._tick_task is None:
            self._tick_task = asyncio.get_running_loop().create_task(self._tick())
        self._ticker.hurry()
        self._driver.pump()

    def hurry(self) -> None:
        """End an idle pause, because a rank has sealed and a standing may soon have to be sent."""
        self._ticker.hurry()

    def sealed(self, version: VersionId) -> None:
        """Announce ``version``, which all local ranks have sealed. A second call does nothing.

        On a single node the snapshot commits during this call.
        """
        self._ticker.hurry()
        if version in self._announced:
            return
        self._announced.add(version)

        me = self._identity
        if self._peers:
            announcement = self._store.announcement(version, me.node, me.incarnation)
        else:  # no other node needs the records and small images
            announcement = Sealed(version, me.node, me.incarnation, (), ())
        if self._record_and_compare(announcement):
            self._commit.sealed_here(version, announcement)
            self._driver.pump()
            return

        # The counts of collectives differ, so the snapshot won't commit. The neighbours still get
        # the counts, without the small images, so that they can tell which rank differs.
        announcement = replace(announcement, smalls=(b"",) * len(announcement.held))
        self._send_all((node, announcement) for node in self._neighbours.nodes)

    def withdrawn(self, version: VersionId) -> None:
        """Stop announcing ``version``, because a local rank has withdrawn its image."""
        self._commit.dropped_here(version)
        self._driver.pump()
        self.tell_standing()

    def warn_if_smalls_are_exposed(self) -> None:
        """Warn once if the non-sharded state is too large to be copied to other nodes.

        It is called only in a job without parity, where that state would be lost with its node.
        """
        if self._store.smalls_too_large and not self._warned_of_smalls:
            self._warned_of_smalls = True
            self._on_trouble(
                "session.state, buffers and registered objects are too large to be copied to the "
                "other nodes, so losing a node goes back to the last checkpoint: set "
                "snapshot.parity=1"
            )

    def _record_and_compare(self, sealed: Sealed) -> bool:
        """Record an announcement, and return whether the ranks' counts of collectives agree.

        This compares all ranks that this node has heard of. If they had joined different numbers of
        collectives at that step, their images are not one consistent state and must not commit.
        """
        version = sealed.version
        heard = self._coverages.setdefault(version, {})
        heard[sealed.node] = Coverage.of(sealed)
        while len(self._coverages) > _COVERAGES_MAX:
            del self._coverages[min(self._coverages)]

        counts = {joined for coverage in heard.values() for joined in coverage.collectives}
        local_records = self._store.records(version)
        counts.update(held.collectives for held in local_records if held.collectives >= 0)
        # In a small job the agent names the rank that differs. With a tree it sees too few ranks to
        # always tell, so the warning comes from here.
        if len(counts) > 1 and self._neighbours.tree and self._warned_of_epoch < version.epoch:
            self._warned_of_epoch = version.epoch
            self._on_trouble(
                f"step {version.step} is not committed: ranks on nodes {sorted(heard)} had joined "
                f"between {min(counts)} and {max(counts)} collectives. Check that the script calls "
                "the same collectives on all ranks"
            )
        return len(counts) <= 1

    def tell_standing(self) -> None:
        """Tell the neighbours which snapshots this node can still complete."""
        self._send_all(self._standings.tell())

    def receive(self, message: object, peer: Identity) -> None:
        """Handle a message from another manager, or drop it if that is not in the current group.

        Raises RemoteProtocolError if the message is of an unknown type or names another sender.
        """
        member = self._peers.get(peer.node)
        if member is None or member.incarnation != peer.incarnation:
            return

        # A ParityMade wraps a message that names its sender.
        inner = message.message if isinstance(message, protection.ParityMade) else message
        if isinstance(inner, Sealed | SideVote | Standing | Wish) and inner.node != peer.node:
            raise RemoteProtocolError(f"{peer} speaks for node {inner.node}")

        if isinstance(message, Sealed):
            if message.incarnation != peer.incarnation:
                raise RemoteProtocolError(f"{peer} speaks for node {message.node}")
            if message.version.epoch == self._store.custody.epoch:
                self._store.keep_smalls(message)
                self._on_heard(message)
                if self._record_and_compare(message):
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
            # A restarted manager listens on another port.
            moved = replace(member, address=message.address)
            self._peers[peer.node] = moved
            if moved != member and peer.node in self._links:
                self._links[peer.node].close()
                self._links[peer.node] = self._open_link(moved)
        else:
            raise RemoteProtocolError(f"{peer} sent a {type(message).__name__}")

    def post(self, node: int, message: object) -> None:
        """Queue a message for a neighbour in the tree. It is dropped if there is no link."""
        self._send(node, message)

    def address_of(self, node: int) -> str:
        """Return where the manager of ``node`` listens, or "" while that is unknown."""
        peer = self._peers.get(node)
        return peer.address if peer is not None else ""

    def replicated(self, version: VersionId, losses: int) -> bool:
        """Whether every byte of ``version`` has a copy left after the loss of any ``losses`` nodes.

        The snapshot then needs no parity. The result is also False if this node can't tell.
        """
        if len(self._peers) < losses:
            return False
        newest = self._newest_commit
        heard = self._coverages.get(version, {})

        # In a large job, the votes have summed up the coverage of all nodes. The non-sharded state
        # has copies only on the holders.
        if newest is not None and newest.version == version and newest.coverage is not None:
            return newest.coverage.survives(losses) and len(self._neighbours.holders) >= losses

        # In a small job, this node has every node's announcement.
        has_heard_all = len(heard) == len(self._peers) + 1
        return has_heard_all and Coverage.merged(heard.values()).survives(losses)

    def disconnect(self) -> None:
        """Close all links. The next :meth:`set_group` reopens them at the agent's addresses."""
        self._peers_from_agent = frozenset()
        while self._links:
            self._links.popitem()[1].close()

    def close(self) -> None:
        """Stop the ticks, and close all links."""
        if self._tick_task is not None:
            self._tick_task.cancel()
        for link in self._links.values():
            link.close()

    def _make_standings(self) -> Standings:
        me = self._identity
        return Standings(self._store.custody, self._neighbours, me.node, me.incarnation)

    def _open_link(self, peer: Peer) -> PeerLink:
        return PeerLink(peer, self._identity, self._secret, self._greeting, self._on_trouble)

    def _send(self, address: Address, message: object) -> None:
        link = self._links.get(address) if isinstance(address, int) else None
        if link is not None:
            link.post(message)

    def _send_all(self, messages: Iterable[tuple[int, object]]) -> None:
        for node, message in messages:
            self._send(node, message)

    def _perform(self, effect: object) -> None:
        """Pass on the state machine's only effect, a commit."""
        # If a local image was overwritten or withdrawn since its announcement, the commit is
        # ignored, even though all other nodes have the snapshot.
        if isinstance(effect, Committed) and self._store.custody.complete(effect.version):
            self._announced = {v for v in self._announced if v >= effect.version}
            self._newest_commit = effect
            self._on_committed(effect.version)

    async def _tick(self) -> None:
        """Give the state machine its ticks, and repeat the standing while a commit is pending."""
        for ticks in count(1):
            is_idle = not self._peers or (self._commit.is_settled and not self._awaits_commit())
            await self._ticker.wait(_IDLE_TICKS if is_idle else 1)
            if self._peers:
                self._driver.tick()
                if self._awaits_commit():
                    repeat = ticks % _REPEAT_STANDING_TICKS == 0
                    self._send_all(self._standings.tell(repeat=repeat))

    def _awaits_commit(self) -> bool:
        """Whether a snapshot of this generation is sealed here, and newer than the last commit."""
        custody = self._store.custody
        newest = custody.committed
        return any(
            version.epoch == custody.epoch and (newest is None or version > newest)
            for version in custody.sealed_versions()
        )


class PeerLink:
    """Sends messages to one other manager, and reconnects until it is closed.

    Two managers have two connections, each used in one direction. A newer message replaces an
    unsent one, so a slow or dead peer costs a few messages of memory and never blocks the sender. A
    message can be lost, and the protocols repeat theirs.

    ``hail`` is the greeting on each connection, which tells the peer this manager's address.
    """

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
        self._greeting = hail
        self._on_trouble = on_trouble
        # The unsent messages, oldest first, by type and snapshot (None: one of that type is kept).
        self._queue: dict[tuple[type, VersionId | None], object] = {}
        self._has_messages = asyncio.Event()
        self._task = asyncio.get_running_loop().create_task(self._run())

    def post(self, message: object) -> None:
        """Queue a message, in place of any unsent one of the same type.

        Announcements and votes replace only those for the same snapshot, and are kept for the
        newest few snapshots.
        """
        kind = type(message)
        about = message.version if isinstance(message, Sealed | SideVote) else None
        key = (kind, about)
        self._queue.pop(key, None)  # so that the new message goes to the end
        self._queue[key] = message

        versions = [version for other, version in self._queue if version and other is kind]
        if len(versions) > _QUEUED_VERSIONS_MAX:
            del self._queue[kind, min(versions)]
        self._has_messages.set()

    def close(self) -> None:
        """Close the connection, and send nothing more."""
        self._task.cancel()

    async def _run(self) -> None:
        """Connect, greet, and send what is queued; after any failure, pause and start again."""
        if not self.peer.address:
            return  # the peer's greeting or a SetGroup will bring an address, and a new link
        retry_s = _RETRY_S_MIN
        warned = False
        while True:
            try:
                channel = await connect(
                    self.peer.address, self._identity, self._secret, timeout_s=_CONNECT_S_MAX
                )
                retry_s = _RETRY_S_MIN
                async with channel:
                    await channel.send(self._greeting)
                    while True:
                        await self._has_messages.wait()
                        while self._queue:
                            message = self._queue.pop(next(iter(self._queue)))
                            await channel.send(message)
                        self._has_messages.clear()
            except AuthenticationError as error:
                if not warned:
                    self._on_trouble(
                        f"node {self.peer.node} refuses this node's snapshots: {error}"
                    )
                warned = True
                retry_s = _RETRY_S_MAX
            except FtrainError, OSError:
                pass  # either the peer comes back, or a new group replaces this link
            await asyncio.sleep(retry_s)
            retry_s = min(2 * retry_s, _RETRY_S_MAX)
