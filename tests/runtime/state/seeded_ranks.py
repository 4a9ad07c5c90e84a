"""A job's ranks in one process: each has a real RunState, and its own global generators."""

import random
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial

import numpy as np
import torch

from ftrain.checkpoint.formats.codec import decode_tree
from ftrain.runtime.state.data.opening import open_data
from ftrain.runtime.state.random_state import random_state, set_random_state
from ftrain.runtime.state.run_state import RunState
from ftrain.runtime.state.seeding import regrouping
from ftrain.runtime.state.seeding.batch_groups import BatchGroup
from ftrain.runtime.state.training_state import TrainingState

GLOBAL_SEEDERS = {"python": random.seed, "numpy": np.random.seed, "torch": torch.manual_seed}


@dataclass(frozen=True)
class Layout:
    """``groups`` of ``size`` ranks.  ``transposed``: a group's ranks are not consecutive."""

    groups: int
    size: int = 1
    transposed: bool = False

    @property
    def world_size(self):
        return self.groups * self.size

    def group(self, rank):
        if self.transposed and self.size > 1:
            return BatchGroup(rank % self.groups, self.size, self.groups)
        return BatchGroup(rank // self.size, self.size)

    def place(self, rank):
        return rank // self.groups if self.transposed else rank % self.size


class Rank:
    def __init__(self, number, layout, data, seed=None):
        self.number, self.layout = number, layout
        model = torch.nn.Identity()
        training = TrainingState({"model": model}, {}, {}, number, layout.world_size)
        training.batch_group = layout.group(number)
        make = data if callable(data) else partial(open_data, data, seed, 0)
        self.run = RunState(training, make(rank=number, world_size=layout.world_size), None)

    def start(self, saved, distribute):
        """Restore as a Session does, and enter the loop."""
        run, world_size = self.run, self.layout.world_size
        if saved:
            small = decode_tree(saved[self.number % len(saved)])
            if regrouping.may_regroup(small, run.training.batch_group, world_size):
                share = map(decode_tree, saved[self.number :: world_size])
                others = list(map(regrouping.saved_rank, share))
                small[regrouping.REGROUPING] = regrouping.Regrouping.of(
                    small, others, False, distribute
                )
            run.load(small, lambda text: None)
        run.seeding.observe(run.data)
        if saved:
            run.continue_random(run.data)

    def next(self):
        self.run.step += 1
        return self.run.data.next()

    def save(self):
        return bytes(self.run.describe({})[1])


def run_ranks(world_size, script):
    """The results of ``script(rank, distribute)``.  One rank runs at a time."""
    turn = threading.Lock()
    values, replies = [b""] * world_size, []
    barrier = threading.Barrier(world_size)

    def distribute(rank, value, decide):
        values[rank] = value
        own = random_state()
        turn.release()
        try:
            if barrier.wait() == 0:
                replies[:] = decide(values)
            barrier.wait()
        finally:
            turn.acquire()
        set_random_state(own)
        return replies[rank]

    def run(rank):
        with turn:
            try:
                return script(rank, partial(distribute, rank))
            except BaseException:
                barrier.abort()
                raise

    with ThreadPoolExecutor(world_size) as pool:
        futures = [pool.submit(run, rank) for rank in range(world_size)]
    broken = threading.BrokenBarrierError
    for future in sorted(futures, key=lambda one: isinstance(one.exception(), broken)):
        future.result()
    return [future.result() for future in futures]


def partition(values):
    """The sets of ranks with equal values."""
    return {frozenset(r for r, other in enumerate(values) if other == one) for one in values}
