"""Evaluates the ``if`` statements around the exits of a script's loop.

The conditions come from the running script's own source, never from saved state.  Only those
without calls are evaluated, so that this has no effect on the script.
"""

from __future__ import annotations

import ast
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from types import FrameType
from typing import Any, NamedTuple

from ftrain.runtime.script.loop import LoopExits, exits_in
from ftrain.runtime.state.user.kept import KEPT
from ftrain.runtime.state.user.loop_variables import local_variables

_EXIT_STATEMENTS = (ast.Break, ast.Return, ast.Raise, ast.Expr)
_IMPURE = (ast.Call, ast.NamedExpr, ast.Await, ast.Yield, ast.YieldFrom)


class Exit(NamedTuple):
    """An exit from a loop, which only ``if`` statements guard."""

    line: int
    condition: str  # "" if it can't be evaluated
    names: frozenset[str]  # that the condition reads
    is_break: bool
    leaves_trace: bool  # the code after the loop can tell, by a flag or an ``else`` clause


def exit_taken(exits: LoopExits) -> Exit | None:
    """The exit that the loop is at now."""
    if exits.source is None or (frame := exits.frame()) is None:
        return None
    return next((one for one in _exits_of(exits.source) if one.line == frame.f_lineno), None)


def exit_ahead(exits: LoopExits) -> Exit | None:
    """An exit further down in the loop's body that is certain to be taken."""
    loop = exits.source
    if loop is None or (frame := exits.frame()) is None:
        return None
    stores = (one for one in _stores(loop) if one.lineno > frame.f_lineno)
    changing = {one.id for one in stores}
    variables = _variables(frame)
    for one in _exits_of(loop):
        is_known = one.line > frame.f_lineno and one.names.isdisjoint(changing)
        if is_known and _evaluate(one, variables):
            return one
    return None


def still_holds(exits: LoopExits, condition: str, numbers: Mapping[str, int]) -> bool | None:
    """Before the first step: whether ``condition`` holds with the last step's :func:`indices`.

    None: unknown, because it reads a value that only a step computes.  It may be in an inner loop.
    """
    outer = exits.source
    if not condition or outer is None or (frame := exits.frame()) is None:
        return None
    variables = _variables(frame) | dict(numbers)
    counters = [node.target for node in ast.walk(outer) if isinstance(node, ast.AugAssign)]
    unknown = {one.id for one in _stores(outer) if one not in counters}
    unknown -= {name for _, name in KEPT.names}
    unknown -= numbers.keys()
    for loop in (node for node in ast.walk(outer) if isinstance(node, ast.For)):
        for one in (one for one in _exits_of(loop) if one.condition == condition):
            return _evaluate(one, variables) if one.names.isdisjoint(unknown) else None
    return False  # the script has been edited


def targets(exits: LoopExits) -> set[str]:
    """The variables of the ``for`` statement, which a loop without a step leaves unset."""
    return set() if exits.source is None else {one.id for one in _stores(exits.source.target)}


def indices(exits: LoopExits) -> dict[str, int]:
    """The values of the :func:`targets` that are whole numbers, such as the step."""
    frame = exits.frame()
    variables = {} if frame is None else _variables(frame)
    return {name: variables[name] for name in targets(exits) if type(variables.get(name)) is int}


def _exits_of(loop: ast.For) -> Iterator[Exit]:
    for statement, block, tests in _guarded(loop.body, []):
        condition = ast.BoolOp(ast.And(), tests) if len(tests) > 1 else tests[0]
        nodes = list(ast.walk(condition))
        # A `continue` before the exit is a condition too.
        continues = (node for node in ast.walk(loop) if isinstance(node, ast.Continue))
        is_plain = all(node.lineno > statement.lineno for node in continues)
        is_plain = is_plain and not any(isinstance(node, _IMPURE) for node in nodes)
        stores = (node for one in block for node in ast.walk(one) if _is_store(node))
        yield Exit(
            statement.lineno,
            ast.unparse(condition) if is_plain else "",
            frozenset(node.id for node in nodes if isinstance(node, ast.Name)),
            isinstance(statement, ast.Break),
            bool(loop.orelse) or any(stores),
        )


def _guarded(
    block: list[ast.stmt], tests: list[ast.expr]
) -> Iterator[tuple[ast.stmt, list[ast.stmt], list[ast.expr]]]:
    """Each exit with the statements beside it, and the tests that lead to it."""
    for statement in block:
        if isinstance(statement, ast.If):
            yield from _guarded(statement.body, [*tests, statement.test])
            negated = ast.UnaryOp(ast.Not(), statement.test)
            yield from _guarded(statement.orelse, [*tests, negated])
        elif isinstance(statement, ast.With | ast.Try):
            yield from _guarded(statement.body, tests)
        elif tests and isinstance(statement, _EXIT_STATEMENTS) and any(exits_in([statement])):
            yield statement, block, tests


def _evaluate(one: Exit, variables: dict[str, Any]) -> bool | None:
    with suppress(Exception):  # there is no condition, or a variable is not set yet
        return bool(eval(one.condition, variables))
    return None


def _variables(frame: FrameType) -> dict[str, Any]:
    return frame.f_globals | local_variables(frame)


def _is_store(node: ast.AST) -> bool:
    return isinstance(getattr(node, "ctx", None), ast.Store)


def _stores(tree: ast.AST) -> Iterable[ast.Name]:
    return (node for node in ast.walk(tree) if isinstance(node, ast.Name) and _is_store(node))
