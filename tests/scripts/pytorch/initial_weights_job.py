"""Builds models that are large enough for a restart to skip their initialization.

Usage: CASE DEVICE.  Each attempt prints the sizes of the large fills that torch has run before the
first step.  At the end it repeats the set-up and the training without ftrain, and compares.
"""

import copy
import json
import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel

import ftrain

CASE, RANK, STEPS = sys.argv[1], int(os.environ["RANK"]), 7
DEVICE = (
    torch.device("cuda", RANK % torch.cuda.device_count())
    if sys.argv[2] == "cuda"
    else torch.device("cpu")
)
FILLS, KERNELS = [], torch.library.Library("aten", "IMPL")


def count(operator):
    def kernel(keys, tensor, *args, **kwargs):
        if tensor.numel() >= 2**15:
            FILLS.append(tensor.shape)
        keys = keys.remove(torch.DispatchKey.BackendSelect)
        return operator.redispatch(keys, tensor, *args, **kwargs)

    KERNELS.impl(operator, kernel, "BackendSelect", with_keyset=True)


def report():
    print("fills", json.dumps(FILLS), flush=True)


def assert_same(found, expected):
    def local(values):
        return [one.to_local() if isinstance(one, DTensor) else one for one in values]

    assert all(torch.equal(*pair) for pair in zip(local(found), local(expected), strict=True))


def set_up():
    torch.manual_seed(RANK)  # so only DDP's broadcast makes the replicas equal
    replicated = nn.Sequential(nn.Embedding(2**15, 64), nn.Linear(64, 512)).to(DEVICE)
    replicated = DistributedDataParallel(replicated)
    sharded = nn.Linear(512, 65).to(DEVICE)  # one of its shards is padded
    fully_shard(sharded, mesh=init_device_mesh(DEVICE.type, (2,)))
    teacher = nn.Linear(65, 520).to(DEVICE).requires_grad_(False)  # which no restore overwrites
    summed = nn.Linear(256, 130).to(DEVICE)
    dist.all_reduce(summed.weight.detach())
    read = [summed.weight.detach().clone(), torch.rand(3)]
    if CASE == "copied" or int(os.environ["TORCHELASTIC_RESTART_COUNT"]) >= 2:
        read.append(copy.deepcopy(replicated.module[1]).weight)
    models = nn.ModuleList([replicated, sharded, summed])
    compiled = torch.compile(teacher, backend="eager") if (CASE, RANK) == ("copied", 0) else teacher
    optimizer = torch.optim.SGD(models.parameters(), lr=0.1, foreach=False)

    def train(step):
        compiled(sharded(replicated(torch.tensor([step, RANK], device=DEVICE)))).mean().backward()
        optimizer.step()
        optimizer.zero_grad()

    return models, optimizer, train, read


def with_session():
    if DEVICE.type == "cuda":
        torch.cuda.set_device(DEVICE)
    dist.init_process_group("nccl" if DEVICE.type == "cuda" else "gloo")
    models, optimizer, train, read = set_up()
    session = ftrain.Session(model=models, optimizer=optimizer, total_steps=STEPS)
    report()
    for step, _ in session.steps():
        train(step)
    plain, _, train, expected = set_up()
    for step in range(STEPS):
        train(step)
    assert_same([*models.parameters(), *read], [*plain.parameters(), *expected])


def with_trainer():
    import transformers

    class Report(transformers.TrainerCallback):
        def on_step_begin(self, *_, **__):
            report()

    def trainer(*callbacks):
        transformers.set_seed(0)
        size = {"n_layer": 1, "n_embd": 128, "n_head": 2, "n_positions": 4, "vocab_size": 2**14}
        config = transformers.GPT2Config(bos_token_id=0, eos_token_id=0, **size)
        model = transformers.AutoModelForCausalLM.from_config(config)
        rows = [{"input_ids": row, "labels": row} for row in torch.randint(99, (16, 4))]
        settings = {"max_steps": STEPS, "per_device_train_batch_size": 1, "optim": "sgd"}
        arguments = transformers.TrainingArguments(
            "output", use_cpu=True, save_strategy="no", report_to=[], **settings
        )
        return transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[*callbacks])

    ftrain.attach(protected := trainer(Report()))
    protected.train()
    (plain := trainer()).train()
    assert_same(protected.model.parameters(), plain.model.parameters())


count(torch.ops.aten.normal_.default)
count(torch.ops.aten.uniform_.default)
with_trainer() if CASE == "trainer" else with_session()
