"""Scripts written for torchrun: without a Session loop, with uneven inputs, or as a sweep."""

import secrets
import subprocess
import sys

import pytest
import torch
from launching import launched, wait_for

TWO = ("--nproc-per-node", "2")
SETUP = """
import os, signal, sys, time, torch, ftrain, torch.distributed as dist
dist.init_process_group("gloo")
rank = dist.get_rank()
def build(kind=torch.optim.SGD):
    global model, optimizer
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
    optimizer = kind(model.parameters(), 0.01)
def train(x=torch.ones(4)):
    model(x).square().sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.01)
build()
"""


@pytest.mark.end_to_end
def test_a_script_that_resumes_by_itself_is_restarted_while_it_gets_further(tmp_path):
    body = """
print("attempt", rank, ftrain.attempt())
first = 0
if os.path.exists("own.pt"):
    first, weights = torch.load("own.pt")
    model.load_state_dict(weights)
for step in range(first, 50):
    if step == 45:
        sys.exit(9)
    train()
    if step % 10 == 0 and rank == 0:
        torch.save((step + 1, model.state_dict()), "own.pt")
"""
    faults = ",".join(f"{{kind:exit,rank:1,at_step:{step}}}" for step in (15, 25, 35))
    options = (*TWO, "--max-restarts", "1", f"faults.schedule=[{faults}]")
    with launched(tmp_path, SETUP + body, *options) as launch:
        assert launch.wait() == 1
        events = launch.events("incident")
        assert [event["step"] // 10 for event in events] == [1, 2, 3, 4]
        assert "2 failures in a row" in launch.shown
        assert not any(event["progress_known"] for event in events)
        for restarts, reason in enumerate(["", *(event["cause"] for event in events)]):
            for rank in range(2):
                said = f"attempt {rank} Attempt(number={restarts + 1}, {restarts=}, {reason=})"
                assert said in launch.shown
        for event, saved in zip(events, (11, 21, 31, 41), strict=True):
            assert f"resumed at step {saved}, {event['step'] - saved} steps lost" in launch.shown
        assert "goodput" in launch.events("summary")[-1]["data"]["rows"]
        for wrong in ("start failed", "0 steps recomputed", "0 samples lost"):
            assert wrong not in launch.shown


@pytest.mark.end_to_end
def test_long_setup_and_warm_up_steps_are_no_part_of_the_run(tmp_path):
    body = """
time.sleep(2)
for _ in range(30): train()
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=5)
time.sleep(2)
for _ in session.steps():
    train()
    hooks = sys.modules["torch.optim.optimizer"]._global_optimizer_pre_hooks
    assert "StepCounter" not in str(hooks)
"""
    with launched(
        tmp_path, SETUP + body, "--max-restarts", "0", "detection.user_stall_s=1.5"
    ) as launch:
        assert launch.wait() == 0
        assert "summary: 5 steps in " in launch.shown


@pytest.mark.end_to_end
@pytest.mark.parametrize("unused", ["", "s = ftrain.Session(model=model, optimizer=optimizer)"])
def test_a_stop_reaches_the_scripts_own_handler(tmp_path, unused):
    body = """
def save(*_):
    time.sleep(0.5)
    open("saved", "w").close()
    sys.exit(1)
if rank == 0:
    signal.signal(signal.SIGTERM, save)
while True: train()
"""
    with launched(tmp_path, SETUP + unused + body, *TWO, "checkpoint.every_steps=2") as launch:
        wait_for(lambda: launch.steps, 60)
        launch.popen.terminate()
        assert launch.wait(20) == 75
        assert (tmp_path / "saved").exists()
        assert "only the script's own saves are kept" in launch.shown


@pytest.mark.end_to_end
def test_a_hydra_sweep_is_refused_once(tmp_path):
    body = """
import hydra
sys.argv += ["-m", "+lr=1,2"]
@hydra.main()
def main(config):
    build()
    for _ in ftrain.Session(model=model, optimizer=optimizer, total_steps=3).steps(): train()
main()
"""
    with launched(tmp_path, SETUP + body, *TWO) as launch:
        assert launch.wait() == 2
        assert "each run of a sweep" in launch.shown
        assert "again" not in launch.shown
        assert len(list(launch.run_dir.glob("logs/*/attempt_*"))) == 1


def uneven(batches, epochs=0):
    """A script that trains without and with a Session, and fails if the weights differ."""
    loop = f"session.epochs({epochs})" if epochs else "[0]"
    return f"""{SETUP}
batches = list(torch.randn({batches}[rank], 4) + rank)
def fit(epochs, steps):
    for _ in epochs:
        with model.join():
            for _, x in steps(): train(x)
    return model.module.weight
build(torch.optim.Adam)
plain_model, plain_optimizer = model, optimizer
build(torch.optim.Adam)
session = ftrain.Session(model=model, optimizer=optimizer, data=batches)
ours = fit({loop}, session.steps)
model, optimizer = plain_model, plain_optimizer
assert torch.equal(ours, fit(range({epochs or 1}), lambda: enumerate(batches)))
dist.destroy_process_group()
"""


KILL = "faults.kind=exit faults.rank=1 faults.at_step=25"


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    ("batches", "epochs", "options"),
    [
        ((10, 30), 0, KILL),
        ((13, 10), 3, f"{KILL} checkpoint.every_steps=4"),
        ((10, 30), 2, f"{KILL} snapshot=off"),
        ((0, 5), 0, "--max-restarts 0"),
    ],
)
def test_uneven_inputs_train_as_without_a_session(tmp_path, batches, epochs, options):
    """Nothing is saved once a rank has joined. Without snapshots, only a logged loss is checked."""
    checks = "unchecked" if "snapshot=off" in options else "exact"
    with launched(
        tmp_path,
        uneven(batches, epochs),
        *TWO,
        *options.split(),
        checks=checks,
        lapses=("snapshot", "checkpoint", "final"),
    ) as launch:
        assert launch.wait() == 0
        assert "different numbers of steps under join()" in launch.shown
        assert len(list(launch.run_dir.glob("logs/*/attempt_*"))) == 1 + (KILL in options)


@pytest.mark.end_to_end
@pytest.mark.parametrize(("batches", "saved"), [((5, 20), []), ((5, 5), [5])])
def test_join_under_torchrun(tmp_path, batches, saved):
    (tmp_path / "train.py").write_text(uneven(batches))
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", *TWO, "train.py"]
    subprocess.run(command, cwd=tmp_path, check=True, timeout=120)
    manifests = tmp_path.glob("ftrain-runs/train/checkpoints/*/[0-9]*.json")
    assert [int(path.stem) for path in manifests] == saved


@pytest.mark.end_to_end
@pytest.mark.skipif(torch.__version__ < "2.16", reason="the TCPStore has no TLS")
def test_the_users_key_protects_the_store_of_each_generation(tmp_path):
    body = """
for step in range(10):
    train()
del os.environ["TORCH_TCPSTORE_TLS_PSK_FILE"]
try:
    dist.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
except dist.DistError as error:
    print(f"attempt {ftrain.attempt().number} without the key: {error}")
dist.barrier()
"""
    (key := tmp_path / "store.key").touch(0o600)
    key.write_text(f"{secrets.token_hex(32)}\n")
    options = (*TWO, "faults.schedule=[{kind:exit,rank:1,at_step:5}]")
    env = {"TORCH_TCPSTORE_TLS_PSK_FILE": str(key)}
    with launched(tmp_path, SETUP + body, *options, env=env) as launch:
        assert launch.wait() == 0
    assert launch.shown.count("attempt 2 without the key: Server requires TLS") == 2
