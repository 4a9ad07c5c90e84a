"""A unanimous vote of many nodes, each of which talks only to its neighbours in a tree.

* An edge cuts the tree into two sides.  A node sends a neighbour its :class:`SideVote` for a
  version once it has voted itself and has the side votes of all its *other* neighbours.
* A node that has voted and has the side votes of *all* its neighbours knows that every node voted.
  That takes one message each way on every edge, and no node has a special role.
* A node that waits asks the neighbours that it waits for (:class:`VotesSeen`) and repeats its own
  side votes.  So messages may be lost, late or duplicated, and a restarted process catches up.
* Everything kept is bounded: the ``window`` newest versions voted here and heard of.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from ftrain.checkpoint.protocol.coverage import Coverage
from ftrain.comms.protocol.messages import VersionId
from ftrain.comms.protocol.ready import Address, Ready


@dataclass(frozen=True, slots=True)
class SideVote:
    """The sender, and every node that the receiver reaches through it, voted for ``version``."""

    version: VersionId
    node: int  # the sender
    coverage: Coverage  # of those nodes


@dataclass(frozen=True, slots=True)
class VotesSeen:
    """Which side votes of the receiver's the sender has; it asks for the others."""

    epoch: int
    node: int  # the sender
    versions: tuple[VersionId, ...]


@dataclass(frozen=True, slots=True)
class Unanimous:
    """Effect: every node voted for this version; once per version, in growing order."""

    version: VersionId
    coverage: Coverage  # of all nodes


MESSAGES: tuple[type, ...] = (SideVote, VotesSeen)


class TreeVote:
    """One node's part.  Receives and sends :class:`SideVote` and :class:`VotesSeen`."""

    def __init__(self, me: int, *, resend_ticks: int = 3, window: int = 8) -> None:
        self._me = me
        self._resend_ticks = resend_ticks
        self._window = window
        self._epoch = 0
        self._neighbours: tuple[int, ...] = ()
        self._mine: dict[VersionId, Coverage] = {}
        self._heard: dict[VersionId, dict[int, Coverage]] = {}  # by neighbour
        self._told: dict[VersionId, set[int]] = {}  # neighbours that were sent a side vote
        self._newest = VersionId(0, 0)  # unanimous
        self._ticks = 0
        self._messages: list[tuple[Address, object]] = []
        self._effects: list[object] = []

    def new_group(self, epoch: int, neighbours: Sequence[int]) -> None:
        """The tree of ``epoch`` began; one that is not newer than the present is ignored."""
        if epoch > self._epoch:
            self._epoch, self._neighbours = epoch, tuple(neighbours)
            self._mine, self._heard, self._told = {}, {}, {}
            for node in self._neighbours:  # what they sent before now was dropped
                self._ask(node)

    def vote(self, version: VersionId, coverage: Coverage | None = None) -> None:
        """This node votes for ``version``."""
        if self._counts(version) and version not in self._mine:
            self._mine[version] = coverage or Coverage()
            self._told[version] = set()
            self._advance(version)

    def withdraw(self, version: VersionId) -> None:
        """This node's vote no longer counts here.  What the others have heard of it stays."""
        self._mine.pop(version, None)
        self._told.pop(version, None)

    def others_voted(self, version: VersionId) -> bool:
        """Whether every other node of the tree is known to have voted for ``version``."""
        return not self._missing(version)

    @property
    def is_settled(self) -> bool:
        """Whether no vote of this node is open, so that a tick has nothing to repeat."""
        return all(version <= self._newest for version in self._mine)

    def tick(self) -> None:
        """One unit of logical time has passed: ask again for what is missing."""
        self._ticks += 1
        if self._ticks % self._resend_ticks:
            return
        waiting = [version for version in self._mine if version > self._newest]
        for node in sorted({node for version in waiting for node in self._missing(version)}):
            self._ask(node)
            self._repeat(node, but=[v for v in self._mine if v not in waiting])

    def receive(self, message: object) -> None:
        """A neighbour's message."""
        if isinstance(message, SideVote):
            if message.node in self._neighbours and self._counts(message.version):
                self._heard.setdefault(message.version, {})[message.node] = message.coverage
                self._advance(message.version)
        elif isinstance(message, VotesSeen) and message.epoch == self._epoch:
            self._repeat(message.node, but=message.versions)

    def ready(self) -> Ready[None]:
        """What has to be done now."""
        ready: Ready[None] = Ready(None, tuple(self._messages), tuple(self._effects))
        self._messages, self._effects = [], []
        return ready

    def _counts(self, version: VersionId) -> bool:
        return version.epoch == self._epoch and version >= self._newest

    def _missing(self, version: VersionId) -> list[int]:
        heard = self._heard.get(version, {})
        return [node for node in self._neighbours if node not in heard]

    def _may_tell(self, version: VersionId) -> Sequence[int]:
        """The neighbours for which this node's side has voted."""
        missing = self._missing(version)
        return self._neighbours if not missing else missing if len(missing) == 1 else ()

    def _advance(self, version: VersionId) -> None:
        if version in self._mine:
            for node in self._may_tell(version):
                if node not in self._told[version]:
                    self._told[version].add(node)
                    self._tell(node, version)
            if version > self._newest and self.others_voted(version):
                self._decide(version)
        kept = [v for v in sorted(self._mine) if v >= self._newest][-self._window :]
        for old in self._mine.keys() - kept:
            self.withdraw(old)
        kept += [v for v in sorted(self._heard) if v >= self._newest][-self._window :]
        self._heard = {v: heard for v, heard in self._heard.items() if v in kept}

    def _decide(self, version: VersionId) -> None:
        coverage = self._coverage(version)
        if coverage.agrees:
            self._newest = version
            self._effects.append(Unanimous(version, coverage))

    def _coverage(self, version: VersionId, without: int | None = None) -> Coverage:
        sides = [side for node, side in self._heard.get(version, {}).items() if node != without]
        return Coverage.merged([self._mine[version], *sides])

    def _tell(self, node: int, version: VersionId) -> None:
        self._messages.append((node, SideVote(version, self._me, self._coverage(version, node))))

    def _repeat(self, node: int, but: Sequence[VersionId]) -> None:
        for version in sorted(self._told):
            if node in self._told[version] and version not in but:
                self._tell(node, version)

    def _ask(self, node: int) -> None:
        seen = tuple(version for version in sorted(self._heard) if node in self._heard[version])
        self._messages.append((node, VotesSeen(self._epoch, self._me, seen)))
