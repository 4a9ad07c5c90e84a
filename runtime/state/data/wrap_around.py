"""Reads an epoch from its middle to its end, and then its beginning."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from itertools import islice
from typing import Any

from ftrain.runtime.state.data.parts import DataParts
from ftrain.runtime.state.data.sampling import skipped
from ftrain.runtime.state.data.workers import Workers
from ftrain.runtime.state.random_state import random_state, set_random_state


def wrap_around(
    source: Callable[[], Iterator[Any]],
    skip: int,
    parts: DataParts,
    epoch: int,
    workers: Iterable[Workers] = (),
) -> Iterator[Any]:
    """The batches of ``source()`` after the first ``skip``, and then those.

    ``workers``: that ``source`` starts.  Both passes begin in one state, so they have one order.
    """
    start = parts.save(loaders=False)
    start.pop("kept", None)  # the script decides on these
    yield from skipped(source(), skip)
    random, attributes = random_state(), parts.attributes()
    parts.restore(start)
    with ExitStack() as stack:
        for one in workers:
            one.drop()
            stack.enter_context(one.starting(epoch, one.base_seed))
        beginning = islice(source(), skip)
        first = list(islice(beginning, 1))
    set_random_state(random)
    yield from first
    yield from beginning
    parts.set_attributes(attributes)
