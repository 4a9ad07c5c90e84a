"""A DeepSpeed script that trains one engine for each variant, with a Session or without ftrain.

A variant is STAGE-PRECISION with options, such as 2-bf16-offload.  Each rank writes what it ends
with to OUT.RANK.json.
"""

import argparse
import gc
import hashlib
import json
import os
import signal
import time
from pathlib import Path
from unittest import mock

import deepspeed
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

EPOCHS, BATCHES = 3, 7  # with two micro-batches a step, an accumulation spans the first epoch's end


class Model(torch.nn.Module):
    """Odd sizes, tied and frozen weights, dropout, a buffer, and fewer elements than ranks."""

    def __init__(self):
        super().__init__()
        self.embed = torch.nn.Embedding(11, 7)
        self.hidden = torch.nn.Linear(7, 33)
        self.frozen = torch.nn.Linear(33, 7).requires_grad_(False)
        self.head = torch.nn.Linear(7, 11, bias=False)
        self.head.weight = self.embed.weight
        self.gain = torch.nn.Parameter(torch.ones(1))
        self.register_buffer("forwards", torch.zeros(()))

    def forward(self, tokens):
        self.forwards += 1
        hidden = torch.nn.functional.dropout(self.hidden(self.embed(tokens)).tanh(), 0.1)
        logits = self.head(self.frozen(hidden)).float() * self.gain * (1 + self.forwards / 64)
        return torch.nn.functional.cross_entropy(logits, (tokens + 1) % 11)


def make_engine(variant, seed=0, **overrides):
    stage, precision, *options = variant.split("-")
    zero = {
        "stage": int(stage),
        "reduce_bucket_size": 1000,
        "allgather_bucket_size": 1000,
        "stage3_param_persistence_threshold": 50,
        "sub_group_size": 100,
        "round_robin_gradients": "robin" in options,
    }
    config = {
        "train_micro_batch_size_per_gpu": 4,
        "gradient_accumulation_steps": 2,
        "gradient_clipping": 1.0,
        "zero_optimization": zero,
        "zero_allow_untested_optimizer": True,
        "zero_force_ds_cpu_optimizer": False,
        "bf16": {"enabled": precision == "bf16"},
        # The scale overflows at first, and again whenever it has grown.
        "fp16": {
            "enabled": precision == "fp16",
            "initial_scale_power": 17,
            "loss_scale_window": 2,
        },
        "scheduler": {"type": "WarmupLR", "params": {"warmup_num_steps": 9, "warmup_max_lr": 0.02}},
        **overrides,
    }
    if "offload" in options:
        zero["offload_optimizer"] = {"device": "cpu", "pin_memory": False}
    if "accum32" in options:
        config["data_types"] = {"grad_accum_dtype": "fp32"}
    torch.manual_seed(seed)
    model = Model()
    trained = [p for p in model.parameters() if p.requires_grad]
    groups = [
        {"params": [p for p in trained if p.dim() > 1]},
        {"params": [p for p in trained if p.dim() == 1], "weight_decay": 0.0},
    ]
    adam = torch.optim.AdamW(groups, 0.01)
    # FusedAdam needs a GPU; without ZeRO, DeepSpeed gives it a wrapper of its own.
    fused = type(adam) if "fused" in options else deepspeed.ops.adam.FusedAdam
    with mock.patch("deepspeed.runtime.engine.FusedAdam", fused):
        return deepspeed.initialize(model=model, optimizer=adam, config=config)[0]


def make_loader():
    tokens = torch.arange(BATCHES * 4 * dist.get_world_size()) * 5 % 11
    return DataLoader(tokens, 4, sampler=DistributedSampler(tokens))


def micro_step(engine, batch):
    engine.backward(engine(batch))
    engine.step()


def weights(engine):
    """The model's state_dict, gathered."""
    if deepspeed.__version__.startswith("0.18"):  # it can't gather during an accumulation
        for parameter in engine.module.parameters():
            getattr(parameter, "ds_active_sub_modules", set()).clear()
    with deepspeed.zero.GatheredParameters(list(engine.module.parameters())):
        return {name: value.clone() for name, value in engine.module.state_dict().items()}


def loss_scale(engine):
    if hasattr(engine, "_get_optimizer_loss_scale"):
        return engine._get_optimizer_loss_scale()
    return getattr(engine.optimizer, "cur_scale", None)  # DeepSpeed 0.18


def outcome(engine):
    raw = b"".join(value.float().numpy().tobytes() for value in weights(engine).values())
    return {
        "weights": hashlib.sha256(raw).hexdigest(),
        "steps": [engine.global_steps, engine.micro_steps, engine.global_samples],
        "skipped": engine.skipped_steps,
        "loss_scale": loss_scale(engine),
        "lr": engine.get_lr(),
    }


def kill_once(place, arguments):
    """SIGKILL a rank the first time that it gets to one of the places in --kill."""
    if place in arguments.kill:
        marker = Path(f"{arguments.out}.killed-{place}")
        chosen = arguments.kill.index(place) % dist.get_world_size() == dist.get_rank()
        if chosen and not marker.exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)


def train_without_ftrain(engines):
    loader = make_loader()
    for epoch in range(EPOCHS):
        loader.sampler.set_epoch(epoch)
        for batch in loader:
            for engine in engines.values():
                micro_step(engine, batch)


def train_with_session(engines, arguments):
    import ftrain

    optimizers = {variant: engine.optimizer for variant, engine in engines.items()}
    session = ftrain.Session(model=engines, optimizer=optimizers, data=make_loader())
    for epoch in session.epochs(EPOCHS):
        for step, batch in session.steps():
            time.sleep(arguments.pause_s)
            for engine in engines.values():
                micro_step(engine, batch)
            kill_once(f"step{step}", arguments)
        kill_once(f"epoch{epoch}", arguments)


def waiting(gather):
    def call(*arguments, **options):
        if (handle := gather(*arguments, **options)) is not None:
            handle.wait()
        return handle

    return call


def connect():
    if deepspeed.__version__.startswith("0.18"):
        # It waits only for the last of its gathers, but gloo completes them in any order.
        for name in ("all_gather", "all_gather_into_tensor"):
            setattr(deepspeed.comm, name, waiting(getattr(deepspeed.comm, name)))
    gc.freeze()  # deepspeed.initialize collects garbage many times
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it compiles for minutes
    deepspeed.accelerator.get_accelerator().is_fp16_supported = lambda: True
    deepspeed.init_distributed("gloo", verbose=False)


def parse_arguments():
    parser = argparse.ArgumentParser()
    parser.add_argument("out")
    parser.add_argument("variants", nargs="+")
    parser.add_argument("--plain", action="store_true")
    parser.add_argument("--kill", nargs="*", default=[])
    parser.add_argument("--pause-s", type=float, default=0.0)
    return parser.parse_args()


def main():
    arguments = parse_arguments()
    connect()
    engines = {variant: make_engine(variant) for variant in arguments.variants}
    torch.manual_seed(dist.get_rank())
    if arguments.plain:
        train_without_ftrain(engines)
    else:
        train_with_session(engines, arguments)
    found = {variant: outcome(engine) for variant, engine in engines.items()}
    Path(f"{arguments.out}.{dist.get_rank()}.json").write_text(json.dumps(found))
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
