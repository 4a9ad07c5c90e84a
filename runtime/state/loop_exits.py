"""Finds out whether a script's ``for`` loop can be left in a step that has had no update yet.

Such a ``break`` or ``return`` saves the boundary before that step, which therefore has to be
described in advance.  Without the loop's source, every loop is taken to have one.
"""

from __future__ import annotations

import ast
import dis
import inspect
import linecache
import warnings
from collections.abc import Iterable, Iterator
from types import FrameType

_SCOPES = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda, ast.ClassDef)
_SIMPLE = (ast.Expr, ast.Assign, ast.AugAssign, ast.AnnAssign)


class LoopExits:
    """The exits of the loop that iterates the calling generator.  It keeps no frame alive."""

    def __init__(self) -> None:
        frame = inspect.currentframe()
        frame = frame and frame.f_back
        while frame is not None and frame.f_code.co_flags & inspect.CO_GENERATOR:
            frame = frame.f_back  # also a wrapper, such as a progress bar
        self._code = frame and frame.f_code
        self._loop = _loop_of(frame) if frame is not None else None
        self.before_update = self._loop is None or any(_exits(self._loop.body))
        """Whether the loop may be left before the step's update."""

    def updating(self) -> None:
        """An optimizer steps in the loop's body.  The first call shows in which statement."""
        loop, self._loop = self._loop, None
        if loop is None or not self.before_update:
            return
        frame = inspect.currentframe()
        while frame is not None and frame.f_code is not self._code:
            frame = frame.f_back
        if frame is not None:
            self.before_update = not _updates_first(loop.body, frame.f_lineno)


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
        if isinstance(node, ast.Return) or (isinstance(node, ast.Break) and not in_inner_loop):
            yield node
        elif isinstance(node, ast.For | ast.AsyncFor | ast.While):
            yield from _exits(node.body, in_inner_loop=True)
            yield from _exits(node.orelse, in_inner_loop=in_inner_loop)
        elif not isinstance(node, _SCOPES):
            yield from _exits(ast.iter_child_nodes(node), in_inner_loop=in_inner_loop)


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
