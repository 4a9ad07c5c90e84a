"""Stops, drains and resizes of a job that has been healthy for long, so that snapshots are rare."""

import json
import os
import re
import signal

import pytest
from in_place_runs import plain_pytorch, results
from launching import PATIENT, launched, wait_for
from locations import SCRIPTS

from ftrain.recovery.node_file import node_file_path, read_node_file

pytestmark = pytest.mark.end_to_end

SOURCE = (SCRIPTS / "pytorch/planned_job.py").read_text()
AT, TOTAL = 201, 330
DRAIN = "launch.drain=true", "launch.stop_grace_s=300"
SPARE = "--local-nodes=2", "--spares=1"
RARE = "snapshot.every_steps=1000000"
COST = r"o step ended in time to be saved, which cost (\d+) steps: raise launch.stop_grace_s"
EVALUATES = """
import pathlib, time, torch, ftrain
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters())
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=10**6)
for step, _ in session.steps():
    if step == 100:
        with session.phase("evaluation"):
            pathlib.Path("reached").touch()
            time.sleep(600)
    model(torch.ones(4)).sum().backward()
    optimizer.step()
"""


def healthy(folder, *tokens, expected=None, **options):
    (folder / "options.json").write_text(json.dumps({"at": AT, "total": TOTAL} | options))
    expected = {"update_steps": options.get("accumulate", 1)} | (expected or {})
    return launched(
        folder, SOURCE, "checkpoint.mtbf_s=604800", *tokens, settings=PATIENT, **expected
    )


def drain(launch):
    wait_for((launch.folder / "reached").exists, 200)
    os.kill(read_node_file(node_file_path(launch.run_dir, 1)).agent_pid, signal.SIGTERM)


def assert_undisturbed(launch, **options):
    plain = plain_pytorch(launch.folder / "plain", 2, SOURCE, at=AT, total=TOTAL, **options)
    assert results(launch.folder, 2) == plain


@pytest.mark.parametrize(
    ("tokens", "options", "in_place"),
    [
        pytest.param(("snapshot.lean=always",), {"sharded": True}, False, id="lean"),
        pytest.param((), {"sharded": True, "accumulate": 3}, False, id="accumulation"),
        pytest.param(("recovery.in_place=true",), {"accumulate": 3}, True, id="in_place"),
    ],
)
def test_a_drain_loses_no_update(tmp_path, tokens, options, in_place):
    with healthy(tmp_path, *SPARE, *DRAIN, *tokens, **options) as launch:
        drain(launch)
        assert launch.wait(240) == 0
    (incident,) = launch.events("incident")
    assert incident["restore"]["version"]["step"] >= AT
    assert incident["steps_recomputed"] <= options.get("accumulate", 1)  # for the restart check
    assert incident["in_place"] == in_place
    assert "can't roll back" not in launch.shown
    assert_undisturbed(launch, **options)


def test_an_elastic_job_shrinks_without_losing_a_step(tmp_path):
    with healthy(tmp_path, "--local-nodes=1:2", *DRAIN, sharded=True) as launch:
        drain(launch)
        assert launch.wait() == 0
    (incident,) = launch.events("incident")
    assert incident["cause"] == "node 1 was drained (SIGTERM)"
    assert incident["restore"]["version"]["step"] >= AT
    assert incident["steps_recomputed"] <= 1


def test_an_elastic_job_grows_without_losing_a_step(tmp_path):
    away = "faults=kill_node", "faults.node=1", "faults.at_step=2", "faults.down_s=10"
    tokens = "--local-nodes=1:2", "launch.last_call_s=1", *away, RARE
    with healthy(tmp_path, *tokens, total=10**6) as launch:
        wait_for(lambda: len(launch.events("incident")) == 2)
        launch.popen.terminate()
        assert launch.wait() == 75
    grown = launch.events("incident")[1]
    assert (grown["cause"], grown["steps_recomputed"]) == ("node 1 joined the job", 0)
    assert grown["restore"]["version"]["step"] > 10


def test_a_straggler_swap_loses_no_step(tmp_path):
    slow = "faults.schedule=[{kind:slow_rank,rank:0,at_step:150,factor:8}]"
    tokens = *SPARE, "detection.stragglers=swap", slow
    with healthy(tmp_path, *tokens, at=TOTAL * 10, total=TOTAL * 10) as launch:
        (incident,) = wait_for(lambda: launch.events("incident"), 120)
        launch.popen.terminate()
        assert launch.wait() == 75
    assert "node 0 was replaced" in incident["cause"]
    assert incident["restore"]["version"]["step"] > 150
    assert incident["steps_recomputed"] <= 1


def test_a_drain_that_gives_up_says_what_that_has_cost(tmp_path):
    with healthy(tmp_path, *SPARE, "launch.drain=true", RARE, step_s=600) as launch:
        drain(launch)
        code = launch.wait(240)
    lost = AT - launch.events("formation")[-1]["formation"]["restore"]["version"]["step"]
    assert code == 0
    assert re.search(COST, launch.events("incident")[0]["text"])[1] == str(lost)
    assert_undisturbed(launch)


def test_a_stop_that_gives_up_says_what_that_has_cost(tmp_path):
    tokens = "--nproc-per-node=2", "launch.stop_grace_s=15", "snapshot.every_steps=150"
    with healthy(tmp_path, *tokens, step_s=600, expected={"lapses": ("final",)}) as launch:
        wait_for((tmp_path / "reached").exists, 200)
        launch.popen.terminate()
        assert launch.wait() == 75
    assert "with step 150 saved" in launch.shown
    assert re.search(COST, launch.shown)[1] == str(AT - 150)


def test_a_stop_in_a_long_evaluation_saves_the_snapshot_before_it(tmp_path):
    with launched(tmp_path, EVALUATES, "snapshot.every_steps=100", "launch.stop_grace_s=15") as job:
        wait_for((tmp_path / "reached").exists)
        job.popen.terminate()
        assert job.wait() == 75
    assert "with step 100 saved" in job.shown
    assert "which cost" not in job.shown
