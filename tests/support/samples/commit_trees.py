"""Small trees for the simulations of large jobs, and broken variants of the vote over them."""

from __future__ import annotations

from collections.abc import Collection

from ftrain.checkpoint.protocol.commit import VersionCommit
from ftrain.checkpoint.protocol.tree_vote import TreeVote
from ftrain.snapshot.protocol.placement import groups_of
from ftrain.snapshot.protocol.topology import Neighbours


def neighbours_of(me: int, nodes: Collection[int], fan_out: int) -> Neighbours:
    """With one or two holders each; ``fan_out`` 0: all nodes talk to each other."""
    if not fan_out:
        return Neighbours.of(me, nodes, None, 1)
    group = next(g for g in groups_of(dict.fromkeys(nodes, ""), 2, 0) if me in g.nodes)
    return Neighbours.of(me, nodes, [node for node in group.nodes if node != me], fan_out)


def join(commit: VersionCommit, epoch: int, me: int, near: Neighbours) -> None:
    """What a snapshot manager does with a new group."""
    members = sorted([me, *near.nodes])
    commit.new_group(epoch, members, members, tree=near.tree, holders=near.holders)


def with_vote(kind: type[TreeVote]) -> type[VersionCommit]:
    return type(kind.__name__, (VersionCommit,), {"tree_vote": kind})


class SpeaksForItsSideUnheard(TreeVote):
    """Sends its side votes as soon as it has voted itself."""

    def _may_tell(self, version):
        return self._neighbours


class DecidesWithOneSideMissing(TreeVote):
    def others_voted(self, version):
        return len(self._missing(version)) <= 1


class NeverAsksAgain(TreeVote):
    def tick(self):
        pass


class CountsASideTwice(TreeVote):
    """Sends a neighbour's own coverage back to it."""

    def _coverage(self, version, without=None):
        return super()._coverage(version)


class VotesBeforeItsNeighboursAnnounced(VersionCommit):
    """So a version may be committed while a small state is on its own node only."""

    def _decide(self):
        for version in sorted(self._mine) if self._tree is not None else ():
            self._tree.vote(version, self._coverage[version])
        super()._decide()
