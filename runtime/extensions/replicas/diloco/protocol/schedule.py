"""Which parameters form a fragment, and when each fragment is exchanged, as in Streaming DiLoCo.

A *step* counts as ``Session.step`` does.  With gradient accumulation, an optimizer step, or
*update*, has several of them.  A *round* is H updates, in which each fragment is exchanged once.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

# Matches a parameter's name up to its first numeric component, which is taken for its layer.  For
# "model/blocks.3.mlp.weight", that is "model/blocks.3.".
_LAYER = re.compile(r"[^/]*/(?:[^.]*\.)*?\d+\.")
_IMBALANCE_MAX = 1.25  # the largest fragment may be so many times an equal share


@dataclass(frozen=True, slots=True)
class Schedule:
    """Staggers the fragments' exchanges evenly over a round.  It is equal in all groups.

    Of P fragments, the k-th (counted from 1) is exchanged after ``k * H // P`` updates of each
    round.  With H = 30 and P = 3, that is after updates 10, 20 and 30.

    Args:
        inner_steps: H, the updates of a round.
        fragments: P.
        overlap: updates between the start of an exchange and its merge.
        accumulate: steps per update.
    """

    inner_steps: int
    fragments: int
    overlap: int
    accumulate: int = 1

    def due(self, step: int) -> int | None:
        """Return the index of the fragment whose exchange starts after ``step`` steps, if any."""
        updates, rest = divmod(step, self.accumulate)
        if rest or not updates:
            return None
        offset = (updates - 1) % self.inner_steps + 1  # within the round, from 1 to H
        # The first k whose exchange is at or after that offset; the division rounds up.
        turn = -(-offset * self.fragments // self.inner_steps)
        return turn - 1 if turn * self.inner_steps // self.fragments == offset else None

    def until_due(self, step: int, last_step: int | None = None) -> int:
        """Return the number of updates from the boundary ``step`` until the next exchange starts.

        If the run's ``last_step`` comes first, that exchange is the final sync.
        """
        offset = step // self.accumulate % self.inner_steps  # within the round, from 0 to H - 1
        # The first k whose exchange is after that offset; the division rounds up.
        turn = -(-(offset + 1) * self.fragments // self.inner_steps)
        scheduled = turn * self.inner_steps // self.fragments - offset
        if last_step is None:
            return scheduled
        until_end = -((step - last_step) // self.accumulate)  # rounded up
        return min(scheduled, until_end)

    def trains(self, step: int, steps: int) -> bool:
        """Return whether a group trains the step after the boundary ``step``, or skips it.

        With ``diloco.own_pace``, the group trains only ``steps`` updates of each round; -1: all.
        They are spread evenly and begin with the round's first: 2 of 6 are updates 0 and 3.
        """
        update = step // self.accumulate
        # True if a multiple of H lies in range(update * steps, (update + 1) * steps).
        return steps < 0 or -update * steps % self.inner_steps < steps

    def merge_step(self, start: int) -> int:
        """Return the step after which the exchange that began after step ``start`` is merged."""
        return start + self.overlap * self.accumulate


def split(sizes: Mapping[str, int], count: int) -> list[list[str]]:
    """Divide the parameters into ``count`` fragments, and return the names in each.

    ``sizes`` has each parameter's number of elements, by name and in model order.  Layer i goes to
    fragment i mod ``count``, and the other parameters fill up the smallest fragments.  If that is
    too uneven, as with few layers, all are assigned by size.
    """
    layer_numbers: dict[str, int] = {}  # by the prefix of the name, in order of appearance
    strided: list[list[str]] = [[] for _ in range(count)]
    outside_layers = []
    for name in sizes:
        if layer := _LAYER.match(name):
            number = layer_numbers.setdefault(layer[0], len(layer_numbers))
            strided[number % count].append(name)
        else:
            outside_layers.append(name)

    by_size: list[list[str]] = [[] for _ in range(count)]
    largest_by_size = _fill(by_size, sizes, sizes)
    largest_strided = _fill(strided, outside_layers, sizes)
    # One huge parameter may make any split uneven, so the strided one need not beat the other.
    limit = max(largest_by_size, _IMBALANCE_MAX * sum(sizes.values()) / count)
    return strided if largest_strided <= limit and all(strided) else by_size


def _fill(fragments: list[list[str]], names: Iterable[str], sizes: Mapping[str, int]) -> int:
    """Add each name, largest first, to the smallest fragment; return the largest one's size."""
    totals = [sum(sizes[name] for name in fragment) for fragment in fragments]
    for name in sorted(names, key=lambda name: -sizes[name]):
        smallest = totals.index(min(totals))
        fragments[smallest].append(name)
        totals[smallest] += sizes[name]
    return max(totals)
