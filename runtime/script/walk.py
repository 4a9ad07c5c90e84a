"""Defines ``Walk``, which visits the script's nested objects within the limits of a ``Budget``.

The caller chooses which children of each object to follow.  It gets them from ``items`` and
``attributes`` (``objects.py``), or for a function or class from ``parts_of_code``
(``functions.py``)::

    walk = Walk([root], Budget(depth=4))
    for value in walk:
        walk.add(attributes(value).values())

Code that computes an object's result from its children's results uses recursion instead of a
``Walk``, with the same children and the same ``Budget``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import islice, repeat
from typing import Any

from ftrain.runtime.script.budget import Budget


def id_of_value(node: tuple[str, Any]) -> int:
    """Returns the ``id`` of the value in a (name, value) pair, for ``Walk(identify=...)``."""
    return id(node[1])


class Walk[Node]:
    """Iterates over ``roots``, and over the children that the caller passes to :meth:`add`.

    A *node* is whatever the caller adds: an object, or for example a (name, object) pair.

    Args:
        budget: limits the depth (``depth``), the nodes at each depth (``level_width``) and the
            nodes in all (``visits``).
        identify: returns the id of a node's object, so that each object is visited only once.
            With None, an object is visited as often as it is added.
        seen: the ids of objects that are not to be visited.  The walk adds to this set.
        depth_first: visit a node's children before its siblings.  The default is breadth first.
    """

    def __init__(
        self,
        roots: Iterable[Node],
        budget: Budget,
        *,
        identify: Callable[[Node], int] | None = id,
        seen: set[int] | None = None,
        depth_first: bool = False,
    ) -> None:
        self._left = budget.copy()
        self._identify = identify
        self._depth_first = depth_first

        # The depth of the node that is being visited.  That of the roots is 0.
        self.depth = 0

        # The nodes to visit, each with its depth, and how many were added at each depth.
        self._pending: deque[tuple[int, Node]] = deque(zip(repeat(0), roots))
        self._level_widths: dict[int, int] = {}

        # Visited nodes are kept alive, so that no other object gets an id that was seen.
        self.seen = set() if seen is None else seen
        self._visited: list[Node] = []

    def __iter__(self) -> Iterator[Node]:
        left = self._left
        while self._pending and left.visits > 0:
            self.depth, node = self._pending.popleft()
            if self.depth > left.depth:
                continue
            if self._identify is not None:
                identity = self._identify(node)
                if identity in self.seen:
                    continue
                self.seen.add(identity)
                self._visited.append(node)
            left.visits -= 1
            yield node

    def add(self, children: Iterable[Node]) -> None:
        """Queues ``children`` to be visited, one level below the node that was yielded last.

        Children are dropped if that level is too deep for the budget, or has too many nodes.
        """
        depth = self.depth + 1
        if depth > self._left.depth:
            return
        width = self._level_widths.get(depth, 0)
        added = list(zip(repeat(depth), islice(children, self._left.level_width - width)))
        self._level_widths[depth] = width + len(added)
        if self._depth_first:
            self._pending.extendleft(reversed(added))
        else:
            self._pending.extend(added)

    def go_no_deeper(self) -> None:
        """Limits the walk to the current depth: deeper nodes are skipped, even if queued."""
        self._left.depth = self.depth
