"""``--nnodes MIN:MAX``: real launches that lose and gain nodes."""

import os
import re
import signal

import pytest
from elastic_job import SOURCE, records, require_exact, sizes, steps_at
from launching import INTERVAL, launched, wait_for
from test_same_command import free_endpoint, host  # noqa: F401

from ftrain.comms.errors import ConfigError, UsageError
from ftrain.configs.parser.resolve import resolve
from ftrain.launch.reporting.status import read_status
from ftrain.launch.supervisor.options import parse_launch
from ftrain.recovery.injection.coordinator_hold import hold_node, let_go

# Parity is at most one snapshot interval behind, also on a busy machine.
OPTIONS = (
    "snapshot.parity_lag_max=1",
    "snapshot.parity_wait_share_max=1",
    "launch.stop_grace_s=120",
)


def kill(node, step):
    return f"{{kind:node,node:{node},at_step:{step},down_s:600}}"


def node_down(node, step):
    return f"faults.schedule=[{kill(node, step)}]"


@pytest.fixture(autouse=True)
def small_job(tmp_path, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.setenv("LAYOUT", "ddp")
    (tmp_path / "slow").touch()


@pytest.mark.soak
@pytest.mark.parametrize(("layout", "lost"), [("fsdp", 1), ("ddp", 0)])
def test_four_nodes_then_three_then_four(tmp_path, monkeypatch, layout, lost):
    monkeypatch.setenv("LAYOUT", layout)
    options = ("--local-nodes=3:4", "launch.last_call_s=2", "--max-restarts=1", *OPTIONS)
    with launched(tmp_path, SOURCE, *options, node_down(lost, 5)) as launch:
        wait_for(lambda: steps_at(tmp_path, 3, start=1) >= 2, 150)
        let_go(launch.run_dir, lost)
        wait_for(lambda: steps_at(tmp_path, 4, start=2), 150)
        (tmp_path / "slow").unlink()
        assert launch.wait() == 0
        assert sizes(tmp_path) == [(0, 4), (4, 3), (3, 4)]
        assert read_status(launch.run_dir).world_size == 4
        assert "can't be redistributed" not in launch.shown
        assert "resized from 4 to 3 nodes: the world size is 3 instead of 4" in launch.shown
        shrunk, grown = launch.events("incident")
        assert shrunk["steps_recomputed"] <= INTERVAL
        assert (grown["cause"], grown["steps_recomputed"]) == (f"node {lost} joined the job", 0)
        assert [row["world"] for row in records(tmp_path, "restored")] == [3] * 3 + [4] * 4
        assert ("rebuilt from parity" in str(launch.events("phase"))) == (layout == "fsdp")
        require_exact(tmp_path)


@pytest.mark.end_to_end
@pytest.mark.waits
def test_hosts_with_one_command_start_small_grow_are_drained_and_lost(host, tmp_path):  # noqa: F811
    (tmp_path / "train.py").write_text(SOURCE)
    line = [f"--rdzv-endpoint={free_endpoint()}", "--rdzv-conf=last_call_timeout=1"]
    line += ["launch.drain=true", "--max-restarts=1", *OPTIONS, "detection.node_lease_s=4"]
    pod = {"PET_NNODES": "1:3", "LAYOUT": "fsdp"}
    first = host(*line, **pod)
    wait_for(lambda: steps_at(tmp_path, 1), 150)
    drained, lost = host(*line, **pod), host(*line, **pod)
    wait_for(lambda: steps_at(tmp_path, 3), 150)
    drained.popen.terminate()
    assert drained.wait() == 75
    wait_for(lambda: sizes(tmp_path)[-1] == (3, 2))
    start = len(sizes(tmp_path)) - 1
    # The bound on parity's lag begins only once a generation's first snapshot is committed.
    wait_for(lambda: steps_at(tmp_path, 2, start) > 2 * INTERVAL, 150)
    lost.popen.kill()
    (tmp_path / "slow").unlink()
    assert first.wait() == 0, first.shown
    assert (sizes(tmp_path)[0], sizes(tmp_path)[-2:]) == ((0, 1), [(3, 2), (2, 1)])
    *grown, _, shrunk = first.events("incident")
    assert {("joined the job" in one["cause"], one["steps_recomputed"]) for one in grown} == {
        (True, 0)
    }
    assert shrunk["steps_recomputed"] <= INTERVAL
    require_exact(tmp_path)


@pytest.mark.end_to_end
@pytest.mark.waits
def test_below_the_minimum_the_job_saves_and_ends_and_a_later_one_resumes(tmp_path, monkeypatch):
    monkeypatch.setenv("LAYOUT", "fsdp")
    faults = f"faults.schedule=[{kill(0, 5)},{{kind:coordinator,at_step:8}},{kill(1, 11)}]"
    options = ("--local-nodes=2:3", "launch.last_call_s=2", "launch.join_timeout_s=6", *OPTIONS)
    with launched(
        tmp_path, SOURCE, *options, "detection.node_lease_s=6", faults, lapses=("final",)
    ) as launch:
        assert launch.wait(170) == 75
        assert sizes(tmp_path) == [(0, 3), (3, 2)]
        assert re.search(r"the job needs 2 nodes.*step 9 is saved", launch.shown)
        assert "resized from 3 to 2 nodes: the world size is 2 instead of 3" in launch.shown
        assert "can't be redistributed" not in launch.shown
        assert "rebuilt from parity" in str(launch.events("phase"))
        restored = records(tmp_path, "restored")
        assert [(row["world"], row["step"]) for row in restored] == [(2, 3)] * 2
    assert read_status(tmp_path / "run").world_size == 2
    (tmp_path / "slow").unlink()
    for path in tmp_path.glob("records-*"):  # the next launch counts its starts from 0 again
        path.write_text(path.read_text().replace('"start": 0', '"start": -2'))
        path.write_text(path.read_text().replace('"start": 1', '"start": -1'))
    with launched(tmp_path, SOURCE) as launch:
        assert launch.wait() == 0
    require_exact(tmp_path)


@pytest.mark.end_to_end
@pytest.mark.waits
def test_a_state_that_cannot_be_resharded_waits_for_its_size(tmp_path, monkeypatch):
    monkeypatch.setenv("LAYOUT", "apart")  # no DDP: each rank trains a model of its own
    options = ("--local-nodes=1:2", "launch.last_call_s=2", *OPTIONS, node_down(1, 5))
    with launched(tmp_path, SOURCE, *options) as launch:
        wait_for(lambda: "the job stays at 2 nodes" in launch.shown, 150)
        assert "is each rank's own in the saved run" in launch.shown
        at_start = launch.shown.partition("resized from")[0]
        assert at_start.count("can't be redistributed to another number of ranks: model/") == 1
        (tmp_path / "slow").unlink()
        let_go(launch.run_dir, 1)
        assert launch.wait() == 0
    restored = records(tmp_path, "restored")
    assert [(row["world"], row["step"]) for row in restored] == [(2, 3)] * 2
    before = {(r["rank"], r["step"], r["digest"]) for r in records(tmp_path, "step")}
    assert {(row["rank"], row["step"], row["digest"]) for row in restored} <= before


PLAIN = """
import os, signal, sys, time

def save(*_):
    time.sleep(2)
    print("saved in a world of", os.environ["WORLD_SIZE"], flush=True)
    sys.exit(143)

signal.signal(signal.SIGTERM, save)
print("world", os.environ["WORLD_SIZE"], "rank", os.environ["RANK"], flush=True)
while os.path.exists("slow"):
    time.sleep(0.02)
"""


@pytest.mark.end_to_end
def test_a_script_without_a_session_is_restarted_at_each_size(tmp_path):
    options = ("--local-nodes=1:2", "launch.last_call_s=0.5", *OPTIONS)
    with launched(tmp_path, PLAIN, *options) as launch:
        wait_for(lambda: "world 2 rank 1" in launch.shown, 150)
        hold_node(launch.run_dir, 1, 600)
        os.kill(read_status(launch.run_dir).nodes[1].agent_pid, signal.SIGKILL)
        wait_for(lambda: sizes(tmp_path)[-1] == (2, 1))
        starts = launch.shown.count("world 2 rank 1")
        wait_for(lambda: "world 1 rank 0" in launch.shown.rpartition("world 2 rank 1")[2], 150)
        let_go(launch.run_dir, 1)
        wait_for(lambda: launch.shown.count("world 2 rank 1") > starts, 150)
        assert "saved in a world of 1" in launch.shown
        (tmp_path / "slow").unlink()
        assert launch.wait() == 0
    assert sizes(tmp_path)[-2:] == [(2, 1), (1, 2)]


@pytest.mark.end_to_end
@pytest.mark.waits
def test_without_snapshots_growth_still_recomputes_nothing(tmp_path):
    options = ("--local-nodes=1:2", "launch.last_call_s=1", "snapshot=off", *OPTIONS)
    options += ("checkpoint.every_steps=3", node_down(1, 5))
    with launched(tmp_path, SOURCE, *options) as launch:
        wait_for(lambda: steps_at(tmp_path, 1, start=1) >= 2, 150)
        let_go(launch.run_dir, 1)
        wait_for(lambda: steps_at(tmp_path, 2, start=2), 150)
        (tmp_path / "slow").unlink()
        assert launch.wait() == 0
        assert launch.events("incident")[-1]["steps_recomputed"] == 0
        require_exact(tmp_path)


@pytest.mark.parametrize(
    ("tokens", "said"),
    [
        ("--nnodes 2:4 checkpoint=off", "checkpoints are off"),
        ("--local-nodes 2:4 --replica-groups 2", "replica groups all have the same size"),
        ("--nnodes 3:4 recovery=checkfree", "CheckFree needs the same pipeline stages"),
        ("--nnodes 2 launch.min_nodes=3", "more than the job's 2 nodes"),
        ("--nnodes 0:2", "--nnodes must be a whole number of at least 1"),
        ("--local-nodes 1:2:3", "--local-nodes must be a whole number"),
    ],
)
def test_what_cannot_be_resized_is_refused_at_launch(tokens, said):
    with pytest.raises((ConfigError, UsageError), match=said):
        resolve(parse_launch([*tokens.split(), "train.py"]).overrides)


def test_torchruns_range_and_last_call_become_settings(monkeypatch):
    monkeypatch.setenv("PET_NNODES", "2:8")
    request = parse_launch(["--rdzv-conf=last_call_timeout=30", "train.py"])
    settings = resolve(request.overrides).launch
    assert (settings.min_nodes, settings.nnodes, settings.last_call_s) == (2, 8, 30)
