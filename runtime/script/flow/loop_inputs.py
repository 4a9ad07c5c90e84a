"""Decides which of the values that the training loop reads define the experiment.

If such a value, a learning rate for example, differs from the saved run's, the launch is a
different experiment.  A wrong answer could continue the wrong run, so a name that suggests logging
does not make a call harmless.  The call must resolve to a known logger, or be known only to compute
a result.
"""

from __future__ import annotations

import ast
from collections.abc import Iterable, Mapping
from functools import cached_property
from typing import Any

from ftrain.runtime.script.flow.callees import Names
from ftrain.runtime.script.flow.code_digest import Read, RunningLoops
from ftrain.runtime.script.flow.influence import Influence, Judge, is_created
from ftrain.runtime.script.flow.program import Program, Scope, container, mutates
from ftrain.runtime.script.flow.restored import Restored
from ftrain.runtime.script.look import Look, is_plain
from ftrain.runtime.script.source import file_of
from ftrain.runtime.script.syntax import last_name


class LoopInputs:
    """Tells whether a value that the loop reads affects training, and whether it varies by itself.

    A start time, for example, varies between launches without any edit.  Both answers come from
    the script's source.

    Args:
        look: the script's current variables, objects and modules.
        running: the training loops of the functions that are on the stack.
    """

    def __init__(self, look: Look, running: Iterable[RunningLoops]) -> None:
        self._look = look
        self._program = Program(look.modules.values())
        self._running = {loops.scope: loops for loops in running}

    def differs_by_itself(self, name: str) -> bool:
        """Whether a variable or attribute ``name`` may differ between launches without any edit.

        This is so if it is computed from the clock, from a fact about the process such as its
        count of restarts, or from restored state such as the step.
        """
        return name in self._varying

    def reaches_training(self, module: str, read: Read) -> bool:
        """Whether a value that the script reads, such as ``cfg.lr``, may affect the weights.

        ``read`` names the value, and ``module`` is the module whose code reads it.  To be safe, the
        answer is True if that module was not analysed, or if the value is used in a call whose
        result is discarded, as in ``set_rate(cfg.lr)``.
        """
        if read.is_passed or module not in self._look.modules:
            return True
        return self._relevant.issuperset((read.variable, *read.attributes))

    @cached_property
    def _varying(self) -> set[str]:
        loops = [
            (loop, scope)
            for scope in self._program.scopes
            if scope.key in self._running
            for loop in self._running[scope.key].current
        ]
        restored = Restored(self._program, self._look, loops)
        # These names don't depend on the judge.  An unchanged script needs no more than them, and
        # so is spared the time that resolving all of its calls takes.
        influence = Influence(self._program, Judge())
        return {name for _, name in (*restored.names, *influence.timers, *influence.of_process)}

    @cached_property
    def _relevant(self) -> set[str]:
        look = self._look
        instances = {
            name
            for (_, name), value in look.values.items()
            if id(value) in look.owners and is_plain(value)
        }
        judge = _JudgeByCallee(self._program, look.modules, self._running)
        return {name for _, name in Influence(self._program, judge, instances).relevant}


class _JudgeByCallee(Judge):
    """Tells whether a call affects training, from the function that its name resolves to.

    A call of an unknown function is assumed to affect training.
    """

    def __init__(
        self,
        program: Program,
        modules: Mapping[str, Mapping[str, Any]],
        running: Mapping[str, RunningLoops],
    ) -> None:
        self._program = program
        self._modules = modules
        self._running = running

    def is_harmless(self, call: ast.Call, scope: Scope) -> bool:
        return self._names(scope).is_harmless(call.func)

    def has_effect(self, call: ast.Call, scope: Scope) -> bool:
        function = call.func
        name = last_name(function)
        if name in ("backward", "step"):
            return True
        # Influence follows the script's own functions, and finds the effects in their bodies.
        if self._program.callees(function, scope) or self._program.family(name):
            return False
        changes_receiver = mutates(name) and isinstance(function, ast.Attribute)
        if changes_receiver and is_created(self._program, container(call), scope):
            return False
        return not (self._names(scope).only_computes(function) or self.is_harmless(call, scope))

    def _names(self, scope: Scope) -> Names:
        if scope.key in self._running:
            return self._running[scope.key].names
        module = self._modules[scope.key.partition(":")[0]]
        file = file_of(str(module.get("__file__")))
        return Names(file, module, file.tree)
