"""The checkpoint interval that follows the failure rate, and a lean job's shared snapshots."""

import asyncio
import math
from collections import deque
from dataclasses import asdict, replace
from itertools import pairwise
from types import SimpleNamespace
from unittest import mock

import pytest
from coordinated_job import running
from test_coordinator_features import REPORT, Job

from ftrain.checkpoint.interval import Interval, Reason
from ftrain.checkpoint.protocol.upload_risk import Machines
from ftrain.comms.protocol.messages import (
    CheckpointEvery,
    MemoryLevel,
    Mtbf,
    NodeMemory,
    ProtectionCost,
    VersionId,
)
from ftrain.configs.schema import CheckpointConfig, FtrainConfig
from ftrain.launch.common.object_store import remote_copies
from ftrain.launch.common.run_files.events import WrittenData, WrittenEvent, parse_event
from ftrain.launch.coordinator.features.checkpoint_interval import JobInterval, interval_advice
from ftrain.launch.coordinator.features.checkpoint_rate import CheckpointRate
from ftrain.launch.coordinator.features.checkpoint_timer import CheckpointTimer
from ftrain.launch.coordinator.features.failure_rate import JobFailureRate
from ftrain.launch.coordinator.features.upload_risk import UploadRisk
from ftrain.launch.coordinator.observations import Observations
from ftrain.launch.reporting.status import protection_status
from ftrain.launch.reporting.summary import RunSummary
from ftrain.recovery.protocol.failure_history import FailureHistory
from ftrain.runtime.step.budget.pacer import Pacer
from ftrain.snapshot.protocol.schedule import Schedule, ScheduleStatus

HOUR = 3600.0
RARE = 1145 * HOUR


class Run:
    """A job that has written one checkpoint in ``write_s``, with the real ``JobInterval``."""

    def __init__(self, tmp_path, *settings, write_s=60.0):
        self.job = job = Job(tmp_path, *settings)
        job.agents = mock.Mock()
        job.state.observed.current = Observations()
        self.summary = RunSummary()
        job.log.summary = self.summary.enter_launch("1", 0.0)
        job.log.write.side_effect = self.log
        job.log.announce.side_effect = lambda notice: self.log(parse_event(asdict(notice)))
        self.rate = SimpleNamespace(estimate=Mtbf(), follows_unsaved_launch=False)
        job.features[JobFailureRate] = self.rate
        job.features[UploadRisk] = SimpleNamespace(machines=Machines())
        self.new_coordinator()
        if write_s:
            first = Interval(job.spec.config.checkpoint.every_s)
            self.interval.adopt(first.after_write(CheckpointConfig(), write_s, pauses=False))

    def log(self, event):
        self.summary.add(event)
        self.job.state.observed.current = self.job.state.observed.current.after(event)

    def new_coordinator(self):
        self.interval = self.job.features[JobInterval] = JobInterval.for_job(self.job)
        self.interval._job = self.job
        self.feature = CheckpointRate(self.job)

    def every_s(
        self, snapshot_s, write_cost_s=0.0, node_s=RARE, any_s=None, snapshot_steps=100, busy=1.0
    ):
        cost = ProtectionCost(overhead=0.001, snapshot_steps=snapshot_steps, snapshot_s=snapshot_s)
        self.job.machine.member_reports.return_value = (replace(REPORT, protection=cost),)
        self.log(WrittenEvent(text="", data=WrittenData(write_cost_s, busy_share=busy)))
        self.rate.estimate = Mtbf(any_s or node_s, node_s)
        self.feature.look()
        return self.interval.every_s

    @property
    def status(self):
        return protection_status([], self.summary).lines()

    @property
    def told(self):
        return [call.args[0].seconds for call in self.job.agents.broadcast.call_args_list]


@pytest.mark.parametrize(
    ("snapshot_s", "write_cost_s", "mtbf_s", "expected"),
    [
        (0.03, 0.03, RARE, 300),
        (0.1, 0.1, RARE, 1000),
        (0.25, 0.25, RARE, 1800),
        (60.0, 60.0, RARE, 1800),
        (1.0, 1.0, 25 * HOUR, 600),  # Young's interval
        (1.0, 1.0, HOUR, 300),
    ],
)
def test_cheap_checkpoints_stay_five_minutes_apart_and_costly_ones_at_most_thirty(
    tmp_path, snapshot_s, write_cost_s, mtbf_s, expected
):
    assert Run(tmp_path).every_s(snapshot_s, write_cost_s, mtbf_s) == expected


def test_only_a_failure_that_goes_back_to_a_checkpoint_shortens_the_interval_at_once(tmp_path):
    run = Run(tmp_path)
    assert run.every_s(2.0, node_s=25 * HOUR) == run.every_s(2.2, node_s=26 * HOUR) == 600
    assert run.every_s(2.0) == run.every_s(2.0, any_s=1) == 1800
    assert run.every_s(0.0, any_s=1) == 1800  # the restarted ranks have measured nothing yet
    assert run.status == ["checkpoints every 30.0 min, following their cost and the failure rate"]
    assert run.every_s(2.0, any_s=1, snapshot_steps=0) == 300
    assert run.every_s(2.0) == 1800
    assert run.every_s(2.0, node_s=1) == 300
    assert run.told == [600, 1800, 300, 1800, 300]
    (shown,) = run.job.announced
    assert "every 600 s, following their cost and the failure rate (up to 1800 s)" in shown.text


def test_a_launchs_first_checkpoint_is_not_delayed(tmp_path):
    assert Run(tmp_path, write_s=0).every_s(2.0) == 300


def test_slow_storage_stretches_the_interval_further(tmp_path):
    assert Run(tmp_path, write_s=600).every_s(2.0) == 2400
    assert Run(tmp_path, write_s=100).every_s(2.0) == 1800


def test_without_snapshots_the_pause_is_the_cost_and_any_failure_counts(tmp_path):
    run = Run(tmp_path, "snapshot=off", write_s=2.0)
    assert run.every_s(0.0, any_s=25 * HOUR) == 600
    assert run.told == [600]


@pytest.mark.parametrize(
    ("cause", "words"),
    [
        ("spot=other", "may be preempted"),
        ("lost disks", "may be preempted"),
        ("unsaved", "the previous launch ended without saving"),
        ("snapshot.every_steps=50", "intervals that are set"),
        ("snapshot.overhead_max=0.03", "intervals that are set"),
        ("checkpoint.keep_every=500", "intervals that are set"),
        ("checkpoint.remote_keep_every=500", "intervals that are set"),
        ("checkpoint.remote_every_s=600", "intervals that are set"),
        ("checkpoint.remote_every_steps=500", "intervals that are set"),
    ],
)
def test_five_minutes_stay_and_the_status_says_why(tmp_path, cause, words):
    run = Run(tmp_path, *[cause] * ("=" in cause))
    run.rate.follows_unsaved_launch = cause == "unsaved"
    run.job.features[UploadRisk].machines = Machines(losses=int(cause == "lost disks"))
    assert run.every_s(0.01) == 300
    assert run.status == []
    assert run.every_s(2.0) == 300
    (line,) = run.status
    assert line.startswith("checkpoints every 5.0 min, ")
    assert words in line
    assert run.told == run.job.announced == []


def after_lost_machines(tmp_path, lifetime_h, *settings):
    run = Run(tmp_path, "spot=other", *settings)
    run.rate.follows_unsaved_launch = True
    trained_s = (2 * lifetime_h - 2) * HOUR
    run.job.features[UploadRisk].machines = Machines("1", trained_s, 1, replaced=True)
    return run


def test_after_a_loss_of_the_machines_the_interval_follows_their_lifetime(tmp_path):
    assert after_lost_machines(tmp_path, 2).every_s(1.0, 1.0) == 300
    run = after_lost_machines(tmp_path, 25)
    assert run.every_s(1.0, 1.0) == 600
    assert run.every_s(0.25, 1.0, busy=0.1) == 300
    assert run.every_s(1.0, 1.0) == 600
    assert run.every_s(1.0, 1.0, node_s=HOUR) == 300  # single hosts are lost more often
    assert "may be preempted" in run.status[0]
    assert run.told == [600, 300, 600, 300]


@pytest.mark.parametrize("setting", ["snapshot=off", "checkpoint.remote_every_s=600"])
def test_the_lifetime_does_not_lengthen_every_jobs_interval(tmp_path, setting):
    assert after_lost_machines(tmp_path, 25, setting).every_s(1.0, 1.0) == 300


@pytest.mark.parametrize("setting", ["every_s=300", "every_steps=10", "enabled=false"])
def test_an_interval_that_the_user_has_set_follows_nothing(tmp_path, setting):
    run = Run(tmp_path, f"checkpoint.{setting}")
    asyncio.run(run.feature.run())
    run.feature.on_agent(0)
    assert not run.job.agents.mock_calls


def test_a_new_coordinator_continues_the_interval_and_can_shorten_it(tmp_path):
    run = Run(tmp_path)
    run.every_s(2.0)
    run.new_coordinator()
    assert run.interval.every_s == 1800
    run.feature.on_agent(1)
    run.job.agents.send.assert_called_once_with(1, CheckpointEvery(1800))
    assert run.every_s(2.0, node_s=1) == 300
    assert run.job.state.observed.current.interval == Interval(300, 60, Reason.FAILURE_RATE)


def test_no_interval_is_recommended_that_is_longer_than_the_default_or_gains_nothing():
    def advice(cost_s, **settings):
        return interval_advice(CheckpointConfig(**settings), 300.0, cost_s, 0.0, "")

    assert advice(5.0, mtbf_s=RARE) == ""
    assert advice(0.016, mtbf_s=7 * 24 * HOUR) == ""
    assert "would lose" in advice(5.0, mtbf_s=RARE, durable_every_s=300.0)


def test_the_advice_takes_the_failure_rate_from_the_failure_history(tmp_path):
    """The log's incidents include drains and resizes, which are no failures."""
    run = Run(tmp_path, write_s=0)
    run.job.log.run_summary = run.summary
    run.job.machine.members = (0, 1)
    run.log(WrittenEvent(text="", data=WrittenData(0.5)))
    for _ in range(5):
        run.log(parse_event({"kind": "incident", "wall_s": 100.0}))
    run.rate.history = FailureHistory()
    for _ in range(3):
        run.interval.give_advice()
        run.job.log.announce.assert_not_called()
        trained = run.rate.history.after_training(4800.0, nodes=2)
        run.rate.history = trained.after_failure(node_lost=False)
    run.interval.give_advice()
    (notice,) = run.job.log.announce.call_args.args
    assert "every 3600 s (3 failures): checkpoint.every_s=60 would lose 1.7%" in notice.text


@pytest.mark.parametrize("every_s", [300, 400, 700, 1000, 1700, 1800])
@pytest.mark.parametrize("phase_s", [0, 100, 290])
def test_the_bucket_is_no_further_behind_than_with_checkpoints_every_five_minutes(every_s, phase_s):
    config = CheckpointConfig(remote="file:///unused")
    with mock.patch.object(remote_copies, "store_client"):
        copies = remote_copies.RemoteCopies(
            config, mock.Mock(), "run", on_copied=print, on_failed=print, on_told=print
        )
    copies.expect_checkpoints(every_s)
    copies._began_s = newest_s = uploaded_s = 0
    clock = mock.Mock()
    with mock.patch.object(remote_copies, "time", clock):
        for now_s in range(10, 20_000, 10):
            clock.monotonic.return_value = now_s
            if now_s % every_s == phase_s:
                newest_s = now_s
                copies.published(now_s)
            if copies._due.is_set() or now_s >= copies._began_s + config.upload_every_s:
                copies._due.clear()
                copies._began_s, uploaded_s = now_s, newest_s
            assert now_s - uploaded_s <= 1800 + 300


def lean_steps(tmp_path, snapshot_steps, every_s, level=MemoryLevel.LEAN, steps=3000):
    """The steps of all snapshots and checkpoints, from the real pacer, timer and machine."""
    nodes, epoch = running(save_at_end=True)
    cost = ProtectionCost(snapshot_steps=snapshot_steps, parity_steps=snapshot_steps)
    nodes.say(memory=NodeMemory(epoch, level), protection=cost, step_s=1.0)
    job = Job(tmp_path)
    job.machine = nodes.machine
    schedule = Schedule(epoch, 1, 0, snapshot_steps, int(level is MemoryLevel.FULL))
    client = mock.Mock(schedules=deque([schedule]), lean=False, schedule_status=ScheduleStatus())
    pacer = Pacer(FtrainConfig(), client, print)
    pacer.start_at(0)
    snapshots, checkpoints, due_s = [0], [0], every_s
    for step in range(1, steps):
        if pacer.at_boundary(step, last=False, copied_step_s=0.0):
            snapshots.append(step)
        if step >= due_s or step == snapshots[-1]:
            newest = VersionId(epoch, snapshots[-1])
            nodes.say(step_max=step, committed=newest, protected=newest)
        if step >= due_s:
            due_s = step + every_s - CheckpointTimer(job).ask(every_s)
        attempt = nodes.machine._commit.round
        waits = attempt is not None and attempt.target.step > snapshots[-1]
        client.schedule_status = ScheduleStatus(None, attempt.target.step if waits else -1)
        if attempt is not None and not waits:
            checkpoints.append(attempt.target.step)
            nodes.machine._commit.round = None
            nodes.machine._checkpoints.published(epoch, attempt.target, rescued=False)
    return snapshots, checkpoints


@pytest.mark.parametrize("snapshot_steps", [2, 4, 7, 14, 37, 60, 83, 100, 101, 117, 160, 450])
def test_a_lean_checkpoint_forces_no_further_parity_round_and_risks_no_more(
    tmp_path, snapshot_steps
):
    snapshots, checkpoints = lean_steps(tmp_path, snapshot_steps, 100)
    # The run's last checkpoint may have brought forward a snapshot from after its end.
    assert len(snapshots) <= max(math.ceil(3000 / snapshot_steps) + 1, len(checkpoints))
    gaps = [later - earlier for earlier, later in pairwise(checkpoints)]
    # A checkpoint with a snapshot of its own is ordered two steps ahead.
    assert 50 < min(gaps) <= max(gaps) <= 100 + 2
    gaps = [later - earlier for earlier, later in pairwise(snapshots)]
    assert min(snapshot_steps, 100) / 2 <= min(gaps) <= max(gaps) <= 1.5 * snapshot_steps


def test_with_all_slots_a_checkpoint_gets_a_snapshot_of_its_own(tmp_path):
    snapshots, checkpoints = lean_steps(tmp_path, 83, 100, MemoryLevel.FULL)
    assert checkpoints == [0, *range(102, 3000, 100)]
    assert set(snapshots) == {*checkpoints, *range(0, 3000, 83)}
