"""Routine replica comparisons stay within their share of the overhead budget."""

import pytest

from ftrain.runtime.extensions.diagnosis.digest_schedule import DigestSchedule


def compared(every_steps, cost_s, step_s, first=1, last=6400):
    schedule, steps = DigestSchedule(every_steps, 0.03), []
    schedule.taken(first, first * step_s, 5 * cost_s)  # those after a start; the first is slow
    schedule.taken(first + 1, (first + 1) * step_s, cost_s)
    for step in range(first + 2, last + 1):
        if schedule.is_due(step, step * step_s):
            schedule.taken(step, step * step_s, cost_s)
            steps.append(step)
    return steps


@pytest.mark.parametrize(
    ("every_steps", "cost_s", "step_s", "interval"),
    [
        (None, 0.1, 1.0, 100),
        (None, 0.1, 0.1, 400),
        (None, 0.005, 0.001, 100),
        (100, 0.1, 0.001, 100),
        (10, 0.1, 0.1, 10),
    ],
)
def test_only_the_default_interval_grows_and_only_for_costly_digests(
    every_steps, cost_s, step_s, interval
):
    assert compared(every_steps, cost_s, step_s) == list(range(interval, 6401, interval))


def test_ranks_that_measure_different_costs_meet_at_the_longest_interval():
    ranks = [set(compared(None, cost_s, 0.1, first=1234)) for cost_s in (0.02, 0.1, 0.2)]
    assert sorted(set.intersection(*ranks)) == list(range(1600, 6401, 800))
