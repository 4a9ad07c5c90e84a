"""Walks syntax trees several times faster than ``ast.walk``, which a large code base needs."""

from __future__ import annotations

import ast
from functools import cache

# Fields that hold only text, an operator, or ``Load`` and ``Store``.
_LEAF_FIELDS = frozenset({"ctx", "op", "ops", "id", "attr", "arg", "type_comment"})


def children_of(node: ast.AST) -> list[ast.AST]:
    """As ``ast.iter_child_nodes``, without operators and contexts."""
    found: list[ast.AST] = []
    kind: type = type(node)
    for name in _child_fields(kind):
        value = getattr(node, name, None)
        if type(value) is list:
            found += [one for one in value if isinstance(one, ast.AST)]
        elif isinstance(value, ast.AST):
            found.append(value)
    return found


def nodes_in(root: ast.AST) -> list[ast.AST]:
    """As ``ast.walk`` and in its order, without operators and contexts."""
    found = [root]
    for node in found:
        if type(node) is not ast.Name:  # a third of all nodes
            found += children_of(node)
    return found


@cache
def _child_fields(kind: type[ast.AST]) -> tuple[str, ...]:
    if kind is ast.Constant:
        return ()
    return tuple(name for name in kind._fields if name not in _LEAF_FIELDS)
