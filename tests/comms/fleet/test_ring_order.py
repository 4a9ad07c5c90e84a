"""The order of a ring, against all orders; many members against what bounds them."""

from __future__ import annotations

import itertools
import math
import random
from collections.abc import Callable

import pytest

from ftrain.comms.errors import UsageError
from ftrain.comms.fleet.protocol.traffic import ring_order
from ftrain.comms.fleet.protocol.traffic.ring_bound import has_cover
from ftrain.comms.fleet.protocol.traffic.ring_exact import has_ring
from ftrain.comms.fleet.protocol.traffic.ring_links import (
    RingLinks,
    measured_rows,
    ring_pairs,
    score,
)
from ftrain.comms.fleet.protocol.traffic.ring_order import Ring, best_ring, decide

Rows = list[list[float | None]]


def random_rows(
    rng: random.Random, count: int, unknown: float = 0, broken: float = 0, steps: int = 0
) -> Rows:
    """Rates of any order of magnitude; in half of the cases few different ones, so that many are
    equal."""
    steps = steps or rng.choice([5, 1000])

    def rate() -> float | None:
        if rng.random() < unknown:
            return None
        return 0.0 if rng.random() < broken else 1e6 * 1000 ** (rng.randint(1, steps) / steps)

    return [[rate() for _ in range(count)] for _ in range(count)]


def host_rows(rng: random.Random, count: int, host: int, zone: int) -> Rows:
    """Hosts of ``host`` members, zones of ``zone``: 5 GB/s, 1 GB/s, 100 MB/s, and how they vary."""

    def rate(a: int, b: int) -> float:
        if a // host == b // host:
            return max(1e9, rng.gauss(5e9, 3e8))
        return max(1e6, rng.gauss(1e9, 5e7) if a // zone == b // zone else rng.gauss(1e8, 2e7))

    return [[rate(a, b) for b in range(count)] for a in range(count)]


def by_trying(rows: Rows, slack: float) -> tuple[tuple[int, ...], float]:
    """The best order of all, and the rate of the slowest link that bounds them."""
    links = RingLinks(rows)
    orders = [(0, *rest) for rest in itertools.permutations(range(1, len(rows)))]
    bound = max(map(links.slowest, orders))
    near = [order for order in orders if links.slowest(order) >= bound * (1 - slack)]
    return min(near, key=lambda order: (-links.total_score(order), order)), bound


def compare_with_all_orders() -> None:
    for seed in range(300):
        rng = random.Random(seed)
        share = rng.choice([0, 0.1, 0.4])
        rows = random_rows(rng, rng.choice([2, 3, 4, 5, 5, 6]), share, share)
        slack = rng.choice([0.0, 0.1, 0.5])
        order, bound = by_trying(rows, slack)
        ring = best_ring(rows, slack)
        assert (ring.order, ring.bound, ring.exact) == (order, bound, True), f"seed {seed}"
        assert ring.slowest >= bound * (1 - slack)


def test_few_members_get_the_best_of_all_orders() -> None:
    compare_with_all_orders()


@pytest.mark.slow
def test_seven_members_get_the_best_of_all_orders() -> None:
    for seed in range(100):
        rows = random_rows(random.Random(seed), 7, 0.1, 0.2)
        order, bound = by_trying(rows, 0.1)
        assert (best_ring(rows).order, best_ring(rows).bound) == (order, bound), f"seed {seed}"


def least_time(links: RingLinks, _floor: float) -> tuple[int, ...]:
    """What PCCL looks for: the least sum of 1/rate."""
    orders = [(0, *rest) for rest in itertools.permutations(range(1, links.count))]

    def cost(order: tuple[int, ...]) -> float:
        rates = [links.rates[a][b] for a, b in ring_pairs(order)]
        return sum(1 / rate if rate else 1e9 for rate in rates)

    return min(orders, key=cost)


MUTANTS: dict[str, tuple[str, Callable[..., object]]] = {
    "sum of 1/rate": ("best_total", least_time),
    "sum of logarithms only": (
        "best_total",
        lambda links, _floor, real=ring_order.best_total: real(links, 0.0),
    ),
    "first ring that will do": (
        "best_total",
        lambda links, floor: next(
            order
            for rest in itertools.permutations(range(1, links.count))
            if links.slowest(order := (0, *rest)) >= floor
        ),
    ),
    "next to the best": (
        "best_slowest",
        lambda links, real=ring_order.best_slowest: real(links) * 0.8,
    ),
}


@pytest.mark.parametrize("name", MUTANTS)
def test_another_objective_is_caught(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ring_order, *MUTANTS[name])
    with pytest.raises(AssertionError):
        compare_with_all_orders()


def test_one_very_slow_link_is_not_taken_for_several_good_ones() -> None:
    """Where the sum of 1/rate takes a link of 1 of otherwise 10, and the ring could have 2.5."""
    slow, ring = 1e6, [(0, 1), (1, 2), (2, 3), (3, 4), (4, 0)]
    rows: Rows = [[0.4 * slow] * 5 for _ in range(5)]
    for a, b in ring:
        rows[a][b] = 2.5 * slow
    other = [(0, 2), (2, 4), (4, 1), (1, 3), (3, 0)]
    for a, b in other:
        rows[a][b] = 10 * slow
    rows[3][0] = slow
    assert best_ring(rows).order == (0, 1, 2, 3, 4)
    assert least_time(RingLinks(rows), 0) == (0, 2, 4, 1, 3)


def test_links_of_no_use() -> None:
    rows: Rows = [[0.0] * 4 for _ in range(4)]
    assert best_ring(rows).slowest == 0
    for a, b in [(0, 2), (2, 1), (1, 3)]:
        rows[a][b] = 7e6
    ring = best_ring(rows)  # one broken link is left, rather than two
    assert (ring.order, ring.slowest) == ((0, 2, 1, 3), 0)
    rows[3][0] = None  # better than broken; counts as slow as the slowest that works
    ring = best_ring(rows)
    assert (ring.order, ring.slowest, ring.unmeasured) == ((0, 2, 1, 3), 7e6, 1)
    nothing_known: Rows = [[None] * 4 for _ in range(4)]
    assert best_ring(nothing_known).order == (0, 1, 2, 3)
    assert best_ring([[None]]) == Ring((0,), math.inf, math.inf, 0, True)
    assert best_ring([[None]]).gap == 0


@pytest.mark.parametrize(
    "rows",
    [[], [[1.0, 2.0]], [[0, -1.0], [1, 0]], [[0, math.nan], [1, 0]], [[0, math.inf], [1, 0]]],
)
def test_rates_that_can_not_be_are_refused(rows: Rows) -> None:
    with pytest.raises(UsageError):
        best_ring(rows)


def test_slack_that_can_not_be_is_refused() -> None:
    with pytest.raises(UsageError, match="slack"):
        best_ring([[None]], slack=1.0)


def test_rows_come_from_what_was_measured() -> None:
    rows = measured_rows(["x", "y"], {("x", "y"): 3.0, ("z", "x"): 4.0})
    assert rows == [[None, 3.0], [None, None]]


def test_scores_are_integers_that_grow_like_the_logarithm() -> None:
    rates = [10 ** (n / 100) for n in range(-100, 1200)]
    scores = [score(rate) for rate in rates]
    assert scores == sorted(set(scores))
    for rate, found in zip(rates, scores, strict=True):
        assert abs(found / (1 << 20) - math.log2(rate) - 2) < 0.1
    assert score(2e6) - score(1e6) == 1 << 20
    assert score(0) < 1000 * score(5e-324)


def crossings(order: tuple[int, ...], size: int) -> int:
    return sum(a // size != b // size for a, b in ring_pairs(order))


@pytest.mark.slow
def test_members_of_a_host_stand_together() -> None:
    """Where all ways between hosts are alike but for noise, the ring enters each host once."""
    for seed in range(20):
        rng = random.Random(seed)
        rows = host_rows(rng, 12, 3, 12)
        names = rng.sample(range(12), 12)  # whatever the numbers of the members are
        ring = best_ring([[rows[a][b] for b in names] for a in names])
        assert crossings(tuple(names[n] for n in ring.order), 3) == 4, f"seed {seed}"


@pytest.mark.slow
def test_search_comes_near_the_best_ring() -> None:
    gaps = []
    for seed in range(100):
        rng = random.Random(seed)
        share = rng.choice([0, 0.1, 0.3])
        rows = random_rows(rng, rng.randint(4, 12), share, share)
        exact, found = best_ring(rows, 0.0), best_ring(rows, 0.0, exact_max=0)
        assert not found.exact
        assert found.bound >= exact.slowest >= found.slowest
        assert sorted(found.order) == list(range(len(rows)))
        gaps.append(1 - found.slowest / exact.slowest if exact.slowest else 0.0)
    best = sum(gap == 0 for gap in gaps)
    print(f"{best} of 100 found the best ring; mean gap {sum(gaps) / 100:.2%}, max {max(gaps):.0%}")
    assert best >= 95
    assert max(gaps) <= 0.1


@pytest.mark.slow
def test_search_that_only_joins_chains_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ftrain.comms.fleet.protocol.traffic.ring_search._reach", lambda *_: False)
    with pytest.raises(AssertionError):
        test_search_comes_near_the_best_ring()


@pytest.mark.slow
def test_bounds_are_bounds() -> None:
    """A ring is a cover; and what all orders say is never above what is claimed."""
    for seed in range(60):
        rng = random.Random(seed)
        links = RingLinks(random_rows(rng, rng.randint(3, 7), 0.2, 0.3))
        nearest = ring_order.Nearest(links.rates)
        floors = {rate for row in links.rates for rate in row}
        for floor in floors - {0.0}:
            cover = has_cover(links.rates, nearest.out, floor)
            assert cover >= has_ring(links.rates, floor), f"seed {seed}"
            assert cover == any(
                all(links.rates[a][b] >= floor for a, b in enumerate(targets))
                for targets in itertools.permutations(range(links.count))
            )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "gap_max"),
    [
        pytest.param("any rates", 0.02, marks=pytest.mark.soak),
        ("half unknown, some broken", 0.02),
        ("hosts", 0.15),
    ],
)
@pytest.mark.parametrize("count", [400, pytest.param(1000, marks=pytest.mark.soak)])
def test_many_members(count, name: str, gap_max: float) -> None:
    rng = random.Random(1)
    share = 0.5 if "unknown" in name else 0
    if name == "hosts":
        rows = host_rows(rng, count, 8, 200)
    else:
        rows = random_rows(rng, count, share, share / 5, steps=10**6)
    ring = best_ring(rows, ring_order.SLACK if name == "hosts" else 0.0)
    print(f"{name}: gap {ring.gap:.2%} of {ring.bound / 1e6:,.0f} MB/s")
    assert sorted(ring.order) == list(range(count))
    assert ring.order[0] == 0
    assert ring.slowest == RingLinks(rows).slowest(ring.order)
    assert ring.gap <= gap_max
    if name == "hosts":
        print(f"{crossings(ring.order, 8)} ways between hosts, {crossings(ring.order, 200)}")
        assert crossings(ring.order, 200) <= count / 100  # two for each zone
        assert crossings(ring.order, 8) <= 0.14 * count


@pytest.mark.slow
def test_the_same_rates_give_the_same_ring_and_it_keeps_hosts_together() -> None:
    rows = host_rows(random.Random(5), 192, 4, 48)
    ring = best_ring(rows)
    print(f"{ring.gap:.1%}, {crossings(ring.order, 4)} ways, {crossings(ring.order, 48)} far ones")
    assert ring == best_ring([list(row) for row in rows])
    assert crossings(ring.order, 4) <= 52  # 48 hosts
    assert crossings(ring.order, 48) <= 6  # 4 zones
    assert ring.gap <= 0.15


def test_the_search_is_exact_up_to_its_limit() -> None:
    """Nearly all links equal: the most that the sum of scores has to choose from."""
    rng, count = random.Random(1), ring_order.EXACT_MAX
    rows: Rows = [[rng.uniform(1e9, 1.05e9) for _ in range(count)] for _ in range(count)]
    assert best_ring(rows).exact


def test_an_order_is_kept_unless_another_one_is_worth_it() -> None:
    rows: Rows = [[10.0] * 3 for _ in range(3)]
    rows[0][1] = rows[1][2] = rows[2][0] = 11.9
    assert not decide(rows, (0, 2, 1), best_ring(rows, 0.0)).change
    assert decide(rows, (0, 2, 1), best_ring(rows, 0.0), gain_min=0.1).change
    rows[0][1] = rows[1][2] = rows[2][0] = 12.0
    decision = decide(rows, (0, 2, 1), best_ring(rows))
    assert decision.change
    assert decision.why.startswith("the slowest link would be +20%")
    assert not decide(rows, (0, 1, 2), best_ring(rows)).change
    rows[0][2] = 0.0
    assert decide(rows, (0, 2, 1), best_ring(rows)).why.endswith("there is a way round it")
    rows[0][1] = 0.0
    assert decide(rows, (0, 2, 1), best_ring(rows)).why.endswith("every ring has one")
    assert decide(rows, (0, 2), best_ring(rows)).why == "the members are others"
