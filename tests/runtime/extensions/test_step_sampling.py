"""Which steps a rank times."""

import random

import pytest

from ftrain.runtime.extensions.diagnosis.sampling import FIRST_STEPS, SAMPLE_EVERY, StepSampler

SEEDS = range(8)


class Rank:
    """Takes steps of given lengths, as the telemetry does."""

    def __init__(self, seed=0, jitter=0.03, overhead_s=0.0, **arguments):
        self.sampler = StepSampler(1.25, **arguments)
        self.chance, self.jitter, self.overhead_s = random.Random(seed), jitter, overhead_s
        self.step, self.now_s, self.timed = 0, 0.0, True

    def train(self, steps, length=lambda step: 0.1):
        """Returns whether each step was timed."""
        timed = []
        for _ in range(steps):
            timed.append(self.timed)
            overhead_s = self.overhead_s * self.timed
            step_s = length(self.step) * self.chance.lognormvariate(0, self.jitter) + overhead_s
            if self.step >= 2:
                self.sampler.slowdown.add(step_s, overhead_s)
            self.step, self.now_s = self.step + 1, self.now_s + step_s
            self.timed = self.sampler.begin(self.step, self.now_s)
        return timed


def test_a_steady_job_times_its_first_steps_and_the_sample():
    timed = [step for step, is_timed in enumerate(Rank().train(400)) if is_timed]
    assert timed == [*range(FIRST_STEPS), *range(SAMPLE_EVERY, 400, SAMPLE_EVERY)]


HEALTHY = {
    "uneven batches": (0.35, lambda step: 0.1),
    "accumulation": (0.03, lambda step: 0.5 if step % 4 == 3 else 0.1),
    "long accumulation": (0.03, lambda step: 0.4 if step % 32 == 31 else 0.1),
    "saves": (0.03, lambda step: 0.4 if step % 100 == 50 else 0.1),
    "evaluations": (0.03, lambda step: 5.0 if step % 500 == 250 else 0.1),
    "long evaluations": (0.03, lambda step: 100.0 if step % 2000 == 250 else 1.0),
    "very short steps": (0.5, lambda step: 0.0005),
}


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("name", HEALTHY)
def test_a_healthy_job_times_under_a_twentieth_of_its_steps(name, seed):
    jitter, length = HEALTHY[name]
    timed = Rank(seed, jitter).train(20_000, length)
    assert sum(timed) < len(timed) / 20


@pytest.mark.parametrize("seed", SEEDS)
def test_each_slowdown_is_timed_from_its_third_step_until_soon_after_its_end(seed):
    rank = Rank(seed)
    rank.train(25)
    for factor in (4, 1.5, 2, 1.5, 4, 1.4):
        assert all(rank.train(30, lambda step, factor=factor: 0.1 * factor)[2:])
        after = rank.train(60)
        assert all(after[:10])
        assert sum(after[40:]) <= 1


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("every", "factor"), [(3, 2), (10, 4), (40, 15)])
def test_delays_that_recur_are_timed(every, factor, seed):
    rank = Rank(seed)
    rank.train(100)
    timed = rank.train(10 * every, lambda step: 0.1 * (factor if step % every == 0 else 1))
    assert all(timed[3 * every :])


@pytest.mark.parametrize("step_s", [0.1, 5.0])
def test_a_job_that_stays_slower_goes_back_to_the_sample_and_notices_the_next_slowdown(step_s):
    rank = Rank()
    rank.train(100, lambda step: step_s)
    assert all(rank.train(128, lambda step: 2 * step_s)[3:])
    rank.train(400, lambda step: 2 * step_s)
    assert sum(rank.train(10 * SAMPLE_EVERY, lambda step: 2 * step_s)) == 10
    assert all(rank.train(20, lambda step: 3 * step_s)[3:])


def test_one_long_step_has_only_the_next_one_timed():
    rank = Rank()
    rank.train(20)
    assert rank.train(1, lambda step: 0.4) + rank.train(5) == [False, True, *[False] * 4]


def test_a_long_step_among_the_first_hides_no_slowdown():
    rank = Rank()
    rank.train(20, lambda step: 3.0 if step == 3 else 0.1)
    assert all(rank.train(20, lambda step: 0.15)[2:])


def test_the_cost_of_timing_is_no_reason_to_go_on_timing():
    rank = Rank(overhead_s=0.1)
    rank.train(300)
    assert any(rank.train(10, lambda step: 0.5))
    rank.train(50)
    assert sum(rank.train(10 * SAMPLE_EVERY)) == 10


@pytest.mark.parametrize(("step_s", "steps"), [(0.05, 60), (2.0, 16)])
def test_an_order_lasts_for_some_steps_and_some_seconds(step_s, steps):
    rank = Rank(jitter=0)
    rank.train(SAMPLE_EVERY + 1, lambda step: step_s)
    rank.sampler.order(rank.step + 1, rank.now_s)
    assert sum(rank.train(SAMPLE_EVERY - 1, lambda step: step_s)) == pytest.approx(steps, abs=1)


def test_all_steps_before_a_given_one_are_timed():
    assert Rank(until_step=30).train(40) == [True] * 30 + [False] * 10
