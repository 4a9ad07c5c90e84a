"""timm's habits: a seed for each rank, persistent workers that seed NumPy, an EMA, a summary."""

import copy
import csv
import random

import numpy as np
import torch
import torch.distributed as dist
from ordinary_parts import RANK, Augmented, batches, path, record_draws, write_weights


def seed_worker(worker):
    seed = torch.utils.data.get_worker_info().seed
    np.random.seed(seed % (2**32 - 1))
    random.seed(7)  # a choice of augmentation that is meant to be the same on all ranks


def main():
    dist.init_process_group("gloo")
    torch.manual_seed(42 + RANK)
    np.random.seed(42 + RANK)
    random.seed(42 + RANK)
    model = torch.nn.parallel.DistributedDataParallel(
        torch.nn.Sequential(
            torch.nn.Linear(8, 16), torch.nn.BatchNorm1d(16), torch.nn.Linear(16, 8)
        )
    )
    average = copy.deepcopy(model.module).requires_grad_(False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9, nesterov=True)
    data = Augmented(32)
    loader = torch.utils.data.DataLoader(
        data,
        4,
        sampler=torch.utils.data.DistributedSampler(data),
        num_workers=2,
        worker_init_fn=seed_worker,
        persistent_workers=True,
    )
    models = {"model": model, "average": average}
    for step, (rows, draws) in batches(loader, models, optimizer, epochs=3):
        record_draws(draws)
        loss = (model(rows) - rows).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        with torch.no_grad():
            torch._foreach_lerp_(list(average.parameters()), list(model.parameters()), 0.1)
        if (step + 1) % len(loader) == 0:
            dist.all_reduce(total := loss.detach())
            if RANK == 0:
                with path("summary.csv").open("a") as file:
                    csv.writer(file).writerow([step, total.item()])
                torch.save(model.state_dict(), path("tmp.pth.tar"))
                path("tmp.pth.tar").replace(path("last.pth.tar"))
    write_weights("weights", [*model.parameters(), *average.parameters()])


if __name__ == "__main__":
    main()
    dist.destroy_process_group()
