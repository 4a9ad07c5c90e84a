"""The run's failure history: what counts, what the nodes are told, and what is kept."""

from types import SimpleNamespace

import pytest
from coordinated_job import STOPPED, running
from summary_observations import SummaryObservations

from ftrain.comms.errors import ConfigError
from ftrain.comms.protocol.messages import (
    HardwareFinding,
    Mtbf,
    NodeGone,
    RankFailure,
    StopRequest,
)
from ftrain.configs.parser.resolve import resolve
from ftrain.launch.common.run_files import events
from ftrain.launch.coordinator.features.failure_rate import JobFailureRate
from ftrain.launch.coordinator.state import FAILURE_HISTORY
from ftrain.launch.reporting.summary import RunSummary
from ftrain.recovery.protocol.failure_history import MTBF_S_MAX, FailureHistory, published_mtbf_s
from ftrain.recovery.protocol.membership.effects import EndJob

HOUR, DAY = 3600.0, 86400.0
THROTTLED = HardwareFinding("throttling", "GPU 3", "is throttled (temperature)")


class Run:
    """Two nodes and a spare, with the real membership machine.

    Without ``gpus`` they are preemptible, so no published rate applies and only the history counts.
    """

    def __init__(self, directory, *overrides, gpus=0, launch="a"):
        spot = () if gpus else ("spot=other",)
        self.directory, self.config = directory, resolve([*overrides, *spot])
        self.local_world = max(1, gpus // 2)
        self.job, self.epoch = running(spares=1)
        self.job.machine._journal.update(launch=launch)
        self.job.say(2)
        log = [
            events.LaunchEvent(launch="a", wall_s=1),
            events.RunningEvent(wall_s=2, first_step=0),
        ]
        self.launch, self.now_s, self.told, self.writes = RunSummary.of(log).latest, 1e6, [], 0
        self.new_coordinator()

    def new_coordinator(self):
        files = SimpleNamespace(submit=self.write)
        arguments = self.job.machine, self.launch, self.directory, files, self.told.append
        observed = SummaryObservations(self.launch)
        self.rate = JobFailureRate(self.config, *arguments, observed, self.local_world)
        self.wait(0)

    def write(self, work):
        self.writes += 1
        work()

    def wait(self, seconds, looks=1):
        for _ in range(looks):
            self.now_s += seconds / looks
            self.rate.look(self.now_s)
        return self.rate.assumed.any_s, self.rate.assumed.node_s

    def restart(self):
        self.wait(0)
        self.job.say(*self.job.reports, state=STOPPED, epoch=self.epoch)
        self.wait(100)  # no training
        self.epoch = self.job.run(0)
        self.wait(0)

    def kill_rank(self):
        self.job.say(1, failures=(RankFailure(1, "signal", "SIGKILL", 5),))

    def hardware(self, *findings):
        self.launch.add(events.HardwareEvent(data=events.HardwareData(1, findings)))

    @property
    def counts(self):
        return self.rate.history.failures.count, self.rate.history.node_losses.count


def test_the_estimate_is_the_training_time_over_one_more_than_the_failures(tmp_path):
    run = Run(tmp_path)
    assert run.wait(0) == (1, 1)
    assert run.wait(HOUR) == (HOUR, HOUR)
    run.kill_rank()
    assert run.wait(0) == (1, HOUR)
    run.restart()
    assert run.wait(60) == (120, HOUR + 60)
    assert run.wait(3 * HOUR - 60) == (2 * HOUR, 4 * HOUR)
    assert run.wait(1e8) == (MTBF_S_MAX, MTBF_S_MAX)
    assert run.counts == (1, 0)


@pytest.mark.parametrize(
    ("gpus", "hours"),
    [(1, 1145), (8, 1145), (64, 136), (1024, 7.9), (16384, 3.1), (32768, 1.55)],
)
def test_the_published_rate_follows_the_number_of_gpus(gpus, hours):
    assert published_mtbf_s(gpus) == pytest.approx(hours * HOUR, rel=0.005)


@pytest.mark.parametrize("gpus", [8, 64, 1024])
def test_a_new_run_begins_as_without_a_published_rate_and_reaches_it_within_the_hour(
    tmp_path, gpus
):
    run = Run(tmp_path, gpus=gpus)
    for seconds in (60, 120, 240, 600):
        assert run.wait(seconds - run.rate.history.trained_node_s / 2) == (seconds, seconds)
    assert run.wait(3000) == pytest.approx((published_mtbf_s(gpus),) * 2, rel=0.11)
    assert run.wait(DAY) == pytest.approx((max(published_mtbf_s(gpus), DAY),) * 2, rel=0.11)


def test_preemptions_do_not_hurry_the_snapshots_of_a_single_node(tmp_path):
    run = Run(tmp_path)
    run.job, _ = running(spares=0, nodes=1)
    run.new_coordinator()
    assert run.wait(600) == (600, 600)
    assert run.wait(2 * HOUR) == (published_mtbf_s(1),) * 2


def assumed(history):
    mtbf = history.mtbf(1, published_s=published_mtbf_s(8))
    return mtbf.any_s, mtbf.node_s


def test_drills_in_the_first_minutes_are_forgotten():
    history = FailureHistory()
    for _ in range(4):
        history = history.after_training(100, 1).after_failure(node_lost=True)
    history = history.after_training(100, 1)
    assert assumed(history) == (100, 100)
    assert min(assumed(history.after_training(HOUR - 500, 1))) > 8 * DAY
    assert assumed(history.after_training(2 * HOUR, 1)) == (published_mtbf_s(8),) * 2


def test_one_failure_refutes_nothing_and_further_ones_replace_the_published_rate():
    history, found = FailureHistory().after_training(2 * HOUR, 1), []
    for _ in range(12):
        history = history.after_failure(node_lost=False)
        assert assumed(history.after_training(60, 1))[0] == 120
        history = history.after_training(2 * HOUR, 1)
        found.append(assumed(history))
    assert found[0] == (published_mtbf_s(8),) * 2
    assert all(2 * HOUR <= any_s <= 6 * HOUR for any_s, _ in found[1:])
    assert found[-1] == pytest.approx((2 * HOUR * 13 / 11, published_mtbf_s(8)))


def test_a_fault_that_keeps_returning_does_not_hide_in_a_long_history():
    history = FailureHistory().after_training(30 * DAY, 1)
    for _ in range(2):
        history = history.after_failure(node_lost=False).after_training(2 * HOUR, 1)
    assert assumed(history)[0] == 8 * HOUR


def test_a_stated_time_replaces_the_published_rate_for_node_losses_too(tmp_path):
    assert Run(tmp_path, "checkpoint.mtbf_s=8h", gpus=8).wait(2 * HOUR) == (8 * HOUR, 8 * HOUR)


def test_a_launch_knows_whether_the_last_one_that_trained_has_ended_unsaved(tmp_path):
    def launch(name, *, trains=True, end="killed"):
        run = Run(tmp_path / "missing", launch=name)
        run.directory, run.launch.account.running_s = tmp_path, int(trains)
        run.new_coordinator()
        if end == "unsaved":
            lapse = {"tier": "final", "step": 9, "saved_step": 1, "at_risk_steps": 8}
            run.launch.add(events.parse_event({"kind": "lapse", "data": lapse | {"at_risk_s": 8}}))
        follows = run.rate.follows_unsaved_launch
        if end != "killed":
            run.rate.on_end(EndJob(1, "for any cause"))
        return follows

    assert not launch("a", end="saved")
    assert not launch("b")
    assert launch("c", trains=False, end="saved")
    assert launch("d", end="unsaved")
    assert launch("e", end="saved")
    assert not launch("f")


def test_the_history_of_an_earlier_release_is_continued(tmp_path):
    stored = '{"trained_node_s":72000,"failures":{"count":4,"newest_node_s":7200}}'
    (tmp_path / FAILURE_HISTORY.name).write_text(stored)
    run = Run(tmp_path, gpus=8)
    assert run.wait(0) == pytest.approx((10 * HOUR / 3, published_mtbf_s(8)))
    assert not run.rate.follows_unsaved_launch


def test_a_failure_counts_once_although_its_node_is_missed_later_by_a_new_coordinator(tmp_path):
    run = Run(tmp_path)
    run.wait(HOUR)
    run.kill_rank()
    run.wait(0)
    run.new_coordinator()
    run.job.give(NodeGone(1, 1, "SIGKILL"))
    assert run.wait(5, looks=10) == (1, 1)
    assert run.counts == (1, 1)


def test_a_swap_and_a_stop_are_no_failures(tmp_path):
    run = Run(tmp_path)
    run.wait(HOUR)
    assert not run.job.machine.request_swap(1, run.epoch, "GPU 0 has lost NVLink 2")
    run.job.say(saved_for_move=True)
    assert run.job.machine.hard.incident is not None
    run.restart()
    run.wait(HOUR)
    run.job.give(StopRequest("SIGTERM"))
    run.job.say(0, failures=(RankFailure(0, "signal", "SIGTERM", 5),))
    assert run.wait(0) == (2 * HOUR, 2 * HOUR)
    assert run.counts == (0, 0)
    assert Run(tmp_path).wait(0) == (2 * HOUR, 2 * HOUR)  # the next launch


def test_a_launch_that_fails_before_its_first_step_leaves_the_history_alone(tmp_path):
    Run(tmp_path).wait(HOUR)
    run = Run(tmp_path)
    run.launch.account.running_s = 0
    run.kill_rank()
    assert run.wait(0) == (HOUR, HOUR)


@pytest.mark.parametrize(
    "event",
    [
        events.HardwareEvent(data=events.HardwareData(1, (THROTTLED,))),
        events.VerdictEvent(syndrome="noncommunication_slow", ranks=(1,)),
        events.parse_event(
            {
                "kind": "lapse",
                "data": {"tier": "parity", "step": 9, "saved_step": 1}
                | {"at_risk_steps": 8, "at_risk_s": 8},
            }
        ),
    ],
    ids=["hardware", "slow rank", "lapse"],
)
def test_a_sign_of_trouble_shortens_both_intervals_and_is_no_failure(tmp_path, event):
    run = Run(tmp_path)
    run.wait(HOUR)
    run.launch.add(event)
    assert run.wait(0) == (1, 1)
    assert run.wait(60) == (120, 120)
    run.new_coordinator()
    assert run.wait(HOUR * 2) == (3 * HOUR + 60, 3 * HOUR + 60)


def test_throttling_that_comes_and_goes_does_not_keep_the_job_at_its_budget(tmp_path):
    run = Run(tmp_path)
    for _ in range(1000):
        run.hardware(THROTTLED)
        run.wait(30)
        run.hardware()
        any_s, _ = run.wait(30)
    assert any_s > 10 * HOUR


def test_a_stated_time_applies_from_the_start_and_gives_way_to_a_failure(tmp_path):
    run = Run(tmp_path, "checkpoint.mtbf_s=8h")
    assert run.wait(0) == (8 * HOUR, 8 * HOUR)
    assert run.wait(24 * HOUR) == (8 * HOUR, 24 * HOUR)
    run.kill_rank()
    run.restart()
    assert run.wait(60)[0] == 120
    assert run.wait(24 * HOUR)[0] == 8 * HOUR


@pytest.mark.parametrize("value", ["-1", ".inf", ".nan", "weekly"])
def test_a_stated_time_that_is_none_is_refused(value):
    with pytest.raises(ConfigError, match=r"checkpoint\.mtbf_s"):
        resolve([f"checkpoint.mtbf_s={value}"])


def test_a_stated_time_of_any_size_is_accepted_and_fits_the_telemetry_page(tmp_path):
    assert Run(tmp_path, "checkpoint.mtbf_s=1e99").wait(0) == (1e9, 1e9)


@pytest.mark.parametrize(
    "setting",
    ["overhead_max=0.03", "every_steps=5", "parity_lag_max=2", "enabled=false"],
)
def test_an_explicit_budget_or_schedule_assumes_no_failure_rate(tmp_path, setting):
    run = Run(tmp_path, f"snapshot.{setting}", "checkpoint.mtbf_s=8h")
    run.wait(HOUR)
    assert run.told == []
    assert Run(tmp_path).wait(0) == (HOUR, HOUR)  # its history is kept all the same


def test_a_healthy_day_costs_few_messages_and_a_write_a_minute(tmp_path):
    run = Run(tmp_path)
    assert run.writes == 1  # that this launch has begun to train
    run.writes = 0
    run.wait(24 * HOUR, looks=24 * 360)
    assert len(run.told) < 100
    assert run.writes <= 24 * 60


def test_a_job_of_more_nodes_is_expected_to_fail_more_often():
    assert FailureHistory().after_training(64 * HOUR, 1).mtbf(64) == Mtbf(HOUR, HOUR)


@pytest.mark.parametrize(
    "content", [b"", b"\xff", b"[]", b'{"failures":{"count":-1}}', b'{"trained_node_s":-5}']
)
def test_a_damaged_history_protects_like_a_new_one(tmp_path, content):
    (tmp_path / FAILURE_HISTORY.name).write_bytes(content)
    assert Run(tmp_path).wait(0) == (1, 1)


def test_a_directory_that_takes_no_history_does_not_end_the_job(tmp_path):
    assert Run(tmp_path / "missing").wait(HOUR) == (HOUR, HOUR)
