"""A small training script for the DiLoCo tests; its argument is a JSON file of options.

It appends what it sees to ``<folder>/log-<group>-<rank>.jsonl``.
"""

from __future__ import annotations

import hashlib
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import ftrain
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.runtime.extensions.replicas.diloco import transfer

SAMPLES = 8192
INPUTS = torch.randn(SAMPLES, 7, generator=torch.Generator().manual_seed(1))


def build(seed=0, layers=4):
    torch.manual_seed(seed)
    model = nn.Sequential(*(nn.Sequential(nn.Linear(7, 7), nn.Tanh()) for _ in range(layers)))
    model[0][0].bias.requires_grad_(False)
    return model


def optimize(model, decay=0.99):
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, eps=1e-3)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, decay)


def loss_of(model, indices):
    first = next(model.parameters())
    inputs = INPUTS[indices].to(first.device, first.dtype)
    return (model(inputs) - inputs.roll(1, 1).sin()).square().mean()


def weights_of(model):
    whole = [p.full_tensor() if hasattr(p, "full_tensor") else p for p in model.parameters()]
    return torch.cat([p.detach().flatten().float() for p in whole]).tolist()


def outer_of(session):
    strategy = session._lifecycle.strategy
    flat = torch.cat([*strategy._outer.weights, *strategy._outer.momentum])
    record = strategy._progress.record
    return [record.count, record.history, hashlib.sha1(flat.numpy().tobytes()).hexdigest()]


def wait_for(path):
    while not path.exists():
        time.sleep(0.005)


def parallel(model, options):
    if options.get("parallel") == "ddp":
        return nn.parallel.DistributedDataParallel(model)
    if options.get("parallel") == "fsdp":
        from torch.distributed.fsdp import fully_shard

        for module in (model[0], model[1], model):
            fully_shard(module)
    return model


def slow_transfer(seconds, folder):
    """Many small pieces, each of which takes a while to arrive.

    The file ``fetching`` gets the number of steps that group 0 has begun before each.
    """
    fetch, transfer._PIECE = transfer.Joiner._fetch, 40

    def slowly(*args):
        if seconds and (donor := folder / "log-0-0.jsonl").exists():
            with (folder / "fetching").open("a") as file:
                print(donor.read_bytes().count(b"\n"), file=file)
        found = fetch(*args)
        time.sleep(seconds)
        return found

    transfer.Joiner._fetch = slowly


def main(options):
    folder, page = Path(options["folder"]), None
    if context := options.get("context"):  # the test stands in for the launcher
        context["telemetry_fd"] = TelemetryPage.create()
        page = TelemetryPage(context["telemetry_fd"])
        os.environ.update(options["environment"], FTRAIN_CONTEXT=json.dumps(context))
    group = json.loads(os.environ["FTRAIN_CONTEXT"])["config"]["fleet"]["group"]
    rank, ranks = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    if ranks > 1 and options.get("device") == "cuda":
        torch.cuda.set_device(rank % torch.cuda.device_count())
        dist.init_process_group("nccl")
    elif ranks > 1:
        dist.init_process_group("gloo")
    slow_transfer(options.get("piece_s", 0), folder)

    def log(**values):
        with (folder / f"log-{group}-{rank}.jsonl").open("a") as file:
            file.write(json.dumps({"pid": os.getpid(), **values}) + "\n")

    plain = build(group, options.get("layers", 4))
    plain.to(options.get("device", "cpu"), getattr(torch, options.get("dtype", "float32")))
    model = parallel(plain, options)
    optimizer, scheduler = optimize(model, options.get("decay", 0.99))
    data = range(options.get("samples", SAMPLES))
    order = {"sampler": DistributedSampler(data, ranks, rank)}
    if options.get("shuffle"):
        order = {"shuffle": True, "num_workers": 1, "multiprocessing_context": "fork"}
    session = ftrain.Session(
        model=model,
        optimizer=optimizer,
        scheduler=scheduler,
        data=DataLoader(data, options.get("batch", 4) // ranks, **order, drop_last=True),
        total_steps=options["steps"],
        replicas="diloco",
        accumulate=options.get("accumulate", 1),
    )
    adopted = session._lifecycle.strategy._joined_at == session.step
    inner = int(next(iter(optimizer.state.values()), {}).get("step", 0))
    if options.get("replay"):
        log(start=session.step, adopted=adopted, inner=inner, outer=outer_of(session))
    for _ in session.epochs(options["epochs"]) if "epochs" in options else [0]:
        for step, batch in session.steps():
            began_s = time.monotonic()
            seen = {"epoch": session.epoch, "groups": session.replica_groups}
            seen["lr"] = optimizer.param_groups[0]["lr"]
            log(step=step, batch=batch.tolist(), outer=outer_of(session), **seen)
            loss = loss_of(model, batch)
            (loss * float("nan") if step == options.get("nan_at") else loss).backward()
            if not session.accumulating:
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            if options.get("parallel") == "fsdp":  # leaves the root module unsharded
                with torch.no_grad():
                    loss_of(plain, batch)
            if "step_s" in options:
                slow_down(session, options, began_s)
            disturb(session, step, options, page)
    traffic = page and [page[Word.FLEET_SENT_BYTES], page[Word.FLEET_RECEIVED_BYTES]]
    log(weights=weights_of(model), outer=outer_of(session), traffic=traffic)
    if ranks > 1:
        dist.barrier()
        dist.destroy_process_group()


def slow_down(session, options, began_s):
    """Pad the step to ``step_s``.  The file ``speed-<group>`` replaces that, ``stall-<group>``
    holds the step, and ``end`` ends the run."""
    folder = Path(options["folder"])
    speed = folder / f"speed-{session.replica_group}"
    step_s = float((speed.exists() and speed.read_text()) or options["step_s"])
    time.sleep(max(0, began_s + step_s - time.monotonic()))
    while (folder / f"stall-{session.replica_group}").exists():
        time.sleep(0.01)
    if (folder / "end").exists():
        session._lifecycle.strategy.request_end()


def disturb(session, step, options, page):
    go = Path(options["folder"], "go")
    if "pace_s" in options and not go.exists():  # ever slower in the second half, not to end early
        time.sleep(options["pace_s"] * max(1, options["steps"] / 2 / (options["steps"] - step)))
    if step == options.get("flip_at"):
        session._lifecycle.strategy._outer.weights[0][0] += 1
    if step + 1 == options.get("stop_at"):
        page[Word.STOP_AT] = step + 2
    if Path(options["folder"], "stop").exists() and not page[Word.STOP_AT]:
        page[Word.STOP_AT] = step + 2
    if step == options.get("hang_at"):
        if mark := options.get("exchanged"):
            session._lifecycle.strategy._link._exchange.result()
            go.with_name(mark).touch()
        wait_for(go)


if __name__ == "__main__":
    main(json.loads(Path(sys.argv[1] if len(sys.argv) > 1 else "options.json").read_text()))
