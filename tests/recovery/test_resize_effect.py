"""Which first learning rates after a resize are a jump."""

import math

import pytest

from ftrain.recovery.protocol.resize_effect import first_change, has_stopped, jump


def rows(*groups):
    return list(zip(*groups, strict=True))


@pytest.mark.parametrize(
    ("rates", "growth", "found"),
    [
        ([0.04, 0.07, 0.0667, 0.0633, 0.06], 0.5, (0.04, 0.07)),
        ([0.05, 0.05, 0.02, 0.019, 0.018], 2, (0.05, 0.02)),  # a scheduler's, one update later
        ([0.1, 0.05, 0.05, 0.05, 0.05], 0.5, (0.1, 0.05)),
        ([0.74, 0.74, 0.55, 0.49, 0.43], 2, (0.74, 0.55)),
        ([0.69, 0.69, 0.76, 0.73, 0.70], 0.5, (0.69, 0.76)),  # against its direction
        ([0.1, 0.1, 0.1, 0.1, 0.1], 0.5, None),
        ([0.0, 0.001, 0.002, 0.003, 0.004], 2, None),  # a warm-up
        ([0.008, 0.016, 0.017, 0.018, 0.019], 1 / 8, None),  # by the share of the data
        ([0.1, 0.1, 0.1, 0.01, 0.01], 2, None),  # a decay that comes later
        ([0.1, 0.098, 0.098, 0.098, 0.098], 2, None),
    ],
)
def test_a_jump_is_more_than_the_schedules_own_change(rates, growth, found):
    assert jump(rows(rates), growth) == found
    assert jump(rows([0.0] * 5, rates), growth) == found


def test_a_rate_that_is_no_number_is_a_jump():
    assert jump(rows([0.1, math.nan]), 2) is not None


def test_the_line_gets_the_first_rate_that_the_new_size_has_computed():
    assert first_change(rows([0.0] * 4, [0.5, 0.5, 0.4, 0.3])) == (0.5, 0.4)
    assert first_change(rows([0.5, 0.5, 0.5, 0.1])) == (0.5, 0.5)
    assert first_change([[0.5]]) is None


@pytest.mark.parametrize(
    ("before", "now", "stopped"),
    [
        ([0.1, 0.0], [0.0, 0.0], True),
        ([0.1], [-0.2], True),
        ([0.1], [math.nan], True),
        ([0.1, 0.1], [0.0, 0.1], False),
        ([0.0], [0.0], False),
        ([], [], False),
    ],
)
def test_training_has_stopped_if_no_group_learns_any_more(before, now, stopped):
    assert has_stopped(before, now) == stopped
