"""``parallel_job.py LAYOUT [plain]``: four ranks train in a layout of large jobs.

The layouts are built as torchtitan builds them. With ``plain``, ftrain is not imported.
"""

import copy
import sys
import time
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from parallel_model import LENGTH, VOCABULARY, MixtureOfExperts, Transformer, cross_entropy, report
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, ScheduleInterleaved1F1B
from torch.distributed.tensor import Shard, distribute_module, distribute_tensor
from torch.utils.data import DataLoader, DistributedSampler

STEPS = 12
HELD_AT = 7  # until the test creates the file "go-on"
BATCH = 4
STAGES = 4


@dataclass
class Layout:
    parts: list
    optimizers: list
    dp_mesh: object  # its ranks get different samples
    forward_backward: object


def adamw(parameters):
    return torch.optim.AdamW(parameters, lr=0.01)


def shard(model, mesh):
    for block in model.layers.values():
        fully_shard(block, mesh=mesh)
    fully_shard(model, mesh=mesh)


def forward_backward(model, inputs, labels):
    cross_entropy(model(inputs), labels).backward()


def shard_by_expert(_name, module, mesh):
    for name, weight in module.named_parameters(recurse=False):
        sharded = distribute_tensor(weight, mesh, [Shard(0)])
        module.register_parameter(name, torch.nn.Parameter(sharded))


def expert_parallel():
    """FSDP2 shards the experts again, over the ranks that have the same ones."""
    dense = init_device_mesh("cpu", (4,), mesh_dim_names=("fsdp",))
    sparse = init_device_mesh("cpu", (2, 2), mesh_dim_names=("efsdp", "ep"))
    model = Transformer(mlp=MixtureOfExperts)
    mixtures = [block.mlp for block in model.layers.values()]
    for mixture in mixtures:
        distribute_module(mixture.experts, sparse["ep"], shard_by_expert)
        fully_shard(mixture.experts, mesh=sparse["efsdp"])
    shard(model, dense)
    optimizer = adamw(model.parameters())

    def balance(*_):
        for mixture in mixtures:
            mixture.balance()

    optimizer.register_step_pre_hook(balance)
    return Layout([model], [optimizer], dense, partial(forward_backward, model))


def interleaved_pipeline():
    """Two ranks have stages 0 and 2, and shard them. The others have stages 1 and 3."""
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("pp", "fsdp"))
    whole = Transformer(layers=STAGES)
    stages = []
    for index in range(mesh["pp"].get_local_rank(), STAGES, mesh["pp"].size()):
        part = copy.deepcopy(whole)
        part.embedding = part.embedding if index == 0 else None
        part.layers = torch.nn.ModuleDict({str(index): part.layers[str(index)]})
        part.head = part.head if index == STAGES - 1 else None
        shard(part, mesh["fsdp"])
        device = torch.device("cpu")
        stages.append(PipelineStage(part, index, STAGES, device, group=mesh.get_group("pp")))
    schedule = ScheduleInterleaved1F1B(stages, n_microbatches=BATCH, loss_fn=cross_entropy)

    def step(inputs, labels):
        if stages[0].is_first:
            schedule.step(inputs)
        else:
            schedule.step(target=labels, losses=[])

    parts = [stage.submod for stage in stages]
    return Layout(parts, [adamw(part.parameters()) for part in parts], mesh["fsdp"], step)


def context_parallel(hybrid):
    """Ulysses, because torch's ring attention has no kernel for CPUs."""
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("dp", "cp"))
    model = Transformer()
    for block in model.layers.values():
        block.attention.cp_group = mesh.get_group("cp")
    shard(model, mesh if hybrid else mesh._flatten("dp_cp"))

    def step(*batch):
        own = [one.chunk(mesh["cp"].size(), 1)[mesh["cp"].get_local_rank()] for one in batch]
        forward_backward(model, *own)

    return Layout([model], [adamw(model.parameters())], mesh["dp"], step)


def sharded_muon():
    """Muon for the blocks' matrices, and AdamW for the other parameters."""
    mesh = init_device_mesh("cpu", (4,), mesh_dim_names=("fsdp",))
    model = Transformer()
    shard(model, mesh)
    matrices = {f"layers.{n}": p for n, p in model.layers.named_parameters() if p.ndim == 2}
    others = [p for name, p in model.named_parameters() if name not in matrices]
    optimizers = [torch.optim.Muon(matrices.values(), lr=0.02), adamw(others)]
    return Layout([model], optimizers, mesh, partial(forward_backward, model))


LAYOUTS = {
    "experts": expert_parallel,
    "pipeline": interleaved_pipeline,
    "context_fsdp": partial(context_parallel, hybrid=False),
    "context_hsdp": partial(context_parallel, hybrid=True),
    "muon": sharded_muon,
}


def train(layout, plain):
    ranks = layout.dp_mesh.size()
    rows = torch.randint(VOCABULARY, (STEPS * BATCH * ranks, LENGTH + 1))
    sampler = DistributedSampler(rows, ranks, layout.dp_mesh.get_local_rank())
    loader = DataLoader(rows, BATCH, sampler=sampler)
    schedulers = [torch.optim.lr_scheduler.ExponentialLR(one, 0.9) for one in layout.optimizers]
    torch.manual_seed(dist.get_rank())  # for dropout
    if plain:
        steps = enumerate(loader)
    else:
        import ftrain

        session = ftrain.Session(
            model=layout.parts, optimizer=layout.optimizers, scheduler=schedulers, data=loader
        )
        steps = session.steps()
    for step, batch in steps:
        while step == HELD_AT and not plain and not Path("go-on").exists():
            time.sleep(0.02)
        layout.forward_backward(batch[:, :-1].contiguous(), batch[:, 1:].contiguous())
        for optimizer, scheduler in zip(layout.optimizers, schedulers, strict=True):
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
    report(layout.parts, layout.optimizers)


if __name__ == "__main__":
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    train(LAYOUTS[sys.argv[1]](), plain=sys.argv[2:] == ["plain"])
    dist.barrier()
    dist.destroy_process_group()
