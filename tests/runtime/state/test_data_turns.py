"""Replica groups that draw in turns, under plans that change and that a group does not keep."""

import os
import random
from itertools import count

import pytest
from torch.utils.data import DataLoader, DistributedSampler

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.runtime.extensions.replicas.diloco.protocol.schedule import Schedule
from ftrain.runtime.state.data.opening import open_data

SCHEDULE, SAMPLES = Schedule(6, 1, 0), 157
SIZES = ((1, 3), (2, 2), (3, 1))  # of each group: its ranks, and their batch size
BATCHES = [ranks * batch for ranks, batch in SIZES]


class Fleet:
    def __init__(self, drop_last, workers):
        self.step, self.plan, self.drop_last, self.workers = 0, [6, 6, 6], drop_last, workers
        ranks = [(group, rank) for group, size in enumerate(SIZES) for rank in range(size[0])]
        self.positions = {one: self.open(*one) for one in ranks}

    def open(self, group, rank, state=None):
        ranks, batch = SIZES[group]
        sampler = DistributedSampler(range(SAMPLES), ranks, rank, seed=3)
        options = {"drop_last": self.drop_last, "num_workers": self.workers * (group == 0)}
        loader = DataLoader(range(SAMPLES), batch, sampler=sampler, collate_fn=list, **options)
        position = open_data(loader, 7, os.getpid(), rank=rank, world_size=ranks)
        if state is not None:
            position.load(decode_tree(encode_tree(state)))
        position.share_order(3)
        position.shard_samples(BATCHES, group)
        position.shard_turns(lambda: self.turns(group))
        return position

    def batches(self, step):
        return [size * SCHEDULE.trains(step, n) for size, n in zip(BATCHES, self.plan, strict=True)]

    def turns(self, group):
        for batches in map(self.batches, count(self.step)):
            yield sum(batches[:group]) if batches[group] else None, sum(batches)


def epoch(fleet, number, rng):
    order = DistributedSampler(range(SAMPLES), 1, 0, seed=3)
    order.set_epoch(number)
    order, start = [*order] * 2, 0  # the last batches are padded from the beginning
    for fleet.step in count(fleet.step):  # noqa: B020
        if rng.random() < 0.2:
            fleet.plan = [rng.randint(0, 6), 6, rng.randint(0, 6)]
        if rng.random() < 0.1:
            one = rng.choice([*fleet.positions])
            fleet.positions[one] = fleet.open(*one, fleet.positions[one].state())
        batches, hurries = fleet.batches(fleet.step), rng.randrange(8)
        if start + (sum(batches) if fleet.drop_last else 1) > SAMPLES:
            return
        for (group, rank), position in fleet.positions.items():
            position.idle, size = not batches[group] or group == hurries, SIZES[group][1]
            first = start + sum(batches[:group]) + rank * size
            assert position.next_in_epoch() == (None if position.idle else order[first:][:size])
        start += sum(batches)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("drop_last", "workers", "seeds"),
    [(True, 0, 8), (False, 0, 8), pytest.param(True, 1, 3, marks=pytest.mark.slow)],
)
def test_groups_draw_the_epochs_order_without_repeats_and_end_together(drop_last, workers, seeds):
    for seed in range(seeds):
        fleet, rng = Fleet(drop_last, workers), random.Random(seed)
        for number in range(2):
            epoch(fleet, number, rng)
            for position in fleet.positions.values():
                with pytest.raises(StopIteration):
                    position.next_in_epoch()
                position.next_epoch()
