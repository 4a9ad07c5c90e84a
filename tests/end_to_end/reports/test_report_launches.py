"""``ftrain report`` on real jobs."""

import subprocess
import sys

import pytest
import test_report
from launching import launched, rows, wait_for
from locations import ROOT
from test_report import MARKUP, accumulator, export, scalars, table, texts

SCRIPT = f"""
import os, time, torch, ftrain
model = torch.nn.Linear(2, 8)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=10**6, replicas="sync")
for step, _ in session.steps():
    if step == 8 and os.path.exists("raise"):
        os.remove("raise")
        raise ValueError({MARKUP!r})
    loss = model(torch.ones(2)).square().sum()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    session.log(loss=loss, **{{{MARKUP!r}: step}})
    time.sleep(0.02)
"""


show = test_report.show


@pytest.mark.end_to_end
def test_a_real_job_while_it_runs_and_after_it_is_killed(tmp_path, capsys, show):
    (tmp_path / "raise").touch()
    with launched(tmp_path, SCRIPT, "snapshot.every_steps=5", "events.progress_every_s=0.1") as job:
        samples = job.run_dir / "protection.jsonl"
        wait_for(lambda: any(row["step"] > 20 for row in rows(samples)))
        assert export(job.run_dir, tmp_path, capsys)["jobs"][0]["state"] == "running"
    [killed] = export(job.run_dir, tmp_path, capsys)["jobs"]
    [launch], [incident] = killed["launches"], killed["incidents"]
    assert killed["state"] == "no end recorded"
    assert sum(launch["time_s"].values()) == pytest.approx(launch["ended_s"] - launch["began_s"])
    assert (
        sum(row["superseded"] for row in table(tmp_path, "steps")) == incident["steps_recomputed"]
    )
    assert incident["steps_recomputed"] >= 3
    assert scalars(accumulator(tmp_path / "tb"), MARKUP) == [(n, n) for n in range(killed["steps"])]

    browser = show(tmp_path / "page.html")
    for chart in ("values", "step-time", "timeline", "memory-lag", "disk-lag"):
        assert texts(browser, f"#{chart} .scatterlayer .js-line")
    assert texts(browser, "#values .legendtext") == ["mean of ranks", "rolled back", "incident"]
    assert incident["reason"] in texts(browser, "#incidents dd")
    assert texts(browser, "#incidents pre")[0].endswith(f"ValueError: {MARKUP}")
    assert texts(browser, "option") == ["loss", MARKUP]
    browser.find_elements("tag name", "option")[1].click()
    drawn = browser.execute_script("return document.getElementById('values').data[0].y")
    assert drawn == list(range(killed["steps"]))
    browser.execute_script("Plotly.Fx.hover('values', [{curveNumber: 2, pointNumber: 0}], 'xy2')")
    [label] = wait_for(lambda: texts(browser, "#values .hovertext"))
    assert MARKUP.replace(" ", "") in label.replace(" ", "")
    assert not texts(browser, "img, a[*|href]")


@pytest.mark.end_to_end
def test_a_real_fleet(tmp_path, capsys, show):
    fault = ("faults=kill_rank", "faults.group=1", "faults.at_step=5")
    with launched(tmp_path, SCRIPT, "--replica-groups=2", *fault) as fleet:
        log = fleet.run_dir / "group-1/events.jsonl"
        wait_for(lambda: any(row["kind"] == "incident" for row in rows(log)))
        fleet.popen.terminate()
        assert fleet.wait() == 75
    report = export(fleet.run_dir, tmp_path, capsys)
    assert [(job["group"], len(job["incidents"])) for job in report["jobs"]] == [(0, 0), (1, 1)]
    assert any(event.get("lost") == [1] for event in report["fleet_events"])
    assert {row["group"] for row in table(tmp_path, "events")} == {None, 0, 1}
    assert len(scalars(accumulator(tmp_path / "tb/group-0"), "loss")) == report["jobs"][0]["steps"]
    browser = show(tmp_path / "page.html")
    assert sorted(texts(browser, "#timeline .ytick")) == ["group 0", "group 1", "rank 0", "rank 0"]
    assert any("is lost" in text for text in texts(browser, "#messages pre"))


@pytest.mark.soak
def test_the_benchmark_runs():
    script = ROOT / "benchmarks/report.py"
    options = ["--steps=4000", "--incidents=30", "--settle-s=0", "--no-results"]
    command = [sys.executable, script, *options]
    figures = subprocess.check_output(command, text=True).strip().splitlines()[-1].split()
    assert figures[:3] == ["4000", "2", "30"]
    assert all(float(figure) > 0 for figure in figures)
