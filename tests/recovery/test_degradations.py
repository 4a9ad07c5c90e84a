"""Slowdowns, hung loaders and bad nodes, injected into stand-in nodes of real processes."""

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
from fake_job import FakeJob, wait_for

from ftrain.comms.job import read_job
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.configs.schema import FaultConfig
from ftrain.recovery.injection.injector import Injector, replay_schedule
from ftrain.recovery.injection.job_view import JobView, RankView
from ftrain.recovery.injection.step_times import Disturbance, StepTimes

pytestmark = pytest.mark.slow


@pytest.fixture
def job(tmp_path):
    with contextlib.closing(FakeJob(tmp_path, spares=1)) as job:
        job.start()
        yield job


@pytest.fixture
def view(job):
    with contextlib.closing(JobView(job.run_dir, 3)) as view:
        yield view


def rank_on(view, node):
    view.look()
    return next(view.ranks(node=node), None)


def step_s(seen, step):
    return (seen.page.boundary(step + 1)[1] - seen.page.boundary(step)[1]) / 1e9


def begun(job, count=1):
    wait_for(lambda: sum(event["kind"] == "fault_begin" for event in job.events()) >= count, 30)
    return [event for event in job.events() if event["kind"] == "fault_begin"][count - 1]


@contextlib.contextmanager
def lasting(job, fault):
    """Injects the fault for the duration of the block."""
    loop = asyncio.new_event_loop()
    task = loop.create_task(Injector(read_job(job.run_dir / "job.json"), [fault], 0).run())
    with contextlib.closing(loop), ThreadPoolExecutor(1) as pool:
        pool.submit(loop.run_until_complete, asyncio.wait([task]))
        try:
            yield begun(job)
        finally:
            loop.call_soon_threadsafe(task.cancel)


def test_faults_in_turn_are_recorded_with_their_true_times_and_replayed(job, view):
    schedule = (
        FaultConfig(kind="slow_rank", at_step=20, rank=1, factor=3.0, duration_s=0.2),
        FaultConfig(kind="slow_loader", at_step=70, rank=1, factor=2.0, duration_s=0.2),
        FaultConfig(kind="hung_loader", at_step=120, rank=1, duration_s=0.2),
    )
    ends = job.inject(*schedule)
    for fault, end in zip(schedule, ends, strict=True):
        assert end["step"] >= fault.at_step
        assert end["ended_step"] >= end["step"]
        assert end["ended_ns"] - end["struck_ns"] == 200_000_000
        assert (end["rank"], end["node"], end["outcome"]) == (1, 1, "over after 0.2 s")
    for fault, end in zip(schedule[:2], ends, strict=False):
        assert end["added_s"] == pytest.approx((fault.factor - 1) * end["normal_step_s"])
    begins = {event["id"]: event for event in job.events() if event["kind"] == "fault_begin"}
    assert all(begins[end["id"]]["struck_ns"] == end["struck_ns"] for end in ends)
    again = [replace(f, at_step=end["step"]) for f, end in zip(schedule, ends, strict=True)]
    assert set(replay_schedule(job.run_dir)) == set(again)
    assert job.ends(1) == []


def test_a_slowdown_returns_after_a_restart_and_stays_behind_when_the_rank_moves(job, view):
    (job.run_dir / "await-fault").touch()
    with lasting(job, FaultConfig(kind="slow_rank", at_step=5, rank=1, factor=5.0)) as begin:
        os.kill(begin["pid"], signal.SIGKILL)
        wait_for(lambda: rank_on(view, 1).file.epoch == 2 and rank_on(view, 1).step > 3, 30)
        seen = rank_on(view, 1)
        assert all(step_s(seen, seen.step - back) >= begin["added_s"] for back in (2, 3))
        (job.run_dir / "await-fault").unlink()
        job.start_node(2, 1, 1, 1, 10)  # the spare takes rank 1
        wait_for(lambda: rank_on(view, 2) and rank_on(view, 2).step > 3, 30)
        assert rank_on(view, 2).page[Word.SLOW_STEP_UNTIL_NS] == 0
        assert seen.page[Word.SLOW_STEP_UNTIL_NS] > time.monotonic_ns()
    assert seen.page[Word.SLOW_STEP_UNTIL_NS] == 0
    end = job.events()[-1]
    assert end["outcome"] == "cut short"
    [again] = replay_schedule(job.run_dir)
    assert again.duration_s == (end["ended_ns"] - end["struck_ns"]) / 1e9


def test_a_bad_node_fails_after_every_start_until_the_fault_ends(job, view):
    (job.run_dir / "await-fault").touch()
    with lasting(job, FaultConfig(kind="bad_node", at_step=5, node=1)):
        wait_for(lambda: len(job.ends(1)) >= 2, 30)
        assert rank_on(view, 1).page[Word.STEPS_DONE] == 0
    (job.run_dir / "await-fault").unlink()
    wait_for(lambda: rank_on(view, 1).step > 3, 30)
    assert {end["code"] for end in job.ends(1)} == {1}
    assert job.ends(0) == []


def test_a_hung_loader_lets_other_threads_run_and_ends_with_its_process(job, view):
    with lasting(job, FaultConfig(kind="hung_loader", at_step=5, rank=0)) as begin:
        page = rank_on(view, 0).page
        beat = page[Word.GIL_BEAT]
        wait_for(lambda: page[Word.GIL_BEAT] > beat + 3)
        assert page[Word.STEP] == begin["step"]
        os.kill(begin["pid"], signal.SIGKILL)
        wait_for(lambda: job.events()[-1].get("outcome") == "ended while hung")
    wait_for(lambda: rank_on(view, 0).file.epoch == 2 and rank_on(view, 0).step > 8, 30)


def test_terminating_ftrain_inject_undoes_the_fault(job, view):
    record = {"run_id": "r", "script": "train.py", "digest": "", "world_size": 2}
    (job.run_dir / "run.json").write_text(json.dumps(record))
    command = [sys.executable, "-m", "ftrain.launch.cli", "inject", str(job.run_dir)]
    with subprocess.Popen([*command, "slow_loader", "rank=0"], stderr=subprocess.PIPE) as process:
        try:
            begun(job)
            assert rank_on(view, 0).page[Word.SLOW_LOADER_UNTIL_NS]
        finally:
            process.terminate()
            said = process.stderr.read()
    assert b"lasts until the job ends; Ctrl-C ends it sooner" in said
    assert rank_on(view, 0).page[Word.SLOW_LOADER_UNTIL_NS] == 0
    assert job.events()[-1]["outcome"] == "cut short"


def test_the_normal_step_time_leaves_out_earlier_faults():
    with contextlib.closing(TelemetryPage(-1)) as page:
        seen, times, now_ns = RankView(None, None, page), StepTimes(), 0
        assert times.median_ns(seen) == 0
        times.disturbances.append(Disturbance(100, 10**9))
        for step in range(1, 200):
            now_ns += 10 if step <= 10 else 40
            page.record_boundary(step, 0, now_ns)
            page[Word.STEP] = step
            assert times.median_ns(seen) == (10 if step > 3 else 0)
