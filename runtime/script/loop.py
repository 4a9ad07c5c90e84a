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
from types import FrameType

from ftrain.runtime.base.failures import loop_frame

_SCOPES = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda, ast.ClassDef)
_SIMPLE = (ast.Expr, ast.Assign, ast.AugAssign, ast.AnnAssign)
_GOOD_EXIT = re.compile(r"(sys\.exit|exit|quit|raise SystemExit)(\(0?\))?")
_ENDS_EARLY = ("zip", "takewhile")  # they draw a step, and may end instead of passing it on


class LoopExits:
    """The exits of the loop that iterates the calling generator.  It keeps no frame alive."""

    def __init__(self) -> None:
        frame = loop_frame()
        self._code = frame and frame.f_code
        self._loop = _loop_of(frame) if frame is not None else None
        self.source = self._loop
        """The loop, if its source was found."""
        self.has_exit = self._loop is not None and any(exits_in(self._loop.body))
        """Whether the loop's source has an exit."""
        self.before_update = self._loop is None or self.has_exit
        """Whether the loop may be left before the step's update."""
        if self._loop is not None and _calls(self._loop.iter, _ENDS_EARLY):
            self._loop, self.before_update = None, True

    def updating(self) -> None:
        """An optimizer steps in the loop's body.  The first call shows in which statement."""
        loop, self._loop = self._loop, None
        if loop is None or not self.before_update:
            return
        if (frame := self.frame()) is not None:
            self.before_update = not _updates_first(loop.body, frame.f_lineno)

    def frame(self) -> FrameType | None:
        """The frame with the loop, if it is among the callers."""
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


def exits_in(nodes: Iterable[ast.AST], *, in_inner_loop: bool = False) -> Iterator[ast.AST]:
    """The statements that leave the loop whose body ``nodes`` are."""
    for node in nodes:
        breaks = isinstance(node, ast.Break) and not in_inner_loop
        exits = isinstance(node, ast.Expr | ast.Raise) and _GOOD_EXIT.fullmatch(ast.unparse(node))
        if breaks or exits or isinstance(node, ast.Return):
            yield node
        elif isinstance(node, ast.For | ast.AsyncFor | ast.While):
            yield from exits_in(node.body, in_inner_loop=True)
            yield from exits_in(node.orelse, in_inner_loop=in_inner_loop)
        elif not isinstance(node, _SCOPES):
            yield from exits_in(ast.iter_child_nodes(node), in_inner_loop=in_inner_loop)


def _calls(tree: ast.AST, names: Container[str]) -> bool:
    called = (ast.unparse(node.func) for node in ast.walk(tree) if isinstance(node, ast.Call))
    return any(name.rpartition(".")[2] in names for name in called)


def _updates_first(body: Iterable[ast.stmt], line: int) -> bool:
    """Whether every way to an exit passes through the update, which is in ``line``."""
    for statement in body:
        if statement.lineno <= line <= _end(statement):
            if isinstance(statement, ast.With):
                return _updates_first(statement.body, line)
            if isinstance(statement, ast.If):
                return line <= _end(statement.test) < statement.body[0].lineno
            return isinstance(statement, _SIMPLE)
        if any(exits_in([statement])):
            return False
    return False


def _end(node: ast.stmt | ast.expr) -> int:
    return node.end_lineno or node.lineno
