"""Which streaks of skipped updates a healthy loss scale explains."""

import math

import pytest

from ftrain.checkpoint.formats.codec import decode_entry, encode_tree
from ftrain.checkpoint.protocol.overflows import after_update, saved_streak


def alarm_after(scales, hysteresis=1):
    """The number of updates, all skipped at these scales, until the alarm; None: there is none."""
    streak = None
    for step, scale in enumerate(scales):
        if (streak := after_update(streak, step, True, scale, hysteresis)).stopped:
            return streak.updates
    return None


@pytest.mark.slow
@pytest.mark.parametrize("start", [2.0**16, 2.0**32, 2.0**127])
@pytest.mark.parametrize("backoff", [0.125, 0.5, 0.95])
@pytest.mark.parametrize("hysteresis", [1, 2, 50])
def test_a_falling_scale_is_healthy_even_far_below_one(start, backoff, hysteresis):
    count = int(math.log(2.0**-20 / start, backoff))
    scales = (start * backoff**n for n in range(count) for _ in range(hysteresis))
    assert alarm_after(scales, hysteresis) is None


def test_a_scale_that_is_too_low_or_no_longer_falls_is_not():
    assert alarm_after(2.0 ** (16 - n) for n in range(99)) == 42
    assert alarm_after(max(1.0, 2.0 ** (16 - n)) for n in range(99)) == 38
    assert alarm_after([128.0] * 99) == alarm_after([math.inf] * 99) == 22
    assert alarm_after([0.0] * 99) == alarm_after([math.nan] * 99) == 20


def test_only_an_update_at_a_usable_scale_ends_a_streak():
    streak = after_update(None, 7, True, 1.0)
    assert after_update(streak, 8, False, 0.5) is None
    assert after_update(streak, 8, False, 1e-12).step == 7
    assert after_update(None, 8, False, 1e-12) is None


def test_the_saved_streak_includes_the_updates_that_were_not_read_yet():
    unread = [(5, 0.0, 8.0, 1), (6, 1.0, 8.0, 1), (7, 1.0, 4.0, 1)]
    small = encode_tree({"a": "overflows", "overflows": {"streak": (2, 16.0), "unread": unread}})
    assert saved_streak(decode_entry(small, "overflows")).step == 6
    assert decode_entry(small, "other") is decode_entry(b"", "overflows") is None
