"""torchtitan's habits: tensor-parallel ranks with the same data and seeds, its own garbage
collection, saves in a group of their own, and a thread that deletes old ones."""

import gc
import queue
import shutil
import threading

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from ordinary_parts import RANK, Augmented, batches, path, record_draws, write_weights
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module


def purge(stale):
    while (folder := stale.get()) is not None:
        shutil.rmtree(folder)


def main():
    gc.disable()
    dist.init_process_group("gloo")
    mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),), mesh_dim_names=("tp",))
    for_saves = dist.new_group(backend="gloo")
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.SiLU(), torch.nn.Linear(16, 8))
    parallelize_module(model, mesh, {"0": ColwiseParallel(), "2": RowwiseParallel()})
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(1, (step + 1) / 4))
    data = Augmented(24)
    sampler = torch.utils.data.DistributedSampler(data, num_replicas=1, rank=0)
    loader = torch.utils.data.DataLoader(data, 4, sampler=sampler, num_workers=1)
    stale, saving, saved = queue.Queue(), None, []
    (purger := threading.Thread(target=purge, args=[stale], daemon=True)).start()
    for step, (rows, draws) in batches(loader, model, optimizer, epochs=2, scheduler=schedule):
        record_draws(draws)
        if step % 5 == 0:
            gc.collect(1)
        (model(rows) - rows).square().mean().backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
        if (step + 1) % 4 == 0:
            if saving is not None:
                saving.result()
            if RANK == 0 and len(saved) > 1:
                stale.put(saved[-2])
            saved.append(path(f"saves/{step + 1}"))
            saving = dcp.async_save(
                model.state_dict(), checkpoint_id=saved[-1], process_group=for_saves
            )
    saving.result()
    stale.put(None)
    purger.join()
    write_weights("weights", model.parameters())


if __name__ == "__main__":
    main()
    dist.destroy_process_group()
