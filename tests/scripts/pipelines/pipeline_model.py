"""A small model for pipelines, and its data."""

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import ftrain

ROWS = torch.randint(11, (320, 5), generator=torch.Generator().manual_seed(0))


class Block(nn.Module):
    def __init__(self, noisy=False, hidden=12):
        super().__init__()
        self.up, self.down = nn.Linear(8, hidden), nn.Linear(hidden, 8)
        self.noise = nn.Sequential(*([nn.BatchNorm1d(4), nn.Dropout(0.1)] if noisy else []))
        self.register_buffer("samples", torch.zeros(()))

    def forward(self, x, gain=1.0):
        self.samples += len(x) * self.training
        return x + gain * self.down(self.noise(self.up(x)).tanh())


class Model(nn.Module):
    def __init__(self, blocks=4, tied=False, noisy=False):
        super().__init__()
        torch.manual_seed(0)
        self.embedding = nn.Embedding(11, 8)
        self.blocks = nn.ModuleList(Block(noisy) for _ in range(blocks))
        self.head = nn.Linear(8, 11)
        if tied:
            self.head.weight = self.embedding.weight

    def forward(self, rows, order=None, **kwargs):
        x = self.embedding(rows[:, :-1])
        for index in order or range(len(self.blocks)):
            x = self.blocks[index](x, **kwargs)
        return loss_fn(self.head(x), rows[:, 1:])


def loss_fn(logits, targets):
    return F.cross_entropy(logits.flatten(0, 1), targets.flatten())


def pipeline_of(model, **options):
    parts = {"first": "embedding", "blocks": "blocks", "last": "head"}
    return ftrain.Pipeline(model, loss_fn=loss_fn, **parts | options)


def shard_by_hand(pipeline, root=True, **options):
    from torch.distributed.fsdp import fully_shard

    options = {"mesh": pipeline.mesh} | options
    for path in pipeline.partition.blocks[pipeline.stage]:
        fully_shard(pipeline.module.get_submodule(path), **options)
    if root:
        fully_shard(pipeline.module, **options)
    return pipeline


def loader_of(replicas=1, replica=0):
    """Batches of 16 over all replicas, 20 in an epoch."""
    return DataLoader(ROWS, 16 // replicas, sampler=DistributedSampler(ROWS, replicas, replica))


def batches(count, replicas=1, replica=0):
    """What a plain loop draws."""
    loader, found = loader_of(replicas, replica), []
    for epoch in range(count // len(loader) + 1):
        loader.sampler.set_epoch(epoch)
        found += loader
    return found[:count]
