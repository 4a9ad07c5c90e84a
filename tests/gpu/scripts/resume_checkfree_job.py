"""Four stages with tied embeddings, clipping and batches from the host; parameters are views.

Then the same model in two stages of two shards each, against its own forward.
"""

import copy
from collections import OrderedDict
from unittest import mock

import gpu_controls
import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F
from resume_probe import GPU, RANK, STEPS, Probe, flatten_parameters
from torch import nn
from torch.distributed.fsdp import CPUOffloadPolicy

import ftrain

torch.cuda.set_device(GPU)
dist.init_process_group("nccl", device_id=GPU)
torch.manual_seed(0)
blocks = nn.Sequential(*(nn.Sequential(nn.Linear(8, 8), nn.Tanh()) for _ in range(4)))
model = nn.Sequential(OrderedDict(embed=nn.Embedding(16, 8), blocks=blocks, head=nn.Linear(8, 16)))
model.head.weight = model.embed.weight
reference, unsharded = copy.deepcopy(model), copy.deepcopy(model)
parts = {"first": "embed", "blocks": "blocks", "last": "head", "loss_fn": F.cross_entropy}
pipeline = ftrain.Pipeline(flatten_parameters(model.to(GPU)), microbatches=4, **parts)
optimizer = torch.optim.AdamW(pipeline.parameters(), 0.01)
session = ftrain.Session(model=pipeline, optimizer=optimizer, total_steps=STEPS)
restored = torch.cat([p.detach().flatten() for p in blocks[RANK].parameters()]).tolist()
probe, tokens = Probe("checkfree"), torch.arange(8)
for step, _ in session.steps():
    session.log(loss=pipeline.step(tokens, tokens + 1))
    pipeline.clip_grad_norm_(0.5)
    probe.in_step(step)
    optimizer.step()
    optimizer.zero_grad()
probe.report({}, restored=restored)

assert pipeline.evaluate(tokens, tokens + 1).isfinite()
assert pipeline.step(tokens, tokens.roll(int(RANK == 2))).isnan()
with pytest.raises(ftrain.SessionError, match="stages 0 and 2 were given different batches"):
    pipeline.step(tokens, tokens)

F.cross_entropy(reference(tokens), tokens + 1).backward()
norm = nn.utils.clip_grad_norm_(reference.parameters(), 0.1)
with mock.patch(
    "ftrain.runtime.extensions.pipeline.partition.STAGES_MIN", 2
):  # it rebuilds nothing
    offloading = {"offload_policy": CPUOffloadPolicy(pin_memory=False)}
    with pytest.raises(ftrain.SessionError, match="CPU offloading"):
        ftrain.Pipeline(copy.deepcopy(unsharded), stages=2, shard=offloading, device=GPU, **parts)
    sharded = ftrain.Pipeline(unsharded, stages=2, shard=True, microbatches=2, device=GPU, **parts)
own = tokens.chunk(2)[sharded.replica]
sharded.step(own, own + 1)
sharded.zero_grad()
before = gpu_controls.synchronizations() if gpu_controls.EMULATED else 0
sharded.step(own, own + 1)
found = sharded.clip_grad_norm_(0.1)
assert not gpu_controls.EMULATED or gpu_controls.synchronizations() == before
torch.testing.assert_close(found.cpu(), norm)
for name, parameter in sharded.module.named_parameters():
    torch.testing.assert_close(
        parameter.grad.full_tensor().cpu(), reference.get_parameter(name).grad
    )
dist.destroy_process_group()
