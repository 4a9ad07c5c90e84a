"""Reads a script's ``for`` loop for its exits: ``break``, ``return`` and ``sys.exit(0)``.

An exit in a step that has had no update yet saves the boundary before that step, which therefore
has to be described in advance.  Without the loop's source, every loop is taken to have one.
"""

from __future__ import annotations

import ast
import dis
import inspect
import linecache
import re
import warnings
from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from types import FrameType

from ftrain.runtime.state.loop_variables import local_variables

_SCOPES = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda, ast.ClassDef)
_SIMPLE = (ast.Expr, ast.Assign, ast.AugAssign, ast.AnnAssign)
_EXIT_STATEMENTS = (ast.Break, ast.Return, ast.Raise, ast.Expr)
_GOOD_EXIT = re.compile(r"(sys\.exit|exit|quit|raise SystemExit)(\(0?\))?")
_ENDS_EARLY = ("zip", "takewhile")  # they draw a step, and may end instead of passing it on
_IMPURE = (ast.Call, ast.NamedExpr, ast.Await, ast.Yield, ast.YieldFrom)


class LoopExits:
    """The exits of the loop that iterates the calling generator.  It keeps no frame alive."""

    def __init__(self) -> None:
        frame = inspect.currentframe()
        frame = frame and frame.f_back
        while frame is not None and frame.f_code.co_flags & inspect.CO_GENERATOR:
            frame = frame.f_back  # also a wrapper, such as a progress bar
        self._code = frame and frame.f_code
        self._loop = _loop_of(frame) if frame is not None else None
        self.in_source = self._loop is not None and any(_exits(self._loop.body))
        """Whether the loop's source has an exit."""
        self.before_update = self._loop is None or self.in_source
        """Whether the loop may be left before the step's update."""
        if self._loop is not None and _calls(self._loop.iter, _ENDS_EARLY):
            self._loop, self.before_update = None, True

    def updating(self) -> None:
        """An optimizer steps in the loop's body.  The first call shows in which statement."""
        loop, self._loop = self._loop, None
        if loop is None or not self.before_update:
            return
        if (frame := self._frame()) is not None:
            self.before_update = not _updates_first(loop.body, frame.f_lineno)

    def condition_that_holds(self, step: int) -> str:
        """Before the first step: the condition of an exit that ``step`` would take, or "".

        Only a condition without calls is evaluated, and none that reads what the loop assigns,
        other than the step's number and counters.
        """
        loop, frame = self._loop, self._frame()
        if loop is None or frame is None or any(_nodes(loop, ast.Continue)):
            return ""
        variables = frame.f_globals | local_variables(frame)
        unknown = _assigned(loop)
        loop = _loop_over_steps(loop)
        if name := _step_variable(loop):
            variables[name] = step
            unknown.discard(name)
        for tests in _conditions(loop.body, []):
            condition = ast.BoolOp(ast.And(), tests) if len(tests) > 1 else tests[0]
            names = {node.id for node in ast.walk(condition) if isinstance(node, ast.Name)}
            if names.isdisjoint(unknown) and not any(_nodes(condition, *_IMPURE)):
                with suppress(Exception):  # it needs a value that only a step computes
                    if eval(text := ast.unparse(condition), variables):
                        return text
        return ""

    def _frame(self) -> FrameType | None:
        frame = inspect.currentframe()
        while frame is not None and frame.f_code is not self._code:
            frame = frame.f_back
        return frame


def is_exiting(frame: FrameType) -> bool:
    """Whether ``frame`` is at an exit with code 0 that stands in its own source."""
    code = frame.f_code
    number, _, start, end = list(code.co_positions())[frame.f_lasti // 2]
    text = linecache.getline(code.co_filename, number or 0, frame.f_globals).encode()[start:end]
    return bool(_GOOD_EXIT.fullmatch(text.decode(errors="replace")))


def _loop_of(frame: FrameType) -> ast.For | None:
    code = frame.f_code
    running = next((one for one in dis.get_instructions(code) if one.offset >= frame.f_lasti), None)
    if running is None or running.opname != "FOR_ITER":
        return None
    source = "".join(linecache.getlines(code.co_filename, frame.f_globals))
    try:
        with warnings.catch_warnings(action="ignore"):  # Python has shown them already
            tree = ast.parse(source)
    except (SyntaxError, ValueError):  # the file is being edited
        return None
    loops = (node for node in ast.walk(tree) if isinstance(node, ast.For))
    return next((one for one in loops if one.lineno <= frame.f_lineno <= _end(one.iter)), None)


def _exits(nodes: Iterable[ast.AST], *, in_inner_loop: bool = False) -> Iterator[ast.AST]:
    for node in nodes:
        breaks = isinstance(node, ast.Break) and not in_inner_loop
        exits = isinstance(node, ast.Expr | ast.Raise) and _GOOD_EXIT.fullmatch(ast.unparse(node))
        if breaks or exits or isinstance(node, ast.Return):
            yield node
        elif isinstance(node, ast.For | ast.AsyncFor | ast.While):
            yield from _exits(node.body, in_inner_loop=True)
            yield from _exits(node.orelse, in_inner_loop=in_inner_loop)
        elif not isinstance(node, _SCOPES):
            yield from _exits(ast.iter_child_nodes(node), in_inner_loop=in_inner_loop)


def _conditions(body: Iterable[ast.stmt], tests: list[ast.expr]) -> Iterator[list[ast.expr]]:
    """For each exit that only ``if`` statements guard, their tests."""
    for statement in body:
        if isinstance(statement, ast.If):
            yield from _conditions(statement.body, [*tests, statement.test])
            negated = ast.UnaryOp(ast.Not(), statement.test)
            yield from _conditions(statement.orelse, [*tests, negated])
        elif isinstance(statement, ast.With | ast.Try):
            yield from _conditions(statement.body, tests)
        elif tests and isinstance(statement, _EXIT_STATEMENTS) and any(_exits([statement])):
            yield tests


def _assigned(loop: ast.For) -> set[str]:
    """The names that the loop assigns, other than by an operator such as ``+=``."""
    counters = [node.target for node in ast.walk(loop) if isinstance(node, ast.AugAssign)]
    names = (node for node in ast.walk(loop) if isinstance(node, ast.Name))
    return {one.id for one in names if isinstance(one.ctx, ast.Store) and one not in counters}


def _loop_over_steps(loop: ast.For) -> ast.For:
    """``loop``, or the one inside it, if it is a loop over epochs."""
    loops = (node for node in ast.walk(loop) if isinstance(node, ast.For))
    return next((one for one in loops if _calls(one.iter, ("steps",))), loop)


def _step_variable(loop: ast.For) -> str:
    if not isinstance(loop.target, ast.Tuple) or _calls(loop.iter, ("enumerate",)):
        return ""
    return first.id if isinstance(first := loop.target.elts[0], ast.Name) else ""


def _calls(tree: ast.AST, names: Container[str]) -> bool:
    called = (ast.unparse(node.func) for node in ast.walk(tree) if isinstance(node, ast.Call))
    return any(name.rpartition(".")[2] in names for name in called)


def _nodes(tree: ast.AST, *kinds: type) -> Iterator[ast.AST]:
    return (node for node in ast.walk(tree) if isinstance(node, kinds))


def _updates_first(body: Iterable[ast.stmt], line: int) -> bool:
    """Whether every way to an exit passes through the update, which is in ``line``."""
    for statement in body:
        if statement.lineno <= line <= _end(statement):
            if isinstance(statement, ast.With):
                return _updates_first(statement.body, line)
            if isinstance(statement, ast.If):
                return line <= _end(statement.test) < statement.body[0].lineno
            return isinstance(statement, _SIMPLE)
        if any(_exits([statement])):
            return False
    return False


def _end(node: ast.stmt | ast.expr) -> int:
    return node.end_lineno or node.lineno
