"""What the report and the status say about launches that only watch."""

import html
import re

import pytest
from locations import ROOT
from written_runs import ORIGIN_S, WrittenRun, hang

from ftrain.launch.common.run_files import events as ev
from ftrain.launch.reporting.history import RunHistory
from ftrain.launch.reporting.hosts import JobHosts
from ftrain.launch.reporting.status import read_status, status_text
from ftrain.launch.reporting.summary import RunSummary
from ftrain.launch.reporting.watched.text import ACTIONS_SHOWN
from ftrain.recovery.protocol.would_have import Action, WatchCost


@pytest.fixture
def run(tmp_path, capsys):
    run = WrittenRun(tmp_path / "run", capsys)
    run.launch(0)
    return run


def cost(run, at_s, **fields):
    run.log(at_s, ev.WatchCostEvent(data=WatchCost(**{"epoch": 1, "node": 0} | fields)))


def test_the_manual_shows_a_real_report(run):
    run.would_have(33, hang())
    run.would_have(38, hang().ended(5))
    run.log(200, ev.SlowdownEvent(syndrome="noncommunication_slow", lost_s=42, ranks=(1,)))
    run.would_have(1003, hang(step=900, ranks=(0,)))
    run.samples(1000, 1599, 900)
    cost(run, 1590, watched_s=1590, steps=900, start_s=0.3, hooks_s=0.018, agent_cpu_s=8)
    run.log(1601, ev.UnrecoveredEvent(restart_s=1))
    run.end(1601, 1)
    run.launch(2801, epoch=2, first_step=800, start_s=60)
    cost(run, 9400, epoch=2, watched_s=6600, steps=6000, start_s=0.2, hooks_s=0.12, agent_cpu_s=33)
    run.end(9401)
    manual = (ROOT / "docs/reference/reports.md").read_text()
    assert re.search(r"```text\n(should we.*?)```", manual, re.DOTALL)[1] in run.report()
    assert run.report().count("only watched") == 2


def test_the_overrides_have_the_largest_value_of_each_key(run):
    waits = [("hang_s", 8), ("hang_s", 20), ("user_stall_s", 700), ("hang_s", 4)]
    for step, (key, waited_s) in enumerate(waits):
        action = hang(step=step, setting=f"detection.{key}")
        run.would_have(1000 * step + 103, action)
        run.would_have(1000 * step + 100 + waited_s, action.ended(waited_s - 3))
    run.end(5000)
    lines = run.lines()
    assert "ftrain would have taken 4 actions, with 4 false alarms" in lines
    values = "detection.hang_s=40 detection.user_stall_s=1400"
    assert f"overrides that avoid false alarms: {values}" in lines
    assert run.lost()["hangs_s"] == 732


def test_a_repeated_report_is_one_action_and_another_launch_has_its_own(run):
    run.would_have(33, hang())
    run.would_have(35, hang(waited_s=5))
    run.would_have(38, hang().ended(5))
    run.would_have(39, hang())
    run.end(50, 1)
    run.launch(60)
    run.would_have(83, hang())
    run.end(90, 1)
    found = run.job()["watched"]
    assert [one["outcome"] for one in found["actions"]] == ["went_on", "ended"]
    assert found["lost"]["hangs_s"] == 8 + 10


@pytest.mark.parametrize("proof", ["exit code", "steps"])
def test_a_missed_end_of_a_wait_names_the_key_without_a_value(run, proof):
    run.would_have(33, hang())
    if proof == "steps":
        run.samples(30, 40, 20)
        run.samples(41, 50, 30)
    run.end(90_000, int(proof == "steps"))
    report = run.report()
    assert "False alarm: the job went on by itself; raise detection.hang_s (how far is" in report
    assert "next step: preset=core\n    also raise detection.hang_s; how far is not known" in report
    assert "time lost to hangs: 3.0 s in 1 hang; not known in full for 1 wait" in report
    assert "hang_s=" not in report


def test_a_hang_before_a_restart_is_no_false_alarm_and_counts_once(run):
    run.wait(62, 32)
    run.would_have(33, hang())
    run.would_have(40, hang(ranks=(0,), waited_s=8))
    run.samples(30, 99, 20)
    run.form(102, 2)
    fields = {"restart_s": 15, "detection_s": 70, "steps_recomputed": 4}
    run.log(115, ev.IncidentEvent(epoch=1, new_epoch=2, **fields))
    run.samples(116, 120, 50)
    run.end(200)
    lines = run.lines()
    assert "ftrain would have taken 2 actions, with no false alarm" in lines
    assert "time lost to hangs: 70.0 s in 1 hang" in lines
    assert "time lost to restarts: 15.0 s" in lines
    assert "steps done again, whose time is not included: at least 4" in lines
    time_s = run.job()["launches"][0]["time_s"]
    assert (time_s["hangs"], time_s["training"], sum(time_s.values())) == (70, 105, 200)


@pytest.mark.parametrize("kind", ["verdict", "stall"])
@pytest.mark.parametrize(
    ("steps", "code", "hangs_s", "unknown_waits"),
    [
        ((20, 20), 1, 70, 0),
        ((20, 20), None, 69, 0),  # killed
        ((20, 21), 1, 0, 0),  # an evaluation
        ((20, 20), 0, 0, 0),  # one after the last step
        ((0, 0), 1, 0, 1),  # this program's steps are not counted
        (None, 1, 0, 1),
    ],
)
def test_a_reported_wait_counts_only_if_it_never_ended(
    run, kind, steps, code, hangs_s, unknown_waits
):
    for at_s in (60, 70):
        if kind == "verdict":
            run.wait(at_s, at_s - 30)
        else:
            run.log(at_s, ev.StallEvent(data=ev.StallData(20, at_s - 30, True, {})))
    if steps:
        run.samples(30, 80, steps[0])
        run.samples(81, 99, steps[1])
    if code is not None:
        run.end(100, code)
    lost = run.lost()
    assert (lost["hangs_s"], lost["unknown_waits"]) == (hangs_s, unknown_waits)


def test_slow_ranks_and_silent_agents_are_no_hangs(run):
    slow = hang(action=Action.SWAP, cause="noncommunication_slow", waited_s=0, setting="")
    run.would_have(30, slow)
    silent = hang(cause="silent_node", ranks=(), nodes=(1,), setting="detection.node_lease_s")
    run.would_have(43, silent)
    run.would_have(50, silent.ended(7))
    run.end(100)
    report = run.report()
    assert "slow rank (rank 1): ftrain would have replaced the node with a spare\n" in report
    assert "2 actions, with 1 false alarm" in report
    assert "time lost to hangs: 0.0 s; not known in full for 1 wait" in report


@pytest.mark.parametrize(("others_wait", "lost"), [(True, (60, 0)), (False, (0, 1))])
def test_a_node_that_stays_silent_is_a_hang_only_if_ranks_wait(run, others_wait, lost):
    run.would_have(43, hang(cause="silent_node", ranks=(), nodes=(1,)))
    if others_wait:
        run.wait(70, 30)
    run.samples(40, 99, 20)
    run.end(100, 1)
    assert (run.lost()["hangs_s"], run.lost()["unknown_waits"]) == lost


def test_corruption_is_no_false_alarm_although_the_job_goes_on(run):
    corruption = hang(cause="silent_corruption", waited_s=0, setting="")
    run.would_have(30, corruption)
    run.would_have(31, corruption.ended(1))
    run.would_have(99, hang(cause="failure", ranks=(), waited_s=0, setting=""))
    run.end(100, 1)
    lines = run.lines()
    assert "ftrain would have taken 2 actions, with no false alarm" in lines
    assert "launch 1, step 20: failure: ftrain would have restarted the ranks" in lines
    assert "time lost to hangs: 0.0 s" in lines


def test_a_wait_of_a_running_job_is_open(run, monkeypatch):
    monkeypatch.setattr(JobHosts, "alive", True)
    run.would_have(33, hang())
    run.samples(30, 50, 20)
    report = run.report()
    assert "restarted the ranks. It has lasted 20.0 s so far" in report
    assert "answer: too little evidence yet" in report


def test_restarts_between_launches_follow_failures_only(run):
    run.samples(11, 50, 35)  # then it is killed
    run.launch(150, start_s=None)
    run.end(170, 1)
    run.launch(200, first_step=30)
    run.end(300, 1, by_user=True)
    run.launch(1000)
    run.end(1100, 1)
    run.launch(1105, watch=False)
    run.end(1200, 1)
    run.launch(2000, start_s=None)
    run.end(2001, 1)
    run.launch(2002, start_s=None)
    run.end(2050)
    lost = run.lost()
    assert (lost["queue_s"], lost["restarts_between_s"]) == (100 + 30 + 5 + 1, 20 + 10 + 10)
    assert (lost["failures"], lost["unknown_restarts"], lost["unknown_repeats"]) == (2, 1, 2)
    assert "watched: 6 of 7 launches" in run.report()


@pytest.mark.parametrize("hangs", [False, True])
def test_a_signal_is_a_failure_only_if_it_ends_a_hang(run, hangs):
    if hangs:
        run.would_have(33, hang())
    run.end(100, 1, signalled=True)
    assert "stopped by a signal (exit code 1)" in status_text(
        read_status(run.path), single_job=True
    )
    run.launch(145)
    run.end(200)
    lost = run.lost()
    assert (lost["failures"], lost["queue_s"]) == ((1, 45) if hangs else (0, 0))


def test_a_later_cost_replaces_the_earlier_and_the_highest_node_counts(run):
    assert "cost of watching: not known" in run.lines()
    cost(run, 20, watched_s=10, steps=0, start_s=0.5, hooks_s=0, agent_cpu_s=1)
    assert "0.50 s at start-up, no step counted, 5.00 % of" in run.report()
    cost(run, 110, watched_s=100, steps=1000, start_s=0.5, hooks_s=0.1, agent_cpu_s=1)
    cost(run, 110, node=1, watched_s=100, steps=1000, start_s=0.25, hooks_s=0.2, agent_cpu_s=3)
    assert (
        "cost of watching: 0.50 s at start-up, 0.200 ms per step, 0.60 % of the time in all;"
        " each agent used 2.0 % of a core"
    ) in run.lines()


@pytest.mark.parametrize(
    ("start_s", "end_s", "code", "answer"),
    [
        (10, 100, 0, "too little evidence yet"),
        (None, 100, 1, "too little evidence yet"),
        (10, 90_000, 0, "only as a precaution"),
        (10, 100, 1, "yes"),
        (10, 100, None, "yes"),
    ],
)
def test_the_answer_needs_a_failure_or_a_day(tmp_path, capsys, start_s, end_s, code, answer):
    run = WrittenRun(tmp_path, capsys)
    run.launch(0, start_s=start_s)
    run.log(end_s, ev.SummaryEvent(data=ev.SummaryData({"steps": 5}, counted_step=5)))
    if code is not None:
        run.end(end_s, code)
    report = run.report()
    assert f"answer: {answer}." in report
    for advice in ("next step: preset=core\n", "also needs a Session"):
        assert (advice in report) == ("too little" not in answer)


def test_a_long_list_is_cut_and_counted_by_cause(run):
    for step in range(100):
        action = hang(step=step, cause="stall" if step % 4 else "communication_hang")
        run.would_have(20 + 10 * step, action.ended(1))
    lines = run.lines()
    assert "stall: 75 actions, with 75 false alarms" in lines
    assert "communication hang: 25 actions, with 25 false alarms" in lines
    assert sum(line.startswith("launch 1, step") for line in lines) == ACTIONS_SHOWN
    assert len(run.job()["watched"]["actions"]) == 100


def test_the_page_has_the_findings_as_text_and_no_charts_of_saves(run, tmp_path):
    run.would_have(38, hang(cause="<img src=x>", setting="<b>\x1b[2J\nkey").ended(5))
    step = {"kind": "step", "epoch": 1, "step": 3, "t_ns": 0, "monotonic_ns": 0, "step_s": 1.0}
    (run.path / "steps").mkdir()
    run.append("steps/rank0.jsonl", step | {"wall_s": ORIGIN_S + 20})
    run.end(100, 1)
    run.report("--html", str(tmp_path / "page.html"))
    page = (tmp_path / "page.html").read_text().partition("<script")[0]
    shown = re.search(r"Should we turn it on\?</h2>\s*<pre>([^<]*)</pre>", page)[1]
    assert "<img src=x>" in shown.replace("&lt;", "<").replace("&gt;", ">")
    assert {line.strip() for line in html.unescape(shown).splitlines()} <= set(run.lines())
    assert "\x1b" not in page
    assert "Steps since" not in page
    assert not RunHistory(run.path).jobs[0].protection_lag()


def test_the_status_and_the_summary_claim_nothing_about_protection(run):
    run.samples(11, 20, 5)
    text = status_text(read_status(run.path), single_job=True)
    assert "only watched (preset=watch)" in text
    assert text.endswith("exit code; only the script itself saves checkpoints")
    account = RunSummary.read(run.path / ev.EVENTS_FILE).latest.account
    assert list(account.rows(ORIGIN_S + 900, 0)) == ["steps", "incidents", "restarts", "time"]
    assert "goodput" not in account.brief(ORIGIN_S + 900, 0, "run")


def test_a_run_without_a_watched_launch_has_no_findings(tmp_path, capsys):
    run = WrittenRun(tmp_path, capsys)
    run.launch(0, watch=False)
    run.end(100, 1)
    assert "watch" not in run.report()
    assert "watched" not in run.job()
    assert "watch" not in status_text(read_status(run.path), single_job=True)
