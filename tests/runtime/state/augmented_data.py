"""Loaders whose samples show what each generator of a worker has drawn.

tests/compat/store_worker_seeds.py runs this file with the code of a release too.
"""

import os
import random

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, get_worker_info

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.runtime.state.data.opening import open_data
from ftrain.runtime.state.data.wrapped import WrappedPosition
from ftrain.runtime.state.random_state import random_state, set_random_state

BATCHES = 7  # of an epoch
GENERATORS = ("torch", "numpy", "python", "own")
KINDS = ("session", "trainer", "wrapper", "stream")
_opened = []


class Augmented(Dataset):
    """A sample is a number from each of GENERATORS."""

    def __init__(self):
        self.rng = np.random.default_rng(4)
        self.loads = torch.zeros(8, dtype=torch.int64).share_memory_()

    def __len__(self):
        return BATCHES

    def __getitem__(self, index):
        self.loads[info.id if (info := get_worker_info()) else 0] += 1
        drawn = torch.rand((), dtype=torch.float64).item()
        return drawn, np.random.rand(), random.random(), self.rng.random()


class AugmentedStream(Augmented, IterableDataset):
    def __iter__(self):
        info = get_worker_info()
        return map(self.__getitem__, range(info.id, BATCHES, info.num_workers))


class Prefetcher:
    """Reads one batch ahead, as Accelerate does."""

    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        batches = iter(self.loader)
        current = next(batches)
        for following in batches:
            yield current
            current = following
        yield current


def only(samples):
    return samples[0]


def make_data(kind, workers=2, loader=DataLoader, **options):
    if workers:
        options = {"multiprocessing_context": "fork"} | options
    dataset = AugmentedStream() if kind == "stream" else Augmented()
    data = loader(dataset, num_workers=workers, collate_fn=only, **options)
    return Prefetcher(data) if kind in ("trainer", "wrapper") else data


def open_position(kind, data, seed=None, rank=0, world_size=1):
    if kind != "trainer":
        position = open_data(data, seed, os.getpid(), rank=rank, world_size=world_size)
    else:
        position = WrappedPosition(data, data.loader, seed, rank, world_size, 1)
        position.prefetches = True
    _opened.append(position)
    return position


def end_workers():
    """End all positions' workers.  If the garbage collector does it, torch waits 5 s for each."""
    while _opened:
        _opened.pop().discard(same_epoch=False)


def draw(position, count):
    return [tuple(position.next()) for _ in range(count)]


def save(position):
    return encode_tree({"data": position.state(), "random": random_state()})


def restore(position, saved):
    saved = decode_tree(saved)
    position.load(saved["data"])
    set_random_state(saved["random"])
    return position


def seed_by(number, worker):
    """The ``worker_init_fn`` of timm's kind, with ``number`` in the place of the rank."""
    seed = (get_worker_info().seed + 1000 * number) % 2**32
    torch.manual_seed(seed)
    np.random.seed(seed)
    random.seed(seed)
    get_worker_info().dataset.rng = np.random.default_rng(seed)
