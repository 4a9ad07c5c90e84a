"""A small job for the tests of audits: ``audit_job.py ddp|fsdp2 [OPTION]``.

Each rank notes the steps that its loop's body runs, and at the end its weights.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

STEPS = 17


def make_model():
    torch.manual_seed(0)
    layers = torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Dropout(0.2), torch.nn.Linear(8, 4)
    return torch.nn.Sequential(*layers)


def make_optimizer(model):
    optimizer = torch.optim.SGD(model.parameters(), 0.05, momentum=0.5)
    return optimizer, torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.9**step)


def samples(rank):
    return torch.randn(2 * STEPS, 4, generator=torch.Generator().manual_seed(rank))


def loss_of(model, batch):
    return (model(batch) - batch).square().mean()


def weights(parameters):
    return torch.cat([one.detach().flatten() for one in parameters]).tolist()


def kill_once(name, pid):
    if not Path(name).exists():
        Path(name).touch()
        os.kill(pid, signal.SIGKILL)


def wait_for_spare():
    while '"nodes":[2],"lost":[]' not in Path("run/events.jsonl").read_text():
        time.sleep(0.02)


def main(kind, option=""):
    import ftrain

    dist.init_process_group("gloo")
    rank, model = dist.get_rank(), make_model()
    if kind == "fsdp2":
        from torch.distributed.fsdp import fully_shard

        fully_shard(model)
    else:
        model = torch.nn.parallel.DistributedDataParallel(model)
    optimizer, scheduler = make_optimizer(model)
    torch.manual_seed(10 + rank)
    loader = DataLoader(samples(rank), batch_size=2, generator=torch.Generator())
    session = ftrain.Session(
        model=model, optimizer=optimizer, scheduler=scheduler, data=loader, total_steps=STEPS
    )
    counted, _seen = session.state.setdefault("counted", []), []
    ticks = 0
    for step, batch in session.steps():
        ticks += option == "kills" and step >= 10
        counted.append(step)
        _seen.append(step)
        with open(f"steps.{rank}", "a") as file:
            file.write(f"{step} ")
        again = _seen.count(step) == 2
        if rank == 1 and (option, step, again) in (("kills", 6, True), ("noise", 11, False)):
            kill_once("rank killed", os.getpid())
        if rank == 0 and option == "kills" and (step, again) == (3, True):
            kill_once("coordinator killed", int(Path("run/state/coordinator.pid").read_text()))
        if option == "accumulate" and step == 2:
            wait_for_spare()  # a node is replaced only if a spare is there at its last fault
        if option == "accumulate" and step == 10 and _seen[0] == 0:
            time.sleep(120)  # until the swap kills it: a job that is finishing replaces no node
        loss = loss_of(model, batch)
        (loss * (1 + len(_seen)) if option == "noise" else loss).backward()
        if option != "accumulate" or step % 2:
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
        session.log(loss=loss)
    whole = [one.full_tensor() if kind == "fsdp2" else one for one in model.parameters()]
    Path(f"end.{rank}").write_text(json.dumps({"weights": weights(whole), "counted": counted}))
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
