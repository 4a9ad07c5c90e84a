"""Make a failing schedule as short as it can be while it still fails."""

from __future__ import annotations

from collections.abc import Callable, Iterable


def fewest[Fault](
    faults: Iterable[Fault], fails: Callable[[tuple[Fault, ...]], object]
) -> tuple[Fault, ...]:
    """Drop faults, many at once first, as long as those that are left still fail."""
    left = tuple(faults)
    size = max(1, len(left) // 2)
    while size:
        start = 0
        while start < len(left):
            fewer = left[:start] + left[start + size :]
            if fails(fewer):
                left = fewer
            else:
                start += size
        size //= 2
    return left
