"""A small model whose steps Inductor compiles, or that CUDA graphs replay."""

import gc

import torch
import torch.distributed as dist
import torch.nn.functional as F
from gpu_controls import EMULATED
from resume_probe import GPU, OPTIONS, RANK, STEPS, WITH_FTRAIN, Probe, batch_of, state_of
from torch import nn
from torch.distributed.fsdp import fully_shard

import ftrain

# The emulator can't run Inductor's kernels. These backends trace and record without them.
INDUCTOR = {"backend": "aot_eager"} if EMULATED else {}
REDUCE_OVERHEAD = {"backend": "cudagraphs"} if EMULATED else {"mode": "reduce-overhead"}


def block():
    layers = nn.LayerNorm(8), nn.Linear(8, 32), nn.GELU(), nn.Dropout(0.2), nn.Linear(32, 8)
    return nn.Sequential(*layers)


def usual_step(forward, optimizer):
    def train(x):
        loss = F.mse_loss(forward(x), x.roll(1, 1))
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        return loss

    return train


def inductor(model):
    """Each layer is compiled and sharded, as in the guide."""
    for layer in model:
        layer.compile(**INDUCTOR)
        fully_shard(layer)
    optimizer = torch.optim.AdamW(fully_shard(model).parameters(), 0.01, fused=True)
    return optimizer, lambda: usual_step(model, optimizer)


def reduce_overhead(model):
    """torch records graphs in a process's first steps, while ftrain's threads use the GPU."""
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    return optimizer, lambda: usual_step(torch.compile(model, **REDUCE_OVERHEAD), optimizer)


def whole_step(model):
    """One graph has dropout, the all-reduce and the update, so a replay calls no hook."""
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, capturable=True)
    inputs, loss = torch.zeros(6, 8, device=GPU), torch.zeros((), device=GPU)

    def update():
        optimizer.zero_grad()
        found = F.mse_loss(model(inputs), inputs.roll(1, 1))
        found.backward()
        for parameter in model.parameters():
            dist.all_reduce(parameter.grad)
        optimizer.step()
        loss.copy_(found.detach())

    stream = torch.cuda.Stream()
    stream.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(stream):  # torch needs a warm-up
        update()
    torch.cuda.current_stream().wait_stream(stream)
    ftrain.ignore(lambda: (inputs, loss))  # each replay sets them first

    def capture():
        graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph, stream=stream, capture_error_mode="thread_local"):
            update()

        def train(x):
            inputs.copy_(x)
            graph.replay()
            return loss.clone()

        return train

    return optimizer, capture


def run(case):
    torch.manual_seed(0)
    torch.cuda.manual_seed(RANK)
    model = nn.Sequential(block(), block()).to(GPU)
    optimizer, make_step = globals()[case](model)
    steps = range(STEPS)
    if WITH_FTRAIN:
        session = ftrain.Session(model=model, optimizer=optimizer, total_steps=STEPS)
        steps = (step for step, _ in session.steps())
    probe, train = Probe(case), make_step()  # a graph is captured after the Session is made
    for step in steps:
        probe.in_step(step)
        loss = train(batch_of(step, 6, 8))
        if WITH_FTRAIN:
            session.log(loss=loss)
    probe.report(state_of(model, optimizer), loss=loss.item())


torch.cuda.set_device(GPU)
dist.init_process_group("nccl", device_id=GPU)
run(*OPTIONS["cases"])
torch.cuda.synchronize()
gc.collect()  # NCCL waits for the graphs that have its collectives to be freed
dist.destroy_process_group()
