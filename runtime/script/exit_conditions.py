"""Finds the ``if`` statements around the exits of the script's loop, and whether they are true.

An *exit* is a ``break``, a ``return``, or a statement that ends the program, such as
``sys.exit()``.  Its *condition* is the tests of the ``if`` statements around it, joined with
``and``.  The argument ``exits`` gives the training loop's syntax tree and the frame that runs it.

A snapshot stores the condition of the exit that was taken, so that a later launch can tell whether
it would stop there too.  The stored text is never evaluated: it only selects the same condition in
the running script's source.  Evaluating runs none of the script's code (``expressions.py``).
"""

from __future__ import annotations

import ast
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from ftrain.runtime.script.expressions import Evaluator
from ftrain.runtime.script.frames import visible_variables
from ftrain.runtime.script.loop import LoopExits, exits_in
from ftrain.runtime.script.syntax import assigned_variables, assignments_in, is_store, nodes_in

_EXIT_STATEMENTS = (ast.Break, ast.Return, ast.Raise, ast.Expr)
_RUNS_CODE = (ast.Call, ast.NamedExpr, ast.Await, ast.Yield, ast.YieldFrom)


class Exit(NamedTuple):
    """An exit from a loop, with the conditions of the ``if`` statements around it.

    Attributes:
        line: the line of the exit's statement.
        test: the conditions, joined with ``and``.  None if evaluating them would run code, as a
            call does, or if an earlier ``continue`` may skip them.
        names: the variables that the conditions read.
        is_break: whether the statement is a ``break``.
        leaves_trace: whether the code after the loop can tell that this exit was taken, because the
            exit's block also assigns something, or because the loop has an ``else`` clause.
    """

    line: int
    test: ast.expr | None
    names: frozenset[str]
    is_break: bool
    leaves_trace: bool

    @property
    def condition(self) -> str:
        """The exit's condition as source text, such as "step >= limit", for a snapshot to store.

        It is "" if the condition can't be checked later: it would run code, as a call does, or an
        earlier ``continue`` may skip it.
        """
        return "" if self.test is None else ast.unparse(self.test)


def exit_taken(exits: LoopExits) -> Exit | None:
    """Returns the exit on the line that the loop's frame is now running.

    Returns None if that line has no exit under an ``if``, or the loop's source or frame is missing.
    """
    frame = exits.frame()
    if exits.source is None or frame is None:
        return None
    at_line = (way_out for way_out in _exits_of(exits.source) if way_out.line == frame.f_lineno)
    return next(at_line, None)


def exit_ahead(exits: LoopExits) -> Exit | None:
    """Returns the exit that the loop is about to take in the rest of this iteration.

    That is the first exit below the current line whose condition is already true.  It ignores an
    exit that comes after a ``continue``, or whose condition has a call or reads a variable that is
    assigned further down.  Returns None if none is found, or the loop's source or frame is missing.
    """
    frame = exits.frame()
    if exits.source is None or frame is None:
        return None
    line = frame.f_lineno
    still_to_change = {name.id for name in assignments_in([exits.source]) if name.lineno > line}
    evaluator = Evaluator(visible_variables(frame))
    for way_out in _exits_of(exits.source):
        is_known = way_out.line > line and way_out.names.isdisjoint(still_to_change)
        if is_known and way_out.test is not None and evaluator.holds(way_out.test):
            return way_out
    return None


def still_holds(
    exits: LoopExits, condition: str, last_indices: Mapping[str, int], kept: Collection[str] = ()
) -> bool | None:
    """Whether the condition that made the saved run leave its loop is true in this launch too.

    For example, ``step >= max_steps`` is no longer true if the user has raised ``max_steps``.  The
    Session's step and the ``for`` loop's variables are taken as of the saved run's last step, and
    other variables as they are now.  Call this after the restore and before the first step.

    Args:
        condition: the saved text of the condition.  Its exit may be in an inner loop.
        last_indices: the values that the ``for`` loop's integer variables had at that exit.
        kept: the names of the variables that the restore has set.

    Returns:
        True or False if the condition could be evaluated, and False if the source no longer has it.
        None if the answer is unknown: ``condition`` is "", the loop's source or frame is missing,
        or the condition needs the script's code or a value that only a step computes.
    """
    outer = exits.source
    frame = exits.frame()
    if not condition or outer is None or frame is None:
        return None
    # A variable that the loop only changes with += has its value from the script's set-up.
    counters = [node.target for node in nodes_in(outer) if isinstance(node, ast.AugAssign)]
    computed = {name.id for name in assignments_in([outer]) if name not in counters}
    computed -= {*kept, *last_indices}
    evaluator = Evaluator(visible_variables(frame) | dict(last_indices), steps_back=1)
    loops = (node for node in nodes_in(outer) if isinstance(node, ast.For))
    for way_out in (way_out for loop in loops for way_out in _exits_of(loop)):
        if way_out.test is not None and way_out.condition == condition:
            return evaluator.holds(way_out.test) if way_out.names.isdisjoint(computed) else None
    # The user has edited or removed the condition.
    return False


def targets(exits: LoopExits) -> set[str]:
    """Returns the names of the loop's variables, such as "i" and "x" in ``for i, x in ...``.

    The set is empty if the loop's source is not available.
    """
    return set() if exits.source is None else assigned_variables([exits.source.target])


def indices(exits: LoopExits) -> dict[str, int]:
    """Returns the current values, by name, of the ``for`` loop's variables that are integers.

    An example is ``{"step": 100}``.  The dict is empty if the loop's source or frame is missing.
    """
    frame = exits.frame()
    variables = {} if frame is None else visible_variables(frame)
    return {name: variables[name] for name in targets(exits) if type(variables.get(name)) is int}


def _exits_of(loop: ast.For) -> Iterator[Exit]:
    continues = [node for node in nodes_in(loop) if isinstance(node, ast.Continue)]
    for statement, block, tests in _guarded_exits(loop.body, []):
        test = ast.BoolOp(ast.And(), tests) if len(tests) > 1 else tests[0]
        nodes = nodes_in(test)
        may_be_skipped = any(node.lineno <= statement.lineno for node in continues)
        runs_code = any(isinstance(node, _RUNS_CODE) for node in nodes)
        sets_a_flag = any(is_store(node) for sibling in block for node in nodes_in(sibling))
        yield Exit(
            line=statement.lineno,
            test=None if may_be_skipped or runs_code else test,
            names=frozenset(node.id for node in nodes if isinstance(node, ast.Name)),
            is_break=isinstance(statement, ast.Break),
            leaves_trace=bool(loop.orelse) or sets_a_flag,
        )


def _guarded_exits(
    block: list[ast.stmt], tests: list[ast.expr]
) -> Iterator[tuple[ast.stmt, list[ast.stmt], list[ast.expr]]]:
    """Yields each exit in the statements ``block`` that is inside an ``if``.

    Each result has the exit's statement, the list of statements that it is in, and the tests that
    must be true to reach it.  ``tests`` are those that must be true to reach ``block``.  Inner
    loops and ``except`` clauses are not searched.
    """
    for statement in block:
        if isinstance(statement, ast.If):
            yield from _guarded_exits(statement.body, [*tests, statement.test])
            negated = ast.UnaryOp(ast.Not(), statement.test)
            yield from _guarded_exits(statement.orelse, [*tests, negated])
        elif isinstance(statement, ast.With | ast.Try):
            yield from _guarded_exits(statement.body, tests)
        elif tests and isinstance(statement, _EXIT_STATEMENTS) and any(exits_in([statement])):
            yield statement, block, tests
