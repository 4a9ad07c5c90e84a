"""A loop that fetches its own batches, with its options in options.json.

``source``: what chooses the batch: ``rng``, ``cursor``, ``step`` or ``updates``.  ``nan``,
``harmful``, ``raises``, ``breaks``: the last rank's batches with these numbers are bad in that way.
``kills``: steps in which rank 0 dies once, when they are skipped or follow a skip.  With the
argument ``plain`` it runs without ftrain, and continues after drawing in the steps ``left_out``.
"""

import json
import math
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

OPTIONS = json.loads(Path("options.json").read_text())
STEPS, ACCUMULATE = OPTIONS.get("steps", 20), OPTIONS.get("accumulate", 1)
SOURCE, WRAPPER = OPTIONS["source"], OPTIONS.get("wrapper", "ddp")


def get_batch(step, session, state):
    """The batch and its number, which for ``rng`` only tells whether it is a bad one."""
    if SOURCE in ("rng", "cursor"):
        number, state["position"] = state["position"], state["position"] + 1
    else:
        number = step if SOURCE == "step" or session is None else session.updates
    own = torch.Generator().manual_seed(2 * number + dist.get_rank())
    return torch.randn(2, 16, 4, generator=None if SOURCE == "rng" else own), number


def is_bad(kind, number):
    return dist.get_rank() == dist.get_world_size() - 1 and number in OPTIONS.get(kind, ())


def loss_of(model, batch, number):
    if is_bad("raises", number):
        raise ValueError("label out of range")
    inputs = batch[0] * math.nan if is_bad("nan", number) else batch[0]
    return (model(inputs) - batch[1] - 5000 * is_bad("harmful", number)).square().mean()


def build():
    """What the Session gets, and a function that trains on a loss."""
    torch.manual_seed(0)
    inner = nn.Sequential(nn.BatchNorm1d(4, affine=False), nn.Linear(4, 4))
    torch.manual_seed(dist.get_rank())
    if WRAPPER.startswith("zero"):
        return build_engine(inner)
    parts = {"scaler": torch.amp.GradScaler("cpu", 4.0, enabled=bool(OPTIONS.get("scaler")))}
    if WRAPPER == "fsdp2":
        from torch.distributed.fsdp import fully_shard

        model = fully_shard(inner)
    else:
        parts["ema"] = AveragedModel(inner, multi_avg_fn=get_ema_multi_avg_fn(0.9))
        model = nn.parallel.DistributedDataParallel(inner, gradient_as_bucket_view=True)
    if WRAPPER == "power_sgd":
        state = powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2, min_compression_rate=0.1)
        model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    optimizer = torch.optim.SGD(model.parameters(), 0.003, momentum=0.5)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.999)

    def train(step, loss):
        parts["scaler"].scale(loss * (1 / ACCUMULATE)).backward()
        if (step + 1) % ACCUMULATE == 0:
            parts["scaler"].step(optimizer)
            parts["scaler"].update()
            scheduler.step()
            optimizer.zero_grad()
            if "ema" in parts:
                parts["ema"].update_parameters(inner)

    parts |= {"model": model, "optimizer": optimizer, "scheduler": scheduler}
    return parts, train


def build_engine(model):
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it compiles for a minute
    optimizer = torch.optim.AdamW(model.parameters(), 0.003)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    config = {
        "train_micro_batch_size_per_gpu": 16,
        "gradient_accumulation_steps": ACCUMULATE,
        "zero_optimization": {"stage": int(WRAPPER[-1]), "reduce_bucket_size": 1000},
    }
    engine, optimizer, *_ = deepspeed.initialize(
        model=model, optimizer=optimizer, lr_scheduler=scheduler, config=config
    )

    def train(step, loss):
        engine.backward(loss)
        engine.step()

    return {"model": engine, "optimizer": optimizer, "scheduler": scheduler}, train


def disturb(step, session):
    """Die once in each of the steps ``kills``, after the first skip."""
    if session.skipping:
        Path("skipped").touch()
    killed = Path(f"killed-{step}")
    due = step in OPTIONS.get("kills", ()) and Path("skipped").exists() and not killed.exists()
    if due and not dist.get_rank():
        killed.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if "harmful" in OPTIONS and not any(Path("run/checkpoints").glob("*/[0-9]*.json")):
        time.sleep(0.1)  # steps as slow as a real job's, until the first checkpoint


def values_of(module):
    found = []
    for tensor in (*module.parameters(), *module.buffers()):
        whole = tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor
        found.append(getattr(whole, "ds_tensor", whole).tolist())
    return found


def main(*arguments):
    dist.init_process_group("gloo")
    (parts, train), session, state = build(), None, {}
    if "plain" not in arguments:
        import ftrain

        session = ftrain.Session(**parts, total_steps=STEPS)
        state = session.state
    state.setdefault("position", 0)
    for step, _ in enumerate(range(STEPS)) if session is None else session.steps():
        batch, number = get_batch(step, session, state)
        if step in OPTIONS.get("left_out", ()) or (OPTIONS.get("continues") and session.skipping):
            continue
        loss = loss_of(parts["model"], batch, number)
        train(step, loss)
        if is_bad("breaks", number):
            break
        if session is not None:
            session.log(loss=loss)
            disturb(step, session)
    result = {
        name: values_of(one) if isinstance(one, nn.Module) else one.state_dict()
        for name, one in parts.items()
        if name != "optimizer"
    }
    Path(f"result{dist.get_rank()}.json").write_text(json.dumps(result))
    if session is None:  # PowerSGD's callbacks may abort an interpreter that is shutting down
        dist.barrier()
        os._exit(0)
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
