"""Guesses from their names which calls only log, and which values are times.  For warnings only."""

from __future__ import annotations

import ast

from ftrain.runtime.script.flow.influence import Judge
from ftrain.runtime.script.flow.program import Program, Scope
from ftrain.runtime.script.guesses import Guesses, words
from ftrain.runtime.script.syntax import chain, last_name


def is_logging(name: str) -> bool:
    """Whether ``name`` suggests a print, a log or a tracker."""
    return not Guesses.LOGGING.isdisjoint(words(name))


def names_time(name: str) -> bool:
    """Whether ``name`` suggests a time or a speed."""
    return not Guesses.TIMES.isdisjoint(words(name))


class JudgeByName(Judge):
    """Tells ``Influence`` which calls affect the training, by guessing from their names.

    A call that looks harmless is taken to be so, because a false warning is worse than a missing
    one.
    """

    def __init__(self, program: Program) -> None:
        self._program = program

    def is_harmless(self, call: ast.Call, scope: Scope) -> bool:
        """Whether the call is named like logging or waiting."""
        name = last_name(call.func)
        # An executor calls its first argument.
        function = call.args[0] if name == "submit" and call.args else call.func
        return name in Guesses.CALLS_WITHOUT_EFFECT or self._logs(function, scope)

    def has_effect(self, call: ast.Call, scope: Scope) -> bool:
        """Whether the call seems to train, even if its result is only logged.

        That holds for ``backward()``.  It also holds for ``step()``, and for a library's function
        that is named like training, unless they belong to a logger, a file or a progress bar.
        """
        name = last_name(call.func)
        if name == "backward":
            return True
        if name != "step" and (
            not words(name) & Guesses.TRAINING_CALLS or self._program.callees(call.func, scope)
        ):
            return False
        return not self._logs(call.func, scope)

    def is_logging_function(self, name: str) -> bool:
        """Whether the function is named like logging."""
        return is_logging(name)

    def is_for_logs(self, changed: ast.AST) -> bool:
        """Whether the object is named like the logs that Trainer gives to a callback."""
        return last_name(changed) == Guesses.CALLBACK_LOGS

    def is_handed_back(self, returned: ast.AST) -> bool:
        """Whether the value is named like the control object that Trainer gives to a callback."""
        return last_name(returned) == Guesses.CALLBACK_CONTROL

    def _logs(self, function: ast.expr, scope: Scope) -> bool:
        """Whether the callee ``function`` seems to log, or to belong to a logger, file or bar.

        It checks each part of the dotted name, and the calls whose results were assigned to that
        part, such as ``open()`` or the constructor of a progress bar.
        """
        for part in chain(function):
            values = self._program.values(part, scope)
            made_by = [last_name(value.func) for value in values if isinstance(value, ast.Call)]
            if "open" in made_by or any(map(is_logging, (last_name(part), *made_by))):
                return True
        return False
