"""Runs each given case under FSDP version 1 on CPUs, and writes what rank 0 of each run found."""

import gc
import json
import os
import socket
import sys
from dataclasses import replace
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist
import torch.multiprocessing as mp
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel as FSDP
from torch.distributed.fsdp.wrap import ModuleWrapPolicy

import ftrain
import ftrain.configs.parser.session_config  # once, instead of in each rank
import ftrain.runtime.session
from ftrain.comms.environment import RankEnvironment, rank_environment


class Model(nn.Sequential):
    """Its ``state_dict`` passes through FSDP's inner unit, whose hooks gather."""

    calls = 0

    def forward(self, batch):
        self.calls += self.training
        return super().forward(batch) * (1 + self.calls)

    def state_dict(self, *arguments, **named):
        return super().state_dict(*arguments, **named) | {"calls": self.calls}

    def load_state_dict(self, state, strict=True):
        self.calls = state.pop("calls")
        return super().load_state_dict(state, strict)


def model_of(case):
    torch.manual_seed(0)
    inner = Model(nn.Linear(5, 7), nn.Sequential(nn.Linear(7, 5)))
    model = FSDP(
        inner.bfloat16() if case == "upcast" else inner,
        device_id=torch.device("cpu"),
        auto_wrap_policy=ModuleWrapPolicy([nn.Sequential]),
        use_orig_params=case != "flat",
    )
    if case == "upcast":  # as Accelerate does under mixed precision
        for unit in FSDP.fsdp_modules(model):
            unit._flat_param.data = unit._flat_param.data.float()
    else:
        with torch.no_grad():  # the root keeps these weights gathered
            model.eval()(torch.ones(5))
    return model.train()


def train(case, steps, with_ftrain, replicas=None):
    model = model_of(case)
    optimizer = torch.optim.AdamW(model.parameters(), 0.1)
    loop = enumerate(range(steps))
    if with_ftrain:
        config = [f"checkpoint.dir={case}"]
        loop = ftrain.Session(
            model=model, optimizer=optimizer, total_steps=steps, replicas=replicas, config=config
        ).steps()
    trained = []
    for step, _ in loop:
        model(torch.arange(5.0) + step + dist.get_rank()).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        trained.append(step)
    with FSDP.summon_full_params(model):
        return {"steps": trained, "weights": [p.tolist() for p in model.parameters()]}


def rank_main(rank, ranks, name, *arguments):
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(ranks))
    os.environ["LOCAL_WORLD_SIZE"] = str(ranks)
    store = dist.FileStore(f"{name}.store", ranks)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=ranks)
    try:
        result = train(*arguments)
    except (ftrain.SessionError, ftrain.StateError) as error:
        result = str(error)
    if rank == 0:
        Path(f"{name}.json").write_text(json.dumps(result))


def run(name, ranks, *arguments):
    mp.start_processes(rank_main, (ranks, name, *arguments), nprocs=ranks, start_method="fork")


torch.optim.AdamW([torch.zeros(1)])  # it imports much, which the ranks then share
gc.freeze()  # else a rank's first collection copies all of that
for case in sys.argv[1:]:
    run(f"{case}-plain", 2, case, 4, False)
    run(f"{case}-first", 2, case, 2, True)
    run(f"{case}-resumed", 2, case, 4, True)
run("resized", 3, case, 6, True)

config = rank_environment().config
with socket.create_server(("127.0.0.1", 0)) as coordinator:
    host, port = coordinator.getsockname()
    config = replace(config, fleet=replace(config.fleet, coordinator=f"{host}:{port}"))
    with mock.patch.object(RankEnvironment, "config", config):
        run("in-a-fleet", 1, "evaluated", 1, True, "sync")
