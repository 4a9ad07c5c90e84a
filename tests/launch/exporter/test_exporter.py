"""The parts of the metrics exporter, the accounting of time, and the shipped alert rules."""

import asyncio
import math
import re
import socket
import threading
import time
from collections import defaultdict
from contextlib import ExitStack, closing
from dataclasses import dataclass
from itertools import count, product
from unittest.mock import Mock

import pytest
import yaml
from prometheus_server import MONITORING, get, promtool

from ftrain.comms.job import JobSpec, write_job
from ftrain.comms.monitoring.events import EventLog
from ftrain.configs.parser.resolve import resolve
from ftrain.launch.common.run_files import events
from ftrain.launch.exporter.catalog import HELP, PREFIX
from ftrain.launch.exporter.collector import (
    LOGGED_NAMES_MAX,
    FleetSource,
    JobSource,
    LoggedValues,
    RunCollector,
)
from ftrain.launch.exporter.server import CONNECTIONS_MAX, MetricsServer
from ftrain.launch.reporting.follow import LogFollower
from ftrain.launch.reporting.summary import RunSummary
from ftrain.launch.supervisor.metrics import Exporter


def test_time_is_split_during_and_after_an_incident():
    launch = RunSummary.of([events.LaunchEvent(launch="a", wall_s=100)]).latest
    assert launch.time_split(103).goodput_s == 0
    launch.add(events.RunningEvent(wall_s=104, first_step=0))
    for wall_s, phase in ((150, "stopping"), (151, "recovering"), (152, "gathering")):
        launch.add(events.PhaseEvent(wall_s=wall_s, data=events.PhaseData(phase, 1)))
    assert launch.time_split(153).goodput_s == launch.time_split(159).goodput_s == 46
    launch.add(
        events.IncidentEvent(wall_s=160, restart_s=10, detection_s=7, steps_recomputed=4, step_s=2)
    )
    launch.add(events.EndEvent(wall_s=200, data=events.EndData(0)))
    split = launch.time_split(999)
    assert split.lost_s == {
        "start": 4,
        "restart": 10,
        "recompute": 6,
        "detection": 7,
        "stragglers": 0,
        "protection": 0,
    }
    assert (split.elapsed_s, split.goodput_s) == (100, 73)


@pytest.mark.parametrize("watch", [False, True])
def test_a_watched_job_has_no_goodput_and_no_steps_at_risk(tmp_path, watch):
    config = resolve(["preset=watch"] * watch)
    names = {"run_id": "run", "secret": "00", "script_digest": "", "coordinator": "127.0.0.1:1"}
    script = {"argv": ("train.py",), "module": False}
    write_job(JobSpec(run_dir=str(tmp_path), config=config, front_pid=0, **names, **script))
    with closing(EventLog(tmp_path / "events.jsonl", 4096)) as log:
        log.write("launch", launch="a", watch=watch)
    with closing(JobSource(tmp_path / "job.json", 0)) as source:
        names = {name for name, _, _ in source.samples(time.time())}
    assert "elapsed_seconds" in names
    unknown = {"goodput_seconds", "copy_age_seconds", "lapse_at_risk_steps"}
    assert names & unknown == (set() if watch else unknown)


@pytest.mark.parametrize("every", [1, 7, 20])
def test_the_follower_reads_each_event_once_while_the_log_drops_old_ones(tmp_path, every):
    path, seen = tmp_path / "log", []
    # Real times vary in length. That moves the cuts, and the log may then drop an unread event.
    clock = Mock(wall_s=lambda: 1_800_000_000.123456, monotonic_ns=count(10**13).__next__)
    with closing(LogFollower(path)) as follower, closing(EventLog(path, 4096, clock)) as log:
        for number in range(281):
            log.write("x", number=number)
            if number % every == 0:
                seen += [event["number"] for event in follower.read() if event["kind"] == "x"]
    assert "dropped" in path.read_text()
    assert seen == list(range(281))


def test_the_follower_waits_for_the_file_and_for_the_end_of_a_line(tmp_path):
    with closing(LogFollower(tmp_path / "log")) as follower:
        for part in (b'\xff\n[]\n{"kind"', b':"x"}\n'):
            assert list(follower.read()) == []
            with follower.path.open("ab") as file:
                file.write(part)
        assert list(follower.read()) == [{"kind": "x"}]


def test_logged_names_are_bounded_and_rare_values_are_kept(tmp_path):
    with closing(EventLog(tmp_path / "log", 1 << 20)) as log, closing(LoggedValues(0)) as logged:
        log.write("step", step=0, accuracy=0.5, text="a", vector=[1], **{"x" * 200: 1})
        log.write("step", step=1, **{f"v{n}": n for n in range(100)}, loss=math.inf)
        found = {
            labels.get("name", name): v for name, labels, v in logged.samples(tmp_path / "log")
        }
    assert math.isnan(found.pop("loss"))
    assert found.pop("logged_values_dropped_total") == 102 - LOGGED_NAMES_MAX
    assert found == {"accuracy": 0.5, **{f"v{n}": n for n in range(LOGGED_NAMES_MAX - 1)}}


def test_stalled_clients_and_a_damaged_file_do_not_prevent_a_scrape(tmp_path, capsys):
    (tmp_path / "job.json").write_text("{")
    collector = RunCollector([JobSource(tmp_path / "job.json", 0), FleetSource(tmp_path, 0)])
    listener = socket.create_server(("127.0.0.1", 0))
    address = listener.getsockname()
    with MetricsServer(listener, collector) as server, ExitStack() as stack:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        stack.callback(server.shutdown)
        stalled = [
            stack.enter_context(socket.create_connection(address)) for _ in range(CONNECTIONS_MAX)
        ]
        text = get(address[1])
        assert stalled[0].recv(1, socket.MSG_DONTWAIT) == b""
    assert "ftrain_exporter_errors_total 1.0" in text
    assert "ftrain_fleet_coordinator_up 0.0" in text
    assert "job.json" in capsys.readouterr().err


def test_the_manual_and_the_rules_name_the_metrics_that_exist():
    def named(path):
        return set(re.findall(rf"{PREFIX}(\w+)", path.read_text()))

    assert named(MONITORING.parents[1] / "docs/reference/metrics.md") == set(HELP)
    assert named(MONITORING / "alerts.yml") | named(MONITORING / "grafana_dashboard.json") <= set(
        HELP
    )


# Alert: a series, its healthy values, and values that fire it; one value a minute.
ALERTS = {
    "TargetDown": ('up{job="ftrain",instance="listed"}', "1x70", "0x70"),
    "TrainingStalled": ("ftrain_step", "0+1x70", "5x70"),
    "NotRunning": ('ftrain_job_phase{phase="running"}', "1x65 0x5", "0x70"),
    "CoordinatorDown": ("ftrain_coordinator_up", "1x70", "0x70"),
    "FrequentIncidents": ("ftrain_incidents_total", "0x60 1x10", "0+1x70"),
    "LowGoodput": ("ftrain_goodput_seconds", "0+59x70", "0+50x70"),
    "ProtectionLapsed": ('ftrain_lapse_at_risk_steps{tier="parity"}', "9x30 0x40", "0+9x70"),
    "SnapshotStale": ('ftrain_copy_age_seconds{level="parity"}', "1x70", "0+60x70"),
    "CheckpointStale": ('ftrain_copy_age_seconds{level="disk"}', "300x70", "0+60x70"),
    "SnapshotsSkipped": ("ftrain_snapshots_skipped_total", "3x70", "0+1x70"),
    "LossNotFinite": ('ftrain_logged_value{name="loss"}', "2x70", " ".join(["NaN"] * 71)),
    "ApproximateRestore": ('ftrain_restores_total{source="checkfree"}', "0x70", "0x65 1x5"),
    "Hang": (
        'ftrain_notified_verdicts_total{syndrome="communication_hang"}',
        "0x30 1x40",
        "0x65 1x5",
    ),
    "SilentCorruption": ('ftrain_verdicts_total{syndrome="silent_corruption"}', "0x70", "0x5 1x65"),
    "UnequalRandomNumbers": (
        'ftrain_verdicts_total{syndrome="unequal_random_numbers"}',
        "0x70",
        "0x5 1x65",
    ),
    "Straggler": ('ftrain_stragglers{kind="rank"}', "0x65 1x5", "0x30 1x40"),
    "LearningStopped": ("ftrain_learning_stopped", "1x30 0x40", "0x65 1x5"),
    "NoSpare": ("ftrain_spares", "1x70", "0x70"),
    "NodeQuarantined": ('ftrain_node_quarantined{node="1"}', "1x30 stale", "1x70"),
    "FleetShrunk": ("ftrain_fleet_groups", "2x70", "2x40 1x30"),
    "ExporterErrors": ("ftrain_exporter_errors_total", "1x70", "0+1x70"),
}
RUN_ALERTS = ("RunFailed", "RunStopped", "RunFinished", "CoordinatorNotScraped")  # see RUNS


def check_rules(folder, tests):
    for test in tests:  # one at a time, because promtool has a time limit
        suite = {"rule_files": [str(MONITORING / "alerts.yml")], "tests": [test]}
        (folder / "suite.yml").write_text(yaml.safe_dump(suite))
        promtool("test", "rules", folder / "suite.yml")


@pytest.mark.slow
def test_each_alert_fires_on_its_own_problem_only(tmp_path):
    promtool("check", "config", MONITORING / "prometheus.yml")
    (group,) = yaml.safe_load((MONITORING / "alerts.yml").read_text())["groups"]
    alerts = {rule["alert"] for rule in group["rules"] if "alert" in rule}
    assert alerts == {f"Ftrain{alert}" for alert in (*ALERTS, *RUN_ALERTS)}
    tests = []
    for firing in ALERTS:
        series = [
            {"series": name, "values": bad if alert == firing else good}
            for alert, (name, good, bad) in ALERTS.items()
        ]
        series.append({"series": "ftrain_elapsed_seconds", "values": "0+60x70"})
        series.append({"series": 'ftrain_run_info{run_id="a"}', "values": "1x70"})
        check = {
            "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
            "eval_time": "70m",
            "exp_samples": [{"labels": f'{{alertname="Ftrain{firing}"}}', "value": 1}],
        }
        tests.append({"interval": "1m", "input_series": series, "promql_expr_test": [check]})
    for interval_s, firing in (("300x70", [{"labels": "{}", "value": 2}]), ("2000x70", [])):
        series = [
            {"series": f'ftrain_copy_{name}_seconds{{level="{level}"}}', "values": values}
            for name, values in (("age", "0+60x70"), ("interval", interval_s))
            for level in ("parity", "disk")
        ]
        check = {"expr": "count(ALERTS)", "eval_time": "70m", "exp_samples": firing}
        tests.append({"interval": "1m", "input_series": series, "promql_expr_test": [check]})
    check_rules(tmp_path, tests)


@dataclass
class Host:
    """A launch on one host. Times are in minutes, and the code stays -1 if it is killed."""

    name: str
    begin: float = 0
    end: float = math.inf
    code: int = -1
    run: str = "a"  # empty if it has ended before the exporter knew it
    namespace: str = ""
    leads: bool = True
    trains_until: float = math.inf  # 0 for a spare

    def scraped(self, minute):
        """The samples that Prometheus gets from it."""
        found = {("up", ""): 1, ("ftrain_exit_code", ""): self.code if minute == self.end else -1}
        if self.run:
            found["ftrain_run_info", f'run_id="{self.run}"'] = 1
        if minute < self.end and self.leads:
            found["ftrain_coordinator_up", ""] = 1
        if minute < self.end and self.trains_until:
            found["ftrain_step", 'rank="0"'] = int(4 * min(minute, self.trains_until))
        return found


def other(name, **fields):
    """A host that does not run the coordinator."""
    return Host(name, leads=False, **fields)


DRAINED = other("drained", end=5, code=75)
DAY = 24 * 60
# The hosts, and for some minutes all alerts that fire then, each with its run or target.
RUNS = {
    "drained": ([Host("0"), DRAINED], {6: [], 30: []}),
    "lost": ([Host("0"), other("1", end=5)], {10: [], 30: []}),
    "one host fails": ([Host("0"), other("1", end=5, code=1)], {6: [], 30: []}),
    "idle spare": ([Host("0"), other("spare", trains_until=0)], {30: []}),
    "stuck host is replaced": ([Host("0"), other("1", trains_until=1, end=20)], {19: [], 25: []}),
    "new leader": ([Host("0", end=5), Host("1", begin=6), other("2")], {10: [], 30: []}),
    "stalled": (
        [Host("0", trains_until=2), other("1", trains_until=2), Host("b", run="b")],
        {20: ["TrainingStalled a"]},
    ),
    "lost exporter": ([Host("0", end=5), other("1")], {10: [], 20: ["CoordinatorNotScraped a"]}),
    "finished after a drain": (
        [Host("0", end=5.5, code=0), DRAINED, other("missed its last scrape", end=5.75)],
        {7: ["RunFinished a"], 30: []},
    ),
    "failed after a drain": ([Host("0", end=9, code=1), DRAINED], {8: [], 30: ["RunFailed a"]}),
    "vanished after a drain": ([Host("0", end=9), DRAINED], {10: [], 30: ["TargetDown a"]}),
    "stopped without its first host": (
        [Host("0", end=4), other("1", end=5, code=75), other("2", end=5, code=75)],
        {15: [], 25: ["RunStopped a"]},
    ),
    "stopped and resumed elsewhere": (
        [Host("0", end=5, code=75), DRAINED, Host("new", begin=26)],
        {25: ["RunStopped a"], 27: []},
    ),
    "failed, resumed and finished": (
        [Host("0", end=5, code=1), other("1", end=5, code=1), Host("0", begin=10, end=15, code=0)],
        {6: ["RunFailed a"], 11: [], 16: ["RunFinished a"], 35: []},
    ),
    "vanished and resumed": (
        [Host("0", end=5), Host("new", begin=12)],
        {10: ["TargetDown a"], 13: []},
    ),
    "several runs": (
        [
            Host("0"),
            Host("1", run="b", end=5, code=75),
            Host("2", run="c", end=5, code=1),
            Host("3", run="d", end=5),
            Host("4", namespace="other", end=5, code=75),
        ],
        {25: ["RunStopped b", "RunFailed c", "TargetDown d", "RunStopped a"]},
    ),
    "one run after the other on a host": (
        [
            Host("0", end=5.25, code=1),
            Host("0", run="b", begin=5.5, end=5.75, code=0),
            Host("0", run="c", begin=6),
        ],
        {10: ["RunFailed a", "RunFinished b"], 25: ["RunFailed a"]},
    ),
    "failed without a name": ([Host("0", run="", end=1, code=2)], {10: ["RunFailed 0"]}),
    "a day after the end": (
        [Host("0", end=9, code=0), DRAINED, Host("1", run="b", end=9, code=1)],
        {DAY: ["RunFailed b"], DAY + 15: []},
    ),
}


def scrapes(hosts, minutes, *, listed):
    """promtool's series for four scrapes a minute. Service discovery lists no host that is gone."""
    series = defaultdict(dict)
    for host, index in product(hosts, range(4 * minutes + 1)):
        target = f'job="ftrain",namespace="{host.namespace}",instance="{host.name}"'
        if host.begin <= index / 4 <= host.end:
            for (name, labels), value in host.scraped(index / 4).items():
                series[f"{name}{{{target},{labels}}}"][index] = value
        elif listed and index / 4 > host.end:
            series[f"up{{{target},}}"].setdefault(index, 0)
    for name, values in series.items():
        words = [str(values.get(index, "stale")) for index in range(max(values) + 2)]
        yield {"series": name.replace('namespace="",', ""), "values": " ".join(words)}


@pytest.mark.slow
@pytest.mark.parametrize("story", RUNS)
def test_alerts_judge_the_run_and_not_each_host(story, tmp_path):
    hosts, expected = RUNS[story]
    subject = 'label_join(ALERTS{alertstate="firing"}, "of", "", "run_id", "instance")'
    checks = []
    for minute, alerts in expected.items():
        labels = [f'{{alertname="Ftrain{name}",of="{of}"}}' for name, of in map(str.split, alerts)]
        checks.append(
            {
                "expr": f"count by (alertname, of) ({subject})",
                "eval_time": f"{minute}m",
                "exp_samples": [{"labels": one, "value": 1} for one in labels],
            }
        )
    tests = [
        {
            "interval": "15s",
            "input_series": list(scrapes(hosts, max(expected), listed=listed)),
            "promql_expr_test": checks,
        }
        for listed in (True, False)
    ]
    check_rules(tmp_path, tests)


def test_the_exit_code_waits_for_a_scrape_that_has_not_timed_out():
    request = b"GET /metrics HTTP/1.1\r\nX-Prometheus-Scrape-Timeout-Seconds: 1\r\n\r\n"

    async def scrape_twice(listener):
        exporter = Exporter(None, None, [])
        exporter._listener, exporter._service = listener, Mock(alive=False)
        exporter._scrapers["127.0.0.1"] = time.monotonic(), 30.0
        with socket.create_connection(listener.getsockname()) as given_up:
            given_up.sendall(request)
        serving = asyncio.create_task(exporter.serve_exit_code(0))
        assert not (await asyncio.wait([serving], timeout=0.3))[0]
        reader, writer = await asyncio.open_connection(*listener.getsockname())
        with closing(writer):
            writer.write(request)
            assert (await reader.read()).endswith(b"\nftrain_exit_code 0\n")
        await asyncio.wait_for(serving, 30)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        asyncio.run(scrape_twice(listener))
