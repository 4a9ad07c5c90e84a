"""Rounds of a step: who does what, and of which samples, while replica groups come and go."""

from __future__ import annotations

import random

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

from ftrain.comms.errors import SessionError
from ftrain.runtime.state.data.loader_position import LoaderPosition
from ftrain.runtime.step.batch import Batch, BatchPolicy, Outcome

SAMPLES, SIZE = 4000, 3


def test_passes_are_dealt_out_whole_and_evenly() -> None:
    for accumulate in range(1, 20):
        batch = Batch(BatchPolicy.CONSTANT, accumulate)
        for done in range(accumulate):
            for groups in range(1, 8):
                rounds = [batch.round(done, groups, place) for place in range(groups)]
                assert sum(one.weight for one in rounds) == accumulate - done
                assert len({one.passes for one in rounds}) == 1
                assert all(one.idle in (0, 1) for one in rounds)
                came = batch.round(done, groups, None)
                assert (came.passes, came.weight) == (rounds[0].passes, 0)


def test_what_a_sum_is_good_for() -> None:
    constant, drop = Batch(BatchPolicy.CONSTANT, 6), Batch(BatchPolicy.DROP)
    assert constant.outcome(4, lost=True) is Outcome.MORE
    assert constant.outcome(6, lost=True) is Outcome.AVERAGE
    assert drop.outcome(2, lost=True) is Outcome.NOTHING
    assert drop.outcome(2, lost=False) is Outcome.AVERAGE
    assert Batch().outcome(2, lost=True) is Outcome.AVERAGE
    assert Batch().outcome(0, lost=True) is Outcome.NOTHING  # only who has just come is left


def test_who_has_just_come_takes_part_in_vain() -> None:
    for policy in BatchPolicy:
        batch = Batch(policy, 4)
        here, come = batch.round(0, 2, 1), batch.round(0, 2, None)
        assert (come.passes, come.idle, come.weight) == (here.passes, here.passes, 0)
        assert here.weight > 0


@pytest.mark.parametrize(("policy", "accumulate"), [("sometimes", 1), ("constant", 0)])
def test_what_can_not_be_is_said(policy: str, accumulate: int) -> None:
    with pytest.raises(SessionError):
        Batch.of(policy, accumulate)


class Fleet:
    """Groups without processes: what each of them knows is its position in the data."""

    def __init__(self, accumulate: int, groups: int) -> None:
        self.batch = Batch(BatchPolicy.CONSTANT, accumulate)
        self.positions = {group: self.position() for group in range(groups)}
        self.before = tuple(self.positions)

    @staticmethod
    def position() -> LoaderPosition:
        data = TensorDataset(torch.arange(SAMPLES))
        return LoaderPosition(DataLoader(data, batch_size=SIZE), 11, 0)

    def come(self, group: int) -> None:
        fresh = self.position()
        fresh.load(next(iter(self.positions.values())).state())
        self.positions[group] = fresh

    def round(self, done: int, lost: set[int]) -> tuple[int, list[int]]:
        """Passes that are in the sum, and of which samples."""
        before, weight, taken = self.before, done, list[int]()
        places = {group: place for place, group in enumerate(before)}
        for group, position in self.positions.items():
            place = places.get(group)
            plan = self.batch.round(done, len(before), place)
            position.shard_batches(len(before), place or 0, self.batch.accumulate - done)
            drawn = [position.next()[0].tolist() for _ in range(plan.passes)]
            if group not in lost:
                weight += plan.weight
                taken += [sample for batch in drawn[plan.idle :] for sample in batch]
        for group in lost:
            del self.positions[group]
        if gone := [places[group] for group in lost if group in places]:
            undone = [(place, back) for back in reversed(range(plan.passes)) for place in gone]
            for position in self.positions.values():
                assert position.give_back(undone)
        self.before = tuple(
            group for group in (*before, *self.positions) if group in self.positions
        )
        self.before = tuple(dict.fromkeys(self.before))
        return weight, taken


@pytest.mark.slow
def test_a_step_is_of_the_same_samples_whoever_is_lost_in_it() -> None:
    for seed in range(30):
        rng = random.Random(seed)
        accumulate = rng.randint(1, 9)
        fleet, new = Fleet(accumulate, rng.randint(1, 4)), 4
        for step in range(40):
            done, taken = 0, list[int]()
            while done < accumulate:
                present = list(fleet.positions)
                lost = {rng.choice(present)} if len(present) > 1 and rng.random() < 0.2 else set()
                done, more = fleet.round(done, lost)
                taken += more
                if rng.random() < 0.2 and len(fleet.positions) < 6:
                    fleet.come(new)
                    new += 1
            size = accumulate * SIZE
            assert sorted(taken) == list(range(step * size, (step + 1) * size)), (seed, step)
