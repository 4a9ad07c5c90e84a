"""The spike detector, on seeded series."""

import math
import random

import pytest

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.recovery.protocol.spikes import GRADIENT_NORM, LASTING_UPDATES, LOSS, SpikeDetector

STEPS, ONSET = 500, 300


def noisy(level, rng, deviation=0.08):
    return level * math.exp(rng.gauss(0, deviation))


CLEAN = {
    "decay": lambda step, rng: noisy(2 + 8 * math.exp(-step / 40), rng),
    "rise in warm-up": lambda step, rng: noisy(1 + min(step, 100) / 40, rng),
    "harder data": lambda step, rng: noisy(2 if step < ONSET else 3, rng, 0.05),
    "easier data": lambda step, rng: noisy(2 if step < ONSET else 0.2, rng),
    "two sources": lambda step, rng: noisy(6 if step % 4 == 0 else 1, rng),
    "very noisy": lambda step, rng: noisy(1, rng, 0.9),
    "converged": lambda step, rng: noisy(1, rng) if step < 99 else 1e-4 * rng.random() ** 30,
    "negative": lambda step, rng: -noisy(50, rng),
    "through zero": lambda step, rng: 1 - step / 200 + rng.gauss(0, 0.05),
    "around zero": lambda step, rng: rng.gauss(0, 1) * rng.expovariate(1) ** 0.5,
    "zero": lambda step, rng: 0.0,
    "overflows": lambda step, rng: rng.choice([math.inf, math.nan, *[noisy(2, rng)] * 8]),
}


def run(values, restarts=()):
    """The onsets, and the step at which a spike was found lasting."""
    detector, onsets, lasting = SpikeDetector(), [], None
    for step, value in enumerate(values):
        if step in restarts:
            detector = SpikeDetector(decode_tree(encode_tree(detector.state())))
        if spike := detector.see(step, value if isinstance(value, dict) else {LOSS: value}):
            onsets.append(spike.step)
        if detector.lasting and lasting is None:
            lasting = detector.lasting.step, step
    return onsets, lasting


@pytest.mark.parametrize("name", CLEAN)
@pytest.mark.parametrize("seed", range(3))
def test_clean_training_raises_no_alarm(name, seed):
    rng = random.Random(seed)
    assert run([CLEAN[name](step, rng) for step in range(STEPS)]) == ([], None)


@pytest.mark.parametrize("length", [1, 8, 60, STEPS])
@pytest.mark.parametrize(("level", "high"), [(2, 6), (-50, 400), (1e-3, 1e30)])
def test_a_spike_is_found_once_whatever_the_restarts(length, level, high):
    rng = random.Random(length)
    levels = [high if 0 <= step - ONSET < length else level for step in range(STEPS)]
    values = [noisy(one, rng) for one in levels]
    expected = [ONSET], (ONSET, ONSET + LASTING_UPDATES - 1) if length > 8 else None
    assert run(values) == expected
    assert run(values, restarts={10, 100, *range(ONSET - 2, ONSET + 25)}) == expected


def test_a_huge_spike_does_not_hide_the_next_one():
    assert run([{300: 1e9, 330: 5.0}.get(step, 2.0) for step in range(STEPS)])[0] == [300, 330]


def test_the_gradient_norm_dates_a_spike_but_only_the_loss_makes_it_lasting():
    def values(loss):
        return [
            {LOSS: loss if step >= ONSET + 3 else 2.0, GRADIENT_NORM: 50 if step >= ONSET else 1}
            for step in range(STEPS)
        ]

    assert run(values(2.0)) == ([ONSET], None)
    assert run(values(9.0)) == ([ONSET], (ONSET, ONSET + LASTING_UPDATES - 1))


def test_a_harder_source_that_is_mixed_in_later_becomes_normal():
    onsets, lasting = run([6.0 if step >= ONSET and step % 3 == 0 else 1.0 for step in range(900)])
    assert lasting is None
    assert len(onsets) <= 3


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_a_detector_that_is_restored_before_each_value_finds_the_same(seed):
    """That one sorts every window, and the other only a few."""
    rng, level = random.Random(seed), 1.0
    running, state, found = SpikeDetector(), None, 0
    for step in range(1500):
        level *= rng.choice([0.3, 3.0]) if rng.random() < 0.005 else 0.998
        loss = noisy(level, rng, 0.05) * (rng.uniform(1.5, 3) if rng.random() < 0.03 else 1)
        values = {LOSS: loss, GRADIENT_NORM: noisy(level, rng, 0.5)}
        restored = SpikeDetector(state)
        spike = restored.see(step, values)
        assert running.see(step, values) == spike
        state = restored.state()
        assert running.state() == state
        found += spike is not None
    assert found
