"""Real launches, scraped by a real Prometheus and watched with ``ftrain status --watch``."""

import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import time
import urllib.error

import pytest
from launching import FTRAIN, launched, rows, wait_for
from prometheus_client.parser import text_string_to_metric_families
from prometheus_server import MONITORING, get, promtool, scraping
from s3_server import free_port

from ftrain.launch.cli import main
from ftrain.launch.reporting.status import read_status
from ftrain.launch.reporting.watch import LiveView
from ftrain.recovery.injection.coordinator_hold import hold_coordinator, let_go

EXPORTER = "ftrain.launch.exporter.server"
SCRIPT = """
import time, torch, ftrain
torch.distributed.init_process_group("gloo")
torch.manual_seed(torch.distributed.get_rank())  # state that differs between nodes gets parity
model = torch.nn.Linear(64, 64)
replicas = "sync" if torch.distributed.get_world_size() == 1 else None
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=10**6, replicas=replicas)
for step, _ in session.steps():
    loss = model(torch.ones(2, 64)).square().mean()
    loss.backward()
    time.sleep(0.02)
    torch.distributed.barrier()
    optimizer.step()
    optimizer.zero_grad()
    session.log(loss=loss, **{'é"} 1\\n': 7})
"""


def until(question):
    """Each question costs a server CPU time, which ``wait_for`` does not see."""
    return wait_for(lambda: question() or time.sleep(0.1))


def scraped(port, metric, **labels):
    return [
        sample.value
        for family in text_string_to_metric_families(get(port))
        for sample in family.samples
        if sample.name == f"ftrain_{metric}" and labels.items() <= sample.labels.items()
    ]


def first_rank(run_dir):
    return read_status(run_dir).nodes[0].ranks[0]


def view(run_dir):
    with contextlib.closing(LiveView(run_dir)) as live:
        return live.render()


def check_dashboard(prometheus, *, fleet):
    for panel in json.loads((MONITORING / "grafana_dashboard.json").read_text())["panels"]:
        for target in panel["targets"]:
            query = target["expr"].replace("$instance", ".*").replace("$__rate_interval", "1m")
            if "link_delay" in query:
                prometheus.query(query)  # valid, but empty unless diagnosis has probed the links
            elif fleet or "fleet" not in query:
                until(lambda query=query: prometheus.query(query))
            else:
                assert prometheus.query(query) == []
    (group,) = json.loads(get(prometheus.port, "/api/v1/rules"))["data"]["groups"]
    assert {rule["health"] for rule in group["rules"]} == {"ok"}


@pytest.mark.end_to_end
def test_prometheus_scrapes_a_job_through_a_rank_kill_and_a_coordinator_kill(tmp_path):
    port = free_port()
    options = ("--nproc-per-node=2", f"metrics.port={port}", "checkpoint.every_s=1")
    with scraping(tmp_path, port) as prometheus, launched(tmp_path, SCRIPT, *options) as launch:
        query, run_dir = prometheus.query, launch.run_dir
        until(prometheus.ready)
        until(lambda: query('ftrain_copy_step{level="disk"} > 10'))
        os.kill(first_rank(run_dir).pid, signal.SIGKILL)
        until(lambda: query('ftrain_incidents_total{cause="signal"} == 1'))

        hold_coordinator(run_dir, 200)
        launch.kill("ftrain.launch.coordinator")
        step = first_rank(run_dir).step
        until(lambda: query(f'ftrain_copy_step{{level="memory"}} > {step + 2}'))
        until(lambda: query("ftrain_coordinator_up == 0"))
        assert "coordinator: DOWN" in view(run_dir)
        let_go(run_dir)
        until(lambda: query("ftrain_coordinator_restarts_total == 1"))
        assert "coordinator: up" in view(run_dir)
        assert "SIGKILL" in view(run_dir)
        assert query("sum(resets(ftrain_incidents_total[5m]))") == [0]
        assert scraped(port, "restores_total", source="memory") == [1]
        assert scraped(port, "logged_value", name='é"} 1\n') == [7]
        promtool("check", "metrics", text=get(port))
        check_dashboard(prometheus, fleet=False)

        total = "(sum(ftrain_goodput_seconds) + sum(ftrain_lost_seconds))"
        began_s = rows(run_dir / "events.jsonl")[0]["wall_s"]
        by_its_clock = f"(sum(timestamp(ftrain_goodput_seconds)) - {began_s})"
        until(lambda: query(f"abs({total} / {by_its_clock} - 1) < 0.01"))

        # The rank's own records give an independent figure for goodput.
        before_s, text, after_s = time.time(), get(port), time.time()
        in_steps = r'^ftrain_(?:goodput_seconds|lost_seconds{cause="protection"}) (\S+)'
        goodput_s = sum(map(float, re.findall(in_steps, text, re.MULTILINE)))
        records = [r for r in rows(run_dir / "steps/rank0.jsonl") if r["kind"] == "step"]
        first = [r["wall_s"] for r in records if r["epoch"] == records[0]["epoch"]]
        offset_s = first[-1] - first[0] - records[len(first)]["wall_s"]
        assert before_s + offset_s - 1 < goodput_s < after_s + offset_s + 1
        assert scraped(port, "exporter_errors_total") == [0]

        assert scraped(port, "exit_code") == [-1]
        launch.popen.terminate()
        assert launch.wait() == 75
        until(lambda: query("last_over_time(ftrain_exit_code[1h]) == 75"))
        until(lambda: query('ALERTS{alertname="FtrainRunStopped", run_id=~"train-.+"}'))


@pytest.mark.end_to_end
@pytest.mark.waits
def test_prometheus_scrapes_a_fleet_on_one_port(tmp_path):
    port = free_port()
    options = ("--replica-groups=2", f"metrics.port={port}", "fleet.silence_s=10")
    with scraping(tmp_path, port) as prometheus, launched(tmp_path, SCRIPT, *options) as launch:
        until(prometheus.ready)
        until(lambda: prometheus.query("count(ftrain_step > 30) == 2"))
        os.kill(first_rank(launch.run_dir / "group-1").pid, signal.SIGKILL)
        until(lambda: prometheus.query('ftrain_incidents_total{group="1"} == 1'))
        until(
            lambda: prometheus.query(
                "ftrain_fleet_groups == 2 and ftrain_fleet_groups_lost_total > 0"
            )
        )
        assert scraped(port, "incidents_total", group="0", cause="signal") == [0]
        hold_coordinator(launch.run_dir / "fleet", 200)
        launch.kill("ftrain.launch.coordinator.fleet_coordinator")
        until(lambda: prometheus.query("ftrain_fleet_coordinator_up == 0"))
        assert "fleet coordinator: DOWN" in view(launch.run_dir)
        promtool("check", "metrics", text=get(port))
        check_dashboard(prometheus, fleet=True)
        assert scraped(port, "fleet_sent_bytes_total", group="0")[0] > 10 * 64 * 64 * 4


@pytest.mark.end_to_end
def test_a_hang_is_lost_time_and_a_failing_exporter_does_not_disturb_training(tmp_path):
    port = free_port()
    options = ("--local-nodes=2", f"metrics.port={port}", "detection.hang_s=2")
    options += ("snapshot.overhead_max=1e-4", "snapshot.every_steps=6")  # kept, with a warning
    with launched(tmp_path, SCRIPT, *options) as launch:
        until(lambda: "metrics at" in launch.shown)
        until(lambda: scraped(port, "copy_step", level="parity") > [10])
        assert "back to the parity of step" in view(launch.run_dir)
        for failure in ("rank", "node", "job"):
            assert len(scraped(port, "at_risk_seconds", failure=failure)) == 1
        os.kill(first_rank(launch.run_dir).pid, signal.SIGSTOP)
        until(lambda: scraped(port, "incidents_total", cause="stopped") == [1])
        assert scraped(port, "lost_seconds", cause="detection")[0] > 0

        os.kill(launch.pid_of(EXPORTER), signal.SIGSTOP)
        step = first_rank(launch.run_dir).step
        until(lambda: first_rank(launch.run_dir).step > step + 5)
        launch.kill(EXPORTER)
        assert sum(scraped(port, "incidents_total")) == 1  # the port stayed open

        def crash_loop():
            for pid, command in launch.processes().items():
                if EXPORTER in command:
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
            return "training continues without metrics" in launch.shown

        until(crash_loop)
        with pytest.raises((urllib.error.URLError, ConnectionError)):
            get(port)
        announced, *_ = until(lambda: launch.events("schedule"))
        assert "more than snapshot.overhead_max=0.0001" in announced["text"]
        assert announced["data"]["snapshot_steps"] == 6
        command = [*FTRAIN, "status", "--watch", launch.run_dir]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as watch:
            headline = watch.stdout.readline()
            launch.popen.terminate()
            shown = watch.stdout.read()
        assert (launch.wait(), watch.returncode) == (75, 0)
        assert ": running, 2 ranks" in headline
        assert "phase: finished; incidents: 1" in shown
        assert "stopped and saved" in shown


REPLICATED = """
import time, torch, ftrain
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64))
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=10**6)
for step, _ in session.steps():
    model(torch.ones(2, 64)).square().mean().backward()
    time.sleep(0.05)
    optimizer.step()
    optimizer.zero_grad()
"""


@pytest.mark.end_to_end
def test_the_schedule_and_its_cost_reach_the_user_once_across_a_coordinator_kill(tmp_path, capsys):
    port = free_port()
    options = ("--local-nodes=2", f"metrics.port={port}", "snapshot.overhead_max=0.5")
    with launched(tmp_path, REPLICATED, *options) as launch:
        run_dir = launch.run_dir
        until(lambda: "snapshots take" in launch.shown and "(budget 50 %)" in view(run_dir))
        until(
            lambda: launch.events("schedule") and scraped(port, "protection_overhead_ratio") > [0]
        )
        until(lambda: scraped(port, "copy_interval_steps", level="memory") >= [1])
        until(lambda: re.search("losing a node .* back to the snapshot", view(run_dir)))
        main(["status", str(run_dir), "--json"])
        status = json.loads(capsys.readouterr().out)["protection"]
        assert status["rank_loss"]["source"] == "memory"
        before = len(until(lambda: launch.events("overhead")))
        launch.kill("ftrain.launch.coordinator")
        until(
            lambda: (
                len(launch.events("launch")) == 2 and len(launch.events("overhead")) > before + 1
            )
        )
        launch.popen.terminate()
        assert launch.wait() == 75
    first, *later = launch.events("schedule")
    assert all(event["wall_s"] >= first["wall_s"] + 59 for event in later)
    assert first["data"]["snapshot_s"] >= 0.05 * first["data"]["snapshot_steps"] > 0
    assert launch.shown.count("snapshots take") == 1
    assert {event["data"]["node"] for event in launch.events("memory")} == {0, 1}
    assert main(["report", str(run_dir), "--json"]) == 0
    (time_s,) = (
        one["time_s"] for one in json.loads(capsys.readouterr().out)["jobs"][0]["launches"]
    )
    assert time_s["protection"] == max(event["lost_s"] for event in launch.events("overhead")) > 0


@pytest.mark.end_to_end
@pytest.mark.parametrize("options", [(), ("--replica-groups=2",)])
def test_a_busy_port_is_an_error_at_launch(tmp_path, options):
    with socket.create_server(("127.0.0.1", 0)) as busy:
        key = f"metrics.port={busy.getsockname()[1]}"
        with launched(tmp_path, SCRIPT, key, *options) as launch:
            assert launch.wait() == 2
            (line,) = launch.shown.splitlines()
            assert key in line
            assert "Address already in use" in line


def test_watch_refuses_a_missing_run(tmp_path, capsys):
    assert main(["status", "--watch", str(tmp_path / "none")]) == 2
    assert "no run directory" in capsys.readouterr().err
