"""Finds the variables and attributes that can influence training, as opposed to only being logged.

It builds a graph of which values depend on which, through assignments, calls and conditions.  The
order of the statements is ignored.  A variable is *relevant* if its value reaches an *effect*:

- a call that may change training, which ``by_name.py`` decides;
- a write into an object that the script has not created, such as an optimizer's ``param_groups``;
- a result that the script returns to a library.

The *program* is the script's parsed source (``program.py``).  A ``Scope`` is one of its functions
or modules.  A ``Name`` identifies a variable as (scope, name), or an attribute as (class, name).

A method's writes to ``self`` don't make the variable that holds the object relevant.  So a meter
that is only printed stays irrelevant, even if training reads another meter of the same class.
"""

from __future__ import annotations

import ast
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping

from ftrain.runtime.script.flow.by_name import JudgeByName
from ftrain.runtime.script.flow.program import (
    Name,
    Program,
    Scope,
    container,
    is_self,
    mutates,
    named_attribute,
    paired,
)
from ftrain.runtime.script.guesses import Rules
from ftrain.runtime.script.syntax import chain, last_name

# The nodes of the graph that are not variables.  Flows end in the first two, and begin in the rest.
_EFFECT: Name = ("", "effect")
_EFFECT_IN_LOGGER: Name = ("", "effect in a logging function")
CLOCK: Name = ("", "clock")
_PROCESS: Name = ("", "process")
# This stands among the written names for a call to a library whose result is unused.
LIBRARY_CALL: Name = ("", "library call")

# These functions of torch.distributed write into their first argument.
_COLLECTIVES = {"all_reduce", "reduce", "broadcast", "all_gather", "all_gather_object"}
# Calling these ends a process, and setting these ends Lightning's or the Trainer's loop.
_STOPPERS = {"exit", "_exit", "should_stop", "should_training_stop"}
# These functions of Python, NumPy and torch return a new object, which no library holds.
_CREATORS = {
    *("list", "dict", "set", "deque", "defaultdict", "OrderedDict", "Counter", "float", "int"),
    *("SimpleNamespace", "Namespace", "parse_args", "field", "tensor", "array", "clone"),
    *("zeros", "ones", "empty", "full", "zeros_like", "ones_like", "empty_like", "frozendict"),
}


class Influence:
    """Works out which of a program's variables and attributes can influence training.

    The constructor does the whole analysis, and leaves the results in the attributes below.

    Args:
        instances: the names of the variables and attributes that hold objects of the program's own
            classes.

    Attributes:
        relevant: the names that can influence training.
        timers: the names that are assigned a value computed from the clock.
        of_process: the names that are assigned a value computed from a fact about the process,
            such as its count of restarts.
        called: the functions that the program calls itself, unlike hooks that only a library calls.
    """

    def __init__(self, program: Program, instances: Collection[str] = ()) -> None:
        self._program = program
        self._judge = judge = JudgeByName(program)
        self._instances = instances

        # The graph.  `_sources` has all that a name depends on, and `_logger_sources` the same for
        # the parameters of logging functions.  `_assigned` has the opposite direction, for
        # assignments only.  `_aliases` has the variables that are assigned to a name as a whole.
        self._sources: dict[Name, set[Name]] = defaultdict(set)
        self._logger_sources: dict[Name, set[Name]] = defaultdict(set)
        self._assigned: dict[Name, set[Name]] = defaultdict(set)
        self._aliases: dict[Name, set[Name]] = defaultdict(set)

        # What decides whether a name is written, and what the subscripts of a container read.
        self._conditions: dict[Name, set[Name]] = defaultdict(set)
        self._indices: dict[Name, set[Name]] = defaultdict(set)
        self._stop_conditions: set[Name] = set()

        # The classes that pass their instances on, and the functions that the program calls itself.
        self._sharing_families = {scope.family for scope in program.scopes if _passes_self(scope)}
        self.called: set[Scope] = set()

        # The place that is being read: its function, and the loops around it.
        self._loops: list[Name] = []
        for self._scope in program.scopes:
            self._block(self._scope.body, {(self._scope.key, "<runs>")})

        # A library receives the result of a function that the program does not call itself.
        for scope in program.scopes:
            is_called = scope in self.called or judge.is_logging_function(scope.name)
            if scope.name == "forward" or not is_called:
                self._sources[_EFFECT].add((scope.key, "<result>"))

        # What a logging function does with its arguments counts only if other code reads that.
        self.relevant = _reachable([_EFFECT], self._sources, self._logger_sources)
        self.relevant |= _reachable([_EFFECT_IN_LOGGER], self._sources)

        # What is computed from the clock, and from the process, as from the number of its attempt.
        self.timers = _reachable([CLOCK], self._assigned)
        self.of_process = _reachable([_PROCESS], self._assigned)

    def is_used(self, name: Name) -> bool:
        """Whether ``name`` is relevant, or is an alias of a relevant variable.

        For example, after ``b = a`` both hold one object, so ``b`` is used if ``a`` is relevant.
        """
        return not self.relevant.isdisjoint({name, *self._aliases.get(name, ())})

    def sources_of(self, name: Name) -> set[Name]:
        """Returns ``name`` and all names that its value depends on, directly or indirectly.

        If the value depends on the time, the set also has the marker :data:`CLOCK`.
        """
        return _reachable([name], self._sources, self._logger_sources)

    def direct_sources(self, name: Name) -> set[Name]:
        """Returns what ``name`` is computed from or assigned under, through variables and results.

        Unlike :meth:`sources_of`, it leaves out why the loop or function around that code runs.
        The function itself is in the result, as ``(its key, "<runs>")``.
        """
        reached, pending = {name}, [name]
        for one in pending:
            new_names = self._sources.get(one, set()) - reached
            reached |= new_names
            pending += (new for new in new_names if new[1][:1] != "<" or new[1] == "<result>")
        return reached

    def guarded_by(self, name: Name) -> set[Name]:
        """Returns the names that are written under a condition on ``name``, if ``name`` is too.

        After ``if shard != current: file, current = open(shard), shard``, the variable ``current``
        guards ``file``.  The result has :data:`LIBRARY_CALL` if it guards a call for its effect.
        """
        gates, calls = {name}, {k: v for k, v in self._sources.items() if k[1] == "<runs>"}
        while called := {one for one, control in calls.items() if control & gates} - gates:
            gates |= called
        found = {one for one, control in self._conditions.items() if control & gates}
        return found - {name} if name in found else set()

    def may_stop(self, name: Name) -> bool:
        """Whether ``name`` is a part of a condition that ends a loop or the process."""
        conditions = (one for one in self._stop_conditions if one[1][:1] != "<")
        return any(name in self.direct_sources(one) for one in conditions)

    def is_index(self, name: Name, of: Name) -> bool:
        """Whether an index or a key into the container ``of`` is computed from ``name``."""
        return any(name in self.direct_sources(one) for one in self._indices.get(of, ()))

    # ---- Statements.  `control` has the names that decide whether they run.

    def _block(self, body: Iterable[ast.stmt], control: set[Name]) -> None:
        for node in body:
            if self._is_stop(node):
                self._stop_conditions |= control
            if isinstance(node, ast.Assign | ast.AnnAssign | ast.AugAssign):
                self._assignment(node, control)
            elif isinstance(node, ast.Expr):
                self._discarded(node.value, control)
            elif isinstance(node, ast.If):
                self._block([*node.body, *node.orelse], control | self._reads(node.test, control))
            elif isinstance(node, ast.For | ast.While):
                self._loop(node, control)
            elif isinstance(node, ast.Break | ast.Continue):
                for loop in self._loops[-1:]:
                    self._sources[loop] |= control
            elif isinstance(node, ast.Return):
                self._sources[self._scope.key, "<runs>"] |= control
                if node.value is not None and not self._judge.is_handed_back(node.value):
                    self._sources[self._scope.key, "<result>"] |= self._reads(node.value, control)
                    self._sources[self._scope.key, "<result>"] |= control
            elif isinstance(node, ast.Raise):
                self._sources[self._scope.key, "<runs>"] |= control
            elif not isinstance(node, ast.FunctionDef | ast.ClassDef | ast.Assert):
                self._compound(node, control)

    def _is_stop(self, node: ast.stmt) -> bool:
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
            return last_name(node.value.func) in _STOPPERS
        return bool(self._loops) and isinstance(node, ast.Break | ast.Return | ast.Raise)

    def _assignment(
        self, node: ast.Assign | ast.AnnAssign | ast.AugAssign, control: set[Name]
    ) -> None:
        for targets in node.targets if isinstance(node, ast.Assign) else [node.target]:
            for target, value in paired(targets, node.value):
                read = self._reads(value, control)
                self._assign(target, read, control)
                if isinstance(value, ast.Name):
                    for name in self._program.names(target, self._scope):
                        self._aliases[name] |= read

    def _loop(self, node: ast.For | ast.While, control: set[Name]) -> None:
        runs = (self._scope.key, f"<loop {node.lineno}>")
        self._loops.append(runs)
        read = self._reads(node.iter if isinstance(node, ast.For) else node.test, control)
        self._sources[runs] |= read | control
        if isinstance(node, ast.While):
            self._stop_conditions |= read
        if isinstance(node, ast.For):
            for target, _ in paired(node.target, None):
                self._assign(target, read, control)
        self._block(node.body, {runs})
        self._loops.pop()
        self._block(node.orelse, {runs})

    def _compound(self, node: ast.AST, control: set[Name]) -> None:
        for child in ast.iter_child_nodes(node):
            if isinstance(child, ast.stmt):
                self._block([child], control)
            elif isinstance(child, ast.expr):
                control = control | self._reads(child, control)
            elif isinstance(child, ast.withitem):
                self._reads(child.context_expr, control)
            else:
                self._compound(child, control)

    def _assign(self, target: ast.expr, read: set[Name], control: set[Name]) -> None:
        if isinstance(target, ast.Subscript):
            self._write_into(target, read | self._index(target, control), control)
            return
        if last_name(target) in _STOPPERS:
            self._stop_conditions |= read | control
        names = self._program.names(target, self._scope)
        for name in names:
            self._flow(target, name, read | control)
            self._conditions[name] |= control
            for source in read:
                self._assigned[source].add(name)
        if isinstance(target, ast.Attribute) and not is_self(target.value):
            # An attribute has a further name for each of the program's classes that sets it.
            is_known = len(names) > 1
            if not (is_known or is_created(self._program, container(target.value), self._scope)):
                self._effect(read | control)

    def _index(self, node: ast.Subscript, control: set[Name]) -> set[Name]:
        """Returns the names that the subscript reads, and notes them for its container."""
        read = self._reads(node.slice, control)
        for name in self._program.names(container(node), self._scope):
            self._indices[name] |= read
        return read

    def _write_into(
        self, target: ast.AST, read: set[Name], control: set[Name], *, is_own: bool = False
    ) -> None:
        changed, read = container(target), read | control
        for name in self._program.names(changed, self._scope):
            self._flow(changed, name, read)
            self._conditions[name] |= control
        is_own = is_own or is_created(self._program, changed, self._scope)
        if not (is_own or self._judge.is_for_logs(changed)):
            self._effect(read)

    def _flow(self, target: ast.AST, name: Name, read: set[Name]) -> None:
        of_self = isinstance(target, ast.Attribute) and is_self(target.value)
        stays = of_self or name[0] == self._scope.key
        self._sources[name] |= read if stays else read | {self._receivers}

    def _effect(self, read: set[Name]) -> None:
        in_logger = self._judge.is_logging_function(self._scope.name)
        self._sources[_EFFECT_IN_LOGGER if in_logger else _EFFECT] |= read | {self._receivers}

    @property
    def _receivers(self) -> Name:
        """The graph node that stands for ``self`` in the function that is being analysed.

        If the script calls ``meter.update()``, the node for ``update`` depends on ``meter``.  So an
        effect inside ``update``, or in a function that it calls, makes ``meter`` relevant.
        """
        return self._scope.key, "<self>"

    def _discarded(self, node: ast.expr, control: set[Name]) -> None:
        """Adds an expression whose value is unused, such as a call on its own line, to the graph.

        - A mutating method, as in ``x.append(y)``, counts as a write into ``x``.
        - A collective, as in ``all_reduce(x)``, counts as a write into ``x``.
        - Any other call to a library is an effect, unless it is harmless or in a logging function.

        ``control`` has the names that decide whether the expression runs.
        """
        read = self._reads(node, control) | control
        if not isinstance(node, ast.Call):
            return
        name = last_name(node.func)
        callees = self._program.callees(node.func, self._scope)
        harmless = self._judge.is_harmless(node, self._scope)
        if mutates(name) and isinstance(node.func, ast.Attribute):
            is_method = bool(callees) and last_name(container(node.func.value)) in self._instances
            self._write_into(node.func.value, read, control, is_own=harmless or is_method)
        elif name in _COLLECTIVES and node.args and not harmless:
            self._write_into(node.args[0], read, control)
        elif not (harmless or callees or self._judge.is_logging_function(self._scope.name)):
            self._effect(read)
            self._conditions[LIBRARY_CALL] |= control

    # ---- Expressions

    def _reads(self, node: ast.AST | None, control: set[Name]) -> set[Name]:
        """Returns the names that the value of the expression ``node`` is computed from.

        It also adds the calls, ``:=`` assignments and yields inside the expression to the graph.
        ``control`` has the names that decide whether the expression runs.
        """
        if node is None or isinstance(node, ast.Constant):
            counts_restarts = getattr(node, "value", None) == "TORCHELASTIC_RESTART_COUNT"
            return {_PROCESS} if counts_restarts else set()
        read = set(self._program.names(node, self._scope))
        if isinstance(node, ast.Name):
            return set() if is_self(node) else read
        if isinstance(node, ast.Call):
            return self._call(node, control)
        if isinstance(node, ast.Lambda) and mutates(last_name(getattr(node.body, "func", None))):
            # This is a hook that records something.
            self._discarded(node.body, control)
            return set()
        if isinstance(node, ast.Subscript):
            return read | self._reads(node.value, control) | self._index(node, control)
        for child in ast.iter_child_nodes(node):
            read |= self._reads(child, control)
        if isinstance(node, ast.Attribute):
            getters = self._program.callees(node, self._scope, getters=True)
            self.called.update(getters)
            read.update((getter.key, "<result>") for getter in getters)
        elif isinstance(node, ast.NamedExpr):
            self._assign(node.target, read, control)
        elif isinstance(node, ast.Yield | ast.YieldFrom):
            self._sources[self._scope.key, "<result>"] |= read | control
        return read

    def _call(self, node: ast.Call, control: set[Name]) -> set[Name]:
        name = last_name(node.func)
        receiver = self._reads(node.func, control)
        given: dict[int | str | None, set[Name]] = {
            **{number: self._reads(value, control) for number, value in enumerate(node.args)},
            **{keyword.arg: self._reads(keyword.value, control) for keyword in node.keywords},
        }
        read = receiver.union(*given.values(), self._reads(named_attribute(node), control))
        is_inherited = any(last_name(part) == "super" for part in chain(node.func))
        for callee in self._program.callees(node.func, self._scope):
            if not is_inherited:
                self.called.add(callee)
            read.add((callee.key, "<result>"))
            if self._judge.is_logging_function(name):
                _pass(given, callee, self._logger_sources)
                continue
            _pass(given, callee, self._sources)
            shares = callee.family in self._sharing_families or not callee.is_method
            self._sources[callee.key, "<runs>"] |= control | receiver if shares else control
            self._sources[callee.key, "<self>"] |= receiver | {self._receivers}
        if self._judge.has_effect(node, self._scope):
            self._effect(read | control)
        if name in Rules.PROCESS_CALLS:
            read.add(_PROCESS)
        if name.removesuffix("_ns") in Rules.CLOCK_CALLS:
            read.add(CLOCK)
        return read


def is_created(program: Program, node: ast.AST, scope: Scope) -> bool:
    """Whether the variable or attribute ``node`` holds an object that the program itself creates.

    Examples are a literal, ``torch.zeros()`` and an instance of the program's own class.  Libraries
    are assumed not to hold such an object, so a write into it is not an effect.  For a variable,
    every assignment must create an object.  For an attribute, one such assignment is enough.
    """

    def creates(value: ast.expr | None) -> bool:
        if not isinstance(value, ast.Call):
            return not isinstance(value, ast.Name | ast.Attribute | ast.Subscript | None)
        called = map(last_name, chain(value))
        return any(name in _CREATORS or program.family(name) for name in called)

    values = program.values(node, scope)
    test = any if isinstance(node, ast.Attribute) else all
    return bool(values) and test(map(creates, values))


def _pass(
    given: dict[int | str | None, set[Name]], callee: Scope, edges: dict[Name, set[Name]]
) -> None:
    """Records in the graph ``edges`` that the callee's parameters depend on a call's arguments.

    ``given`` maps each argument's position or keyword to the names that the argument reads.  If an
    argument matches no parameter, all parameters depend on it.
    """
    parameters = [name for name in callee.parameters if name not in ("self", "cls")]
    for place, read in given.items():
        if isinstance(place, int):
            receiving = parameters[place : place + 1] or parameters
        else:
            receiving = [place] if place in parameters else parameters
        for parameter in receiving:
            edges[callee.key, parameter] |= read


def _passes_self(scope: Scope) -> bool:
    """Whether a function uses ``self`` as a value, as in ``f(self)``, not only in ``self.x``."""
    holders = [node.value for node in scope.nodes if isinstance(node, ast.Attribute)]
    return sum(map(is_self, scope.nodes)) > sum(map(is_self, holders))


def _reachable(starts: list[Name], *graphs: Mapping[Name, set[Name]]) -> set[Name]:
    reached = set(starts)
    pending = list(starts)
    for name in pending:
        for edges in graphs:
            new_names = edges.get(name, set()) - reached
            pending += new_names
            reached |= new_names
    return reached
