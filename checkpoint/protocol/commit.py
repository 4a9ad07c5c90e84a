"""Version commit: a version counts when every member of the group has announced it.

Who decides is a parameter.  In a small job every snapshot manager is a member and a decider: each
announces to all, each decides by itself, and no central message is needed.  With one decider that
is no member it is a central commit.

In a large job a manager's members are only itself and its neighbours.  Once all of them announced a
version it votes for it in a :class:`TreeVote`, and the version is committed when that is unanimous.
By then every node has sealed it, and every small state has reached all of its holders.

Theory of operation:

* An announcement (:class:`Sealed`) names a version, the version its epoch, and only those of the
  group's epoch count.  A member counts once per version, however often its message arrives.
* It is sent until the decider's list of what it has (:class:`SealedSeen`) names it.  The list is
  the whole truth, not an increment: a decider that lost its memory sends a shorter one and is told
  again.
* The newest committed version only ever grows.  One that is overtaken (a later one is complete
  first) is not committed any more; nobody needs it.
* Everything kept is bounded: the ``window`` newest versions sealed here and announced by others.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from ftrain.checkpoint.protocol.coverage import Coverage
from ftrain.checkpoint.protocol.tree_vote import TreeVote, Unanimous
from ftrain.comms.protocol.messages import Sealed, SealedSeen, VersionId
from ftrain.comms.protocol.quorum import Tally
from ftrain.comms.protocol.ready import Address, Ready


@dataclass(frozen=True, slots=True)
class Committed:
    """Effect: every member sealed this version; once per version, in growing order."""

    version: VersionId
    coverage: Coverage | None = None  # of all nodes, if they voted in a tree


class VersionCommit:
    """One side of the commit: a member (``me`` is its node number), a decider, or both.

    Receives and sends :class:`Sealed` and :class:`SealedSeen`, and a tree's messages; its only
    effect is :class:`Committed`, at deciders.  A process that starts again over memory that
    survived calls :meth:`sealed_here` for what it finds there, and :meth:`new_group`.
    """

    tree_vote: type[TreeVote] = TreeVote

    def __init__(self, *, me: int | str, resend_ticks: int = 3, window: int = 8) -> None:
        self._me = me
        self._resend_ticks = resend_ticks
        self._window = window
        self._epoch = 0
        self._decides = False
        self._tally = Tally(())
        self._tree: TreeVote | None = None
        self._holders: Collection[Address] = ()  # deciders that are sent the small states
        self._mine: dict[VersionId, Sealed] = {}
        self._coverage: dict[VersionId, Coverage] = {}  # of each of mine
        self._unseen: dict[Address, set[VersionId]] = {}  # by decider: mine that it does not list
        self._ticks = 0
        self._newest: VersionId | None = None
        self._messages: list[tuple[Address, object]] = []
        self._effects: list[object] = []

    @property
    def newest(self) -> VersionId | None:
        """The newest version that is known here to be committed; never goes backward."""
        return self._newest

    @property
    def epoch(self) -> int:
        """Epoch of the present group; 0 before the first."""
        return self._epoch

    @property
    def is_settled(self) -> bool:
        """Whether a tick has nothing to repeat."""
        has_voted = self._tree is None or self._tree.is_settled
        return has_voted and not (self._waits() or any(self._unseen.values()))

    def droppable(self, version: VersionId) -> bool:
        """Whether ``version`` is needed no more: it is older than the newest committed one."""
        return self._newest is not None and version < self._newest

    def new_group(
        self,
        epoch: int,
        members: Sequence[int],
        deciders: Sequence[Address],
        *,
        tree: Sequence[int] = (),
        holders: Collection[int] | None = None,
    ) -> None:
        """The group of ``epoch`` began; one that is not newer than the present is ignored.

        ``tree``: this node's neighbours in the tree, if ``members`` are not all nodes.
        ``holders``: the deciders that keep this member's small states; None: all.
        """
        if epoch <= self._epoch:
            return
        self._epoch = epoch
        self._tally = Tally(members)
        self._holders = deciders if holders is None else holders
        self._tree = None
        if tree and isinstance(self._me, int):
            self._tree = self.tree_vote(
                self._me, resend_ticks=self._resend_ticks, window=self._window
            )
            self._tree.new_group(epoch, tree)
        self._decides = self._me in deciders
        self._unseen = {d: set() for d in deciders if d != self._me}
        self._send_lists()  # an earlier process may have had more: make the others tell again
        for version in sorted(self._mine):
            self._announce(version)

    def sealed_here(self, version: VersionId, payload: Sealed) -> None:
        """All ranks of this member sealed ``version``; ``payload`` is what the others get."""
        if version in self._mine or self.droppable(version):
            return
        self._mine[version], self._coverage[version] = payload, Coverage.of(payload)
        for old in sorted(self._mine)[: -self._window]:
            self._forget(old)
        self._announce(version)

    def dropped_here(self, version: VersionId) -> None:
        """This member gave ``version`` up: it must not count here any more, should it get complete.

        A member gives up only what can't be committed, what is older than something committed
        somewhere, or what nobody may restore from, so what others heard of it does no harm.
        """
        if version in self._mine and isinstance(self._me, int):
            self._tally.withdraw(self._me, version)
            self._forget(version)

    def tick(self) -> None:
        """One unit of logical time has passed: repeat what was not answered."""
        if self._tree is not None:
            self._tree.tick()
        self._ticks += 1
        if self._ticks % self._resend_ticks:
            return
        for decider, unseen in self._unseen.items():
            for version in sorted(unseen):
                self._send(decider, version)
        if self._waits():
            self._send_lists()  # tell the others what is missing here

    def receive(self, message: object) -> None:
        """A member's announcement, a decider's list of what it has, or a tree's message."""
        if isinstance(message, Sealed):
            self._hear(message)
        elif isinstance(message, SealedSeen):
            self._heed(message)
        elif self._tree is not None:
            self._tree.receive(message)
            self._follow(self._tree)

    def ready(self) -> Ready[None]:
        """What has to be done now."""
        if self._tree is not None:
            self._follow(self._tree)
        ready: Ready[None] = Ready(None, tuple(self._messages), tuple(self._effects))
        self._messages, self._effects = [], []
        return ready

    def _hear(self, message: Sealed) -> None:
        if message.version.epoch != self._epoch or message.node not in self._tally.members:
            return  # of a group that has passed, or that this process has not heard of yet
        if not self.droppable(message.version):
            self._tally.vote(message.node, message.version)
            self._decide()
        self._send_list(message.node)

    def _heed(self, message: SealedSeen) -> None:
        if message.epoch != self._epoch or message.node not in self._unseen:
            return
        floor = message.newest or VersionId(0, 0)
        mine = {v for v in self._mine if v.epoch == self._epoch and v >= floor}
        lacking = mine - set(message.versions)
        fresh = lacking - self._unseen[message.node]  # what it had, and has lost
        self._unseen[message.node] = lacking
        for version in sorted(fresh):
            self._send(message.node, version)

    def _waits(self) -> bool:
        if self._me not in self._tally.members:
            return True
        return any(
            v.epoch == self._epoch and (self._newest is None or v > self._newest)
            for v in self._mine
        )

    def _announce(self, version: VersionId) -> None:
        if version.epoch != self._epoch:
            return
        for decider, unseen in self._unseen.items():
            unseen.add(version)
            self._send(decider, version)
        if isinstance(self._me, int):
            self._tally.vote(self._me, version)
            self._decide()

    def _decide(self) -> None:
        if self._tree is not None:
            for version in sorted(self._mine):  # an older one may be the newest that others have
                if not self._tally.missing(version):
                    self._tree.vote(version, self._coverage[version])
            self._follow(self._tree)
        elif self._decides and (complete := self._tally.newest()) is not None:
            self._commit(Committed(complete))
        self._tally.keep(self._mine.keys(), self._window)

    def _follow(self, tree: TreeVote) -> None:
        ready = tree.ready()
        self._messages += ready.messages
        for effect in ready.effects:
            assert isinstance(effect, Unanimous)
            self._commit(Committed(effect.version, effect.coverage))

    def _commit(self, committed: Committed) -> None:
        if self._newest is None or committed.version > self._newest:
            self._newest = committed.version
            self._effects.append(committed)
            for version in [v for v in self._mine if v < committed.version]:
                self._forget(version)  # overtaken

    def _send(self, decider: Address, version: VersionId) -> None:
        sealed = self._mine[version]
        if decider not in self._holders:
            sealed = replace(sealed, smalls=(b"",) * len(sealed.smalls))
        self._messages.append((decider, sealed))

    def _forget(self, version: VersionId) -> None:
        del self._mine[version], self._coverage[version]
        if self._tree is not None:
            self._tree.withdraw(version)
        for unseen in self._unseen.values():
            unseen.discard(version)

    def _send_lists(self) -> None:
        for node in sorted(self._tally.members):
            self._send_list(node)

    def _send_list(self, node: int) -> None:
        if self._decides and node != self._me:
            has = self._tally.versions_of(node)
            self._messages.append((node, SealedSeen(self._epoch, self._me, has, self._newest)))
