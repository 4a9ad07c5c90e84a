"""Which parameters form a fragment, and when each fragment is exchanged."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

_LAYER = re.compile(r"[^/]*/(?:[^.]*\.)*?\d+\.")  # model/blocks.3.
_IMBALANCE_MAX = 1.25  # of the largest fragment over an equal share


@dataclass(frozen=True, slots=True)
class Schedule:
    """Staggers the fragments evenly over a round of ``inner_steps`` optimizer steps.

    Args:
        overlap: optimizer steps between the start of an exchange and its merge.
        accumulate: Session steps per optimizer step.
    """

    inner_steps: int
    fragments: int
    overlap: int
    accumulate: int = 1

    def due(self, step: int) -> int | None:
        """The fragment whose exchange starts once ``step`` Session steps are done."""
        updates, rest = divmod(step, self.accumulate)
        if rest or not updates:
            return None
        offset = (updates - 1) % self.inner_steps + 1
        turn = -(-offset * self.fragments // self.inner_steps)
        return turn - 1 if turn * self.inner_steps // self.fragments == offset else None

    def until_due(self, step: int, last_step: int | None = None) -> int:
        """Optimizer steps from the boundary ``step`` to the start of the next exchange, which is
        the final one if the run's ``last_step`` comes first."""
        offset = step // self.accumulate % self.inner_steps
        turn = -(-(offset + 1) * self.fragments // self.inner_steps)
        scheduled = turn * self.inner_steps // self.fragments - offset
        if last_step is None:
            return scheduled
        return min(scheduled, -((step - last_step) // self.accumulate))

    def trains(self, step: int, steps: int) -> bool:
        """Whether ``step`` is one of a group that trains ``steps`` of a round's optimizer steps;
        -1: all.  They are spread evenly, from the round's first on."""
        return steps < 0 or -(step // self.accumulate) * steps % self.inner_steps < steps

    def merge_step(self, start: int) -> int:
        """When the exchange that began at step ``start`` is merged."""
        return start + self.overlap * self.accumulate


def split(sizes: Mapping[str, int], count: int) -> list[list[str]]:
    """Assign parameters, given by name in model order, to ``count`` fragments.

    Layer i goes to fragment i mod ``count``, and the other parameters fill up the smallest
    fragments.  If that is too uneven, as with few layers, all are assigned by size.
    """
    layers: dict[str, int] = {}
    strided: list[list[str]] = [[] for _ in range(count)]
    rest = []
    for name in sizes:
        if layer := _LAYER.match(name):
            strided[layers.setdefault(layer[0], len(layers)) % count].append(name)
        else:
            rest.append(name)
    by_size: list[list[str]] = [[] for _ in range(count)]
    limit = max(_fill(by_size, sizes, sizes), _IMBALANCE_MAX * sum(sizes.values()) / count)
    return strided if _fill(strided, rest, sizes) <= limit and all(strided) else by_size


def _fill(fragments: list[list[str]], names: Iterable[str], sizes: Mapping[str, int]) -> int:
    """Add each name, largest first, to the smallest fragment; returns the largest one's size."""
    totals = [sum(sizes[name] for name in fragment) for fragment in fragments]
    for name in sorted(names, key=lambda name: -sizes[name]):
        smallest = totals.index(min(totals))
        fragments[smallest].append(name)
        totals[smallest] += sizes[name]
    return max(totals)
