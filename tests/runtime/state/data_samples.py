"""Samplers, datasets and streams that keep their state in the ways that users' own do."""

import random

import numpy as np
import torch
from torch.utils import data
from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

SIZE = 14


class Counter:
    count = 0

    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, state):
        self.count = state["count"]


class Rows(data.Dataset):
    def __len__(self):
        return SIZE

    def __getitem__(self, index):
        return torch.tensor(index) + self.offset()

    def offset(self):
        return 0


class NoisyRows(Rows):
    def offset(self):
        return torch.rand(()) + random.random() + np.random.rand()


class OwnRngRows(Rows):
    def __init__(self):
        self.rng = np.random.default_rng(4)

    def offset(self):
        return self.rng.random()


class CountingRows(Counter, Rows):
    def offset(self):
        self.count += 1
        return 100 * self.count


class EpochRows(Rows):
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def offset(self):
        return 100 * self.epoch


class Reshuffling(Counter):
    def __iter__(self):
        self.count += 1
        return iter(np.random.default_rng(self.count).permutation(SIZE).tolist())


class InPlace:
    def __init__(self):
        self.indices = list(range(SIZE))

    def __iter__(self):
        random.shuffle(self.indices)
        yield from self.indices


class OwnRng:
    def __init__(self, seed=2):
        self.rng = random.Random(seed)

    def __iter__(self):
        return iter(self.rng.sample(range(SIZE), SIZE))


class Buckets:
    """Draws from torch's global generator in the middle of an epoch, between dropout's draws."""

    def __iter__(self):
        for start in (0, SIZE // 2):
            yield from (start + torch.randperm(SIZE // 2)).tolist()


class Stream(data.IterableDataset):
    def __iter__(self):
        worker = data.get_worker_info()
        return (item + (1000 * worker.id if worker else 0) for item in self.items())


class EpochStream(Stream):
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def items(self):
        return random.Random(self.epoch).sample(range(SIZE), SIZE)


class CursorStream(Counter, Stream):
    loaded = 0

    def items(self):
        while self.count < SIZE:
            self.count += 1
            self.loaded += 1
            yield self.count
        self.count = 0


class LaggingStream(Counter, Stream):
    def items(self):
        while self.count < SIZE:
            yield self.count
            self.count += 1
        self.count = 0


class PassStream(Counter, Stream):
    items = Reshuffling.__iter__


class BucketStream(Stream):
    items = Buckets.__iter__


class Wrapper:
    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        yield from self.loader


def generator(seed=5):
    return torch.Generator().manual_seed(seed)


def weighted(own=None):
    return data.WeightedRandomSampler(range(1, SIZE + 1), SIZE, generator=own)


DATASETS = {
    "rows": Rows,
    "noisy": NoisyRows,
    "own_rng": OwnRngRows,
    "counting": CountingRows,
    "nested": lambda: data.Subset(EpochRows(), range(SIZE)),
}
SAMPLERS = {
    "sequential": lambda rows: {},
    "shuffle": lambda rows: {"shuffle": True},
    "shuffle_generator": lambda rows: {"shuffle": True, "generator": generator()},
    "replacement": lambda rows: {"sampler": data.RandomSampler(rows, replacement=True)},
    "weighted": lambda rows: {"sampler": weighted()},
    "weighted_generator": lambda rows: {"sampler": weighted(generator())},
    "distributed": lambda rows: {"sampler": data.DistributedSampler(rows, 1, 0)},
    "stateful_distributed": lambda rows: {"sampler": StatefulDistributedSampler(rows, 1, 0)},
    "reshuffling": lambda rows: {"sampler": Reshuffling()},
    "in_place": lambda rows: {"sampler": InPlace()},
    "own_rng": lambda rows: {"sampler": OwnRng()},
    "buckets": lambda rows: {"sampler": Buckets()},
}
STREAMS = {
    "epoch": EpochStream,
    "cursor": CursorStream,
    "lagging": LaggingStream,
    "passes": PassStream,
    "random": BucketStream,
}
