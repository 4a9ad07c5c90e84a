"""With ``snapshot=off`` the ranks write the checkpoints, and ``checkpoint.*`` still applies."""

import re

import pytest
from launching import launched

from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.monitoring.events import read_events

SCRIPT = """
import glob, time, torch, ftrain
import torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(500, 500, bias=False))  # 1 MB
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=20)
for step, _ in session.steps():
    model(torch.ones(2, 500)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step == 0:
        session.save()
    if step == 15:
        deadline = time.monotonic() + 45
        while not glob.glob("remote/*/[0-9]*.json") and time.monotonic() < deadline:
            time.sleep(0.05)
        print("uploaded during training:", bool(glob.glob("remote/*/[0-9]*.json")))
    last_step_s = time.monotonic()
print("the last checkpoint took", time.monotonic() - last_step_s)
dist.destroy_process_group()
"""


@pytest.fixture(scope="module")
def launch(tmp_path_factory):
    folder = tmp_path_factory.mktemp("snapshot_off")
    options = (
        "--nproc-per-node=2",
        "snapshot=off",
        "checkpoint.every_steps=13",
        "checkpoint.keep_last=1",
        "checkpoint.bytes_per_s_max=1e6",
        f"checkpoint.remote={(folder / 'remote').as_uri()}",
        "checkpoint.remote_every_steps=1",
    )
    with launched(folder, SCRIPT, *options) as launch:
        assert launch.wait(110) == 0, launch.shown
    return launch


@pytest.mark.end_to_end
def test_the_ranks_of_a_node_share_the_write_limit(launch):
    """1 MB at 1 MB/s, less a burst of 0.25 s. A slower machine only takes longer."""
    assert max(map(float, re.findall(r"checkpoint took (\S+)", launch.shown))) > 0.7


@pytest.mark.end_to_end
def test_the_pauses_for_checkpoints_are_time_lost_to_protection(launch):
    lost = launch.events("summary")[-1]["data"]["rows"]["time lost"]
    assert float(re.search(r", protection (\S+)", lost)[1]) > 0.7
    assert launch.shown.count("snapshots are off, so any failure goes back to the newest") == 1


@pytest.mark.end_to_end
def test_checkpoints_are_uploaded_during_training(launch):
    assert "uploaded during training: True" in launch.shown


@pytest.mark.end_to_end
def test_checkpoints_follow_the_step_interval_and_are_logged_and_swept(launch):
    events = read_events(launch.run_dir / "events.jsonl")
    _requested, *steps = (e["version"]["step"] for e in events if e["kind"] == "published")
    assert steps == [13, 20]
    assert [v.step for v in DurableStore(launch.run_dir / "checkpoints").versions()] == [20]


SLOW_WRITES = """
import os, signal, time, types, torch, ftrain
from pathlib import Path
from ftrain.runtime.step.backends import standalone

# On the backend's clock, a step takes 100 s and a write 60 s.
_clock, write = [0.0], standalone.StandaloneBackend._write_file
standalone.time = types.SimpleNamespace(monotonic=lambda: _clock[0])

def slow_write(*arguments):
    _clock[0] += 60
    return write(*arguments)

standalone.StandaloneBackend._write_file = slow_write
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=20)
for step, _ in session.steps():
    (loss := model(torch.ones(2)).sum()).backward()
    session.log(loss=loss)
    optimizer.step()
    optimizer.zero_grad()
    _clock[0] += 100
    if step == 6 and os.path.exists("kill"):
        os.unlink("kill")
        while "checkpoint_interval" not in Path("run/events.jsonl").read_text():
            time.sleep(0.02)
        os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.end_to_end
def test_slow_writes_stretch_the_default_interval_which_outlasts_a_restart(tmp_path):
    (tmp_path / "kill").touch()
    options = ("snapshot=off", "checkpoint.keep_last=9")
    with launched(tmp_path, SLOW_WRITES, *options, settings=()) as launch:
        assert launch.wait() == 0, launch.shown
    assert launch.shown.count("now written every 600 s (the last one took 60 s)") == 1
    steps = [version.step for version in DurableStore(launch.run_dir / "checkpoints").versions()]
    assert sorted(steps) == [4, 11, 18, 20]


@pytest.mark.end_to_end
def test_rare_failures_lengthen_the_interval_of_ranks_that_write_their_checkpoints(tmp_path):
    waits = "while step == 5 and session._lifecycle.generation.backend.allowed_every_s < 1800:"
    script = SLOW_WRITES.replace("total_steps=20", "total_steps=30")
    script += f"    {waits}\n        time.sleep(0.02)\n"
    options = ("snapshot=off", "checkpoint.keep_last=9", "checkpoint.mtbf_s=7d")
    with launched(tmp_path, script, *options, settings=()) as launch:
        assert launch.wait() == 0, launch.shown
    steps = [version.step for version in DurableStore(launch.run_dir / "checkpoints").versions()]
    assert sorted(steps) == [4, 23, 30]
