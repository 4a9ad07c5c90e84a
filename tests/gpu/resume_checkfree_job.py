"""Three stages with tied embeddings, clipping and batches from the host; parameters are views."""

import pytest
import torch
import torch.distributed as dist
from resume_probe import GPU, RANK, STEPS, Probe, flatten_parameters
from torch import nn

import ftrain

torch.cuda.set_device(GPU)
dist.init_process_group("nccl", device_id=GPU)
torch.manual_seed(0)
blocks = nn.Sequential(*(nn.Sequential(nn.Linear(8, 8), nn.Tanh()) for _ in range(3)))
model = nn.ModuleDict({"embed": nn.Embedding(16, 8), "blocks": blocks, "head": nn.Linear(8, 16)})
model.head.weight = model.embed.weight
pipeline = ftrain.Pipeline(
    flatten_parameters(model.to(GPU)),
    first="embed",
    blocks="blocks",
    last="head",
    loss_fn=nn.functional.cross_entropy,
    microbatches=3,
)
optimizer = torch.optim.AdamW(pipeline.parameters(), 0.01)
session = ftrain.Session(model=pipeline, optimizer=optimizer, total_steps=STEPS)
restored = torch.cat([p.detach().flatten() for p in blocks[RANK].parameters()]).tolist()
probe, tokens = Probe("checkfree"), torch.arange(6)
for step, _ in session.steps():
    session.log(loss=pipeline.step(tokens, tokens + 1))
    pipeline.clip_grad_norm_(0.5)
    probe.in_step(step)
    optimizer.step()
    optimizer.zero_grad()
probe.report({}, restored=restored)

assert pipeline.evaluate(tokens, tokens + 1).isfinite()
with pytest.raises(ftrain.SessionError, match="stages 0 and 2 were given different batches"):  # noqa: PT012
    assert pipeline.step(tokens, tokens.roll(int(RANK == 2))).isnan()
    pipeline.step(tokens, tokens)
dist.destroy_process_group()
