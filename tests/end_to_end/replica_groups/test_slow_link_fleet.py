"""A real fleet in network namespaces routes its ring around a slow link."""

from __future__ import annotations

from statistics import median

import pytest
from networks import benchmark
from test_topology import neighbours


@pytest.mark.end_to_end
@pytest.mark.exclusive  # on a busy machine every link is measured as slow
def test_a_real_fleet_goes_round_a_slow_link() -> None:
    with benchmark("slow_link_fleet") as slow_link:
        found = slow_link.measure(members=4, nbytes=1 << 20, seconds=200, enough=5)
    first, *_, last = found["rings"]
    assert frozenset((0, 1)) in neighbours(first["order"])
    assert frozenset((0, 1)) not in neighbours(last["order"])
    assert 2 * min(last["walls_s"]) < median(first["walls_s"])  # the link is ten times slower
