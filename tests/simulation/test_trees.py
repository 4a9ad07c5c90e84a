"""Whole jobs whose snapshot managers form a tree and keep few copies of the small states."""

from __future__ import annotations

import commit_trees
import pytest
from commit_trees import with_vote
from sim_cluster import Machines
from sim_schedule import draw_tree
from sim_shrink import failure, shrink


@pytest.mark.slow
@pytest.mark.parametrize(
    "seeds", [range(4), pytest.param(range(4, 300), marks=pytest.mark.soak)], ids=str
)
def test_seeds(seeds):
    for seed in seeds:
        assert not failure(draw_tree(seed)), shrink(draw_tree(seed))


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind",
    [
        with_vote(commit_trees.SpeaksForItsSideUnheard),
        with_vote(commit_trees.DecidesWithOneSideMissing),
        commit_trees.VotesBeforeItsNeighboursAnnounced,
    ],
    ids=lambda kind: kind.__name__,
)
def test_every_mistake_is_caught(kind):
    said = (failure(draw_tree(seed), Machines(commit=kind)) for seed in range(100))
    assert "as committed, but" in next(filter(None, said))
