"""The formats of ``ftrain report``, read back with pyarrow, TensorBoard and Chromium."""

import functools
import json
import math
import os
import re
import runpy
import shutil
import sys
from itertools import pairwise

import pyarrow.parquet as pq
import pytest
from launching import rows
from locations import ROOT

from ftrain.launch.cli.commands import main
from ftrain.launch.reporting.export import charts, parquet, trace
from ftrain.launch.reporting.history import RunHistory

RELEASED = ROOT / "tests/compat/releases/b39c49d/session/run"
MARKUP = '</script><img src=x onerror=alert(1)><a href="x">é</a>&lt;{{7*7}}%{x}'


def make_run(path, world_size=1):
    (path / "steps").mkdir(parents=True)
    record = {"run_id": "test", "script": "train.py", "digest": "", "world_size": world_size}
    (path / "run.json").write_text(json.dumps(record))
    return path


def append(path, at_s, kind, **fields):
    stamp = {"wall_s": 1000.0 + at_s, "monotonic_ns": int(at_s * 1e9), "kind": kind}
    with path.open("a") as file:
        print(json.dumps(stamp | fields), file=file)


def log_step(run, rank, generation, step, end_s, /, **values):
    own = {"step": step, "epoch": generation, "t_ns": int(end_s * 1e9), "step_s": 1.0}
    append(run / f"steps/rank{rank}.jsonl", end_s + 0.5, "step", **values, **own)  # written late


@pytest.fixture
def resumed(tmp_path):
    """Two ranks, killed after step 5 and resumed on one rank from the checkpoint of step 3."""
    run = make_run(tmp_path / "run")
    events = run / "events.jsonl"
    append(events, 0, "launch", launch="a")
    append(events, 2, "running", first_step=0)
    append(events, 4.5, "published", fence=1, version={"epoch": 1, "step": 3})
    append(events, 100, "launch", launch="b")
    append(events, 102, "running", first_step=3)
    append(events, 106, "end", data={"exit_code": 0})
    for rank in (0, 1):
        for step in range(6):
            log_step(run, rank, 1, step, 2 + step, loss=10 * step + rank)
    for step in range(3, 8):
        log_step(run, 0, 2, step, 99 + step, loss=-step)
    return run


def export(run, out, capsys):
    """Write every format into ``out``; returns the JSON."""
    names = {"html": "page.html", "parquet": ".", "trace": "trace.json", "tensorboard": "tb"}
    flags = [f"--{flag}={out / name}" for flag, name in names.items()]
    assert main(["report", str(run), "--json", *flags]) == 0
    return json.loads(capsys.readouterr().out)


def table(out, name):
    with pq.ParquetFile(out / f"{name}.parquet") as file:
        return file.read(use_threads=False).to_pylist()


def accumulator(folder):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    return EventAccumulator(str(folder), {"scalars": 0})


def scalars(reader, tag):
    return [(point.step, point.value) for point in reader.Reload().Scalars(tag)]


def slices(path, thread):
    events = json.loads(path.read_text())["traceEvents"]
    [tid] = [one["tid"] for one in events if one["ph"] == "M" and one["args"]["name"] == thread]
    found = [one for one in events if one["ph"] == "X" and one["tid"] == tid]
    assert all(a["ts"] + a["dur"] <= b["ts"] for a, b in pairwise(found))
    return found


@pytest.mark.slow
def test_a_released_run_is_exported_whole(tmp_path, capsys):
    [job] = export(RELEASED, tmp_path, capsys)["jobs"]
    assert (job["state"], job["steps"]) == ("stopped and saved", 21)
    assert job["goodput"] == pytest.approx(0.582, abs=0.001)  # as that release printed it
    [incident] = job["incidents"]
    assert (incident["ranks"], incident["reason"]) == ([1], "step 5 of epoch 1 from memory")
    assert sum(incident["phase_durations_s"].values()) == pytest.approx(0.543130521)
    assert sum(incident["pause_durations_s"].values()) == pytest.approx(0.543130521)
    assert incident["injected"] == ["sigkill (rank 1)"]
    assert 0 < incident["detected_s"] - rows(RELEASED / "faults.jsonl")[0]["wall_s"] < 0.03
    logged = [row for rank in (0, 1) for row in rows(RELEASED / f"steps/rank{rank}.jsonl")]
    assert [row["value"] for row in table(tmp_path, "values")] == [row["loss"] for row in logged]
    assert [json.loads(r["batch"]) for r in table(tmp_path, "steps")] == [
        r["batch"] for r in logged
    ]
    kinds = [row["kind"] for row in rows(RELEASED / "events.jsonl")]
    assert [row["kind"] for row in table(tmp_path, "events")] == kinds
    assert set(table(tmp_path, "incidents")[0]) == {"group", *incident}
    assert set(table(tmp_path, "launches")[0]) == {"group", *job["launches"][0]}
    path = tmp_path / "trace.json"
    assert [one["args"]["step"] for one in slices(path, "rank 1")] == list(range(21))
    spans = slices(path, "job")
    assert [one["name"] for one in spans] == ["start", "training", "restart", "training"]
    assert sum(one["dur"] for one in slices(path, "recovery phases")) == pytest.approx(
        543131, abs=3
    )


def test_recomputed_steps_count_once(resumed, tmp_path, capsys):
    export(resumed, tmp_path, capsys)
    reader = accumulator(tmp_path / "tb")
    expected = list(enumerate([0.5, 10.5, 20.5, -3, -4, -5, -6, -7]))
    assert scalars(reader, "loss") == expected
    lost = [row for row in table(tmp_path, "steps") if row["superseded"]]
    assert [(row["generation"], row["step"]) for row in lost] == [(1, 3), (1, 4), (1, 5)] * 2
    kept, rolled_back = charts.step_chart(RunHistory(resumed), "loss")["data"]
    assert list(zip(kept["x"], kept["y"], strict=True)) == expected
    assert rolled_back["y"] == [30.5, 40.5, 50.5]
    log_step(resumed, 0, 3, 3, 200, loss=1)
    export(resumed, tmp_path, capsys)
    for each in (reader, accumulator(tmp_path / "tb")):  # a running TensorBoard, and a new one
        assert scalars(each, "loss") == [*expected[:3], (3, 1)]


def test_a_killed_launch_ends_with_its_last_step_and_loses_what_was_not_saved(resumed):
    run = RunHistory(resumed)
    killed, second = run.jobs[0].launches
    assert (killed.ended_s, killed.exit_code, second.exit_code) == (1007, None, 0)
    assert (killed.time_s["unsaved"], sum(killed.time_s.values())) == (3, 7)
    assert run.as_json()["goodput"] == pytest.approx((2 + 4) / (7 + 6))
    lines = {line["name"]: line for line in charts.timeline_chart(run)["data"]}
    assert lines["rolled back"]["x"] == (4, 5.5, 7, None) * 2


def test_a_recovery_that_was_cut_short_is_listed(tmp_path, capsys):
    run = shutil.copytree(RELEASED, tmp_path / "run", ignore=shutil.ignore_patterns("steps"))
    log = run / "events.jsonl"
    log.write_text(log.read_text().partition("epoch 2 runs")[0])
    [incident] = export(run, tmp_path, capsys)["jobs"][0]["incidents"]
    assert (incident["cause"], incident["recovered"]) == ("rank 1 (node 0) died: SIGKILL", False)
    assert slices(tmp_path / "trace.json", "job")[-1]["name"] == "restart"


def test_a_pause_is_divided_in_full_and_injected_faults_are_marked(tmp_path, capsys):
    """A hang, a restart that fails and a wait for a node; later a crash that nobody injected."""
    run = make_run(tmp_path / "lr-sweep", 2)
    record = json.loads((run / "run.json").read_text()) | {"run_id": "train-0123abcd"}
    (run / "run.json").write_text(json.dumps(record))
    log, faults = (functools.partial(append, run / f"{n}.jsonl") for n in ("events", "faults"))

    def incident(at_s, epoch, **fields):
        failure = {"rank": 1, "kind": "stall", "cause": "", "noticed_ns": 1}
        log(at_s, "incident", epoch=epoch, failures=[failure], restart_s=20, **fields)

    log(0, "launch", launch="a", command=f"train.py {MARKUP}")
    log(1, "running", first_step=0)
    for _ in range(2):
        log(1, "dataset", text="the dataset has changed")
    faults(7, "fault_begin", id="1", fault="hung_loader", rank=1, node=0, epoch=1)
    faults(8, "fault_begin", id="2", fault="sigstop", rank=0, node=0, epoch=1)
    faults(40, "fault_begin", id="3", fault="slow_rank", rank=1, node=0, epoch=3)
    faults(41, "fault_begin", id="4", fault="smp", rank=-1, node=0, epoch=3)
    log(10, "verdict", syndrome="noncommunication_hang", ranks=[1], action="restart", epoch=1)
    phases = {10: "stopping", 11: "forming", 14: "stopping", 15: "gathering", 24: "forming"}
    for at_s, phase in phases.items():
        log(at_s, "phase", data={"phase": phase, "epoch": 1 + (at_s > 10) + (at_s > 20)})
    ends = {"stopped": 5, "forked": 15, "restored": 18, "stepped": 20}
    incident(30, 1, new_epoch=3, detection_s=3, phases_s=ends)
    incident(70, 3, new_epoch=4)
    [job] = export(run, tmp_path, capsys)["jobs"]
    hang, crash = job["incidents"]
    parts = {"detection": 3, "stopped": 2, "waited": 9, "retried": 3, "forked": 1, "restored": 3}
    assert hang["pause_durations_s"] == parts | {"stepped": 2}
    assert (hang["injected"], crash["injected"]) == (["hung_loader (rank 1)"], [])
    assert crash["pause_durations_s"] == {"restart": 20}
    assert [(one["lost_s"], one["injected"]) for one in job["verdicts"]] == [(23, hang["injected"])]
    page = (tmp_path / "page.html").read_text()
    assert "<title>lr-sweep · train.py &lt;/script&gt;" in page
    assert (page.count("the dataset has changed"), page.count(">injected</em>")) == (1, 2)
    assert main(["report", str(run)]) == 0
    text = capsys.readouterr().out
    assert "paused 23.00 s: detection 3.00, stop ranks 2.00, wait for nodes 9.00, failed" in text
    row = text.partition("seconds that each phase took:\n")[2].splitlines()[2]
    assert row.split()[-9:-1] == ["3.00", "2.00", "9.00", "3.00", "1.00", "3.00", "2.00", "-"]
    assert (text.count("the dataset has changed"), text.count("injected: ")) == (1, 1)


def test_protection_lag_is_the_steps_since_each_copy(resumed):
    append(
        resumed / "events.jsonl",
        104.5,
        "copied",
        fence=1,
        step=3,
        place="",
        bytes=1,
        took_s=1,
        behind_s=1,
    )
    for at_s, step, memory, parity in [(3, 2, 1, -1), (6, 5, 5, 2)]:
        steps = {"step": step, "snapshot_step": memory, "protected_step": parity}
        append(resumed / "protection.jsonl", at_s, "protection", **steps)
    found = RunHistory(resumed).jobs[0].protection_lag()
    assert {level: lag.tolist() for level, (_, lag) in found.items()} == {
        "memory": [1, 0],
        "parity": [3],
        "disk": [1, 2, 3, 1, 2, 3, 4, 5],
        "object store": [4, 5],
    }


def test_any_logged_value_is_kept_and_damaged_lines_are_skipped(tmp_path, capsys):
    run = make_run(tmp_path / "run")
    damage = [b'{"kind":"step","st', b"\0\xff", b"[]", b"7", b'{"kind":"step"}', b""]
    for step, value in enumerate([0.1, None, "1.5", [1, 2], True, 2**70]):
        log_step(run, 0, 1, step, step, rank=value)
        with (run / "steps/rank0.jsonl").open("ab") as file:
            file.write(damage[step] + b"\n")
    append(run / "events.jsonl", 1, "from_a_later_release", text="hello", more=1)
    export(run, tmp_path, capsys)
    found = [row["json"] or row["value"] for row in table(tmp_path, "values")]
    assert math.isnan(found.pop(1))
    assert found == [0.1, '"1.5"', "[1,2]", 1, 2**70]
    assert json.loads(table(tmp_path, "events")[0]["json"])["more"] == 1
    line, not_finite = charts.step_chart(RunHistory(run), "rank")["data"]
    assert (line["x"], not_finite["x"]) == ([0, 4, 5], [1])


@pytest.mark.slow
def test_a_long_run_keeps_its_spikes_in_few_points(tmp_path, monkeypatch):
    run = make_run(tmp_path / "run")
    for step in range(10_000):  # more than one chunk
        log_step(run, 0, 1, step, step + 1, loss={4321: 99, 8765: -99}.get(step, 1))
        if step % 10 == 0 and step != 5000:
            version = {"epoch": 1, "step": step}
            append(run / "events.jsonl", step + 0.5, "published", fence=1, version=version)
    history = RunHistory(run)
    [peaks] = charts.lag_charts(history)[1]["data"]
    assert set(peaks["y"]) == {10, 20}
    mean, low, high = charts.step_chart(history, "loss")["data"]
    assert (len(mean["y"]), min(low["y"]), max(high["y"])) == (charts.POINTS_MAX, -99, 99)
    monkeypatch.setattr(trace, "STEP_SLICES_MAX", 1000)
    trace.write(history, tmp_path / "trace.json")
    found = slices(tmp_path / "trace.json", "rank 0")
    assert (len(found), sum(one["dur"] for one in found)) == (101, 10_000 * 10**6)


def test_a_run_without_records_has_empty_reports(tmp_path, capsys):
    assert export(make_run(tmp_path / "run"), tmp_path, capsys)["goodput"] is None
    assert not any(table(tmp_path, name) for name in parquet.SCHEMAS)
    assert "No step was recorded" in (tmp_path / "page.html").read_text()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (". --html steps", "--html needs the path of a file"),
        (". --parquet run.json", "--parquet needs the path of a directory"),
        (". --parquet=", "--parquet needs the path of a directory"),
        (". --trace run.json", "would overwrite the run's run.json"),
        (". --trace run.json/trace", "cannot write run.json/trace"),
        (". --trace out --html out", "choose two files"),
        (". --tensorboard tb", "pip install 'ftrain[tensorboard]'"),
        ("steps --json", "not a run directory"),
    ],
)
def test_bad_arguments_change_nothing(resumed, arguments, message, capsys, monkeypatch):
    def content():
        return {path: path.is_file() and path.read_bytes() for path in resumed.rglob("*")}

    monkeypatch.chdir(resumed)
    monkeypatch.setitem(sys.modules, "tensorboard.compat.proto.event_pb2", None)
    before = content()
    assert main(["report", *arguments.split()]) == 2
    assert message in capsys.readouterr().err
    assert content() == before


def test_a_failed_export_leaves_the_previous_files(resumed, tmp_path, capsys):
    export(resumed, out := tmp_path / "out", capsys)
    before, history = (sorted(out.iterdir()), table(out, "steps")), RunHistory(resumed)
    shutil.rmtree(resumed)
    with pytest.raises(ValueError, match="rank0"):
        parquet.write(history, out)
    assert (sorted(out.iterdir()), table(out, "steps")) == before


def test_every_column_is_documented():
    manual = (ROOT / "docs/reference/reports.md").read_text()
    for name, schema in parquet.SCHEMAS.items():
        section = manual.partition(f"### {name}.parquet\n")[2].partition("\n#")[0]
        cells = " ".join(re.findall(r"^\| ([^|]*)", section, re.MULTILINE))
        assert {"group", *re.findall(r"`(\w+)`", cells)} == set(schema.names)


@pytest.fixture
def show():
    """Opens a page in Chromium, and checks that it logs nothing and requests nothing."""
    tools = runpy.run_path(str(ROOT / "benchmarks/browser.py"))
    if not (tools["CHROMIUM"] and tools["DRIVER"]) and not os.environ.get("CI"):
        pytest.skip("needs chromium and chromedriver")
    pages = set()
    with tools["chromium"]() as browser:

        def open_page(page):
            pages.add(page.as_uri())
            tools["open_report"](browser, page)
            return browser

        yield open_page
        assert browser.get_log("browser") == []
        log = [json.loads(entry["message"])["message"] for entry in browser.get_log("performance")]
        sent = [one["params"] for one in log if one["method"] == "Network.requestWillBeSent"]
        urls = {one["request"]["url"] for one in sent if one["documentURL"] in pages}
        assert {url for url in urls if not url.startswith("data:")} == pages


def texts(browser, selector):
    script = "return [...document.querySelectorAll(arguments[0])].map(e => e.textContent.trim())"
    return browser.execute_script(script, selector)


@pytest.fixture
def diagnosed(tmp_path):
    """Four nodes of one rank: a slow rank, a slow sender, a hang on a cut link, and a swap."""
    run = make_run(tmp_path / "run", 4)
    log = functools.partial(append, run / "events.jsonl")

    def probe(at_s, odd):
        links = [(a, b) for a in range(4) for b in range(4) if a != b]
        log(at_s, "probe", nbytes=2**20, delays=[(*one, odd.get(one, 0.002)) for one in links])

    log(0, "launch", launch="a")
    log(2, "running", first_step=0)
    rank = {"syndrome": "noncommunication_slow", "ranks": [2]}
    log(8, "verdict", **rank, text="rank 2 is slow", step=5, evidence={"ratio": 3.81234})
    log(10, "slowdown", **rank, lost_s=2.5)
    log(14, "slowdown", **rank, lost_s=1.5, ended=True)
    probe(17, {(1, 0): 0.4, (1, 2): 0.5, (1, 3): 0.45})
    sender = {"syndrome": "communication_slow", "links": [[1, 0], [1, 2], [1, 3]]}
    log(18, "verdict", **sender, text="node 1 sends slowly", step=15, location="sender")
    log(22, "slowdown", **sender, lost_s=3)
    probe(27, {(3, 0): -1})
    hang = {"syndrome": "communication_hang", "links": [[3, 0]], "ranks": [3], "action": "restart"}
    stacks = {"3": f'File "{MARKUP}", line 7 in step', "0": 'File "train.py", line 9 in step'}
    text = f"link is cut \x1b[2J\n{MARKUP}"
    log(28, "verdict", **hang, text=text, step=25, evidence={MARKUP: [MARKUP]}, stacks=stacks)
    log(29, "quarantine", data={"node": 3, "cause": f"\x1b]0;x\x07{MARKUP}"})
    log(30, "quarantine", data={"node": 1, "cause": "it is slow"})
    log(35, "quarantine", data={"node": 1, "cause": "its time is over", "released": True})
    log(42, "end", data={"exit_code": 0})
    for number in range(4):
        for step in range(40):
            log_step(run, number, 1, step, 2 + step, loss=1 / (1 + step))
    return run


def test_verdicts_are_exported_and_stragglers_cost_goodput(diagnosed, tmp_path, capsys):
    [job] = export(diagnosed, tmp_path, capsys)["jobs"]
    time_s = job["launches"][0]["time_s"]
    assert (time_s["stragglers"], time_s["training"], sum(time_s.values())) == (7, 33, 42)
    assert [(one["culprit"], one["lost_s"], one["ended_s"]) for one in job["verdicts"]] == [
        ("rank 2", 4, 1014),
        ("node 1 sending", 3, 1042),
        ("link 3→0", None, None),
    ]
    for row, verdict in zip(table(tmp_path, "verdicts"), job["verdicts"], strict=True):
        decoded = {"evidence": json.loads(row["evidence"]), "stacks": dict(row["stacks"])}
        assert row | decoded == verdict | {"group": None}
    assert [(one["node"], one["released_s"]) for one in job["quarantines"]] == [
        (3, None),
        (1, 1035),
    ]
    assert table(tmp_path, "quarantines") == [one | {"group": None} for one in job["quarantines"]]
    assert table(tmp_path, "links")[12:] == [one | {"group": None} for one in job["links"]]
    assert [(a["sender"], a["receiver"]) for a in job["links"] if a["delay_s"] is None] == [(3, 0)]


@pytest.mark.parametrize("command", ["report", "status", "status --watch"])
def test_verdicts_are_printed_as_plain_text(diagnosed, capsys, command):
    main([*command.split(), str(diagnosed)])
    shown = capsys.readouterr().out
    assert "rank 2 is slow [4.0 s lost]" in shown
    assert f"link is cut [2J {MARKUP}" in shown
    assert re.search(r"(node 3 was quarantined|quarantined: node 3): \]0;x </script>", shown)
    assert not re.search(r"[\x1b\x07]", shown)
    assert ("last link probe: link 3→0 cut; slowest link" in shown) == (command == "report")


@pytest.mark.slow
def test_pages_show_a_released_run_verdicts_and_link_delays(diagnosed, tmp_path, show):
    assert main(["report", str(RELEASED), "--html", str(tmp_path / "released.html")]) == 0
    browser = show(tmp_path / "released.html")
    assert texts(browser, "#values .legendtext") == ["mean of ranks", "incident"]
    assert texts(browser, ".totals dd")[:3] == ["21", "10.6 s", "58.2 %"]

    assert main(["report", str(diagnosed), "--html", str(tmp_path / "page.html")]) == 0
    browser = show(tmp_path / "page.html")
    assert texts(browser, "#verdicts summary span:nth-of-type(3)")[1] == "node 1 sending"
    assert {MARKUP, "Stack of rank 3 (suspect)", "Stack of rank 0"} < {*texts(browser, "dt")}
    assert MARKUP in texts(browser, "#verdicts pre")[0]
    assert texts(browser, "#quarantines td.wide")[0].endswith(MARKUP)
    assert any(text.startswith("stragglers 7 s") for text in texts(browser, "#time .legend span"))
    assert {"straggler", "verdict", "quarantine"} < {*texts(browser, "#timeline .legendtext")}
    assert sorted(filter(None, texts(browser, "#links .heatmap-label"))) == ["2.0"] * 11 + ["cut"]
    browser.find_elements("css selector", "#probes option")[1].click()
    drawn = browser.execute_script("return document.getElementById('links').data[0].z")
    assert drawn[1] == [400, None, 500, 450]
    assert not texts(browser, "img, a[*|href]")
