"""The stop before Slurm's time limit.  test_slurm.py has it under a real Slurm."""

import asyncio
import math
from dataclasses import replace
from types import SimpleNamespace

import pytest
from summary_observations import SummaryObservations

from ftrain.comms.protocol.messages import VersionId
from ftrain.configs.parser.resolve import resolve
from ftrain.launch.common.cluster.slurm import Allocation, requeue_note
from ftrain.launch.common.run_files.events import CopiedEvent, WrittenData, WrittenEvent
from ftrain.launch.coordinator.features.time_limit import TimeLimit
from ftrain.launch.reporting.summary import RunSummary
from ftrain.recovery.protocol.membership.records import MembershipHard
from ftrain.recovery.protocol.membership.transitions import Phase

END = 10_000


@pytest.fixture
def end_file(tmp_path, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURM_JOB_NUM_NODES", "2")
    monkeypatch.setenv("SLURM_JOB_END_TIME", str(END))
    monkeypatch.setenv("FTRAIN_END_TIME_FILE", str(tmp_path / "end"))
    return tmp_path / "end"


class Job:
    """Stands for the job's description and its membership machine."""

    election, all_nodes, counted_step, step, estimate_s = None, 2, -1, 5, 0.0
    phase = Phase.RUNNING

    def __init__(self, *settings, writes_s=(), events=(), **fields):
        self.config, self.hard = resolve(list(settings)), MembershipHard()
        self.notices, self.extended_s = [], []
        vars(self).update(fields)
        self.limit = TimeLimit(
            self,
            self,
            estimate_s=lambda: self.estimate_s,
            total_steps=lambda: 100,
            announce=self.notices.append,
            stop=lambda request: self.stop(request.cause),
            extend=self.extended_s.append,
            observed=SummaryObservations(RunSummary.of(events)),
        )
        for step, write_s in enumerate(writes_s):
            for seconds in (write_s, 1.0):  # two nodes
                self.limit.hear(WrittenData(0.0, version=VersionId(1, step), seconds=seconds))

    def member_reports(self):
        return [SimpleNamespace(step_max=self.step, step_s=1.0)]

    def stop(self, cause):
        self.hard = replace(self.hard, stop_cause=cause)

    def stops_at(self, *times_s):
        for now_s in times_s:
            asyncio.run(self.limit.check(now_s))
            if self.hard.stop_cause:
                return now_s
        return None


UPLOAD = CopiedEvent(fence=1, step=1, place="", bytes=1, took_s=40.0, behind_s=0.0)


@pytest.mark.parametrize(
    ("settings", "known", "lead_s"),
    [
        ((), {}, 55),
        ((), {"estimate_s": 100}, 225),
        ((), {"estimate_s": 100, "writes_s": [300]}, 625),
        ((), {"events": [WrittenEvent(data=WrittenData(0.0, seconds=200))]}, 425),
        ((), {"writes_s": [2000, 2000, 300, 300, 2000]}, 625),
        ((), {"writes_s": [9000]}, 4500),  # half of the time since training began
        (("checkpoint.remote=file:///copies",), {"writes_s": [300], "events": [UPLOAD]}, 665),
    ],
)
def test_the_stop_begins_early_by_the_write_time(end_file, settings, known, lead_s):
    assert Job(*settings, **known).stops_at(1000, END - lead_s - 1, END - lead_s) == END - lead_s


def test_a_limit_that_was_extended_at_the_last_moment_or_shortened_counts(end_file):
    job = Job()
    assert not job.stops_at(1000, END - 56)
    end_file.write_text("7 NONE\n")
    assert not job.stops_at(END - 55, END - 1, END + 100)
    end_file.write_text(f"7 {END + 200}\n")
    assert job.stops_at(END + 160)


def test_jobs_that_a_stop_would_not_help_train_on(end_file):
    for job in (
        Job("checkpoint=off"),
        Job(counted_step=5),
        Job(phase=Phase.STARTING),
        Job(step=100),
        Job(hard=MembershipHard(giving_up="a bug")),
        Job(election="etcd", all_nodes=3),
    ):
        assert not job.stops_at(1000, END - 1)
    assert not Job().stops_at(END + 1, END + 2)
    assert Job(election="etcd").stops_at(1000, END - 1)


@pytest.mark.parametrize(("now_s", "left_s"), [(END - 200, [190]), (2000, [3600]), (END, [])])
def test_a_stop_may_use_the_time_that_is_left(end_file, now_s, left_s):
    job = Job()
    job.stops_at(1000)
    job.stop("SIGUSR1")
    job.stops_at(now_s)
    assert job.extended_s == left_s
    job.stops_at(now_s + 1)
    assert [notice.data for notice in job.notices] == [{"stop_cause": "SIGUSR1"}]


def test_the_last_end_time_stands_while_squeue_gives_none(end_file, tmp_path, monkeypatch):
    monkeypatch.delenv("FTRAIN_END_TIME_FILE")
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("SQUEUE_PARTITION", "other")
    allocation, squeue = Allocation(), tmp_path / "squeue"
    allocation.refresh()
    assert allocation.end_s == END
    for command, end_s in (
        ("echo 7 500$SQUEUE_PARTITION; echo 8 900", 500),
        ("exit 1", 500),
        ("echo 7 N/A", 500),
        ("echo 7 NONE", math.inf),
    ):
        squeue.write_text(f"#!/bin/sh\n{command}\n")
        squeue.chmod(0o755)
        allocation.refresh()
        assert allocation.end_s == end_s


def test_nothing_happens_outside_slurm(end_file, monkeypatch):
    monkeypatch.delenv("SLURM_JOB_ID")
    asyncio.run(Job().limit.run())
    assert requeue_note(Job()) == ""
