"""Snapshots that do not fit in memory: the job goes on, and the ranks write the checkpoints."""

from __future__ import annotations

import re
import signal
from pathlib import Path

import pytest
import torch
from launching import launched, wait_for

from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.host.host_memory import available_memory_bytes
from ftrain.comms.monitoring.events import read_events

pytestmark = pytest.mark.end_to_end

WIDTH = 40_000
# Both ranks get the same batch, so the averaged gradient is exactly that of one process.
TRAIN = f"""
import glob, os, pathlib, signal, time, torch, ftrain
import torch.distributed as dist

def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition() and time.monotonic() < deadline:
        time.sleep(0.02)

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear({WIDTH}, 8))
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=20)
for step, _ in session.steps():
    optimizer.zero_grad()
    loss = model(torch.rand(1, {WIDTH})).square().mean()
    loss.backward()
    session.log(loss=loss)
    optimizer.step()
    if dist.get_rank() == 1 and os.path.exists(f"kill{{step}}"):
        os.unlink(f"kill{{step}}")
        log = pathlib.Path("run/events.jsonl")
        wait_until(lambda: f"/{{step // 5 * 5}}.json" in log.read_text())
        os.kill(os.getpid(), signal.SIGKILL)
    if os.path.exists("slow") and step > 4:
        time.sleep(0.01 * 2 ** (step - 4))
if dist.get_rank() == 0:
    torch.save(model.module.state_dict(), "weights.pt")
"""
TWO = ("--nproc-per-node", "2")
NONE_FIT = "snapshot.memory_share_max=0.000001"
EVERY_5 = ("checkpoint.every_steps=5", "checkpoint.keep_last=9")
WARNING = "snapshots do not fit in memory"


def assert_trained_exactly(folder: Path) -> None:
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = torch.nn.Linear(WIDTH, 8)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    for _ in range(20):
        optimizer.zero_grad()
        model(torch.rand(1, WIDTH)).square().mean().backward()
        optimizer.step()
    torch.set_num_threads(threads)
    weights = torch.load(folder / "weights.pt", weights_only=True)
    assert all(torch.equal(weights[name], value) for name, value in model.state_dict().items())


def published(folder: Path) -> list[int]:
    events = read_events(folder / "run/events.jsonl")
    return [event["version"]["step"] for event in events if event["kind"] == "published"]


def test_without_checkpoints_a_launch_whose_snapshots_do_not_fit_is_refused(tmp_path: Path) -> None:
    with launched(tmp_path, TRAIN, *TWO, NONE_FIT, "checkpoint=off") as launch:
        assert launch.wait() == 2, launch.shown
        assert launch.gone_after(0)
    said = launch.messages
    assert said.pop(0).startswith("ftrain: run directory ")
    assert len(said) == 1
    for word in ("MiB", "snapshot.slots", "snapshot.memory_share_max", "snapshot=off"):
        assert word in said[0]
    assert not re.search(r"\b0\.00", said[0])
    assert not (tmp_path / "weights.pt").exists()


def test_checkpoints_go_on_when_the_optimizer_state_does_not_fit(tmp_path: Path) -> None:
    """Two kills with one restart allowed: a checkpoint in between counts as progress."""
    # Room for three copies of the weights, but not for two with Adam's moments.
    share = 4.5 * WIDTH * 8 * 4 / available_memory_bytes()
    options = (*TWO, *EVERY_5, f"snapshot.memory_share_max={share:.9f}", "--max-restarts=1")
    for step in (7, 17):
        (tmp_path / f"kill{step}").touch()
    with launched(tmp_path, TRAIN, *options, "launch.threads_per_rank=1") as launch:
        assert launch.wait() == 0, launch.shown
    assert launch.shown.count(WARNING) == 1
    assert "snapshot.memory_share_max" in launch.shown
    assert "Traceback" not in launch.shown
    assert published(tmp_path) == [5, 10, 15, 20]
    assert_trained_exactly(tmp_path)


def test_two_nodes_without_any_snapshot_stop_and_resume(tmp_path: Path) -> None:
    options = ("--local-nodes=2", *EVERY_5, NONE_FIT, "launch.threads_per_rank=1")
    store = DurableStore(tmp_path / "run/checkpoints")
    (tmp_path / "slow").touch()
    with launched(tmp_path, TRAIN, *options) as launch:
        wait_for(lambda: list(store.directory.glob("*/5.json")), 120)
        launch.popen.send_signal(signal.SIGTERM)
        assert launch.wait() == 75, launch.shown
    assert WARNING in launch.shown
    assert f"with step {store.find().step} saved" in launch.shown
    (tmp_path / "slow").unlink()
    with launched(tmp_path, TRAIN, *options) as launch:
        assert launch.wait() == 0, launch.shown
    assert store.find().step == 20
    assert_trained_exactly(tmp_path)
