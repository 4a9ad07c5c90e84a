"""Guesses from their names which calls only log, and which values are times.  For warnings only."""

from __future__ import annotations

import ast

from ftrain.runtime.script.flow.program import Program, Scope
from ftrain.runtime.script.guesses import Guesses, words
from ftrain.runtime.script.syntax import chain, last_name


def is_logging(name: str) -> bool:
    """Whether ``name`` suggests a print, a log or a tracker."""
    return not Guesses.LOGGING.isdisjoint(words(name))


def names_time(name: str) -> bool:
    """Whether ``name`` suggests a time or a speed."""
    return not Guesses.TIMES.isdisjoint(words(name))


class JudgeByName:
    """Guesses from a call's name whether it affects training, for the data flow analysis.

    ``Influence`` does that analysis, and asks this class about each call.  A call whose name looks
    harmless is taken to be harmless, because a false warning is worse than a missing one.
    """

    def __init__(self, program: Program) -> None:
        self._program = program

    def is_harmless(self, call: ast.Call, scope: Scope) -> bool:
        """Whether the call seems to leave training unchanged, judging by its name.

        That holds for logging, and for calls such as ``barrier``, ``sleep`` or ``mkdir``.
        ``scope`` is the function or module that the call is in.
        """
        name = last_name(call.func)
        # An executor calls its first argument.
        function = call.args[0] if name == "submit" and call.args else call.func
        return name in Guesses.CALLS_WITHOUT_EFFECT or self._logs(function, scope)

    def has_effect(self, call: ast.Call, scope: Scope) -> bool:
        """Whether the call seems to train, and so matters even if its result is only logged.

        ``backward()`` always does.  So do ``step()`` and a library's function whose name suggests
        training, unless they are called on a logger, a file or a progress bar.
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
        """Whether ``changed``, an object that the code writes into, is named ``logs``.

        Hugging Face's Trainer passes a dict of that name to callbacks, so what is written into it
        is taken to be only logged.
        """
        return last_name(changed) == Guesses.CALLBACK_LOGS

    def is_handed_back(self, returned: ast.AST) -> bool:
        """Whether ``returned``, the value of a ``return`` statement, is named ``control``.

        Hugging Face's Trainer passes an object of that name to callbacks.  A callback that only
        returns it does not affect training by doing so.
        """
        return last_name(returned) == Guesses.CALLBACK_CONTROL

    def _logs(self, function: ast.expr, scope: Scope) -> bool:
        """Whether the called expression ``function`` seems to log, or to use a file.

        For ``a.b.write``, it checks ``a``, ``a.b`` and ``a.b.write``.  One of them must be named
        like logging, or be assigned the result of ``open()`` or of a call that is named like
        logging, such as a progress bar's constructor.
        """
        for part in chain(function):
            values = self._program.values(part, scope)
            made_by = [last_name(value.func) for value in values if isinstance(value, ast.Call)]
            if "open" in made_by or any(map(is_logging, (last_name(part), *made_by))):
                return True
        return False
