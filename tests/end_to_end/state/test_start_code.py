"""Start code that writes to the weights has its effect once, however the state is restored."""

import subprocess
import sys

import pytest
from launching import launched

SHARDED = """
import copy, time, torch, ftrain
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

def build():
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 2))
    for layer in model:
        fully_shard(layer)
    return model, [torch.optim.Adam(layer.parameters(), 0.01) for layer in model]

def start(model, slow, fast):
    with torch.no_grad():
        for one in model.parameters():
            one.mul_(0.8)
    fast.state.clear()

def train(model, slow, fast, step):
    model(torch.full((2, 8), step + dist.get_rank() / 2).sin()).square().mean().backward()
    for optimizer in (fast, slow) if step % 7 == 6 else (fast,):
        optimizer.step()
        optimizer.zero_grad()

dist.init_process_group("gloo")
model, optimizers = build()
session = ftrain.Session(model=model, optimizer=optimizers, data=range(12))
for epoch in session.epochs(2):
    start(model, *optimizers)
    for step, _ in session.steps():
        train(model, *optimizers, step)
        time.sleep(0.1)  # for the parity of each snapshot
plain, optimizers = build()
for step in range(24):
    if step % 12 == 0:
        start(plain, *optimizers)
    train(plain, *optimizers, step)
pairs = zip(model.parameters(), plain.parameters())
print("equal:", all(torch.equal(a.to_local(), b.to_local()) for a, b in pairs))
"""
TRAINER = """
import os, pathlib, torch, transformers

class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}

class Shrink(transformers.TrainerCallback):
    def on_train_begin(self, args, state, control, model, **_):
        model.bias.data.add_(1)

    def on_epoch_begin(self, args, state, control, model, optimizer, **_):
        model.weight.data.mul_(0.8)
        optimizer.state.clear()

    def on_step_end(self, args, state, control, **_):
        if os.environ.get("FTRAIN_CONTEXT") and state.global_step in (3, 9):
            if not (marker := pathlib.Path(f"at{state.global_step}")).exists():
                marker.touch()
                os.kill(os.getpid(), 9)

torch.manual_seed(0)
model, data = Model(4, 2), [{"x": row} for row in torch.randn(12, 4)]
arguments = transformers.TrainingArguments(
    "out", per_device_train_batch_size=2, num_train_epochs=2, learning_rate=0.01, use_cpu=True,
    save_strategy="no", report_to=[], disable_tqdm=True,
)
transformers.Trainer(model, arguments, train_dataset=data, callbacks=[Shrink()]).train()
print("weights:", model.weight.tolist(), model.bias.tolist())
"""


@pytest.mark.end_to_end
def test_shards_and_their_pending_gradients_after_a_lost_node(tmp_path):
    loss = "faults=kill_node", "faults.node=1", "faults.at_step=17"
    options = "--local-nodes=2", "--nproc-per-node=1", "snapshot.every_steps=1", *loss
    with launched(tmp_path, SHARDED, *options) as launch:
        assert launch.wait(240) == 0
        (incident,) = launch.events("incident")
        assert incident["restore"]["rebuilds"]
        assert "equal: True" in launch.shown
        assert "equal: False" not in launch.shown


@pytest.mark.end_to_end
def test_the_hooks_of_a_trainer(tmp_path):
    with launched(tmp_path, TRAINER, "--attach", "launch.threads_per_rank=1") as launch:
        assert launch.wait(240) == 0
        assert len(launch.events("incident")) == 2
    plain = subprocess.run(
        [sys.executable, "train.py"], cwd=tmp_path, capture_output=True, text=True, check=True
    )
    assert plain.stdout.splitlines()[-1] in launch.shown
