"""The lapse rule and its repairs against simulated jobs, in simulated time."""

import random
from types import SimpleNamespace
from unittest import mock

import pytest
from summary_observations import SummaryObservations

from ftrain.comms.protocol.messages import (
    MemoryLevel,
    NodeReport,
    NodeState,
    ProtectionCost,
    Repair,
    Updates,
    VersionId,
)
from ftrain.configs.schema import CheckpointConfig, FtrainConfig
from ftrain.launch.common.run_files.events import MemoryData, parse_event
from ftrain.launch.coordinator.features.lapses import JobLapses
from ftrain.launch.reporting.summary import RunSummary
from ftrain.recovery.protocol import lapses
from ftrain.recovery.protocol.membership.transitions import Phase

pytestmark = pytest.mark.slow

TIERS = [tier.value for tier in lapses.Tier]
SEEDS = range(6)
FULL = MemoryLevel.FULL


class Job:
    """Each tier that is not ``broken`` gets a copy at its interval, some updates late."""

    def __init__(self, seed):
        self.random = draw = random.Random(seed)
        self.update, self.step_s = draw.choice([1, 4, 7]), draw.choice([0.5, 3, 20])
        self.every = {"snapshot": draw.choice([1, 10, 40])}
        self.every["parity"] = self.every["snapshot"] * draw.choice([1, 3])
        self.every["checkpoint"] = draw.choice([0, 50])
        self.config = FtrainConfig(
            checkpoint=CheckpointConfig(
                durable_every_s=60, durable_every_steps=self.every["checkpoint"], remote_every_s=90
            )
        )
        self.step = self.now_s = self.progress = 0
        self.copies, self.copied_s = dict.fromkeys(TIERS, 0), dict.fromkeys(TIERS, 0)
        self.due, self.broken, self.told = {}, set(), []
        self.repair, self.disk, self.writing = Repair.NONE, "", False
        self.summary, self.uploads, self.save = RunSummary(), mock.Mock(), mock.Mock()
        self.uploads.retry.side_effect = lambda: self.copied_s.update(upload=-90)
        self.summary.enter_launch("a", 0).memory[0] = MemoryData(0, 3 << 20, 3, 1)
        self.phase = Phase.RUNNING
        self.awaited_snapshot = None
        self.hard = SimpleNamespace(epoch=1, snapshots=True, formation=None, memory=FULL)
        self.new_coordinator()

    def new_coordinator(self):
        calls = {"announce": self.announce, "send": self.send, "save": self.save}
        calls["observed"] = SummaryObservations(self.summary)
        self.rule = JobLapses(self.config, self, self.summary, None, self.uploads, **calls)
        self.rule._probed = lambda: self.disk

    def announce(self, notice):
        self.summary.add(parse_event({"kind": notice.kind, "data": notice.data}))
        self.told.append(notice.data)

    def send(self, node, order):
        self.repair = order.repair

    def member_reports(self):
        cost = ProtectionCost(0, 0, 0, self.every["snapshot"], self.every["parity"])
        report = NodeReport(
            *(0, 1, 1, 1, NodeState.RUNNING, 1, "", ""),
            committed=VersionId(1, self.copies["snapshot"]),
            protected=VersionId(1, self.copies["parity"]),
            protected_in=1,
            step_s=self.step_s,
            flush_progress=self.progress,
            protection=cost,
            updates=Updates(self.step, self.update, self.repair),
        )
        return (report,)

    def train(self, updates, *, evaluates=False):
        for _ in range(updates):
            if evaluates and self.random.random() < 0.02:
                self.now_s += 7200
                self.look()
            self.step, self.now_s = self.step + self.update, self.now_s + self.update * self.step_s
            self.progress += self.writing
            for tier in set(TIERS) - self.broken:
                self.copy(tier)
            self.look()

    def restart(self, level):
        """From a copy of the newest update. Reports go on showing the first generation's copies."""
        plan = SimpleNamespace(level=level, version=VersionId(self.hard.epoch, self.step))
        self.hard.epoch, self.hard.formation = self.hard.epoch + 1, SimpleNamespace(restore=plan)
        self.now_s += 600

    def copy(self, tier):
        if (step := self.due.pop(tier, None)) is not None:
            self.copies[tier], self.copied_s[tier] = step, self.now_s
        if every := self.every.get(tier):
            is_due = self.step - self.copies[tier] >= every
        else:
            is_due = self.now_s - self.copied_s[tier] >= (90 if tier == "upload" else 60)
        if is_due:
            self.due[tier] = self.step

    def look(self):
        self.hard.durable = VersionId(1, self.copies["checkpoint"])
        self.summary.copied = SimpleNamespace(step=self.copies["upload"], wall_s=1, took_s=1)
        self.rule.on_report(*self.member_reports())
        self.rule.look(self.now_s)

    @property
    def repairs(self):
        return [t["repair"] for t in self.told if t["repair"] != "none"]


def false_alarms():
    found = []
    for job in map(Job, SEEDS):
        for _ in range(3):
            job.train(200, evaluates=True)
            job.new_coordinator()
        found += job.told
    return found


def test_a_healthy_job_has_no_lapse_despite_long_evaluations():
    assert not false_alarms()


def test_checkpoints_and_uploads_may_be_as_rare_as_the_stretched_interval():
    def train(seconds):
        job.train(seconds // 10)
        return {told["tier"] for told in job.told}

    def announce(every_s):
        job.summary.add(parse_event({"kind": "checkpoint_interval", "data": {"every_s": every_s}}))

    job = Job(0)
    job.config, job.broken = FtrainConfig(), {"checkpoint", "upload"}
    job.update, job.step_s, job.every = 1, 10, {"snapshot": 1, "parity": 1}
    announce(3600)
    job.new_coordinator()
    assert not train(3600)
    announce(300)  # it may be heard of before the checkpoint that caused it
    assert not train(2 * 3600 - 100)
    assert train(200) == job.broken
    job.copies["checkpoint"], job.told = job.step, []
    train(20)
    job.told.clear()
    assert not train(800)
    assert train(200) == {"checkpoint"}


def test_the_time_of_many_restarts_in_a_row_is_no_lapse():
    for job in map(Job, SEEDS):
        job.broken, job.step_s = set(TIERS), 0.001
        for _ in range(100):
            job.restart("memory")
            job.train(2)
        assert not job.told


@pytest.mark.parametrize("level", ["memory", "parity", "durable"])
def test_a_restored_snapshot_counts_although_no_report_has_shown_it(level):
    for job in map(Job, SEEDS):
        for _ in range(100):
            job.train(2)
            job.restart(level)
        assert any(one["tier"] == "snapshot" for one in job.told) == (level == "durable")


@pytest.mark.parametrize(("name", "value"), [("_PAUSE_SHARE", 1e9), ("INTERVALS", 1)])
def test_an_impatient_mutant_is_caught(monkeypatch, name, value):
    monkeypatch.setattr(lapses, name, value)
    assert false_alarms()


@pytest.mark.parametrize("tier", TIERS)
def test_a_tier_that_stops_is_reported_repaired_and_seen_to_resume(tier):
    ladder = ["reconnect", "restart_manager", "ranks_write"]
    for job in map(Job, SEEDS):
        job.train(30)
        job.broken = {tier}
        for _ in range(4):
            job.train(150)
            job.new_coordinator()
        job.train(200)
        first = job.told[0]
        assert (first["tier"], first["saved_step"]) == (tier, job.copies[tier])
        assert first["at_risk_s"] == (first["step"] - job.copies[tier]) * job.step_s
        assert job.summary.latest.lapse_counts == {tier: 1}
        assert job.repairs == ladder[: {"parity": 2, "upload": 0}.get(tier, 3)]
        assert job.uploads.retry.called == (tier == "upload")
        assert job.save.called == (tier in ("snapshot", "checkpoint"))
        job.broken = set()
        job.train(3)
        assert job.told[-1]["ended"]
        assert (job.summary.latest.lapses, job.repair) == ({}, Repair.NONE)


@pytest.mark.parametrize(("disk", "writing"), [("it is full", False), (None, False), ("", True)])
def test_a_full_stalled_or_slow_disk_is_reported_and_left_alone(disk, writing):
    job = Job(0)
    job.broken, job.disk, job.writing = {"checkpoint"}, disk, writing
    job.train(600)
    assert job.rule.tiers == ["checkpoint"]
    assert (job.repairs, job.save.called) == ([], False)
    assert job.summary.latest.lapses["checkpoint"].cause == (disk or "")
    job.rule.finish()
    assert (job.told[-1]["tier"], job.told[-1]["at_risk_steps"]) == ("final", job.step)


def test_the_first_copy_of_a_large_state_may_take_many_short_intervals():
    job = Job(0)
    job.update, job.step_s, job.broken = 1, 0.5, {"parity", "checkpoint", "upload"}
    job.summary.latest.memory[0] = MemoryData(0, 300 << 30, 3, 8)
    job.train(600)
    assert not job.told


def long_intervals():
    job = Job(0)
    job.config = FtrainConfig(checkpoint=CheckpointConfig(durable_every_s=60, remote_every_s=90))
    job.update, job.step_s, job.every = 1, 1, {"snapshot": 500, "parity": 1500}
    job.new_coordinator()
    return job


def test_intervals_of_hundreds_of_steps_that_end_abruptly_are_no_lapse():
    job = long_intervals()
    job.train(4400)
    job.every = {"snapshot": 2, "parity": 4}  # after a sign of trouble
    job.train(100)
    assert job.told == []


@pytest.mark.parametrize(("tier", "steps"), [("snapshot", 1500), ("checkpoint", 180)])
def test_each_tier_lapses_after_three_of_its_own_intervals(tier, steps):
    job = long_intervals()
    job.broken = {tier}
    job.train(steps - 5)
    assert job.told == []
    job.train(10)
    assert job.told[0]["tier"] == tier


@pytest.mark.parametrize("tier", ["checkpoint", "upload"])
def test_a_copy_that_an_outage_has_held_up_does_not_end_the_lapse(tier):
    job = long_intervals()
    job.broken, job.disk = {tier}, "it does not answer"
    job.train(600)
    job.uploads.reset_mock()
    job.copies[tier], job.disk = 60, ""
    job.train(10)
    assert (job.told[-1]["saved_step"], job.told[-1]["ended"]) == (60, False)
    assert job.rule.tiers == [tier]
    assert (job.save.call_count, job.uploads.retry.call_count) == (
        tier != "upload",
        tier == "upload",
    )
    assert not job.repairs
    job.copies[tier] = job.step - 2
    job.train(1)
    assert job.told[-1]["ended"]


def test_a_tier_whose_copies_are_always_slow_ends_its_lapse_with_the_second():
    job = long_intervals()
    job.broken, job.writing = {"checkpoint"}, True
    for saved, lapsed in ((0, True), (1, True), (602, False)):
        job.train(300)
        job.copies["checkpoint"] = saved
        job.train(1)
        assert bool(job.rule.tiers) == lapsed
