"""A wait that has ended by itself gets as long the next time, and other kinds of hang do not."""

from dataclasses import replace

import pytest
from test_diagnosis_rules import receiving, stalled, waiting
from test_gpu_hang_rules import GpuJob
from watchdog_world import World

from ftrain.comms import wire
from ftrain.comms.protocol.diagnosis_messages import KnownWaits
from ftrain.comms.protocol.messages import EarlierHangs
from ftrain.comms.protocol.phases import Where
from ftrain.configs.schema import DetectionConfig
from ftrain.recovery.protocol.diagnosis.rules import DiagnosisRules, Send, StallEnded


class RecoveringJob(GpuJob):
    """Four ranks whose waits may end, and whose agents keep what they are told."""

    def __init__(self, **settings):
        super().__init__(seed=1, **settings)
        self.steps_done, self.endings, self.known = 5, [], {}
        self.new_coordinator(DetectionConfig(**settings))

    def new_coordinator(self, config):
        self.rules = rules = DiagnosisRules(config)
        receive = rules.receive

        def listening(now_s, message):
            outputs = receive(now_s, wire.decode(wire.encode(message)))
            for output in outputs:
                if isinstance(output, StallEnded):
                    self.endings.append(output.text)
                elif isinstance(output, Send) and isinstance(output.message, KnownWaits):
                    order = wire.decode(wire.encode(output.message))
                    assert order.epoch == self.epoch
                    self.known[output.node] = order.ended_waits
            return outputs

        rules.receive = listening

    def report(self, rank, **fields):
        states = tuple(replace(s, steps_done=self.steps_done) for s in fields.pop("stalled", ()))
        known = self.known.get(rank, ())
        super().report(
            rank, stalled=states, steps_done=self.steps_done, ended_waits=known, **fields
        )

    def go_on(self, steps=1):
        self.steps_done += steps
        for rank in [*range(self.ranks)] * 2:
            self.report(rank)

    def wait_and_go_on(self, seconds, states):
        self.stall(seconds, *states)
        assert not any(found.failures for found in self.verdicts)
        self.go_on()

    def restart(self, hangs):
        self.epoch, self.verdicts, self.hangs, self.steps_done = self.epoch + 1, [], hangs, 0


def loader(job, **fields):
    return [*waiting(0, 1, 2, **fields), stalled(3, 6, loading=True, idle_s=1, **fields)]


def long_kernel(job, **fields):
    return [job.gpu(0, 6, "", **fields), *(job.gpu(rank, **fields) for rank in (1, 2, 3))]


def evaluation(job, **fields):
    return [job.gpu(0, 6, "", group={"ahead": 0}, **fields), *long_kernel(job, **fields)[1:]]


def gather(job, **fields):
    states = [stalled(rank, waits="gather", **fields) for rank in range(4)]
    return [replace(s, pending=(replace(s.pending[0], first_use=False),)) for s in states]


def all_reduce(job, **fields):
    return waiting(0, 1, 2, 3, **fields)


def open_transfer(job, **fields):
    busy = receiving(3, 0, **fields)
    busy = replace(busy, pending=(replace(busy.pending[0], sequence=2, awaited=False),))
    return [*waiting(0, 1, 2, **fields), busy]


USUAL_S = {loader: 6, long_kernel: 2.25, evaluation: 7, gather: 2.25, all_reduce: 2.25}
USUAL_S[open_transfer] = 7
SHORT = {"loader_stall_s": 6, "user_warn_s": 7}


def job_that_has_learned(kind, **settings):
    """The first wait of 10 s is restarted, and ends in the first step after that."""
    job = RecoveringJob(**SHORT | settings)
    job.restarts_between(USUAL_S[kind] - 0.5, 10, kind(job, step=10))
    job.restart(EarlierHangs(2, 10))
    job.wait_and_go_on(10, kind(job, step=10, first_step=True))
    return job


@pytest.mark.slow
@pytest.mark.parametrize("kind", USUAL_S)
def test_a_wait_that_has_ended_gets_twice_as_long_at_any_step_and_after_restarts(kind):
    job = job_that_has_learned(kind)
    job.restart(EarlierHangs(1, 15))
    job.go_on()
    found = job.restarts_between(19, 21, kind(job, step=30))
    assert "extended because such a wait has ended after" in found.text


@pytest.mark.slow
@pytest.mark.parametrize("kind", USUAL_S)
def test_other_kinds_of_hang_keep_their_timeouts(kind):
    job = job_that_has_learned(kind)
    for other in USUAL_S.keys() - {kind}:
        job.restart(EarlierHangs())
        job.go_on()
        job.restarts_between(USUAL_S[other] - 0.5, USUAL_S[other] + 1, other(job, step=30))


@pytest.mark.parametrize("kind", USUAL_S)
def test_user_stall_s_bounds_it(kind):
    job = job_that_has_learned(kind, user_stall_s=14)
    assert "(detection.user_stall_s)" in job.restarts_between(13, 15, kind(job, step=30)).text


def test_a_loaders_usual_wait_is_not_reported_again():
    job = job_that_has_learned(loader)
    job.restart(EarlierHangs())
    job.go_on()
    job.wait_and_go_on(11, loader(job, step=30))
    assert job.verdicts == []
    job.stall(18, *loader(job, step=40))
    assert [found.failures for found in job.verdicts] == [()]

    world = World(ranks=1, config=DetectionConfig(**SHORT))
    world.watchdog.ended_waits.merge(job.known[0])
    world.set(0, loading=True)
    assert world.run(11) == []
    assert [verdict.action for verdict in world.run(7)] == ["warn"]


def test_a_new_coordinator_learns_it_from_the_agents():
    job = job_that_has_learned(loader)
    job.new_coordinator(DetectionConfig(**SHORT))
    job.restarts_between(19, 21, loader(job, step=30))


def test_a_wait_that_is_not_followed_by_a_step_proves_nothing():
    job = RecoveringJob(**SHORT)
    job.stall(5.5, *loader(job))
    job.go_on(steps=0)
    job.restart(EarlierHangs())
    job.go_on(steps=9)
    job.restarts_between(5.5, 7, loader(job, step=30))


@pytest.mark.parametrize("kind", [loader, all_reduce, long_kernel])
def test_of_a_first_steps_waits_only_those_of_the_data_count(kind):
    """A new launch fast-forwards through them, while it connects and compiles only once."""
    job = RecoveringJob(**SHORT)
    job.wait_and_go_on(10, kind(job, step=10, first_step=True))
    timeout_s = 20 if kind is loader else USUAL_S[kind]
    job.restarts_between(timeout_s - 0.5, timeout_s + 1, kind(job, step=30))


def test_a_loader_that_was_busy_says_nothing_about_an_idle_one():
    job = RecoveringJob(**SHORT)
    job.wait_and_go_on(20, [replace(state, idle_s=0) for state in loader(job)])
    job.restarts_between(5.5, 7, loader(job, step=30))


# ---- the node's watchdog


def gil_asleep(world, on):
    world.beating[1] = not on


def gil_busy(world, on):
    world.beating[1], world.busy[1] = not on, float(on)


def all_waiting(world, on):
    for rank in world.samples:
        world.set(rank, where=Where.BACKWARD if on else Where.USER)


def restart_after_s(world, wait):
    wait(world, True)
    for polls in range(1, 400):
        if any(verdict.action == "restart" for verdict in world.run(0.25)):
            return polls / 4
    return None


@pytest.mark.parametrize("later", [gil_asleep, gil_busy, all_waiting])
@pytest.mark.parametrize("wait", [gil_asleep, gil_busy, all_waiting])
def test_the_watchdog_allows_a_wait_that_has_ended(wait, later):
    config = DetectionConfig(gil_busy_s=5, user_warn_s=6, user_stall_s=40)
    usual_s = restart_after_s(World(config=config), later)
    world = World(config=config, hangs=EarlierHangs(2, 10))
    wait(world, True)
    assert all(verdict.action == "warn" for verdict in world.run(10))
    wait(world, False)
    for rank in world.samples:
        world.step(rank)
    world.run(1)
    # A rank that may sleep with the GIL for so long may also compute.
    allowed = later is wait or (wait, later) == (gil_asleep, gil_busy)
    assert restart_after_s(world, later) == pytest.approx(20 if allowed else usual_s, abs=1)


def test_each_batch_of_a_fast_forward_is_progress():
    world = World(ranks=1, config=DetectionConfig(user_stall_s=10))
    world.set(0, steps_done=0, loading=True)
    for batches in range(5):
        world.set(0, fast_forwarded=batches)
        assert world.run(8) == []
    assert [verdict.action for verdict in world.run(3)] == ["restart"]
