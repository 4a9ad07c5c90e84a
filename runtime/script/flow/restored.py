"""Finds the variables that the script computes from restored values before its training loop.

A *restored value* is one that ftrain sets from a snapshot or checkpoint, such as ``session.step``
or ``trainer.global_step``.  After ``start = session.step``, the variable ``start`` is expected to
differ after a restart.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator, Sequence

from ftrain.runtime.script.flow.program import Name, Program, Scope, paired
from ftrain.runtime.script.guesses import Rules, is_set_up_function, words
from ftrain.runtime.script.look import Look
from ftrain.runtime.script.loop import AnyLoop
from ftrain.runtime.script.syntax import last_name

# The attributes that a restore sets: those of a Session, and those of trainers and schedulers.
_OF_SESSION = {"step", "updates", "state", "epoch", "batch_index", "steps", "epochs"}
_COUNTERS = {"global_step", "current_epoch", "last_epoch"}


class Restored:
    """Finds the variables and attributes that the script computes from restored values.

    The result is the set ``names``.  Only assignments that likely run once, at the start, count:

    - those in the functions on the stack (``look.loops``);
    - those in functions with a name like ``setup`` or ``on_train_start``;
    - those under ``if x is None`` in any other code.

    ``loops`` has the training loops, each with its function.  Assignments in or after such a loop
    don't count.
    """

    def __init__(
        self, program: Program, look: Look, loops: Sequence[tuple[AnyLoop, Scope]]
    ) -> None:
        self._program = program
        self._sessions = look.sessions
        self.names: set[Name] = set()

        in_loops = {node for loop, _ in loops for node in ast.walk(loop)}
        on_stack = {place.scope for place in look.loops}
        for scope in program.scopes:
            is_set_up = scope.key in on_stack or is_set_up_function(scope.name)
            nodes = scope.nodes if is_set_up else _when_unset(scope)
            assignments = [node for node in nodes if isinstance(node, ast.Assign | ast.AnnAssign)]
            loop_line = min((loop.lineno for loop, home in loops if home is scope), default=0)
            for node in sorted(assignments, key=lambda assignment: assignment.lineno):
                if not (node in in_loops or 0 < loop_line < node.lineno):
                    self._add(node, scope)

    def _add(self, node: ast.Assign | ast.AnnAssign, scope: Scope) -> None:
        for targets in node.targets if isinstance(node, ast.Assign) else [node.target]:
            for target, value in paired(targets, node.value):
                if value is not None and self.is_read_in(value, scope):
                    self.names.update(self._program.names(target, scope))

    def is_read_in(self, expression: ast.AST, scope: Scope) -> bool:
        """Whether ``expression`` reads a restored value, or a variable that was computed from one.

        ``scope`` is the function or module that contains the expression.
        """
        for node in ast.walk(expression):
            if self.names.intersection(self._program.names(node, scope)):
                return True
            if isinstance(node, ast.Attribute):
                holder = last_name(node.value)
                of_session = holder in self._sessions or words(holder) & Rules.SESSION_WORDS
                if node.attr in _COUNTERS or (of_session and node.attr in _OF_SESSION):
                    return True
        return False


def _when_unset(scope: Scope) -> Iterator[ast.AST]:
    """Yield the statements in ``scope`` that are directly under a test like ``if x is None``.

    Such statements typically initialize a value once in each new process.
    """
    for node in scope.nodes:
        if not isinstance(node, ast.If):
            continue
        parts = [node.test]
        if isinstance(node.test, ast.BoolOp) and isinstance(node.test.op, ast.And):
            parts = node.test.values
        if any(isinstance(part, ast.Compare) and isinstance(part.ops[0], ast.Is) for part in parts):
            yield from node.body
