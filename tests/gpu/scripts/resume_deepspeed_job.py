"""A small model under DeepSpeed ZeRO, with a Session or with ftrain's checkpoint engine."""

import os
from pathlib import Path
from unittest import mock

import deepspeed
import torch
import torch.nn.functional as F
from resume_probe import GPU, OPTIONS, RANK, STEPS, WITH_FTRAIN, Probe, batch_of, plain_steps
from torch import nn

import ftrain
import ftrain.deepspeed

BF16 = {"bf16": {"enabled": True}}
FP16 = {"fp16": {"enabled": True, "initial_scale_power": 8, "hysteresis": 1}}
CASES = {"zero1": (1, FP16), "zero2": (2, BF16), "zero3": (3, BF16), "engine": (2, BF16)}
OVERFLOWS = (2, 8)  # steps, in float16
SAVE_AT = 4
# DeepSpeed takes its GPU from LOCAL_RANK, which is 0 on both nodes of this host.
ON_OWN_GPU = mock.patch.dict(os.environ, LOCAL_RANK=str(GPU.index))


@ON_OWN_GPU
def engine_of(stage, precision):
    layers = nn.Linear(8, 22), nn.GELU(), nn.Dropout(0.2), nn.Linear(22, 8)
    model = nn.Sequential(*layers)
    sizes = dict.fromkeys(("reduce_bucket_size", "allgather_bucket_size"), 1000)
    zero = {"stage": stage, "stage3_param_persistence_threshold": 30, **sizes}
    return deepspeed.initialize(
        model=model,
        optimizer=torch.optim.AdamW(model.parameters(), 0.01),
        config={"train_micro_batch_size_per_gpu": 6, "zero_optimization": zero, **precision},
    )[0]


def state_of(engine):
    """The low-precision weights, and the float32 ones with their optimizer state."""
    tensors = {}
    for name, p in engine.module.named_parameters():
        with deepspeed.zero.GatheredParameters(p):
            tensors[name] = p.detach().clone()
        tensors[f"{name}.master"] = deepspeed.utils.safe_get_full_fp32_param(p)
        for key in ("exp_avg", "exp_avg_sq"):
            tensors[f"{name}.{key}"] = deepspeed.utils.safe_get_full_optimizer_state(p, key)
    return tensors


def checkpointed_steps(engine):
    """The loop of a script that keeps DeepSpeed's own calls."""
    engine.load_checkpoint("checkpoints")
    with Path(f"started-{RANK}").open("a") as file:
        print(engine.global_steps, file=file)
    for step in range(engine.global_steps, STEPS):
        yield step
        if step + 1 == SAVE_AT:
            engine.save_checkpoint("checkpoints")


def train(case):
    torch.manual_seed(0)
    torch.cuda.manual_seed(RANK)
    stage, precision = CASES[case.removesuffix("_skipping")]
    if WITH_FTRAIN and case == "engine":
        ftrain.deepspeed.use()
    engine, session = engine_of(stage, precision), None
    if not WITH_FTRAIN:
        steps = plain_steps(
            case, torch.no_grad()(lambda step: engine(batch_of(step, 6, 8).bfloat16()))
        )
    elif case == "engine":
        steps = checkpointed_steps(engine)
    else:
        session = ftrain.Session(model=engine, optimizer=engine.optimizer, total_steps=STEPS)
        steps = (step for step, _ in session.steps())
    probe = Probe(case)
    for step in steps:
        if case == "engine":  # DeepSpeed's checkpoints have no RNG state
            torch.cuda.manual_seed(2 * step + RANK)
        x = batch_of(step, 6, 8)
        output = engine(x.half() if precision is FP16 else x.bfloat16())
        loss = F.mse_loss(output.float(), x.roll(1, 1))
        engine.backward(loss * (1e30 if precision is FP16 and step in OVERFLOWS else 1))
        probe.in_step(step)
        engine.step()
        if session is not None:
            session.log(loss=loss)
    scale = float(engine.optimizer.loss_scale)
    probe.report(state_of(engine), skipped=engine.skipped_steps, scale=scale)


torch.cuda.set_device(GPU)
with ON_OWN_GPU:
    deepspeed.init_distributed("nccl")
for name in OPTIONS["cases"]:
    train(name)
torch.distributed.destroy_process_group()
