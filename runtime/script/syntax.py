"""Helpers for ``ast`` trees: they list nodes, line ranges, and used or assigned names."""

from __future__ import annotations

import ast
from collections.abc import Iterable, Iterator
from functools import cache

# Fields that hold only text, an operator, or ``Load`` and ``Store``.
_LEAF_FIELDS = frozenset({"ctx", "op", "ops", "id", "attr", "arg", "type_comment"})


def children_of(node: ast.AST) -> list[ast.AST]:
    """The node's children, without operators and contexts such as ``Load``."""
    children: list[ast.AST] = []
    kind: type = type(node)
    for name in _child_fields(kind):
        value = getattr(node, name, None)
        if type(value) is list:
            children += [item for item in value if isinstance(item, ast.AST)]
        elif isinstance(value, ast.AST):
            children.append(value)
    return children


def nodes_in(root: ast.AST) -> list[ast.AST]:
    """A faster ``ast.walk``: the same nodes in the same order, without operators and contexts."""
    nodes = [root]
    for node in nodes:
        # A third of all nodes are names, which have no children.
        if type(node) is not ast.Name:
            nodes += children_of(node)
    return nodes


@cache
def _child_fields(kind: type[ast.AST]) -> tuple[str, ...]:
    """Returns the names of the fields of the node class ``kind`` that may hold child nodes."""
    if kind is ast.Constant:
        return ()
    return tuple(name for name in kind._fields if name not in _LEAF_FIELDS)


def last_line(node: ast.stmt | ast.expr) -> int:
    """The line in which the statement or expression ends."""
    return node.end_lineno or node.lineno


def has_line(node: ast.stmt, line: int) -> bool:
    """Whether ``line`` is one of the statement's lines."""
    return node.lineno <= line <= last_line(node)


def is_store(node: ast.AST) -> bool:
    """Whether the node is the target of an assignment: a variable, an attribute or an item."""
    return isinstance(getattr(node, "ctx", None), ast.Store)


def assignments_in(roots: Iterable[ast.AST]) -> list[ast.Name]:
    """Returns each ``ast.Name`` node in the trees ``roots`` that assigns a variable."""
    nodes = (node for root in roots for node in nodes_in(root))
    return [node for node in nodes if isinstance(node, ast.Name) and is_store(node)]


def assigned_variables(roots: Iterable[ast.AST]) -> set[str]:
    """The names of the variables that these trees assign."""
    return {variable.id for variable in assignments_in(roots)}


def last_name(node: ast.AST | None) -> str:
    """Return "x" for the node of ``x``, "c" for that of ``a.b.c``, and "" for any other node."""
    return node.id if isinstance(node, ast.Name) else str(getattr(node, "attr", ""))


def chain(node: ast.AST) -> Iterator[ast.Name | ast.Attribute]:
    """Yields the attribute and variable nodes of a dotted expression, from the last to the first.

    For ``a.b[0].c()`` these are the nodes of ``c``, ``b`` and ``a``.  Subscripts and the arguments
    of calls are skipped.
    """
    while isinstance(node, ast.Attribute | ast.Subscript | ast.Call):
        if isinstance(node, ast.Attribute):
            yield node
        node = node.func if isinstance(node, ast.Call) else node.value
    if isinstance(node, ast.Name):
        yield node
