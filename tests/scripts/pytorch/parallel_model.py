"""A tiny Transformer for the layouts of large jobs, and a digest of what a rank has trained."""

import hashlib
import json
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed._functional_collectives import all_to_all_single, all_to_all_single_autograd
from torch.distributed.tensor import DTensor
from torch.nn import functional

VOCABULARY = 50  # four ranks don't divide it evenly
WIDTH = 32
HEADS = 4
LENGTH = 16
EXPERTS = 8
TOP_K = 2


def exchange(tensor, group, split, join):
    """An all-to-all that shards dimension ``split`` and gathers dimension ``join``."""
    parts = torch.stack(tensor.chunk(group.size(), split))
    return torch.cat(all_to_all_single_autograd(parts, None, None, group).unbind(), join)


class Attention(nn.Module):
    """With a ``cp_group``, Ulysses: each rank attends to the whole sequence with some heads."""

    def __init__(self):
        super().__init__()
        self.qkv = nn.Linear(WIDTH, 3 * WIDTH, bias=False)
        self.out = nn.Linear(WIDTH, WIDTH, bias=False)
        self.cp_group = None

    def forward(self, x):
        qkv = self.qkv(x).unflatten(-1, (HEADS, -1)).transpose(1, 2)  # batch, head, position
        if self.cp_group is not None:
            qkv = exchange(qkv, self.cp_group, split=1, join=2)
        heads = functional.scaled_dot_product_attention(*qkv.chunk(3, -1), is_causal=True)
        if self.cp_group is not None:
            heads = exchange(heads, self.cp_group, split=2, join=1)
        return self.out(heads.transpose(1, 2).flatten(2))


def feed_forward():
    return nn.Sequential(nn.Linear(WIDTH, 2 * WIDTH), nn.GELU(), nn.Linear(2 * WIDTH, WIDTH))


class Experts(nn.Module):
    """Stacked weights, which must be DTensors that are sharded by expert."""

    def __init__(self):
        super().__init__()
        self.up = nn.Parameter(torch.randn(EXPERTS, WIDTH, 2 * WIDTH) / WIDTH)
        self.down = nn.Parameter(torch.randn(EXPERTS, 2 * WIDTH, WIDTH) / WIDTH)

    def forward(self, tokens, counts):
        """``tokens`` are sorted by expert, and ``counts`` says how many each expert gets."""
        group = self.up.device_mesh.get_group("ep")
        arriving = all_to_all_single(counts, None, None, group).view(group.size(), -1)
        sent = counts.view(group.size(), -1).sum(1).tolist()
        received = arriving.sum(1).tolist()
        tokens = all_to_all_single_autograd(tokens, received, sent, group)
        weights = list(zip(self.up.to_local(), self.down.to_local(), strict=True)) * group.size()
        parts = zip(tokens.split(arriving.flatten().tolist()), weights, strict=True)
        results = torch.cat([functional.gelu(part @ up) @ down for part, (up, down) in parts])
        return all_to_all_single_autograd(results, sent, received, group)


class MixtureOfExperts(nn.Module):
    """Top-k routing, balanced by a bias that no optimizer holds, as in DeepSeek-V3."""

    def __init__(self):
        super().__init__()
        self.router = nn.Linear(WIDTH, EXPERTS, bias=False)
        self.experts = Experts()
        self.register_buffer("expert_bias", torch.zeros(EXPERTS))
        self.register_buffer("load", torch.zeros(EXPERTS), persistent=False)

    def forward(self, x):
        tokens = x.flatten(0, 1)
        scores = self.router(tokens).sigmoid()
        chosen = (scores + self.expert_bias).topk(TOP_K).indices
        counts = chosen.flatten().bincount(minlength=EXPERTS)
        self.load.add_(counts)
        order = chosen.flatten().argsort(stable=True)
        results = self.experts(tokens[order // TOP_K], counts)
        results = results[order.argsort()].unflatten(0, (-1, TOP_K))
        return (results * scores.gather(1, chosen).unsqueeze(-1)).sum(1).view_as(x)

    def balance(self):
        dist.all_reduce(self.load)
        self.expert_bias += 0.01 * (self.load.mean() - self.load).sign()
        self.load.zero_()


class Block(nn.Module):
    def __init__(self, mlp):
        super().__init__()
        self.attention_norm = nn.RMSNorm(WIDTH)
        self.attention = Attention()
        self.mlp_norm = nn.RMSNorm(WIDTH)
        self.mlp = mlp
        self.dropout = nn.Dropout(0.1)

    def forward(self, x):
        x = x + self.attention(self.attention_norm(x))
        return x + self.dropout(self.mlp(self.mlp_norm(x)))


class Transformer(nn.Module):
    """A pipeline stage is a copy without the other stages' modules, so it keeps their names."""

    def __init__(self, layers=2, mlp=feed_forward):
        super().__init__()
        self.embedding = nn.Embedding(VOCABULARY, WIDTH)
        self.layers = nn.ModuleDict({str(index): Block(mlp()) for index in range(layers)})
        self.head = nn.Linear(WIDTH, VOCABULARY, bias=False)

    def forward(self, x):
        x = x if self.embedding is None else self.embedding(x)
        for block in self.layers.values():
            x = block(x)
        return x if self.head is None else self.head(x)


def cross_entropy(logits, labels):
    return functional.cross_entropy(logits.flatten(0, 1).float(), labels.flatten())


def digest(tensor):
    local = tensor.to_local() if isinstance(tensor, DTensor) else tensor
    plain = torch.empty(local.shape, dtype=local.dtype)
    plain.copy_(getattr(local, "_tensor", local).detach())  # of torchao's wrapper
    return hashlib.sha256(plain.flatten().view(torch.uint8).numpy()).hexdigest()


def report(models, optimizers, **more):
    """Write digests of this rank's weights, buffers and optimizer state, and their placements."""
    parameters = {name: one for model in models for name, one in model.named_parameters()}
    buffers = {name: one for model in models for name, one in model.named_buffers()}
    names = {parameter: name for name, parameter in parameters.items()}
    result = {
        "weights": {name: digest(one) for name, one in (parameters | buffers).items()},
        "optimizer": {
            names[parameter]: {key: digest(value) for key, value in state.items()}
            for optimizer in optimizers
            for parameter, state in optimizer.state.items()
        },
        "rates": [group["lr"] for optimizer in optimizers for group in optimizer.param_groups],
        "meshes": {name: one.device_mesh.mesh_dim_names for name, one in parameters.items()},
        "random": torch.rand(()).item(),
    }
    Path(f"result{dist.get_rank()}.json").write_text(json.dumps(result | more))
