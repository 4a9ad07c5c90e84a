"""Finds the script's training loop in its source, and how the script leaves that loop.

A frame gives the function and the line (``frames.py``), and :func:`loops_around` gives the loops at
that line.  A loop's *exits* are ``break``, ``return`` and ``sys.exit(0)``.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator
from enum import Enum, auto
from types import CodeType, FrameType, TracebackType
from typing import NamedTuple

from ftrain.comms.host.interpreter import is_untested_python
from ftrain.runtime.script import bytecode
from ftrain.runtime.script.frames import callers, loop_frame
from ftrain.runtime.script.source import lines_of, tree_of_frame
from ftrain.runtime.script.syntax import has_line, last_line, last_name, nodes_in

AnyLoop = ast.For | ast.While

_SCOPES = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda, ast.ClassDef)
_SIMPLE_STATEMENTS = (ast.Expr, ast.Assign, ast.AugAssign, ast.AnnAssign)
_EXIT_WITH_CODE_0 = re.compile(r"(sys\.exit|exit|quit|raise SystemExit)(\(0?\))?")
# These iterators take a step from the Session, and may then end instead of passing it on.
_MAY_DROP_A_STEP = ("zip", "takewhile")


# ---- finding loops


def loops_around(nodes: Iterable[ast.AST], line: int) -> list[AnyLoop]:
    """The loops among ``nodes`` that contain ``line``, innermost first."""
    loops = [node for node in nodes if isinstance(node, AnyLoop) and has_line(node, line)]
    return sorted(loops, key=lambda loop: -loop.lineno)


def advancing_loop(frame: FrameType, tree: ast.Module) -> ast.For | None:
    """Return the ``for`` statement whose next item the frame is fetching; None if there is none.

    ``tree`` is the syntax tree of the frame's file.
    """
    if not (is_untested_python() or bytecode.is_fetching_item(frame)):  # then the line decides
        return None
    for loop in loops_around(nodes_in(tree), frame.f_lineno):
        if isinstance(loop, ast.For) and frame.f_lineno <= last_line(loop.iter):
            return loop
    return None


def exits_in(nodes: Iterable[ast.AST], *, in_inner_loop: bool = False) -> Iterator[ast.AST]:
    """Yield the ``break``, ``return`` and ``sys.exit(0)`` statements that leave a loop.

    ``nodes`` is the loop's body.  ``in_inner_loop`` says that the nodes are in a nested loop, where
    a ``break`` does not count.  Nested functions and classes are not searched.
    """
    for node in nodes:
        is_break = isinstance(node, ast.Break) and not in_inner_loop
        if is_break or isinstance(node, ast.Return) or _exits_program(node):
            yield node
        elif isinstance(node, ast.For | ast.AsyncFor | ast.While):
            yield from exits_in(node.body, in_inner_loop=True)
            yield from exits_in(node.orelse, in_inner_loop=in_inner_loop)
        elif not isinstance(node, _SCOPES):
            yield from exits_in(ast.iter_child_nodes(node), in_inner_loop=in_inner_loop)


def _exits_program(node: ast.AST) -> bool:
    if not isinstance(node, ast.Expr | ast.Raise):
        return False
    return bool(_EXIT_WITH_CODE_0.fullmatch(ast.unparse(node)))


# ---- the loop over a Session's steps or epochs


class LoopExits:
    """Tells whether the script may leave its training loop in a step, before the optimizer update.

    After such an exit, ftrain must save the state from before that step.  So it prepares that state
    in every step of such a loop, and spares other loops this work.

    Create this object inside the generator that the loop iterates, such as ``Session.steps()``.

    Attributes:
        source: the loop's ``ast.For`` node; None if the source is missing or has no such loop.
        has_exit: whether the loop's body has a ``break``, ``return`` or ``sys.exit(0)``.
        before_update: whether the loop may be left before a step's update.  It is True if in doubt.
    """

    def __init__(self) -> None:
        frame = loop_frame()
        # Holding the frame would keep the script's tensors alive, so frame() looks it up by code.
        self._code = None if frame is None else frame.f_code
        # While the tree is held, the next epoch's loop does not parse the file again.
        self._tree = None if frame is None else tree_of_frame(frame)

        self.source = advancing_loop(frame, self._tree) if frame and self._tree else None
        self.has_exit = self.source is not None and any(exits_in(self.source.body))
        is_unpredictable = self.source is None or _may_drop_a_step(self.source)
        self.before_update = is_unpredictable or self.has_exit

        # The first update shows whether it comes before all of the exits.
        self._awaits_update = self.has_exit and not is_unpredictable

    def updating(self) -> None:
        """Set ``before_update`` to False if every exit of the loop comes after the optimizer step.

        ``before_update`` says that the script may leave the loop before a step's update.  The
        caller must be inside ``optimizer.step()``, so that the stack shows the line of that call.

        It does nothing after the first call, or if the loop has no exit.  Nor does it for a loop
        over ``zip`` or ``takewhile``, which can end the loop after a step has begun.
        """
        if not self._awaits_update:
            return
        self._awaits_update = False
        frame = self.frame()
        if frame is not None and self.source is not None:
            self.before_update = not _updates_first(self.source.body, frame.f_lineno)

    def frame(self) -> FrameType | None:
        """The frame that runs the script's loop; None if it is not on this thread's stack."""
        for frame in callers():
            if frame.f_code is self._code:
                return frame
        return None


def _may_drop_a_step(loop: ast.For) -> bool:
    calls = (node for node in nodes_in(loop.iter) if isinstance(node, ast.Call))
    return any(last_name(call.func) in _MAY_DROP_A_STEP for call in calls)


def _updates_first(body: Iterable[ast.stmt], update_line: int) -> bool:
    """Whether the optimizer's update at ``update_line`` surely runs before any exit in ``body``."""
    for statement in body:
        if has_line(statement, update_line):
            if isinstance(statement, ast.With):
                return _updates_first(statement.body, update_line)
            if isinstance(statement, ast.If):
                # Only the condition is certain to run.
                return update_line <= last_line(statement.test) < statement.body[0].lineno
            return isinstance(statement, _SIMPLE_STATEMENTS)
        if any(exits_in([statement])):
            return False
    return False


# ---- how a loop was left


class Place(NamedTuple):
    """A position in the script's bytecode: one instruction, or a whole function."""

    code: CodeType
    offset: int | None = None  # None: any instruction of that code


class Reason(Enum):
    """Why the script has left a loop."""

    BREAK = auto()  # or return
    EXIT = auto()  # sys.exit(0), in the loop's own function
    UNCLEAR = auto()  # a break in an `except` clause, or a loop that calls begin_step()
    ITERATOR = auto()  # an iterator around the steps has ended, as islice() does, or has raised
    EXCEPTION = auto()  # which may be an exit in another function
    UNKNOWN = auto()  # any of these, because the instructions of this Python are not known

    @property
    def may_be_error(self) -> bool:
        """Whether the state must not be saved until the script has ended well."""
        return self in (Reason.EXCEPTION, Reason.UNKNOWN)


def function_of(frame: FrameType) -> Place:
    """Return a :class:`Place` that matches every instruction of the frame's function."""
    return Place(frame.f_code)


def loop_head() -> Place | None:
    """Return the bytecode position of the ``for`` statement that iterates the calling generator.

    Call this from a generator such as ``Session.steps()`` when it has just started, and keep the
    result for :func:`how_left`.  It is None if no ``for`` advances the generator, as with
    ``next()``.
    """
    frame = loop_frame()
    if frame is None or is_untested_python() or not bytecode.is_fetching_item(frame):
        return None
    return Place(frame.f_code, frame.f_lasti)


def how_left(head: Place | None) -> tuple[Reason, Place | None]:
    """Return why the script has left its loop, and the bytecode position where it did so.

    Call this from the generator that the loop iterates, while that is being closed.  Python does
    not tell a generator whether a ``break`` or an exception closes it, so this looks at the
    instruction that the loop's frame is running.  If that frame is not found, the result is
    ``(Reason.EXCEPTION, None)``.

    Args:
        head: the position of the loop's ``for``, from :func:`loop_head`.
    """
    frame = loop_frame()
    if frame is None:
        return Reason.EXCEPTION, None
    place = Place(frame.f_code, frame.f_lasti)
    if is_untested_python():
        return Reason.EXIT if is_exiting(frame) else Reason.UNKNOWN, place
    # At the head of an inner loop, only an error can drop this loop's generator.
    if place == head or bytecode.is_ending_loop(frame):
        return Reason.ITERATOR, place
    if bytecode.is_dropping_iterator(frame):
        return Reason.UNCLEAR if bytecode.is_leaving_except_clause(frame) else Reason.BREAK, place
    return Reason.EXIT if is_exiting(frame) else Reason.EXCEPTION, place


def is_exiting(frame: FrameType) -> bool:
    """Whether the frame is running ``sys.exit``, ``exit``, ``quit`` or ``raise SystemExit``.

    This is read from the source text, where the exit code must be a literal 0 or be absent.
    """
    number, columns = bytecode.running_expression(frame)
    lines = lines_of(frame.f_code.co_filename, frame.f_globals)
    line = lines[number - 1] if 1 <= number <= len(lines) else ""
    expression = line.encode()[columns].decode(errors="replace")
    return bool(_EXIT_WITH_CODE_0.fullmatch(expression))


def has_passed(trace: TracebackType | None, place: Place) -> bool:
    """Whether an exception was raised in a given function of the script, or passed through it.

    ``trace`` is the exception's traceback.  ``place`` has the function's code, and may narrow the
    question to one instruction in it.
    """
    while trace is not None:
        if trace.tb_frame.f_code is place.code and place.offset in (None, trace.tb_lasti):
            return True
        trace = trace.tb_next
    return False
