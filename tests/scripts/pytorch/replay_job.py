"""A job with bad batches: ``replay_job.py ddp|fsdp2``, with its options in options.json.

``nan``, ``raises``, ``unloadable``: steps at which rank 1's batch is bad in that way.
``accumulate``: steps per update.  ``hold``: while the file "hold" exists, rank 0 waits in every
replay.  Each rank that gets past the loop appends its weights to weights.RANK.jsonl.
"""

import json
import math
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

EPOCHS, EPOCH_STEPS, BATCH, RANKS = 2, 8, 3, 2
STEPS = EPOCHS * EPOCH_STEPS


class Samples:
    def __init__(self):
        count = EPOCH_STEPS * BATCH * RANKS
        self.values = torch.randn(count, 4, generator=torch.Generator().manual_seed(1))
        self.unloadable = set()

    def __len__(self):
        return len(self.values)

    def __getitem__(self, index):
        if index in self.unloadable:
            raise OSError(f"sample {index} is damaged")
        return self.values[index]


def make_model():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 4))


def make_loader(rank):
    samples = Samples()
    return DataLoader(samples, BATCH, sampler=DistributedSampler(samples, RANKS, rank))


def make_optimizer(model):
    optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.5)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)


def plain(skipped=(), accumulate=1):
    """The final weights, from PyTorch alone in one process."""
    model, loaders = make_model(), [make_loader(rank) for rank in range(RANKS)]
    optimizer, scheduler = make_optimizer(model)
    parameters, sums = list(model.parameters()), None
    for epoch in range(EPOCHS):
        for loader in loaders:
            loader.sampler.set_epoch(epoch)
        for step, batches in enumerate(zip(*loaders, strict=True), start=epoch * EPOCH_STEPS):
            if step in skipped:
                continue
            losses = [(model(batch) - batch).square().mean() for batch in batches]
            own = [torch.autograd.grad(loss, parameters) for loss in losses]
            sums = own if sums is None else list(map(added, sums, own, strict=False))
            if (step + 1) % accumulate == 0:
                for parameter, one, other in zip(parameters, *sums, strict=True):
                    parameter.grad = one / 2 + other / 2
                optimizer.step()
                scheduler.step()
                sums = None
    return torch.cat([one.detach().flatten() for one in parameters]).tolist()


def added(these, those):
    return [one + other for one, other in zip(these, those, strict=True)]


def main(kind):
    import ftrain
    from ftrain.comms.environment import launch_context

    options = json.loads(Path("options.json").read_text())
    dist.init_process_group("gloo")
    rank, model = dist.get_rank(), make_model()
    bad = options if rank == 1 else {}
    if kind == "fsdp2":
        from torch.distributed.fsdp import fully_shard

        fully_shard(model)
    else:
        model = torch.nn.parallel.DistributedDataParallel(model)
    optimizer, scheduler = make_optimizer(model)
    loader, accumulate = make_loader(rank), options.get("accumulate", 1)
    session = ftrain.Session(model=model, optimizer=optimizer, scheduler=scheduler, data=loader)
    for epoch in session.epochs(EPOCHS):
        order = list(loader.sampler)
        steps = (step - epoch * EPOCH_STEPS for step in bad.get("unloadable", ()))
        loader.dataset.unloadable = {order[BATCH * i] for i in steps if 0 <= i < EPOCH_STEPS}
        for step, batch in session.steps():
            with open(f"begun.{rank}.jsonl", "a") as file:
                file.write(json.dumps({"step": step}) + "\n")
            while not rank and step == launch_context().formation.restore.replay_until:
                if not os.path.exists("hold"):
                    break
                Path(f"held-{launch_context().epoch}").write_text(str(os.getpid()))
                time.sleep(0.02)
            if step in bad.get("raises", ()):
                raise ValueError("label out of range")
            batch = batch * math.nan if step in bad.get("nan", ()) else batch
            updates = (step + 1) % accumulate == 0
            if kind == "ddp":
                model.require_backward_grad_sync = updates
            else:
                model.set_requires_gradient_sync(updates)
            loss = (model(batch) - batch).square().mean()
            loss.backward()
            if updates:
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            if options.get("samples"):  # raises on NaN weights
                torch.multinomial(next(model.parameters()).detach().abs(), 1)
            session.log(loss=loss)
    whole = [one.full_tensor() if kind == "fsdp2" else one for one in model.parameters()]
    with open(f"weights.{rank}.jsonl", "a") as file:
        weights = torch.cat([one.detach().flatten() for one in whole]).tolist()
        file.write(json.dumps({"weights": weights}) + "\n")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
