"""A hand-written ``while`` loop on the step API, under ``ftrain launch``, with real kills."""

import random
import re
import signal
import subprocess
import sys

import pytest
from launching import launched, wait_for

PATIENT = "fleet.silence_s=30"  # a group that gets no core for a moment is not lost
PHASES = ("begun", "backward", "optimizer", "stepped", "ended")
SCRIPT = """
import hashlib, os, sys, time
import torch, torch.distributed as dist
from torch.distributed.fsdp import fully_shard
import ftrain

dist.init_process_group("gloo")
who, step = dist.get_rank(), 0
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Dropout(0.1), torch.nn.Linear(16, 8))
if LAYOUT == "ddp":
    model = torch.nn.parallel.DistributedDataParallel(model)
elif LAYOUT == "fsdp2":
    fully_shard(model)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
torch.manual_seed(who)
data = list(torch.randn(7, 4, 8))

def say(*words):
    os.write(1, (" ".join(map(str, words)) + "\\n").encode())

def at(phase):
    if (step, who, phase) in KILLS and not os.path.exists(f"killed{step}"):
        open(f"killed{step}", "w").close()
        os.kill(os.getpid(), 9)

def train(batch):
    at("begun")
    out = model(batch)
    out.register_hook(lambda _: at("backward"))
    (out - batch).square().mean().backward()
    optimizer.step()
    at("stepped")
    scheduler.step()
    optimizer.zero_grad()

if sys.argv[1:] == ["plain"]:
    KILLS = ()
    for step in range(STEPS):
        train(data[step % 7])
else:
    with ftrain.Session(model=model, optimizer=optimizer, scheduler=scheduler, data=data,
                        total_steps=STEPS, replicas="sync") as session:
        who += session.replica_group
        optimizer.register_step_pre_hook(lambda *_: at("optimizer"))
        session.on_membership_change(lambda: say("MEMBERS", who, sorted(session.replica_groups)))
        while session.begin_step():
            step = session.step
            if step == 5:
                say("TRAINING")
            train(session.batch)
            alone = LAYOUT == "groups" and len(session.replica_groups) == 1
            time.sleep(0.1 * step if alone else 0.01)
            session.end_step()
            at("ended")
    if session.stopped:
        say("STOPPED", session.step)
        sys.exit(session.exit_code)
whole = [p.full_tensor() if LAYOUT == "fsdp2" else p for p in model.parameters()]
say("WEIGHTS", hashlib.sha256(repr([p.tolist() for p in whole]).encode()).hexdigest())
dist.barrier()
dist.destroy_process_group()
"""


def script(layout, steps, kills=()):
    return f"LAYOUT, STEPS, KILLS = {layout!r}, {steps}, {kills!r}\n{SCRIPT}"


def kills_in_every_phase(seed, apart, victims):
    draw = random.Random(seed)
    return [
        (apart * number + draw.randrange(2, 6), draw.choice(victims), phase)
        for number, phase in enumerate(draw.sample(PHASES, len(PHASES)))
    ]


def said(word, shown):
    return re.findall(rf"{word} (.*)", shown)


@pytest.mark.parametrize("layout", [pytest.param("ddp", marks=pytest.mark.soak), "fsdp2"])
@pytest.mark.end_to_end
def test_kills_in_every_phase_end_with_the_weights_of_torchrun(tmp_path, layout):
    source = script(layout, 40, kills_in_every_phase(layout, 8, (0, 1)))
    with launched(tmp_path, source, "--nproc-per-node=2", "launch.threads_per_rank=1") as launch:
        assert launch.wait(100) == 0
        assert launch.shown.count("Restarted from memory") == len(PHASES)
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    command = [*torchrun, "--local-addr=127.0.0.1", "train.py", "plain"]
    plain = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert said("WEIGHTS", launch.shown) == said("WEIGHTS", plain.stdout) != [], plain.stderr


@pytest.mark.end_to_end
def test_replica_groups_end_equal_and_hear_of_membership_changes(tmp_path):
    source = script("groups", 30, [(3, 1, "backward")])
    with launched(tmp_path, source, "--replica-groups=2", PATIENT) as launch:
        assert launch.wait(100) == 0
        first, second = said("WEIGHTS", launch.shown)
        assert first == second
        assert said("MEMBERS 0", launch.shown)[:2] == ["[0]", "[0, 1]"]


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    ("layout", "option"), [("ddp", "--nproc-per-node=2"), ("groups", "--replica-groups=2")]
)
def test_a_stop_returns_to_the_script(tmp_path, layout, option):
    with launched(tmp_path, script(layout, 10**6), option, PATIENT) as launch:
        wait_for(lambda: launch.shown.count("TRAINING") == 2, 60)
        launch.popen.send_signal(signal.SIGTERM)
        assert launch.wait() == 75
        steps = said("STOPPED", launch.shown)
        assert len(steps) == 2
        assert all(list(launch.run_dir.rglob(f"{step}.json")) for step in steps)
