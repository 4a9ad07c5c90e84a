"""Trains with DDP, and writes inventories of its own process to inventory-RANK.jsonl.

    inventory_job.py cpu|cuda LOOP...

Each LOOP is ``plain`` or ``session``. Without ``session``, the script does not import ftrain.
"""

import gc
import json
import os
import sys

import process_inventory

STEPS_MIN = 20
STEPS_MAX = 30_000  # on a busy machine, all steps of a minute may be timed
KERNEL_OF_TIMED_STEPS = "c10d/allreduce_/BackendSelect"
RANK = os.environ["RANK"]


def record(point, objects, state):
    inventory = process_inventory.take(objects)
    gc.collect()  # its garbage refers to the loop's iterator, which would hide a `break`
    inventory["state"] |= state
    row = {
        "point": point,
        "attempt": int(os.environ["TORCHELASTIC_RESTART_COUNT"]),
        "timed": KERNEL_OF_TIMED_STEPS in inventory["kernels"],
        "inventory": inventory,
    }
    with open(f"inventory-{RANK}.jsonl", "a") as file:
        file.write(json.dumps(row) + "\n")


def train(device, loops):
    import torch
    import torch.distributed as dist

    is_seeded = torch.initial_seed() < 2**32  # by itself, torch draws 64 bits
    torch.manual_seed(0)
    layers = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 8)).to(device)
    model = torch.nn.parallel.DistributedDataParallel(layers)
    optimizer = torch.optim.AdamW(model.parameters())
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    scaler = torch.amp.GradScaler(device, init_scale=4.0)
    samples = torch.randn(2 * STEPS_MAX * dist.get_world_size(), 8)
    sampler = torch.utils.data.DistributedSampler(samples)
    loader = torch.utils.data.DataLoader(samples, batch_size=2, sampler=sampler)
    parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler, "scaler": scaler}
    reducer = model.reducer

    def inspect(point):
        state = {"model.reducer": model.reducer is reducer, "torch.manual_seed": is_seeded}
        record(point, {**parts, "loader": loader}, state)

    inspect("set-up")
    for loop in loops:
        batches = enumerate(loader)
        if loop == "session":
            import ftrain

            session = ftrain.Session(data=loader, total_steps=STEPS_MAX, start_step=0, **parts)
            batches = session.steps()
        # One inventory in a timed step, and one in an untimed step. Without ftrain, none is timed.
        wanted = {False, "ftrain" in sys.modules}
        for step, batch in batches:
            loss = model(batch.to(device)).square().mean()
            scaler.scale(loss).backward()
            is_timed = KERNEL_OF_TIMED_STEPS in torch.library._impls
            if step >= STEPS_MIN and is_timed in wanted:
                wanted.remove(is_timed)
                inspect(loop)
            scaler.unscale_(optimizer)
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            scaler.step(optimizer)
            scaler.update()
            scheduler.step()
            optimizer.zero_grad()
            left = torch.tensor(len(wanted), device=device)
            dist.all_reduce(left)
            if not left.item():
                break
    inspect("end")
    dist.barrier()  # a rank that exits closes sockets of the other


class Exit:
    """Records whether the interpreter is finalized. By then the module's names may be gone."""

    def __init__(self):
        self.fd = os.open(f"exit-{RANK}", os.O_WRONLY | os.O_CREAT)

    def __del__(self, write=os.write, is_finalizing=sys.is_finalizing):
        write(self.fd, b"finalized" if is_finalizing() else b"not finalized")


def main(device, *loops):
    record("start", {}, {})
    import torch
    import torch.distributed as dist

    if device == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl" if device == "cuda" else "gloo")
    train(device, loops)
    dist.destroy_process_group()  # after DDP is freed: see CONTRIBUTING.md


if __name__ == "__main__":
    main(*sys.argv[1:])
    EXIT = Exit()
