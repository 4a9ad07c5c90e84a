"""Weeks of a job under the default schedule, against the fixed intervals that are best for it."""

import math
import random
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

HOUR, DAY, WEEK = 3600.0, 86400.0, 7 * 86400.0
END = 4 * WEEK
# Seconds of a step, a snapshot and a parity round.
JOBS = {"small": (0.5, 0.03, 0.03), "replicated": (0.1, 0.3, 0.0), "large": (10.0, 0.3, 2.0)}


@pytest.fixture
def model(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).resolve().parents[2] / "benchmarks")
    import loss_model

    return loss_model


def bursts(model, every_s, count, apart_s, seed):
    chance = random.Random(seed)
    return sorted(
        (at_s + chance.uniform(0, count * apart_s), node_lost)
        for at_s, node_lost in model.random_failures(every_s, END - DAY, 0.5, seed)
        for _ in range(count)
    )


FAILURES = {
    "absent": lambda model, seed: [],
    "weekly": lambda model, seed: model.random_failures(WEEK, END, 0.5, seed),
    "every 8 hours": lambda model, seed: model.random_failures(8 * HOUR, END, 0.5, seed),
    "ranks every 2 hours": lambda model, seed: model.random_failures(2 * HOUR, END, 0, seed),
    "nodes every 2 hours": lambda model, seed: model.random_failures(2 * HOUR, END, 1, seed),
    "bursts": lambda model, seed: bursts(model, 3 * DAY, 20, 300, seed),
    "a bad first day": lambda model, seed: model.random_failures(600, DAY, 0.5, seed),
    "a bad last day": lambda model, seed: [
        (END - at_s, lost) for at_s, lost in reversed(model.random_failures(600, DAY, 0.5, seed))
    ],
}


@pytest.mark.parametrize("failures", FAILURES)
@pytest.mark.parametrize("job", JOBS)
def test_the_loss_is_within_twice_that_of_the_best_fixed_intervals(model, job, failures):
    """Pauses and bookkeeping are left out: they are the same on both sides, and would help."""
    for seed, checkpoint_every_s in enumerate((math.inf, 300.0)):
        costs = model.Job(*JOBS[job], checkpoint_every_s=checkpoint_every_s)
        found = FAILURES[failures](model, seed)
        ours_s = model.adaptive_loss_s(costs, found, END, from_s=HOUR)
        best_s = model.best_fixed_loss_s(costs, [f for f in found if f[0] >= HOUR], END - HOUR)
        assert ours_s <= max(2 * best_s, best_s + 0.003 * (END - HOUR))


def test_using_up_the_budget_would_not_pass(model, monkeypatch):
    job = model.Job(*JOBS["small"])
    assert model.adaptive_loss_s(job, [], DAY, from_s=HOUR) < 0.003 * DAY
    monkeypatch.setattr("ftrain.snapshot.protocol.budget._with_least_loss", lambda *a: a[2:])
    assert model.adaptive_loss_s(job, [], DAY, from_s=HOUR) > 0.015 * DAY
