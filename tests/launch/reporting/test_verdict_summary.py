"""How verdicts, stragglers and quarantines are summed up for the terminal and for Prometheus."""

import math
from contextlib import closing

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.parser import text_string_to_metric_families

from ftrain.comms.job import JobSpec, write_job
from ftrain.comms.monitoring.events import EventLog
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.common.run_files import events
from ftrain.launch.exporter.collector import CULPRITS_MAX, JobSource, RunCollector
from ftrain.launch.reporting.export import heat_map
from ftrain.launch.reporting.status import DiagnosisStatus
from ftrain.launch.reporting.summary import RunSummary

SLOW = {"syndrome": "noncommunication_slow", "ranks": (5,)}
STARTED = events.LaunchEvent(launch="a", wall_s=100), events.RunningEvent(wall_s=102, first_step=0)
MANY_LINKS = events.ProbeEvent(
    nbytes=1,
    delays=tuple(
        (a, b, -1.0 if (a, b) == (70, 0) else (a * 80 + b) / 1e4)
        for a in range(80)
        for b in range(80)
        if a != b
    ),
)


def quarantine(node, *, released=False):
    return events.QuarantineEvent(data=events.QuarantineData(node, "slow", released))


def test_a_long_wait_counts_once_and_neither_it_nor_a_load_is_a_sign_of_trouble():
    launch = RunSummary.of(STARTED).latest
    wait = {"syndrome": "noncommunication_hang", "ranks": (0,), "evidence": {"proven": False}}
    load = {"syndrome": "uneven_load", "ranks": (2,)}
    for event in (
        events.VerdictEvent(**wait, step=7, notified=False),
        events.VerdictEvent(**wait, step=7),
        events.VerdictEvent(**load),
        events.SlowdownEvent(**load, lost_s=3),
    ):
        launch.add(event)
    assert launch.account.rows(110, 0)["verdicts"] == "long wait (rank 0), uneven load (rank 2)"
    assert not any(finding.is_trouble for finding in launch.account.diagnosis.findings)


def test_the_end_table_names_culprits_and_its_time_adds_up():
    launch = RunSummary.of(STARTED).latest
    assert not {"verdicts", "quarantined"} & {*launch.account.rows(110, 0)}
    for event in (
        events.VerdictEvent(**SLOW),
        events.SlowdownEvent(**SLOW, lost_s=3),
        events.SlowdownEvent(**SLOW, lost_s=-50),
        events.VerdictEvent(**SLOW),
        events.VerdictEvent(syndrome="silent_corruption", ranks=tuple(range(9))),
        *(quarantine(1), quarantine(1), quarantine(2), quarantine(2, released=True)),
    ):
        launch.add(event)
    rows = launch.account.rows(110, 0)
    assert rows["verdicts"] == (
        "2 × slow rank (rank 5), silent corruption (ranks 0, 1, 2, 3 and 5 more)"
    )
    assert rows["quarantined"] == "node 1, node 2 (released)"
    assert (
        rows["time lost"] == "5.00 s: start 2.00, restarts 0.00, recomputing 0.00, stragglers 3.00"
    )
    assert rows["goodput"] == "50.0 %"
    launch.add(events.SlowdownEvent(**SLOW, lost_s=1000))
    split = launch.time_split(110)
    assert (split.goodput_s, sum(split.lost_s.values())) == (0, 10)


def test_a_straggler_is_current_until_it_recovers_or_is_judged_afresh():
    launch = RunSummary.of(STARTED).latest

    def current(event, *, running=True):
        launch.add(event)
        status = DiagnosisStatus.of(launch.account.diagnosis, 200, running=running)
        return [line for line in status.lines() if line.startswith("straggler")]

    line = "straggler: slow rank: rank 5"
    assert current(events.SlowdownEvent(**SLOW, lost_s=2)) == [f"{line} [2.0 s lost]"]
    assert current(events.SlowdownEvent(**SLOW, lost_s=0, ended=True, wall_s=110)) == []
    assert current(events.VerdictEvent(**SLOW)) == [line]
    assert current(events.LaunchEvent(launch="a", wall_s=120)) == []
    assert current(events.VerdictEvent(**SLOW), running=False) == []


def test_a_straggler_that_is_swapped_has_one_verdict():
    reported, swapped = (events.VerdictEvent(**SLOW, action=name) for name in ("report", "swap"))
    summary = RunSummary.of([*STARTED, reported, events.SlowdownEvent(**SLOW, lost_s=2), swapped])
    [finding] = summary.latest.account.diagnosis.findings
    assert (finding.event.action, finding.lost_s) == ("swap", 2)


def test_metrics_have_bounded_labels(tmp_path):
    names = {"run_id": "r", "secret": "00", "script_digest": "", "coordinator": "127.0.0.1:1"}
    job = JobSpec(
        **names,
        front_pid=0,
        run_dir=str(tmp_path),
        config=FtrainConfig(),
        argv=("t",),
        module=False,
    )
    with closing(EventLog(tmp_path / "events.jsonl", 1 << 24)) as log:
        for event in (
            *STARTED,
            events.VerdictEvent(syndrome="noncommunication_slow", ranks=tuple(range(100))),
            events.VerdictEvent(syndrome="communication_slow", ranks=(200,), links=((0, 1),)),
            events.VerdictEvent(syndrome='from a later release"}'),
            events.VerdictEvent(syndrome="communication_slow", ranks=(201, 202)),
            MANY_LINKS,
            events.SpikeEvent(
                data=events.SpikeData(step=9, rank=0, series="loss", value=9, median=1)
            ),
            events.VerdictEvent(syndrome="noncommunication_hang", notified=False),
            *(quarantine(1), quarantine(2), quarantine(2, released=True)),
        ):
            events.write_event(log, event)
    with closing(JobSource(write_job(job), 0)) as source:
        (registry := CollectorRegistry()).register(RunCollector([source]))
        text = generate_latest(registry).decode()
    samples = [one for family in text_string_to_metric_families(text) for one in family.samples]

    def series(name):
        found = (one for one in samples if one.name == f"ftrain_{name}")
        return {" ".join(one.labels[key] for key in sorted(one.labels)): one.value for one in found}

    counted = {name for name, count in series("verdicts_total").items() if count}
    assert counted == {
        "noncommunication_slow",
        "communication_slow",
        "noncommunication_hang",
        "other",
    }
    assert series("verdicts_total")["silent_corruption"] == 0
    assert series("verdicts_total")["noncommunication_hang"] == 1
    notified = series("verdicts_total") | {"noncommunication_hang": 0}
    assert series("notified_verdicts_total") == notified
    assert series("stragglers") == {"rank": 100, "link": 1, "network": 1}
    assert len(series("rank_slow")) == len(series("link_delay_seconds")) == CULPRITS_MAX
    assert series("link_delay_seconds")["0 70"] == math.inf  # receiver, sender
    assert series("link_delay_seconds")["78 79"] == 0.6398
    assert (series("quarantined_nodes"), series("node_quarantined")) == ({"": 1}, {"1": 1})
    assert series("spikes_total") == {"": 1}
    assert series("exporter_errors_total") == {"": 0}


def test_a_large_heat_map_keeps_the_worst_links():
    timed, cut = heat_map.heat_map(MANY_LINKS)["data"]
    assert len(timed["z"]) == heat_map.NODES_MAX
    assert cut["z"][cut["y"].index("70")][cut["x"].index("0")] == 1
