"""The watchdog's rules: tables, random healthy hours, and broken variants that must be caught."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import pytest
from watchdog_scenarios import SCENARIOS, WORK_SCENARIOS, healthy
from watchdog_world import World, named

from ftrain.comms.protocol.messages import EarlierHangs, RankFailure
from ftrain.comms.protocol.phases import Phase, Where
from ftrain.configs.schema import DetectionConfig, LaunchConfig
from ftrain.recovery.protocol import timeouts, watchdog
from ftrain.recovery.protocol.membership.records import MembershipHard, count_trouble
from ftrain.recovery.protocol.membership.roster import Trouble
from ftrain.recovery.protocol.watchdog import Verdict, Watchdog


@pytest.mark.slow
@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.__name__)
def test_scenario(scenario: Callable[[], None]) -> None:
    scenario()


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, *(pytest.param(n, marks=pytest.mark.soak) for n in (2, 3, 4))])
def test_an_hour_of_healthy_training(seed: int) -> None:
    healthy(seed, hours=1.0)


def _never(*_: Any) -> Iterator[Verdict]:
    yield from ()


def _no_majority(self: Watchdog) -> Iterator[Verdict]:
    for step, counts in self._counts.items():
        if len(set(counts.values())) > 1:
            yield Verdict(max(counts), "desync", f"boundary {step}", watchdog.RESTART)


BROKEN: list[tuple[str, object, str, object]] = [
    ("no patience", timeouts, "HANG_SHARE", 0.1),
    ("the whole limit used up", timeouts, "HANG_SHARE", 1.1),
    ("gaps count in full", watchdog, "_GAP_POLLS", 1e9),
    ("disk wait is a hang", watchdog, "_BUSY_STATES", frozenset()),
    ("any wake-up is progress", watchdog, "_IDLE_SHARE", 0.0),
    ("half a core is nothing", watchdog, "_IDLE_SHARE", 0.9),
    ("declared phases are judged", watchdog, "_QUIET_PHASES", frozenset()),
    ("stale places are believed", watchdog, "_BEAT_FRESH_NS", 10**15),
    ("tracing stops only", watchdog, "_STOPPED_STATES", frozenset("t")),
    ("who left is waited for", watchdog, "_left", lambda sample: False),
    ("no stopped rule", Watchdog, "_judge_stopped", _never),
    ("no gil rule", Watchdog, "_judge_gil", _never),
    ("no user rule", Watchdog, "_judge_user", _never),
    ("no counts rule", Watchdog, "_judge_counts", _never),
    ("no waiting rule", Watchdog, "_judge_waiting", _never),
    ("no all-waiting rule", Watchdog, "_judge_all_waiting", _never),
    ("the highest rank is blamed", Watchdog, "_judge_counts", _no_majority),
    ("everybody joined", watchdog._Track, "joined", True),
    ("nobody joined", watchdog._Track, "joined", False),
]
BROKEN_WORK: list[tuple[str, object, str, object]] = [
    ("children and GPUs are ignored", watchdog._Track, "works", lambda *_: False),
    ("work never ends", watchdog, "_WORK_TIMEOUTS", 10**9),
    ("one sign of work lasts", watchdog, "_WORK_LASTS_NS", 10**10),
    ("a log line is work", watchdog, "_CHILD_LOG_BYTES", 1),
    ("nothing compiles", watchdog, "_FIRST_STEPS", 0),
    ("a busy loop is always a compile", watchdog, "_FIRST_STEPS", 10**9),
    ("a compile never ends", watchdog, "_COMPILE_TIMEOUTS", 10**9),
    ("timeouts never grow", timeouts.Timeout, "extended", lambda self, *_: self),
    ("timeouts grow at every step", EarlierHangs, "at", lambda self, step: self.count),
]


@pytest.mark.parametrize(
    ("what", "owner", "name", "value"),
    [pytest.param(*row, id=row[0]) for row in BROKEN + BROKEN_WORK],
)
@pytest.mark.slow
def test_broken_variant_is_caught(
    what: str, owner: object, name: str, value: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(owner, name, value)
    for scenario in WORK_SCENARIOS if what in (row[0] for row in BROKEN_WORK) else SCENARIOS:
        try:
            scenario()
        except AssertionError:
            return
    pytest.fail(f"no scenario noticed: {what}")


@pytest.mark.slow
def test_random_hangs_are_blamed_on_the_right_rank() -> None:
    """Healthy steps, then one rank hangs in a random way: it alone is named, within the limit."""
    for seed in range(200):
        chance = random.Random(seed)
        world = World(ranks=chance.choice((2, 3, 4)), median_s=chance.choice((0.01, 0.1, 0.5)))
        for _ in range(chance.randint(1, 20)):
            for rank in world.samples:
                world.step(rank)
            assert world.run(0.25) == []
        victim = chance.randrange(world.ranks)
        for rank, sample in world.samples.items():
            if rank != victim:
                count = sample.collectives + 1
                world.set(rank, where=Where.COLLECTIVE, collectives=count)
        kind = chance.choice(("stopped", "gil", "desync"))
        if kind == "stopped":
            world.set(victim, state="T")
        elif kind == "gil":
            world.beating[victim] = False
        else:
            world.set(victim, step=world.samples[victim].step + 1, where=Where.USER)
        world.began_ns = world.now_ns
        limit_s = world.watchdog.limit_ns / 1e9
        assert named(world.run(limit_s)) == [(victim, kind, "restart")], (seed, kind)


def test_evidence_is_in_plain_words() -> None:
    world = World()
    world.set(1, state="T", phase=Phase.STEP)
    [verdict] = world.run(3)
    assert (
        verdict.evidence == "the process has been stopped by a signal for 2.5 s (detection.hang_s)"
    )
    world = World(median_s=1.0, hangs=EarlierHangs(1, 10))
    world.beating[1] = False
    *_, verdict = (verdict for verdict in world.run(32) if verdict.action == "restart")
    assert verdict.evidence.endswith(
        "(detection.hang_steps, extended because this step has hung before)"
    )


@pytest.mark.parametrize(
    ("needs_s", "attempts"), [(2, 1), (8, 2), (500, 3), (1000, 4), (10**4, None)]
)
def test_a_slow_step_passes_within_the_default_restarts_and_a_hang_does_not(needs_s, attempts):
    """Native code sleeps with the GIL at step 10, in every attempt."""
    hard, passed = MembershipHard(), None
    while passed is None and hard.failures_in_row <= LaunchConfig().max_restarts:
        hard = replace(hard, epoch=hard.epoch + 1)
        world = World(ranks=1, config=DetectionConfig(poll_s=2), hangs=hard.hangs)
        world.beating[0] = False
        polls = (verdict for _ in range(needs_s // 2) for verdict in world.run(2))
        if found := next((verdict for verdict in polls if verdict.action == "restart"), None):
            trouble = Trouble((RankFailure(0, found.kind, found.evidence, 0),))
            hard = count_trouble(hard, None, 10, trouble)
        else:
            passed = hard.epoch
    assert passed == attempts


def test_only_hangs_at_the_same_step_add_up():
    hard, counts = MembershipHard(), []
    for kind, step in (("gil", 10), ("signal", 0), ("stall", 11), ("gil", 9), ("gil", 50)):
        trouble = Trouble((RankFailure(0, kind, "", 0),))
        hard = count_trouble(replace(hard, epoch=hard.epoch + 1), None, step, trouble)
        counts.append((hard.hangs.count, hard.hangs.step))
    assert counts == [(1, 10), (1, 10), (2, 11), (3, 11), (1, 50)]


@pytest.mark.parametrize(
    ("fields", "hangs", "expected"),
    [
        ({}, 0, "at 600 s (detection.user_stall_s)"),
        ({"loading": True}, 0, "at 30 s (detection.loader_stall_s) if its data loader is idle"),
        ({"loading": True}, 1, "at 1200 s"),
        ({"loading": True, "steps_done": 0}, 0, "at 600 s"),
        ({"gpu_behind": True}, 0, "at 600 s (detection.user_stall_s), or sooner if its GPU"),
    ],
)
def test_a_warning_announces_the_timeout_that_applies(fields, hangs, expected) -> None:
    rules = Watchdog(DetectionConfig(), range(2), EarlierHangs(hangs, 5))
    sample = watchdog.RankSample(rank=0, phase=Phase.BOUNDARY, step=5, steps_done=5)
    [warning] = [
        verdict
        for second in range(1, 40)
        for verdict in rules.observe(second * 10**9, [replace(sample, gil_beat=second, **fields)])
    ]
    assert f"a restart follows {expected}" in warning.evidence
