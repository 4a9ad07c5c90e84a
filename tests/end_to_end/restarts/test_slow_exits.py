"""Ranks that dump core or take long to exit, under ``ftrain launch``."""

import os
import shutil
import signal

import pytest
from launching import launched, wait_for
from slow_exits import CORE_PATTERN, SOURCE, core_segments, is_whole, needs_core_files, unreaped

from ftrain.launch.common.processes.exits import is_exiting

TRAINING = """
import atexit, pathlib, time, torch, ftrain
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

def wait_for(name):
    pathlib.Path(f"{name}-{rank}").write_text(str(os.getpid()))
    while not os.path.exists(f"go-{name}"):
        time.sleep(0.02)

dist.init_process_group("gloo")
rank, attempt = dist.get_rank(), int(os.environ["TORCHELASTIC_RESTART_COUNT"])
torch.manual_seed(0)
model = fully_shard(torch.nn.Linear(256, 256))
optimizer = torch.optim.AdamW(model.parameters())
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=TOTAL)
for step, _ in session.steps():
    model(torch.ones(4, 256)).sum().backward()
    if step == 8:
        AT_STEP_8
    optimizer.step()
    optimizer.zero_grad()
    if step == 10:
        pathlib.Path("trains").touch()
        atexit.register(wait_for, "exit")
"""
ABORTS = """
        if (rank, attempt) == (1, 0):
            pathlib.Path("maps").write_text(pathlib.Path("/proc/self/maps").read_text())
            share_the_cpu(12)
            abort_with_core()
"""
RELEASES = """
        if (rank, attempt) == (1, 0):
            hold_much_memory()
            share_the_cpu(16)
        if attempt == 0:
            wait_for("step")
"""
TWO_NODES = ("--local-nodes=2", "--nproc-per-node=1", "snapshot.finish_capture_s=10")
NO_DEADLINES = ("launch.stop_grace_s=2000", "detection.stop_timeout_s=600")


def source(at_step_8="pass", total=10**6):
    return SOURCE + TRAINING.replace("AT_STEP_8", at_step_8.strip()).replace("TOTAL", str(total))


def waiting(folder, name):
    """The pids of both ranks, once they wait there."""
    paths = [folder / f"{name}-{rank}" for rank in (0, 1)]
    wait_for(lambda: all(path.exists() and path.read_text() for path in paths), 120)
    return [int(path.read_text()) for path in paths]


def end_slowly(launch):
    """The save is complete during the exit handlers, and the job ends before the processes do."""
    pids = waiting(launch.folder, "exit")
    wait_for(lambda: launch.events("published"))
    assert not any(map(is_exiting, pids))
    assert launch.events("end") == []
    with unreaped(pids[1]):
        (launch.folder / "go-exit").touch()
        wait_for(lambda: launch.events("end"))


@pytest.mark.end_to_end
def test_a_slow_exit_costs_no_node_and_delays_no_save(tmp_path):
    options = (*TWO_NODES, "detection.stop_timeout_s=4", "launch.stop_grace_s=2000")
    with launched(tmp_path, source(RELEASES), *options, checks="exact") as launch:
        os.kill(waiting(tmp_path, "step")[0], signal.SIGKILL)
        wait_for((tmp_path / "trains").exists, 240)
        launch.popen.terminate()
        end_slowly(launch)
        assert launch.wait() == 75
    assert "stopped (SIGTERM) with step" in launch.shown
    assert "waiting for killed ranks to exit: rank 1" in launch.shown
    assert launch.events("quarantine") == []
    assert len(launch.events("published")) == 1


@pytest.mark.end_to_end
def test_the_end_of_the_run_is_saved_while_the_ranks_exit(tmp_path):
    with launched(tmp_path, source(total=11), *TWO_NODES, *NO_DEADLINES) as launch:
        end_slowly(launch)
        assert launch.wait() == 0
    assert len(launch.events("published")) == 1


@pytest.mark.end_to_end
def test_a_handover_does_not_wait_for_killed_ranks(tmp_path):
    options = (*TWO_NODES, *NO_DEADLINES, "--max-restarts=0")
    with launched(tmp_path, source('wait_for("step")'), *options) as launch:
        dies, survives = waiting(tmp_path, "step")
        with unreaped(dies), unreaped(survives):
            os.kill(dies, signal.SIGKILL)
            wait_for(lambda: "step 6 is saved" in launch.shown)
        assert launch.wait() == 1
    assert launch.events("quarantine") == []


@needs_core_files
@pytest.mark.end_to_end
@pytest.mark.parametrize("restarts", [0, 1])
def test_a_core_file_is_whole_and_has_no_snapshots(tmp_path, restarts):
    """The dump outlasts the timeout of a restart, or else the end of the job."""
    (tmp_path / "go-exit").touch()
    script = source(ABORTS, total=11)
    options = (*TWO_NODES, "detection.stop_timeout_s=4", f"--max-restarts={restarts}")
    with launched(tmp_path, script, *options) as launch:
        assert launch.wait(240) == 1 - restarts
        assert "rank 1 (node 1) died: SIGABRT" in launch.shown
        assert "has stalled, and is cut off" not in launch.shown
        sizes = {path.name: path.stat().st_size for path in tmp_path.iterdir()}
        # Even a dump that is cut off leaves a file. Without "maps", the abort was not the script's.
        assert "maps" in sizes, sizes
        cores = list(tmp_path.glob("core*"))
        assert len(cores) == 1, (sizes, CORE_PATTERN.read_text(), shutil.disk_usage(tmp_path))
        (core,) = cores
        assert sizes[core.name], sizes
        whole, segments = is_whole(core), core_segments(core)
        core.unlink()
        assert whole, sizes
        assert "rank 1 (it writes a core file)" in launch.shown
    lines = (tmp_path / "maps").read_text().splitlines()
    slots = {int(line.split("-")[0], 16) for line in lines if "memfd:ftrain-rank" in line}
    assert slots
    assert {nbytes for address, _, nbytes in segments if address in slots} == {0}
    assert launch.events("quarantine") == []
    assert ("step 6 is saved" in launch.shown) == (not restarts)
