"""Which steps a rewind leaves out, and that retention keeps a checkpoint before them."""

import random
from dataclasses import replace

import pytest

from ftrain.checkpoint.protocol.retention import Retention
from ftrain.comms.errors import ConfigError
from ftrain.comms.protocol.messages import Skip
from ftrain.configs.parser.resolve import resolve
from ftrain.recovery.protocol.rewind import DEPTH, RunExtent, pins, plan_rewind


@pytest.mark.parametrize(
    ("onset", "update_steps", "run", "skip"),
    [
        (500, 1, RunExtent(3), Skip(490, 30)),
        (2000, 4, RunExtent(3), Skip(1960, 120)),
        (6, 2, RunExtent(), Skip(0, 46)),
        (500, 1, RunExtent(3, total_steps=505), Skip(490, 15)),
        (5000, 1, RunExtent(4995), Skip(4995, 25)),  # no older checkpoint was kept
        (50, 1, RunExtent(55), Skip(40, 30)),  # a young run starts over
        (5000, 1, RunExtent(5005), None),  # an old one must not
    ],
)
def test_the_range(onset, update_steps, run, skip):
    planned = plan_rewind((), onset, update_steps, run)
    assert (planned and planned.skip) == (skip and replace(skip, runs_body=True))


@pytest.mark.parametrize("seed", range(20))
def test_retention_keeps_a_checkpoint_that_is_old_enough_and_not_much_older(seed):
    rng = random.Random(seed)
    interval, last, kept = rng.choice([1, 10, 70, 1500]), rng.choice([1, 2]), [3]
    for _ in range(300):
        kept.append(kept[-1] + rng.randint(1, interval))
        retention = Retention(last, pins=pins(kept, (), 1))
        kept = sorted(step for _, step in retention.kept((1, step) for step in kept))
        assert kept[0] <= max(3, kept[-1] - DEPTH)
        assert kept[0] >= kept[-1] - 2 * (DEPTH + interval)
        assert len(kept) <= last + 2


def test_a_checkpoint_for_widening_is_kept_while_a_spike_could_recur():
    rewinds = [plan_rewind((), 1000, 1, RunExtent())]
    assert 850 in pins([850, 980, 1050, 1150], rewinds, 1)
    assert 850 not in pins([850, 980, 1050, 1250], rewinds, 1)


def test_rewinding_needs_checkpoints():
    with pytest.raises(ConfigError, match="leave checkpoint=off out"):
        resolve(["numerics=rewind", "checkpoint=off"])
