"""Computes how likely it is that a snapshot is lost despite its parity.

That happens when some parity group loses more nodes at once than it has parity. In this model,
nodes fail independently of each other. So do racks, and a rack takes all its nodes with it. The
launcher uses the result to describe a job's parity groups to the user.

No two nearly equal numbers are subtracted, so even tiny probabilities keep a float's precision.
With ``Fraction`` arguments, the results are exact.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction
from itertools import chain, combinations
from math import comb, expm1

from ftrain.snapshot.protocol.placement import ParityGroup

Probability = float | Fraction

_DAY_S = 86400.0
# The most racks shared by several groups for which all combinations (4,096) are enumerated.
_ENUMERATED_MAX = 12


@dataclass(frozen=True, slots=True)
class Risk:
    """A probability. If ``exact`` is False, it is only an upper bound."""

    probability: Probability
    exact: bool


def loss(
    groups: Sequence[ParityGroup],
    racks: Mapping[int, str],
    node: Probability,
    rack: Probability = 0,
) -> Risk:
    """Return the probability that some group loses more nodes than its parity can replace.

    Args:
        groups: the parity groups, which together cover all nodes.
        racks: each node's rack. A node with "" fails only by itself.
        node: the probability that a given node fails in the period under consideration.
        rack: the same for a rack.
    """
    racks_by_group = [{racks[n] for n in group.nodes} - {""} for group in groups]
    groups_per_rack = Counter(chain(*racks_by_group))
    shared = sorted(name for name, count in groups_per_rack.items() if count > 1) if rack else []
    if len(shared) > _ENUMERATED_MAX:
        # There are too many cases, so use the union bound.
        bound = sum((_group_loss(g, racks, node, rack, (), ()) for g in groups), Fraction(0))
        return Risk(min(bound, Fraction(1)), exact=False)

    # Groups that share a rack do not fail independently. They do once it is given which of the
    # shared racks are lost, so sum over all those cases.
    total: Probability = Fraction(0)
    for lost_count in range(len(shared) + 1):
        chance = rack**lost_count * (1 - rack) ** (len(shared) - lost_count)
        for lost in combinations(shared, lost_count):
            any_group: Probability = Fraction(0)
            for group in groups:
                this_group = _group_loss(group, racks, node, rack, shared, lost)
                any_group = any_group + this_group - any_group * this_group
            total += chance * any_group
    return Risk(total, exact=True)


def loss_per_day(
    groups: Sequence[ParityGroup],
    racks: Mapping[int, str],
    *,
    node_mtbf_s: float,
    rack_mtbf_s: float | None,
    window_s: float,
) -> Risk:
    """Return the probability of :func:`loss` within a day, if failures come at constant rates.

    Args:
        node_mtbf_s: the mean time between failures of one node.
        rack_mtbf_s: the same for one rack, or None if racks never fail.
        window_s: how long it takes to restore redundancy. Failures within one window add up.
    """
    node = -expm1(-window_s / node_mtbf_s)
    rack = -expm1(-window_s / rack_mtbf_s) if rack_mtbf_s else 0.0
    risk = loss(groups, racks, node, rack)
    return Risk(min(1.0, float(risk.probability) * _DAY_S / window_s), risk.exact)


def racks_that_may_fail(groups: Sequence[ParityGroup], racks: Mapping[int, str]) -> list[str]:
    """Return the racks whose loss, one rack at a time, every parity group survives."""
    survivable: dict[str, bool] = {}
    for group in groups:
        for name, count in Counter(racks[node] for node in group.nodes).items():
            survivable[name] = survivable.get(name, True) and count <= group.parity
    return sorted(name for name, survives in survivable.items() if name and survives)


def _group_loss(
    group: ParityGroup,
    racks: Mapping[int, str],
    node: Probability,
    rack: Probability,
    known: Collection[str],
    lost: Collection[str],
) -> Probability:
    """Return the probability that one group loses more nodes than it has parity.

    The fate of the ``known`` racks is given: those in ``lost`` have failed, and the rest have not.
    """
    nodes_per_rack = Counter(racks[n] for n in group.nodes)
    without_rack = nodes_per_rack.pop("", 0)
    # Entry k is the probability that exactly k of the nodes considered so far are lost.
    distribution: list[Probability] = _binomial(without_rack, node)
    for name, size in nodes_per_rack.items():
        rack_fails = Fraction(name in lost) if name in known else rack
        in_rack = [(1 - rack_fails) * chance for chance in _binomial(size, node)]
        in_rack[size] += rack_fails
        distribution = _convolve(distribution, in_rack)
    return sum(distribution[group.parity + 1 :], Fraction(0))


def _binomial(size: int, chance: Probability) -> list[Probability]:
    """Return, for each k, the probability that exactly k of ``size`` nodes fail."""
    return [comb(size, k) * chance**k * (1 - chance) ** (size - k) for k in range(size + 1)]


def _convolve(left: Sequence[Probability], right: Sequence[Probability]) -> list[Probability]:
    """Return the distribution of the sum of two independent counts."""
    result: list[Probability] = [Fraction(0)] * (len(left) + len(right) - 1)
    for i, a in enumerate(left):
        for j, b in enumerate(right):
            result[i + j] += a * b
    return result
