"""Finds the variables that a loop's body always assigns before it reads them.

What an earlier iteration has left in them can't matter.  Unlike the search for unsaved values
(unsaved/liveness.py), this one may miss some, but must never name a wrong one.
"""

from __future__ import annotations

import ast
import linecache
import warnings
from collections.abc import Iterable
from types import FrameType

_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)


def temporaries(frame: FrameType) -> set[str]:
    """The temporaries of the ``for`` loop that ``frame`` is advancing; none without its source."""
    source = "".join(linecache.getlines(frame.f_code.co_filename, frame.f_globals))
    try:
        with warnings.catch_warnings(action="ignore"):  # Python has shown them already
            tree = ast.parse(source)
    except SyntaxError:  # the file is being edited
        return set()
    loops = (n for n in ast.walk(tree) if isinstance(n, ast.For) and n.lineno == frame.f_lineno)
    if (loop := next(loops, None)) is None:
        return set()
    targets = _assigned([loop.target])
    others = (n for n in ast.walk(tree) if isinstance(n, _FUNCTIONS) and loop not in ast.walk(n))
    read_first = _read_first(loop.body, targets).union(*map(_read, others))
    assignments = (n.targets for n in ast.walk(loop) if isinstance(n, ast.Assign))
    return targets | (set[str]().union(*map(_assigned, assignments)) - read_first)


def _read_first(body: Iterable[ast.stmt], assigned: set[str]) -> set[str]:
    found: set[str] = set()
    for statement in body:
        if isinstance(statement, ast.If):
            found |= _read(statement.test) - assigned
            found |= _read_first(statement.body, assigned) | _read_first(statement.orelse, assigned)
            continue
        found |= _read(statement) - assigned
        if isinstance(statement, ast.Assign):
            assigned = assigned | _assigned(statement.targets)
    return found


def _assigned(targets: Iterable[ast.expr]) -> set[str]:
    names = (n for target in targets for n in ast.walk(target) if isinstance(n, ast.Name))
    return {name.id for name in names if isinstance(name.ctx, ast.Store)}


def _read(node: ast.AST) -> set[str]:
    nodes = list(ast.walk(node))
    loaded = {n.id for n in nodes if isinstance(n, ast.Name) and not isinstance(n.ctx, ast.Store)}
    return loaded | _assigned(n.target for n in nodes if isinstance(n, ast.AugAssign))
