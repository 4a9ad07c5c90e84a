"""Tells a library's bookkeeping, such as the table of a model card, from its training state.

*Bookkeeping* is an attribute of a library's object that has no effect on training, so a restart may
lose it without a warning.  An attribute qualifies if both of these hold:

- Neither the script nor any code that a step may run mentions it.  Code *mentions* an attribute if
  its name occurs there (``mentions.py``).
- The hooks that run between steps, such as ``on_log``, don't let it influence training.

If the code can't be followed, the attribute counts as training state.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from copy import copy
from functools import cached_property

from ftrain.runtime.script.flow.analysis import (
    EPOCH_HOOKS,
    STATE_METHODS,
    STEP_HOOKS,
    ScriptAnalysis,
)
from ftrain.runtime.script.flow.influence import Influence
from ftrain.runtime.script.flow.mentions import Mentions, names_in
from ftrain.runtime.script.flow.program import Program
from ftrain.runtime.script.functions import functions_of, own_scope
from ftrain.runtime.script.guesses import Guesses, words
from ftrain.runtime.script.look import own_classes
from ftrain.runtime.script.modules import is_scripts
from ftrain.runtime.script.objects import class_members, classes, module_of, written_members
from ftrain.runtime.script.syntax import last_name

_OF_STEPS = {name for hooks in (*STEP_HOOKS, *EPOCH_HOOKS) for name in hooks.split()}
# Attributes through which the frameworks' own code reaches the script's and a library's.
_OF_STEPS |= {"step", "get_lr", "lr_lambdas", "compute_loss_func", "data_collator", "collate_fn"}
_OF_STEPS |= {"dataset", "datasets", "sampler", "batch_sampler", "_modules", "_forward_hooks"}
_OF_STEPS |= {"_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks"}
_START_HOOKS = {"on_init_end", "on_train_begin", "on_fit_start", "on_train_start"}
_WRITE_WEIGHTS = {"load_state_dict", "copy_"}


class Bookkeeping:
    """Decides which attributes of libraries' objects are bookkeeping, for one training loop.

    ``script`` is the analysis of that loop.  The libraries' code is read only when :meth:`covers`
    first needs it.
    """

    def __init__(self, script: ScriptAnalysis) -> None:
        self._script = script

    def covers(self, kind: type, attribute: str) -> bool:
        """Whether ``attribute`` of an instance of the class ``kind`` is only bookkeeping.

        The answer is False in case of doubt.  It can be True only if ``kind`` or one of its bases
        comes from a library.  The frameworks that ftrain knows, such as torch, don't count as
        libraries here.
        """
        libraries = [base for base in own_classes(kind) if not is_scripts(module_of(base))]
        if not libraries or attribute in self._in_script:
            return False
        if any(_writes_weights_with(base, attribute) for base in libraries):
            # It may hold the best weights, which the script asks for after its loop.
            return False
        in_steps, mentions = self._mentions
        if not mentions.complete or attribute in in_steps:
            return False
        return attribute not in mentions.names or self._is_only_recorded(attribute)

    @cached_property
    def _in_script(self) -> set[str]:
        scopes = self._script.program.scopes
        own = (scope for scope in scopes if is_scripts(scope.key.partition(":")[0]))
        return {name for scope in own for node in scope.nodes for name in _names(node)}

    @cached_property
    def _mentions(self) -> tuple[set[str], Mentions]:
        """Searches the code that training may run for the names that it mentions.

        Returns two results:

        - the names in the code that a step may run;
        - the finished search, a ``Mentions``.  Its ``names`` and ``functions`` cover both that code
          and the hooks that run between steps.
        """
        look = self._script.look
        holders = [owner.value for owner in look.owners.values()]
        holders += (held.value for held in look.held_objects.values())
        kinds = {id(type(holder)): type(holder) for holder in holders}
        bases = (base for kind in kinds.values() for base in own_classes(kind))
        mentions = Mentions({module_of(base).partition(".")[0] for base in bases})
        # Without levels, the loop's source is unknown.
        mentions.complete = bool(self._script.levels)
        mentions.offer((name, value) for (_, name), value in look.values.items())
        loops = (node for loop in self._script.loops for node in ast.walk(loop))
        registered = (owner.value for key, owner in look.owners.items() if key in look.saved)
        roots = [*look.layers, *registered, look.loader]
        mentions.follow({*_OF_STEPS, *(name for node in loops for name in _names(node))}, roots)
        in_steps = set(mentions.names)
        kinds = {id(type(root)): type(root) for root in roots}
        mentions.follow(name for kind in kinds.values() for name in _hooks(kind))
        return in_steps, mentions

    def _is_only_recorded(self, attribute: str) -> bool:
        """Whether the hooks that mention ``attribute`` only record it, as by logging it.

        True means that its value can't influence training there.  The answer is False if the source
        of a function that mentions it is not available.
        """
        known, relevant = self._influence
        functions = self._mentions[1].functions
        users = (function for function in functions if attribute in names_in(function.__code__))
        return attribute not in relevant and all(own_scope(user) in known for user in users)

    @cached_property
    def _influence(self) -> tuple[set[str], set[str]]:
        """Finds which attributes can influence training, in the functions that steps and hooks run.

        Returns two sets:

        - the functions that were analysed, each as its ``Scope.key``.  A function without source is
          missing here;
        - the names of the attributes that can influence training in those functions.
        """
        functions = self._mentions[1].functions
        keys = set(map(own_scope, functions))
        program = Program(
            {id(function.__globals__): function.__globals__ for function in functions}.values()
        )
        running = copy(program)
        running.scopes = [
            scope
            for scope in program.scopes
            if {scope.key, scope.key.partition(".<locals>")[0]} & keys
        ]
        relevant = Influence(running).relevant
        attributes = {name for home, name in relevant if home.startswith(".")}
        return {scope.key for scope in running.scopes}, attributes


def _names(node: ast.AST) -> Iterator[str]:
    is_text = isinstance(node, ast.Constant) and isinstance(node.value, str)
    yield getattr(node, "value", "") if is_text else last_name(node)


def _hooks(kind: type) -> Iterator[str]:
    """Yields the names of the methods of ``kind`` that a framework may call during training.

    These begin with ``on_``, or override a framework's method.  Left out are the hooks for the
    start of training, the methods that save or load state, and overrides whose names suggest work
    outside of training, such as evaluation.
    """
    own = own_classes(kind)
    inherited = {name for base in classes(kind) if base not in own for name in class_members(base)}
    for name in (name for base in own for name in class_members(base)):
        if name in _START_HOOKS or name in STATE_METHODS:
            continue
        logs = words(name) & Guesses.LIBRARY_METHODS_THAT_LOG
        is_other = words(name) & Guesses.LIBRARY_METHODS_OUTSIDE_TRAINING and not logs
        if name.startswith("on_") or (name in inherited and not is_other):
            yield name


def _writes_weights_with(kind: type, attribute: str) -> bool:
    members = (member for name, member in written_members(kind).items() if name != "__init__")
    functions = (function for member in members for function in functions_of(member))
    mentioned = (set(names_in(function.__code__)) for function in functions)
    return any(attribute in names and names & _WRITE_WEIGHTS for names in mentioned)
