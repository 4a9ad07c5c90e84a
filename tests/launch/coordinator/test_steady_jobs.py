"""While a job only trains, the coordinator wakes rarely, and its timeouts are still exact."""

import asyncio
import os
from contextlib import contextmanager
from dataclasses import replace

import pytest
from coordinated_job import DONE, running
from jumping_loop import run_jumping

from ftrain.comms.job import JobSpec, write_job
from ftrain.comms.protocol.messages import NodeStall, StopRequest
from ftrain.configs.parser.resolve import resolve
from ftrain.launch.coordinator.features.base import Features, JobFeature
from ftrain.launch.coordinator.job_coordinator import Coordinator
from ftrain.launch.coordinator.steering import TICK_S
from ftrain.recovery.protocol.membership.roster import Disconnected
from ftrain.recovery.protocol.membership.transitions import Phase

CHANGES = {
    "a checkpoint": lambda job: job.machine.request_flush(),
    "a stop": lambda job: job.give(StopRequest("SIGTERM")),
    "a drain": lambda job: job.say(1, signals=("SIGTERM",)),
    "a stall": lambda job: job.say(1, stall=NodeStall((), (), progress=False, idle_allowed=False)),
    "a node that is done": lambda job: job.say(1, state=DONE),
    "a closed connection": lambda job: job.give(Disconnected(1)),
    "half a lease of silence": lambda job: job.tick(6),
    "a failure": lambda job: job.fail(job.machine.hard.epoch),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_job_is_steady_until_something_has_to_be_timed(change):
    job, _ = running(drain_ticks=20)
    job.tick(5)
    assert job.machine.is_steady
    CHANGES[change](job)
    assert not job.machine.is_steady


def test_a_spare_that_is_lost_for_good_leaves_the_job_steady():
    job, _ = running(spares=1)
    job.say(2)
    for _ in range(11):
        job.tick()
        job.say()
    assert job.machine.absence(2)
    assert job.machine.is_steady


class Wakes(JobFeature):
    count = 0

    def before_tick(self):
        self.count += 1


@contextmanager
def coordinator(folder, lease_s):
    """A coordinator's loop around a machine whose job runs; also yields that job's reports."""
    config = resolve([f"detection.node_lease_s={lease_s}"])
    spec = JobSpec(
        run_id="run",
        secret="ab" * 16,
        run_dir=str(folder),
        config=config,
        argv=("train.py",),
        module=False,
        script_digest="",
        coordinator="127.0.0.1:1",
        front_pid=os.getpid(),
    )
    (folder / "state").mkdir()
    loop = Coordinator(spec, write_job(spec))
    job, _ = running(lease_ticks=round(lease_s / TICK_S))
    loop.machine = job.machine
    loop.features = Features(loop, [Wakes])
    loop.features.build()
    ticking = loop.spawn(loop._tick())
    try:
        yield loop, job.reports
    finally:
        ticking.cancel()
        loop.log.events.close()
        loop.log.files.close(60)
        loop.state_writes.close(60)
        loop.state.close()


def report(loop, reports):
    for node, last in reports.items():
        reports[node] = replace(last, sequence=last.sequence + 1)
        loop._add_to_batch(reports[node])


async def seconds_until_broken(loop):
    began_s = asyncio.get_running_loop().time()
    while loop.machine.phase is Phase.RUNNING:
        await asyncio.sleep(0.01)
    return asyncio.get_running_loop().time() - began_s


def test_the_machine_of_a_steady_job_gets_its_ticks_twice_a_second(tmp_path):
    async def train():
        with coordinator(tmp_path, 5) as (loop, reports):
            for _ in range(20):
                await asyncio.sleep(0.5)
                report(loop, reports)
            return loop.features[Wakes].count, loop.machine.phase

    assert run_jumping(train(), 100.01) == (20, Phase.RUNNING)


@pytest.mark.parametrize("lease_s", [0.5, 2, 5, 40])
@pytest.mark.parametrize("at_s", [0.02, 0.27, 0.44])
@pytest.mark.parametrize("closed", [False, True])
def test_a_lease_ends_on_time_wherever_in_a_batch_it_began(tmp_path, lease_s, at_s, closed):
    async def lose():
        with coordinator(tmp_path, lease_s) as (loop, reports):
            await asyncio.sleep(at_s)
            report(loop, reports)
            if closed:
                loop._host_disconnected(1)
            return await seconds_until_broken(loop)

    expected_s = lease_s / 10 if closed else lease_s
    assert expected_s <= run_jumping(lose(), 100.0) <= expected_s + TICK_S + 0.02
