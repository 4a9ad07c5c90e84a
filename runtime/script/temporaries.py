"""Finds a loop's *temporaries*: variables that its body always assigns before it reads them.

What an earlier iteration has left in a temporary can't affect training, so recovery in place need
not reset it.  That decision must never be wrong.  This search therefore misses some temporaries
that ``flow/liveness.py``, which serves only warnings, would find.
"""

from __future__ import annotations

import ast
from collections.abc import Iterable
from types import FrameType

from ftrain.runtime.script.loop import advancing_loop
from ftrain.runtime.script.source import tree_of_frame
from ftrain.runtime.script.syntax import assigned_variables, is_store, nodes_in

_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)


def temporaries(frame: FrameType) -> set[str]:
    """Returns the names of the temporaries of the ``for`` loop that ``frame`` is executing.

    The loop's targets always count.  Other names don't if another function of the file reads them.
    The set is empty if the frame is not fetching a loop's next item, or has no readable source.
    """
    tree = tree_of_frame(frame)
    loop = advancing_loop(frame, tree)
    if loop is None:
        return set()
    targets = assigned_variables([loop.target])
    read_first = _read_first(loop.body, targets)
    # Any other function of the file may read a variable of that name, at any time.
    for node in nodes_in(tree):
        if isinstance(node, _FUNCTIONS) and loop not in nodes_in(node):
            read_first |= _read(node)
    assignments = (node for node in nodes_in(loop) if isinstance(node, ast.Assign))
    assigned = assigned_variables(target for node in assignments for target in node.targets)
    return targets | (assigned - read_first)


def _read_first(body: Iterable[ast.stmt], assigned: set[str]) -> set[str]:
    """Returns the variables that the statements ``body`` may read before they assign them.

    ``assigned`` names the variables that are already assigned when ``body`` begins.  An assignment
    in a branch of an ``if`` counts only within that branch.
    """
    names: set[str] = set()
    for statement in body:
        if isinstance(statement, ast.If):
            names |= _read(statement.test) - assigned
            names |= _read_first(statement.body, assigned)
            names |= _read_first(statement.orelse, assigned)
            continue
        names |= _read(statement) - assigned
        if isinstance(statement, ast.Assign):
            assigned = assigned | assigned_variables(statement.targets)
    return names


def _read(root: ast.AST) -> set[str]:
    """Returns the variables that ``root`` reads.  ``+=`` and ``del`` count as reads."""
    nodes = nodes_in(root)
    loaded = {node.id for node in nodes if isinstance(node, ast.Name) and not is_store(node)}
    updated = assigned_variables(node.target for node in nodes if isinstance(node, ast.AugAssign))
    return loaded | updated
