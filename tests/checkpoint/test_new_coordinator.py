"""A real coordinator process takes over a running job, whose one node the test plays."""

import asyncio
import os
import socket
import subprocess
import sys
import time
from contextlib import closing
from dataclasses import replace
from unittest import mock

import pytest
from durable_samples import save
from image_samples import make_identity, make_image
from launching import rows

from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.job import JobSpec, write_job
from ftrain.comms.protocol.messages import (
    Formation,
    NodeReport,
    NodeState,
    Phases,
    ProtectionCost,
    RestorePlan,
    VersionId,
)
from ftrain.comms.transport.addresses import bound_address, listen_tcp
from ftrain.configs.parser.resolve import resolve
from ftrain.launch.agent.coordinator_client import CoordinatorClient
from ftrain.launch.coordinator.state_store import StateStore
from ftrain.recovery.protocol.membership.flush import CheckpointCommit
from ftrain.recovery.protocol.membership.records import MembershipHard
from ftrain.recovery.protocol.membership.roster import places_of

pytestmark = pytest.mark.slow

SETTINGS = ["detection.node_lease_s=600"]
PARENTS = ((1, None), (2, VersionId(1, 30)), (3, VersionId(2, 40)))


class Job:
    """It began an hour ago, and is at step 50 of generation 3, whose fence is not on disk."""

    def __init__(self, folder, listener, heartbeat):
        self.folder, self.fds = folder, (listener.fileno(), heartbeat.fileno())
        self.store = DurableStore(folder / "checkpoints")
        self.spec = JobSpec(
            run_id="run",
            secret="ab" * 16,
            run_dir=str(folder),
            config=resolve([*SETTINGS, f"checkpoint.remote=file://{folder}/remote"]),
            argv=("train.py",),
            module=False,
            script_digest="",
            coordinator=bound_address(listener),
            front_pid=os.getpid(),
        )
        (folder / "state").mkdir()
        self.path = write_job(self.spec)
        os.utime(self.path, (time.time() - 3600,) * 2)
        self.report = NodeReport(0, 1, 1, 3, NodeState.RUNNING, 1, "127.0.0.1", "", step_max=50)
        self.report = replace(self.report, phases=Phases(stepped_ns=1))
        self.report = replace(self.report, protection=ProtectionCost(snapshot_steps=1))
        plan = RestorePlan("memory", PARENTS[-1][1])
        hard = MembershipHard(
            launch=str(os.stat(self.path).st_mtime_ns),
            epoch=3,
            formation=Formation(3, places_of([self.report]), "127.0.0.1", 1, plan, 2, seed=7),
            formations=3,
            parents=PARENTS,
        )
        with closing(StateStore(folder / "state")) as state:
            state.open_generation_file()
            state.save_membership(hard)
        self.orders = []
        self.agent = CoordinatorClient(
            self.spec, 0, 1, report=lambda: self.report, on_directive=self._hear, on_store=print
        )

    def _hear(self, directive):
        if directive.flush:
            self.orders.append(directive)

    def start(self):
        command = [sys.executable, "-m", "ftrain.launch.coordinator", f"--job={self.path}"]
        command += [f"--listen-fd={self.fds[0]}", f"--pulse-fd={self.fds[1]}"]
        self.process = subprocess.Popen(command, pass_fds=self.fds)

    def kill(self):
        self.process.kill()
        self.process.wait()
        self.orders.clear()

    def events(self, kind):
        return [event for event in rows(self.folder / "events.jsonl") if event["kind"] == kind]

    async def write(self, refused="", seconds=1.0):
        """Follow the next order; returns the folder of its files."""
        await until(lambda: self.orders)
        order = self.orders.pop()
        version = order.flush
        image = make_image(make_identity(version.step, 0, 1, "run", epoch=3), seed=1)
        self.store.write_image(3, version, 0, image)
        self.agent.notify("written", "", cost_s=0.0, version=version, seconds=seconds)
        self.report = replace(
            self.report,
            sequence=self.report.sequence + 1,
            flush=version,
            flush_attempt=order.flush_attempt,
            fence=3,
            prepared=() if refused else (version,),
            refused=refused,
            write_failed=bool(refused),
        )
        self.agent.send(self.report)
        return self.store.directory / "3" / str(version.step)

    def run(self, story):
        async def connected():
            task = asyncio.create_task(self.agent.run())
            await story()
            task.cancel()

        self.start()
        try:
            asyncio.run(connected())
        finally:
            self.kill()


async def until(condition):
    async with asyncio.timeout(60):
        while not condition():
            await asyncio.sleep(0.01)


@pytest.fixture
def job(tmp_path):
    heartbeat, other_end = socket.socketpair()
    with listen_tcp("127.0.0.1:0") as listener, heartbeat, other_end:
        yield Job(tmp_path, listener, other_end)


def test_an_overdue_checkpoint_is_written_at_once_and_a_failed_attempt_is_deleted(job):
    async def story():
        failed = await job.write(refused="the disk is full")
        await until(lambda: not failed.exists())
        await job.write()
        await until(lambda: job.events("published"))

    job.run(story)
    assert (len(job.store.versions()), job.store.seed()) == (1, 7)
    assert [event["first_step"] for event in job.events("running")] == [0]


def test_a_slow_write_stretches_the_default_interval_for_the_next_coordinator_too(job):
    async def story():
        await job.write(seconds=420.0)
        await until(lambda: job.events("checkpoint_interval"))
        job.kill()
        job.store.remove(job.store.versions())
        due_s = time.time() + 3
        with mock.patch("time.time", return_value=due_s - 1680):
            save(job.store, 3, 48, world_size=1)
        job.start()
        await until(lambda: job.orders)
        assert time.time() > due_s - 0.1

    job.run(story)
    assert [event["data"]["every_s"] for event in job.events("checkpoint_interval")] == [1680]


def test_fences_uploads_requested_saves_and_the_total_outlive_a_coordinator(job):
    async def story():
        await until(lambda: job.events("copied") and job.events("running"))
        assert not job.orders  # the checkpoint is recent
        job.agent.notify("total_steps", "", total_steps=360)
        job.agent.notify("save", "", step=51)
        await until(lambda: job.orders and job.events("total_steps"))
        job.kill()
        job.start()
        await job.write()
        await until(lambda: job.events("published"))

    save(job.store, 1, 20, world_size=1)
    job.run(story)
    assert [version.key for version in job.store.versions()] == [(3, 52), (1, 20)]
    assert len(job.events("total_steps")) == 2


@pytest.mark.parametrize("both_wrote", [True, False])
def test_a_checkpoint_that_the_last_coordinator_published_is_no_failure(both_wrote):
    effects, version = [], VersionId(3, 50)
    commit = CheckpointCommit(100, 2, effects.append)
    commit.attempt(version, 3, (0, 1), 0, 0)

    def refuse(node, *prepared):
        report = NodeReport(node, 1, 1, 3, NodeState.DONE, 1, "127.0.0.1", "", prepared=prepared)
        answer = replace(report, flush=version, flush_attempt=1, fence=3)
        commit.hear(replace(answer, refused="published already", write_failed=True))
        return commit.advance(3, (0, 1), keep_round=False)

    assert (refuse(0, version), effects) == ("", [])
    if both_wrote:
        assert refuse(1, version) == ""
        assert [effect.version for effect in effects] == [version]
    else:
        assert "node 1: published already" in refuse(1)
