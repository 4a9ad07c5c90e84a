"""Saving stops while training goes on: the user is told, and ftrain repairs it."""

import json
import os
import signal
from dataclasses import asdict

import pytest
from lapse_runs import break_snapshots, endless, snapshot_lapses, stop_and_resume
from launching import launched, wait_for
from prometheus_server import get
from s3_server import free_port
from webhook import receiving

from ftrain.launch.reporting import status
from ftrain.launch.reporting.status import read_status, status_text
from ftrain.recovery.protocol.lapses import Lapse

BY_HAND = """
import torch, ftrain
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=60)
for step, _ in session.steps():
    model(torch.ones(4)).sum().backward()
    if step < 6 or 30 <= step < 36:  # the steps between these are an evaluation
        optimizer.step()
    if step >= 36:
        model.weight.data -= 0.1 * model.weight.grad
    model.zero_grad()
"""


def processes(launch):
    nodes = read_status(launch.run_dir).nodes
    return [rank.pid for node in nodes for rank in node.ranks], {node.smp_pid for node in nodes}


@pytest.mark.end_to_end
@pytest.mark.waits
def test_a_lapse_is_shown_everywhere_and_repaired_without_losing_live_state(tmp_path):
    port, job = free_port(), ("--local-nodes=2", "checkpoint.every_steps=20")
    watched = (f"metrics.port={port}", "snapshot.parity_lag_max=0", "detection.diagnosis=false")
    with (
        receiving() as hook,
        endless(tmp_path, "cpu", *job, *watched, f"notify.url={hook.url}") as launch,
    ):
        wait_for(lambda: launch.events("published"), 120)
        ranks, managers = processes(launch)
        break_snapshots(launch)
        lapse = launch.events("lapse")[0]
        saved = lapse["data"]["saved_step"]
        assert lapse["data"]["at_risk_steps"] == lapse["data"]["step"] - saved > 9
        assert hook.wait_for("lapse")["data"]["saved_step"] == saved
        wait_for(lambda: lapse["text"] in launch.shown)
        shown = status_text(read_status(launch.run_dir), single_job=True)
        assert f"no snapshot since step {saved}" in shown
        assert 'ftrain_lapsed{tier="snapshot"} 1.0' in get(port)

        def published():
            return [s for e in launch.events("published") if (s := e["version"]["step"]) > saved]

        wait_for(published, 120)
        assert snapshot_lapses(launch) == ["none", "reconnect", "restart_manager", "ranks_write"]
        launch.kill("ftrain.launch.coordinator")  # the next one goes on with the same repair
        count = len(published())
        wait_for(lambda: len(published()) >= count + 2)
        assert processes(launch)[0] == ranks
        assert processes(launch)[1].isdisjoint(managers)

        (tmp_path / "broken").unlink()
        wait_for(lambda: not read_status(launch.run_dir).lapses)
        assert snapshot_lapses(launch)[4:] == ["ended"]
        hook.wait_for("lapse_ended")
        assert 'ftrain_lapsed{tier="snapshot"} 0.0' in get(port)
        assert 'ftrain_lapses_total{tier="snapshot"} 1.0' in get(port)
        os.kill(ranks[0], signal.SIGKILL)
        assert wait_for(lambda: launch.events("incident"))[0]["restore"]["level"] == "memory"

        launch.expected.update_steps = 2
        break_snapshots(launch)
        stop_and_resume(launch, "cpu", *job, ranks=2)


@pytest.mark.end_to_end
def test_the_last_line_names_updates_that_no_hook_has_seen(tmp_path):
    with launched(tmp_path, BY_HAND, lapses=("final",)) as launch:
        assert launch.wait() == 0
    (lapse,) = launch.events("lapse")
    assert "training reached step 60, but the last checkpoint is of step 36" in lapse["text"]
    assert launch.shown.splitlines()[-1] == f"ftrain: {lapse['text']}"
    assert lapse["text"] in status_text(read_status(launch.run_dir), single_job=True)
    assert "the weights change in steps in which ftrain sees no optimizer.step()" in launch.shown


@pytest.mark.parametrize(
    ("saved", "line"), [(146, ""), (100, "step 100: 41 steps (41 s) not saved")]
)
def test_a_fleets_last_line_counts_the_checkpoints_of_all_groups(
    tmp_path, monkeypatch, saved, line
):
    groups = {tmp_path / "group-0": -1, tmp_path / "group-1": saved}
    monkeypatch.setattr(status, "group_directories", lambda _: list(groups))
    monkeypatch.setattr(status, "_newest_checkpoint", lambda path: (groups[path], ""))
    event = {"kind": "lapse", "launch": "a", "data": asdict(Lapse.at("final", 141, 0, 1.0))}
    (tmp_path / "group-0").mkdir()
    (tmp_path / "group-0/events.jsonl").write_text(json.dumps(event) + "\n")
    assert status.fleet_unsaved_text(tmp_path, groups).rpartition("is of ")[2] == line
