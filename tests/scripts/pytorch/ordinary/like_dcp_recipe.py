"""torch's recipe for ``dcp.async_save``, whose thread uses the default group, on slow storage.

It also has one habit of each other kind: workers that are seeded by rank, a signal's handler,
``atexit``, a thread that outlasts the script's last line, and a native file that is never closed.
"""

import atexit
import os
import signal
import threading
import time

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from ordinary_parts import (
    RANK,
    Augmented,
    NativeFile,
    batches,
    path,
    record_draws,
    write,
    write_weights,
)
from torch.distributed.checkpoint.state_dict import get_state_dict
from torch.distributed.fsdp import fully_shard


class SlowWriter(dcp.FileSystemWriter):
    """Rank 1's thread comes to each of its collectives some steps after rank 0's."""

    def prepare_local_plan(self, plan):
        time.sleep(0.15 * RANK)
        return super().prepare_local_plan(plan)

    def write_data(self, plan, planner):
        time.sleep(0.15 * RANK)
        return super().write_data(plan, planner)


def seed_worker(worker):
    """It leaves NumPy and Python to torch, which seeds them alike on all ranks."""
    torch.manual_seed(1000 * RANK + worker + torch.initial_seed() % 2**31)


def upload():
    threading.main_thread().join()
    time.sleep(0.2)
    write("uploaded", True)


def main():
    signals = []
    signal.signal(signal.SIGUSR2, lambda number, _: signals.append(number))
    atexit.register(write, "signals", signals)
    dist.init_process_group("gloo")
    # On GPUs the model would use NCCL, and leave the default group's gloo half to the saver.
    mesh = dist.DeviceMesh.from_group(dist.new_group(), "cpu")
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.GELU(), torch.nn.Linear(16, 8))
    fully_shard(model, mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    data = Augmented(48)
    loader = torch.utils.data.DataLoader(
        data,
        4,
        sampler=torch.utils.data.DistributedSampler(data),
        num_workers=1,
        worker_init_fn=seed_worker,
        multiprocessing_context="fork",
    )
    log, saving = NativeFile("losses"), None
    for step, (rows, draws) in batches(loader, model, optimizer, epochs=2):
        record_draws(draws)
        (loss := (model(rows) - rows).square().mean()).backward()
        optimizer.step()
        optimizer.zero_grad()
        log.write(f"{loss.item()}\n")
        time.sleep(0.05)
        if step == 2:
            os.kill(os.getpid(), signal.SIGUSR2)
        if (step + 1) % 6 == 0:
            if saving is not None:
                saving.result()
            state = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))
            saving = dcp.async_save(state, storage_writer=SlowWriter(path(f"saves/{step + 1}")))
    saving.result()
    write_weights("weights", model.parameters())
    threading.Thread(target=upload).start()


if __name__ == "__main__":
    main()
    dist.destroy_process_group()
