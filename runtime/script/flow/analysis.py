"""Finds in the script's source what a step reads and sets, and which values reach the training.

The warnings about unsaved state use this.  It connects the source to the live values:

- A ``Look`` holds the script's variables and its objects' attributes at one step boundary.
- An ``Owner`` is an object whose attributes the ``Look`` holds.
- A ``Scope`` is a function or module in the source.  Its *scope key* is a string that names it.
- A ``Key`` identifies a live value: a scope key and a variable, or an owner's id and an attribute.
- A ``Name`` identifies a variable or an attribute in the source (``program.py``).
- ``Accesses`` are the names that a piece of code reads and writes (``liveness.py``).
- A *level* is the ``Accesses`` of one iteration of a loop: first the step, then the loops around
  it, such as the epoch.
- A *hook* is any function in the source that the loop does not call itself.  A library may call it
  during training, as a trainer calls a callback.
"""

from __future__ import annotations

import ast
import signal
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import cached_property, partial
from itertools import pairwise
from types import FunctionType, MethodType
from typing import Any

from ftrain.runtime.script.flow.by_name import names_time
from ftrain.runtime.script.flow.influence import CLOCK, Influence
from ftrain.runtime.script.flow.liveness import Accesses, Liveness
from ftrain.runtime.script.flow.program import Name, Program, Scope, paired
from ftrain.runtime.script.flow.restored import Restored
from ftrain.runtime.script.functions import closure_scope, own_scope, parts_of_code
from ftrain.runtime.script.look import HeldObject, Key, Look, Owner, is_plain, own_classes
from ftrain.runtime.script.loop import loops_around
from ftrain.runtime.script.modules import is_scripts
from ftrain.runtime.script.objects import (
    class_name,
    classes,
    is_atom,
    items,
    module_of,
    written_members,
)
from ftrain.runtime.script.syntax import last_name

# The hooks of the trainers that have a built-in adapter, in the order of their calls.
STEP_HOOKS = (
    "get_batch_samples on_before_batch_transfer transfer_batch_to_device on_after_batch_transfer",
    "on_step_begin on_train_batch_start on_train_step_start",
    "training_step _prepare_inputs compute_loss forward",
    "on_before_zero_grad on_before_backward backward on_after_backward on_substep_end",
    "on_pre_optimizer_step on_before_optimizer_step configure_gradient_clipping optimizer_step",
    "on_optimizer_step lr_scheduler_step on_step_end on_train_batch_end on_train_step_end",
)
_PERIODIC_HOOKS = (
    "log on_log",
    "evaluate on_validation_start on_validation_epoch_start on_eval_start",
    "prediction_step on_prediction_step validation_step on_validation_batch_end",
    "on_validation_epoch_end on_validation_end on_evaluate on_eval_end on_save",
)
EPOCH_HOOKS = ("on_epoch_begin on_train_epoch_start", "on_epoch_end on_train_epoch_end")
STATE_METHODS = (
    "state_dict",
    "state",
    "get_extra_state",
    "on_save_checkpoint",
    "_save_to_state_dict",
    "load_state_dict",
    "set_extra_state",
    "on_load_checkpoint",
)
_END_STEP: Name = (".", "end_step")
# How many items are searched for the holders of objects: in one value, and in all together.
# Each value gets at most half of what is left.
_ITEMS_MAX = 4096
_SCANNED_MAX = 1 << 19


class ScriptAnalysis:
    """Answers questions about the source of the training loop in which ``look`` was taken.

    Args:
        modules: the globals of each module whose source is to be analysed, by the module's name.
    """

    def __init__(self, look: Look, modules: Mapping[str, Mapping[str, Any]]) -> None:
        # The live values, and the source.
        self.look = look
        self.program = Program(modules.values())
        self.scopes = {scope.key: scope for scope in self.program.scopes}

        # Which values reach the training.
        instances = {
            name
            for owner_id, keys in self._holders.items()
            if is_plain(look.owners[owner_id].value)
            for _, name in keys
        }
        self.influence = Influence(self.program, instances)

        # What one step reads and sets, and then one iteration of each loop around it.
        self._liveness = Liveness(self.program, look.models)
        self._loops = [] if look.has_trainer else self._loops_around_step()
        self.levels = self._trainer_levels() if look.has_trainer else self._loop_levels()

        # What the set-up computes from the restored step or state.
        self._restored = Restored(self.program, look, self._loops[:1])
        self.derived = self._restored.names

    def _loops_around_step(self) -> list[tuple[ast.For | ast.While, Scope]]:
        loops = [
            (loop, self.scopes[place.scope])
            for place in self.look.loops
            if place.scope in self.scopes
            for loop in loops_around(self.scopes[place.scope].nodes, place.line)
        ]
        # A loop over callbacks may call begin_step(), and be only a part of the step.
        for number, (loop, scope) in enumerate(loops):
            if _END_STEP in self._liveness.of_loop(loop, scope).may_read:
                return loops[number:]
        return loops

    @property
    def loops(self) -> list[ast.For | ast.While]:
        """The syntax of the script's loops around the step, innermost first; [] with a trainer."""
        return [loop for loop, _ in self._loops]

    # ---- live values

    def name(self, key: Key) -> Name | None:
        """Returns the ``Name`` that the source has for the live variable or attribute ``key``.

        Returns None if the source of its function, module or script class is not available.
        """
        home, name = key
        program = self.program
        owner = self.look.owners.get(home)
        if owner is not None:
            function = owner.value
            if type(function) is not FunctionType or name in vars(function):
                kinds = [] if is_code(owner) else own_classes(type(function))
                readable = all(program.family(kind.__name__) for kind in kinds[:1])
                known = readable or not is_scripts(module_of(type(function)))
                return program.attribute(self.family(owner), name) if known else None
            own = own_scope(function)
            home = own if own in self.scopes else closure_scope(function).rstrip(":")
        scope = self.scopes.get(home)
        return program.names(ast.Name(name), scope)[0] if scope and scope.body else None

    def family(self, owner: Owner) -> str:
        """Returns the name of the owner's topmost class among those that the source defines.

        If the source has ``class A(nn.Module)`` and ``class B(A)``, an ``A`` and a ``B`` both give
        "A", so the analysis takes their attributes for the same.  The result is "" if the source
        does not define the owner's class.
        """
        kind = owner.value if issubclass(type(owner.value), type) else type(owner.value)
        own = next(iter(own_classes(kind)), kind)
        return self.program.family(class_name(own).rpartition(".")[2])

    def is_only_logged(self, owner: Owner) -> bool:
        """Whether the script uses the object ``owner`` at most for logging, and not for training.

        That holds if training uses no variable or attribute that refers to the object.  An
        attribute such as ``stats.meter`` does not count if ``stats`` itself is only logged.  The
        answer is always False for a class, a function, and an object that ftrain saves.
        """
        look = self.look
        pending = [owner]
        for current in pending:
            holders: list[Key | None] = [*self._holders.get(id(current.value), [current.variable])]
            if id(current.value) in look.saved or is_code(current):
                return False
            for key in holders:
                if key is not None and not self._is_used(key):
                    continue
                if key is None or (outer := look.owners.get(key[0])) is None:
                    return False
                pending += [outer] * all(outer is not seen for seen in pending)
        return True

    def may_be_timed(self, name: Name) -> bool:
        """Whether the value of ``name`` may depend on the time.

        It does if it is computed from the clock, or from a value that is named like a time and that
        the analysed source never assigns.
        """
        sources = self.influence.sources_of(name)
        unbound = (source for source in sources if source not in self.program.bindings)
        return CLOCK in sources or any(names_time(variable) for _, variable in unbound)

    def follows_process(self, name: Name) -> bool:
        """Whether the clock or a signal's handler decides the value of ``name``."""
        sources = self.influence.direct_sources(name)
        return CLOCK in sources or any((one, "<runs>") in sources for one in _signal_handlers())

    def takes_from(self, name: Name | None) -> bool:
        """Whether a step asks the queue or iterator ``name`` for an item."""
        return any(name in level.advanced for level in self.levels[:1])

    def may_use(self, held: HeldObject) -> bool:
        """Whether training may use ``held``, a library's object in an attribute of a model's layer.

        The answer is False only if the analysis shows that the attribute is unused or only logged.
        """
        key = id(held.layer), held.attribute
        return key not in self.look.values or self._is_used(key)

    def _is_used(self, key: Key) -> bool:
        if key[1] == "self" or (name := self.name(key)) is None or self.influence.is_used(name):
            return True
        owner = self.look.owners.get(key[0])
        return owner is not None and not is_code(owner) and _library_uses(owner, key[1])

    @cached_property
    def _holders(self) -> dict[int, list[Key]]:
        """Maps each owner's id to the keys of the variables and attributes that refer to it.

        They may refer to it directly, or through containers, bound methods or a ``partial``.
        """
        holders: dict[int, list[Key]] = defaultdict(list)
        scanned = 0
        for key, value in self.look.values.items():
            pending = [] if is_atom(value) else [value]
            stop = (scanned + _SCANNED_MAX) // 2
            for candidate in pending:
                if id(candidate) in self.look.owners:
                    holders[id(candidate)].append(key)
                elif len(pending) < _ITEMS_MAX and scanned < stop:
                    is_bound = type(candidate) is MethodType or type(candidate) is partial
                    inside = (
                        parts_of_code(candidate).values()
                        if is_bound
                        else items(candidate, _ITEMS_MAX)[1]
                    )
                    pending += (part for part in inside if not is_atom(part))
                    scanned += len(inside)
        return holders

    # ---- code that runs beside the loop

    @cached_property
    def callbacks(self) -> list[Accesses]:
        """The names that each hook reads and writes, with one ``Accesses`` for each hook.

        Constructors, ``__repr__``, ``__str__`` and methods that save or load state are left out.
        """
        return list(self._callbacks.values())

    def may_change(self, name: Name, *, from_elsewhere: bool) -> bool:
        """Whether the variable or attribute ``name`` may be assigned or modified during training.

        It may if the loop changes it, or if one of these hooks does:

        - a generator, or a function that the source uses as a value, as in ``register(hook)``;
        - a method that the source never calls, since a library may call it;
        - with ``from_elsewhere``, also a plain function that the source never calls, since code
          that was not analysed may call it.
        """
        return any(name in level.touched for level in self.levels) or any(
            scope.name in self._passed
            or _yields(scope)
            or (scope not in self.influence.called and (scope.is_method or from_elsewhere))
            for scope, seen in self._callbacks.items()
            if name in seen.touched
        )

    @cached_property
    def _passed(self) -> set[str]:
        """The names that occur in the source other than as the callee of a call.

        They show which functions are passed on, as in ``register(hook)``, and so may be called
        later.
        """
        nodes = [node for scope in self.program.scopes for node in scope.nodes]
        calls = {id(node.func) for node in nodes if isinstance(node, ast.Call)}
        return {last_name(node) for node in nodes if id(node) not in calls}

    @cached_property
    def _callbacks(self) -> dict[Scope, Accesses]:
        known = {
            *self._liveness.functions,
            *(self.scopes.get(place.scope) for place in self.look.loops),
        }
        others = [scope for scope in self.program.scopes if scope.name and scope not in known]
        ignored = {*STATE_METHODS, "__init__", "__post_init__", "__repr__", "__str__"}
        return {scope: self._of_callback(scope) for scope in others if scope.name not in ignored}

    def _of_callback(self, scope: Scope) -> Accesses:
        """Returns the names that the hook ``scope`` reads and writes.

        The hook's local variables are removed from the changed names (``touched``), because each
        call gets new ones.  A generator's are not removed, because they last while it is suspended.
        """
        seen = self._liveness.of_function(scope)
        if _yields(scope):
            # A generator's call goes on, and keeps its locals.
            return seen
        return replace(seen, touched={name for name in seen.touched if name[0] != scope.key})

    @cached_property
    def read_afterwards(self) -> set[Name]:
        """The names that the code after the loop may read."""
        names: set[Name] = set()
        for place in (place for place in self.look.loops if place.scope in self.scopes):
            scope = self.scopes[place.scope]
            end = max(
                [
                    place.line,
                    *(node.end_lineno or 0 for node in loops_around(scope.nodes, place.line)),
                ]
            )
            later = [
                node for node in scope.nodes if isinstance(node, ast.stmt) and node.lineno > end
            ]
            names |= self._liveness.of_block(
                sorted(later, key=lambda node: node.lineno), scope
            ).may_read
        return names

    @cached_property
    def inside_step(self) -> set[str]:
        """The scope keys of the functions on the stack that were called from the training loop.

        The local variables of these functions last for only one step.
        """
        scopes = [place.scope for place in self.look.loops]
        first = scopes.index(self._loops[0][1].key) if self._loops else 0
        return {scope for scope in scopes[:first] if ":" in scope}

    @cached_property
    def ends_steps_itself(self) -> bool:
        """Whether the script seems to call ``end_step()`` itself: its source has that name.

        If so, more of the loop's body may run after a step's snapshot.  With ``Session.steps()``,
        the whole body has run by then.
        """
        nodes = (node for scope in self.program.scopes for node in scope.nodes)
        return any(last_name(node) == "end_step" for node in nodes)

    # ---- what runs in a step, then what runs in an epoch

    def _loop_levels(self) -> list[Accesses]:
        levels = [self._liveness.of_loop(loop, scope) for loop, scope in self._loops]
        for inner, outer in pairwise(levels):
            outer.periodic |= outer.written - inner.written
        # The call of the model may not have been recognized.
        if levels:
            levels[0].then(self._liveness.of_forward())
        return levels

    def _trainer_levels(self) -> list[Accesses]:
        step = Accesses()
        of_methods = self._liveness.of_methods
        self._liveness.of_forward()
        for hooks in STEP_HOOKS:
            step.then(of_methods(hooks.split()))
        step.periodic -= of_methods(["forward"]).periodic
        periodic = Accesses()
        epoch = Accesses()
        for hooks in _PERIODIC_HOOKS:
            periodic.then(of_methods(hooks.split()))
        periodic.periodic |= periodic.written
        step.then(periodic, always=False)
        start, end = (of_methods(hooks.split()) for hooks in EPOCH_HOOKS)
        for part in (start, step, end):
            epoch.then(part)
        epoch.periodic |= start.written | end.written
        return [step, epoch]

    def loop_counters(self) -> Iterator[Name]:
        """Yields the name of the training loop's counter, if a restart would wrongly reset it.

        An example is ``i`` in ``for i, batch in enumerate(session.steps())``, or in
        ``for i in range(n)`` around ``begin_step()``.  Nothing is yielded if the counter does not
        affect training, or if ``enumerate`` or ``range`` is given a restored value such as
        ``session.step``.
        """
        for loop, scope in self._loops[:1]:
            if isinstance(loop, ast.For) and isinstance(call := loop.iter, ast.Call):
                name = last_name(call.func)
                start = [*call.args[1:], *call.keywords] if name == "enumerate" else call.args
                if name in ("enumerate", "range") and not any(
                    self._restored.is_read_in(argument, scope) for argument in start
                ):
                    counter = next(paired(loop.target, None))[0]
                    if self.influence.relevant.intersection(self.program.names(counter, scope)):
                        yield scope.key, last_name(counter)


def is_code(owner: Owner) -> bool:
    """Whether the owner is a class or a function."""
    return issubclass(type(owner.value), type | FunctionType)


def _library_uses(owner: Owner, attribute: str) -> bool:
    """Whether a library's code may use this ``attribute`` of the object ``owner``.

    - If the object's class is a library's, the answer is True, except for a plain namespace.
    - If the class is the script's, the answer is True if it has a base class from a library that
      defines the attribute, or whose methods use that name.
    """
    own, *bases = classes(type(owner.value))
    if not is_scripts(module_of(own)):
        return not is_plain(owner.value)
    inherited = [written_members(base) for base in bases if not is_scripts(module_of(base))]
    methods = (member for members in inherited for member in members.values())
    names = (method.__code__.co_names for method in methods if type(method) is FunctionType)
    return any(attribute in known for known in (*inherited, *names))


def _signal_handlers() -> Iterator[str]:
    """Yields the scope keys of the functions that handle signals, also behind a wrapper."""
    pending = list(map(signal.getsignal, signal.valid_signals()))
    for handler in pending:
        if type(handler) is FunctionType:
            yield own_scope(handler)
        elif type(handler) is MethodType or type(handler) is partial:
            pending += parts_of_code(handler).values()


def _yields(scope: Scope) -> bool:
    return any(isinstance(node, ast.Yield | ast.YieldFrom) for node in scope.nodes)
