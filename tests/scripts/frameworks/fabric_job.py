"""A Fabric loop in a function, with FSDP2, two optimizers and no counter of its own."""

import torch
from framework_job import LEFT_OUT, RANK, WITH_FTRAIN, at, report
from lightning_fabric import Fabric
from lightning_fabric.strategies import ModelParallelStrategy
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

import ftrain


def main(fabric):
    torch.manual_seed(0)
    loader = fabric.setup_dataloaders(DataLoader(torch.randn(24, 8), 2, shuffle=True))
    layers = torch.nn.Linear(8, 16), torch.nn.Dropout(0.1), torch.nn.Linear(16, 8)
    model = fabric.setup_module(torch.nn.Sequential(*layers))
    optimizers = fabric.setup_optimizers(
        torch.optim.AdamW(layers[0].parameters(), 0.01),
        torch.optim.SGD(layers[2].parameters(), 0.1, momentum=0.9),
    )
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizers[0], 0.9)
    torch.manual_seed(RANK)
    next(iter(loader))  # Fabric counts it as an epoch
    if WITH_FTRAIN:
        session = ftrain.Session(
            model=model, optimizer=optimizers, scheduler=scheduler, data=loader
        )
    for epoch in session.epochs(3) if WITH_FTRAIN else range(3):
        for step, batch in session.steps() if WITH_FTRAIN else enumerate(loader, 6 * epoch):
            if step in LEFT_OUT:
                continue
            at("batch", step)
            fabric.backward((model(batch) - batch).square().mean())
            for optimizer in optimizers:
                optimizer.step()
                optimizer.zero_grad()
            scheduler.step()
    report(model, updates=session.updates if WITH_FTRAIN else scheduler.last_epoch)


strategy = ModelParallelStrategy(
    lambda model, mesh: fully_shard(model, mesh=mesh["data_parallel"]), 2, 1
)
Fabric(accelerator="cpu", devices=2, strategy=strategy).launch(main)
