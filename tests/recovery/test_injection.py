"""The injector against stand-in nodes made of real processes with real telemetry pages."""

from __future__ import annotations

import asyncio
import dataclasses
import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from fake_job import FakeJob, gone, wait_for

from ftrain.comms.errors import ConfigError, RunDirectoryError
from ftrain.comms.host.process import oom_kills, pid_namespace
from ftrain.comms.job import read_job
from ftrain.comms.monitoring.telemetry import Word
from ftrain.configs.schema import FaultConfig, FaultsConfig
from ftrain.recovery.injection.coordinator_hold import is_held
from ftrain.recovery.injection.injector import (
    FAULTS_FILE,
    Injector,
    inject_now,
    replay_schedule,
)
from ftrain.recovery.injection.job_view import JobView
from ftrain.recovery.injection.targets import TargetProcess, check_memory_trap, freeze_node
from ftrain.recovery.node_file import (
    NodeFile,
    NodeRank,
    node_file_path,
    read_node_files,
    write_node_file,
)

pytestmark = pytest.mark.slow

# The ranks begin only with the injector, and wait for it at a fault's step.
held = pytest.mark.parametrize("job", ["held"], indirect=True)


@pytest.fixture
def job(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[FakeJob]:
    if hasattr(request, "param"):
        (tmp_path / "held").touch()
    job = FakeJob(tmp_path)
    try:
        job.start()
        yield job
    finally:
        job.close()


@held
def test_kill_at_a_step_and_another_during_its_recovery(job: FakeJob) -> None:
    (job.run_dir / "slow-restore").touch()
    first, second = job.inject(
        FaultConfig(kind="sigkill", at_step=20, rank=1),
        FaultConfig(kind="sigkill", at_step=20, rank=1, phase="recovery"),
    )
    assert (first["rank"], first["node"], first["outcome"]) == (1, 1, "ended")
    assert first["step"] == 20
    assert first["epoch"] == 1
    assert (second["epoch"], second["phase"] in ("starting", "restoring")) == (2, True)
    wait_for(lambda: len(job.ends(1)) == 2)
    assert job.ends(1) == [{"rank": 1, "code": -signal.SIGKILL}] * 2
    assert job.ends(0) == []
    begin, end = (event for event in job.events() if event["id"] == first["id"])
    assert (begin["kind"], end["kind"]) == ("fault_begin", "fault_end")
    assert begin["monotonic_ns"] <= end["struck_ns"] <= end["monotonic_ns"]
    assert begin["pid"] == end["pid"]


def test_stopped_rank_is_continued(job: FakeJob) -> None:
    [end] = job.inject(FaultConfig(kind="sigstop", at_s=0.0, node=0, resume_s=0.2))
    assert end["outcome"] == "stopped and resumed"
    assert end["rank"] == 0
    assert job.ends(0) == []


@held
def test_rank_breaks_itself_in_the_phase_asked_for(job: FakeJob) -> None:
    ends = job.inject(
        FaultConfig(kind="sigkill", at_step=12, rank=0, phase="optimizer"),
        FaultConfig(kind="exit", at_step=12, rank=1, phase="boundary"),
    )
    assert [(end["step"], end["phase"]) for end in ends] == [(12, "optimizer"), (12, "boundary")]
    wait_for(lambda: bool(job.ends(0) and job.ends(1)))
    assert job.ends(0)[0]["code"] == -signal.SIGKILL
    assert job.ends(1)[0]["code"] == 3


@held
def test_two_faults_on_one_page_take_turns(job: FakeJob) -> None:
    later, sooner = job.inject(
        FaultConfig(kind="exit", at_step=25, rank=0, delay_s=0.01),
        FaultConfig(kind="exception", at_step=10, rank=0, phase="forward_backward"),
    )
    assert (sooner["step"], sooner["phase"], sooner["epoch"]) == (10, "step", 1)
    assert (later["step"] >= 25, later["epoch"]) == (True, 2)
    wait_for(lambda: len(job.ends(0)) == 2)
    assert [end["code"] for end in job.ends(0)] == [1, 3]


@held
def test_armed_fault_outlives_the_process_it_was_meant_for(job: FakeJob) -> None:
    (job.run_dir / "slow-restore").touch()
    ends = job.inject(
        FaultConfig(kind="segfault", at_step=60, rank=0, phase="recovery"),
        FaultConfig(kind="sigkill", at_step=60, rank=0),
    )
    assert [end["epoch"] for end in ends] == [2, 1]
    wait_for(lambda: len(job.ends(0)) == 2)
    assert [end["code"] for end in job.ends(0)] == [-signal.SIGKILL, -signal.SIGSEGV]


@held
def test_skipped_collective_and_gil_hang(job: FakeJob) -> None:
    skipped, hung = job.inject(
        FaultConfig(kind="skip_collective", at_step=10, rank=0),
        FaultConfig(kind="gil_hang", at_step=10, rank=1),
    )
    assert (skipped["step"], skipped["phase"], skipped["outcome"]) == (
        10,
        "step",
        "it left out an all-reduce",
    )
    assert hung["outcome"] == "it sleeps now and holds the GIL"
    sightings = JobView(job.run_dir, 2)
    sightings.look()
    [skipper] = sightings.ranks(rank=0)
    counts = []

    def is_past_the_fault():  # the page keeps only the newest boundaries
        if (step := skipper.page[Word.STEP]) > 10 and (found := skipper.page.boundary(step)):
            counts.append(found[0] - 2 * step)
        return bool(counts)

    wait_for(is_past_the_fault)
    assert counts == [-1]
    sightings.close()


def test_out_of_memory_kill_hits_one_process(job: FakeJob) -> None:
    try:
        check_memory_trap()
    except ConfigError as error:
        pytest.skip(str(error))
    before = oom_kills().host
    [end] = job.inject(FaultConfig(kind="oom", at_step=5, rank=1))
    assert end["outcome"] == "ended"
    wait_for(lambda: bool(job.ends(1)))
    assert job.ends(1)[0]["code"] == -signal.SIGKILL
    assert job.ends(0) == []
    assert oom_kills().host > before
    assert not list(Path("/sys/fs/cgroup").glob(f"**/ftrain-oom-{end['pid']}"))


def test_node_goes_dark_as_a_whole(tmp_path: Path) -> None:
    job = FakeJob(tmp_path, per_node=2)
    try:
        job.start()
        file, other = job.files()
        [end] = job.inject(FaultConfig(kind="node", at_step=5, rank=1))
        assert (end["outcome"], end["node"]) == ("ended", 0)
        assert set(file.pids) <= set(end["pids"])
        assert all(gone(pid) for pid in file.pids)
        assert not any(gone(pid) for pid in other.pids)
    finally:
        job.close()


def test_helpers_of_a_node(job: FakeJob) -> None:
    file = job.files()[1]
    ends = job.inject(
        FaultConfig(kind="smp", at_s=0.0, node=1),
        FaultConfig(kind="worker_server", at_s=0.05, node=1),
    )
    assert [end["pid"] for end in ends] == [file.smp_pid, file.worker_server_pid]
    assert not gone(file.agent_pid)
    [end] = job.inject(FaultConfig(kind="agent", at_step=0, node=1))
    assert end["pid"] == file.agent_pid
    wait_for(lambda: all(gone(pid) for pid in file.pids))


def test_coordinator_stays_down_for_a_while(tmp_path: Path) -> None:
    job = FakeJob(tmp_path)
    process = job.start_coordinator()
    try:
        path = job.write_job(
            FaultsConfig(schedule=(FaultConfig(kind="coordinator", at_s=0.0, down_s=0.5),))
        )
        command = [sys.executable, "-m", "ftrain.recovery.injection", "--job", str(path)]
        with subprocess.Popen(command) as injector:
            assert process.wait(60) == -signal.SIGKILL
            was_held, seen_ns = is_held(tmp_path), time.monotonic_ns()
            assert injector.wait(60) == 0
        assert was_held or seen_ns > job.events()[0]["monotonic_ns"] + 0.5e9  # this test was late
        assert not is_held(tmp_path)
        assert [event["kind"] for event in job.events()] == ["fault_begin", "fault_end"]
    finally:
        job.close()


def test_random_schedule_is_seeded_and_can_be_replayed(job: FakeJob) -> None:
    schedule = FaultConfig(kind="sigkill", mtbf_s=0.15, count_max=2)
    done = job.inject(schedule, seed=5)
    assert len(done) == 2
    again = replay_schedule(job.run_dir / FAULTS_FILE)
    assert [(fault.kind, fault.rank) for fault in again] == [("sigkill", e["rank"]) for e in done]
    assert [fault.at_step for fault in again] == [end["step"] for end in done]
    (job.run_dir / FAULTS_FILE).unlink()
    repeated = job.inject(schedule, seed=5)
    assert [end["rank"] for end in repeated] == [end["rank"] for end in done]


@pytest.fixture
def moved(tmp_path: Path) -> Iterator[FakeJob]:
    """Rank 1 is on node 2 by now; node 1, which had it, has not said yet that it has it no more."""
    job = FakeJob(tmp_path, spares=1)
    try:
        job.start()
        job.start_node(2, 1, 1, 1, 4)
        wait_for(lambda: len(job.files()) == 3)
        yield job
    finally:
        job.close()


def test_a_rank_is_hit_where_it_is_when_the_fault_is_due(moved: FakeJob) -> None:
    by_rank, by_node = moved.inject(
        FaultConfig(kind="sigkill", at_step=5, rank=1),
        FaultConfig(kind="exit", at_step=20, node=2),
    )
    assert (by_rank["rank"], by_rank["node"], by_rank["outcome"]) == (1, 2, "ended")
    assert (by_node["rank"], by_node["node"], by_node["outcome"]) == (1, 2, "ended")
    wait_for(lambda: len(moved.ends(2)) == 2)
    assert moved.ends(1) == []


def test_a_nodes_fault_hits_who_has_the_rank_or_the_node_that_is_named(moved: FakeJob) -> None:
    by_rank, by_node = moved.inject(
        FaultConfig(kind="smp", at_step=5, rank=1),
        FaultConfig(kind="smp", at_step=5, node=1),
    )
    files = {file.node: file for file in moved.files()}
    assert (by_rank["node"], by_rank["pid"]) == (2, files[2].smp_pid)
    assert (by_node["node"], by_node["pid"]) == (1, files[1].smp_pid)
    assert by_node["step"] >= 5  # of the job: the node has no rank


def test_a_random_node_is_one_that_has_ranks(moved: FakeJob) -> None:
    fault = FaultConfig(kind="node", at_s=0.0)
    job = read_job(moved.run_dir / "job.json")

    def drawn(seed: int) -> int:
        injector = Injector(job, (fault,), seed)
        chosen = injector._drawn(fault, random.Random(seed))
        return asyncio.run(injector._found(chosen, 0)).node

    nodes = [drawn(seed) for seed in range(12)]
    assert set(nodes) == {0, 2}
    assert [drawn(seed) for seed in range(12)] == nodes


def test_a_spare_can_be_named_and_no_node_beyond(moved: FakeJob) -> None:
    assert inject_now(moved.run_dir, FaultConfig(kind="smp", node=2))["node"] == 2
    with pytest.raises(ConfigError, match="nodes 0 to 2"):
        inject_now(moved.run_dir, FaultConfig(kind="smp", node=3))


def test_inject_now(job: FakeJob) -> None:
    end = inject_now(job.run_dir, FaultConfig(kind="sigkill", rank=1))
    assert end["outcome"] == "ended"
    with pytest.raises(ConfigError, match="ranks 0 to 1"):
        inject_now(job.run_dir, FaultConfig(kind="sigkill", rank=2))


def test_no_job_is_one_sentence(tmp_path: Path) -> None:
    fault = FaultConfig(kind="sigkill", rank=0)
    with pytest.raises(RunDirectoryError, match="no job was launched"):
        inject_now(tmp_path, fault)
    (tmp_path / "job.json").write_text("{}")
    with pytest.raises(RunDirectoryError, match="job file"):
        inject_now(tmp_path, fault)
    with subprocess.Popen(["true"]) as ended:
        ended.wait()
    path = FakeJob(tmp_path).write_job(FaultsConfig())
    path.write_bytes(path.read_bytes().replace(str(os.getpid()).encode(), str(ended.pid).encode()))
    with pytest.raises(RunDirectoryError, match="no job runs"):
        inject_now(tmp_path, fault)


def test_bad_schedule_ends_the_injector_with_one_sentence(tmp_path: Path) -> None:
    faults = FaultsConfig(schedule=(FaultConfig(kind="sigkil", at_step=1),))
    path = FakeJob(tmp_path).write_job(faults)
    command = [sys.executable, "-m", "ftrain.recovery.injection", "--job", str(path)]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=30)
    assert ended.returncode == 2
    assert ended.stderr.startswith("ftrain: faults: kind='sigkil' is none of sigkill,")
    assert ended.stderr.count("\n") == 1


def test_reused_pid_is_left_alone(tmp_path: Path) -> None:
    with subprocess.Popen(["sleep", "60"]) as bystander:
        with pytest.raises(ProcessLookupError):
            TargetProcess(bystander.pid, start=1)
        file = NodeFile(node=0, incarnation=1, epoch=1, agent_pid=bystander.pid)
        write_node_file(tmp_path, file)
        path = node_file_path(tmp_path, 0)
        stale = dataclasses.replace(file, starts={bystander.pid: 1})
        assert freeze_node(stale) == []
        text = path.read_text()
        path.write_text(text.replace(text[text.index('"starts"') :], '"starts":{}}'))
        sightings = JobView(tmp_path, 1)
        sightings.look()
        assert sightings.files == {}
        assert bystander.poll() is None
        bystander.kill()


def test_node_file_is_read_back_and_rubbish_passed_over(tmp_path: Path) -> None:
    entry = NodeRank(rank=0, pid=os.getpid(), telemetry_fd=9)
    file = NodeFile(node=3, incarnation=2, epoch=7, agent_pid=os.getpid(), ranks=(entry,))
    write_node_file(tmp_path, file)
    node_file_path(tmp_path, 1).write_text("{")
    [read] = read_node_files(tmp_path)
    assert read.namespace == pid_namespace()
    assert dataclasses.replace(read, starts={}, namespace="") == file
    assert list(read.starts) == [os.getpid()]


def test_replay_of_nothing_is_one_sentence(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="no fault is written there"):
        replay_schedule(tmp_path / "faults.jsonl")


def test_a_fault_that_is_cut_short_is_undone_and_written_down(tmp_path: Path) -> None:
    job = FakeJob(tmp_path)
    process = job.start_coordinator()
    fault = FaultConfig(kind="coordinator", at_s=0.0, down_s=100)

    async def cut_short() -> None:
        injector = Injector(read_job(job.write_job(FaultsConfig())), (fault,), seed=0)
        running = asyncio.create_task(injector.run())
        await asyncio.to_thread(process.wait, 10)
        running.cancel()
        await asyncio.wait((running,))

    try:
        asyncio.run(cut_short())
        assert not is_held(tmp_path)
        assert job.events()[-1]["outcome"] == "cut short"
    finally:
        job.close()
