"""Finds out whether a call in the script only logs or saves, by looking up what it calls.

It runs none of the script's code, and imports nothing.  The *meanings* of an expression are all the
things that it may stand for.  A *resolver* (``Names``) finds them.  A meaning is one of these:

- ``_Library``: something from a library, known by dotted *paths* such as ``logging.info``.
- ``_Object``: a live object, or an instance of a known class.
- ``_Function``: a function of the script.
- ``_ANYTHING``: a value about which nothing is known.

The value None gives no meaning, since no call on it can run.  A *live* value is one that exists in
the running process now.

A *logger* or *saver* is a library's function in ``Rules.LOGGERS_AND_SAVERS``, such as ``print``, or
a function of the script that does no more than call those.  A *binding* is a place in the source
that gives a variable a value, such as an assignment, an import or a parameter.
"""

from __future__ import annotations

import ast
import builtins
import re
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial
from types import BuiltinFunctionType, FrameType, FunctionType, MethodType, ModuleType
from typing import Any

import torch

from ftrain.runtime.script.flow.program import mutates
from ftrain.runtime.script.frames import local_names, local_variables
from ftrain.runtime.script.functions import closure_of
from ftrain.runtime.script.guesses import Rules, words
from ftrain.runtime.script.lazy_imports import is_unresolved
from ftrain.runtime.script.loop import loops_around
from ftrain.runtime.script.modules import globals_of, is_scripts
from ftrain.runtime.script.objects import attributes, class_members, class_name, classes, module_of
from ftrain.runtime.script.source import File, definitions_of, file_of
from ftrain.runtime.script.syntax import chain, last_name, nodes_in

_LIGHTNING = ("lightning.", "pytorch_lightning.")
_HOOK_PARAMETERS = {"trainer": "lightning.Trainer", "pl_module": "lightning.LightningModule"}
# Classes of these packages set no attribute on their own.
_PASSIVE = ("argparse.", "types.", "abc.", "typing.", "torch.nn.")
# The functions and methods that only return a result, unless their name says that they write.
_COMPUTING_PACKAGES = (*Rules.PREPARING_PACKAGES, "statistics.", "numpy.", "torch.", "psutil.")
_COMPUTING_METHODS = {*Rules.READING_METHODS, *dir(torch.Tensor), *dir(str), *dir(dict)}
_CHANGING_BUILTINS = ("next", "setattr")
# How many variables and calls are followed in a row.
_DEPTH_MAX = 12


def may_train(nodes: Iterable[ast.AST]) -> bool:
    """Whether these syntax trees have a call with a word like "train" or "step" in its name."""
    calls = (part for node in nodes for part in nodes_in(node) if isinstance(part, ast.Call))
    return any(words(last_name(call.func)) & Rules.CALLS_KEPT_IN_DIGEST for call in calls)


def optimizes(node: ast.AST) -> bool:
    """Whether the node is a backward pass, or a ``step()`` without arguments, as an optimizer's."""
    if not isinstance(node, ast.Call):
        return False
    name = last_name(node.func)
    return name in ("backward", "manual_backward") or (name == "step" and not node.args)


# ---- what an expression may stand for


@dataclass(frozen=True, slots=True)
class _Library:
    """A library's module, class, function or object, known only by dotted paths that lead to it.

    An example is ``logging.getLogger().info``.  An instance has a path for each library class that
    it derives from.  Without paths, the value is unknown and may be anything.
    """

    paths: tuple[str, ...] = ()

    def then(self, step: str) -> _Library:
        return _Library(tuple(path + step for path in self.paths))


@dataclass(frozen=True, slots=True, eq=False)
class _Object:
    """An instance of ``kind``.  ``value`` is the live object, or None if only its class is known.

    A class of the script is itself represented with ``kind=type``.
    """

    kind: type
    value: Any = None


@dataclass(frozen=True, slots=True, eq=False)
class _Function:
    """A function or lambda of the script: its syntax tree, and the resolver for its names."""

    node: Any
    names: Names


_Meaning = _Library | _Object | _Function
_ANYTHING = _Library()


@lru_cache(4096)
def _is_known(path: str) -> bool:
    return _is_listed(path, Rules.LOGGERS_AND_SAVERS)


def _is_listed(path: str, table: Mapping[str, str]) -> bool:
    patterns = (rf"({packages})\.(.*\.)?({ends})" for packages, ends in table.items())
    return any(re.fullmatch(pattern, path) for pattern in patterns)


@dataclass(frozen=True, slots=True, eq=False)
class Names:
    """Resolves the names in one function or module of the script, to judge what its calls do."""

    # Where the code is: its file, the globals of its module, and its function or module.
    file: File
    module: Mapping[str, Any]
    scope: ast.AST

    # What is known only while the code runs: the other variables that it sees now, the
    # ``self`` of a method, and the training loops of a frame.
    live: Mapping[str, Any] = field(default_factory=dict)
    owner: _Object | None = None
    loops: tuple[ast.AST, ...] = ()

    # How many variables and calls have been followed to get here.
    depth: int = 0

    @classmethod
    def of_frame(cls, frame: FrameType, scope: ast.AST, loops: tuple[ast.AST, ...]) -> Names:
        """Returns a resolver for the code that ``frame`` runs, with its variables' live values.

        ``scope`` is the syntax tree of the frame's function or module, and ``loops`` are the
        training loops in that tree.
        """
        unset = dict.fromkeys(local_names(frame))
        file = file_of(frame.f_code.co_filename)
        return cls(file, frame.f_globals, scope, unset | local_variables(frame), loops=loops)

    @classmethod
    def of_function(cls, function: FunctionType, scope: ast.AST, owner: object = None) -> Names:
        """Returns a resolver for the body of ``function``, with its globals and its closure.

        ``scope`` is the function's syntax tree.  For a method, ``owner`` is its ``self``.
        """
        file = file_of(function.__code__.co_filename)
        live = dict.fromkeys(function.__code__.co_freevars) | closure_of(function)
        known = None if owner is None else _Object(type(owner), owner)
        return cls(file, function.__globals__, scope, live, known)

    def only_logs(self, call: ast.Call) -> bool:
        """Whether ``call`` does nothing but log or save.

        Everything that it may call must be a logger or a saver.  Also, evaluating its arguments
        must not seem to train or to change anything, as ``print(next(batches))`` does.
        """
        if not all(map(_is_logger, self._meanings(call.func))):
            return False
        return not any(map(self.has_effect, ast.iter_child_nodes(call)))

    def is_harmless(self, function: ast.expr) -> bool:
        """Whether a call of the expression ``function`` only logs, waits or does similar work.

        Each of its meanings must be a logger, or be in ``Rules.HARMLESS_CALLS``, as ``barrier`` is.
        The answer is False for a library's saver, such as ``torch.save``.
        """
        return all(map(_is_harmless, self._meanings(function)))

    def only_computes(self, function: ast.expr) -> bool:
        """Whether a call of the expression ``function`` seems to only return a result.

        That holds for the functions of packages such as ``math``, ``numpy`` and ``torch``, and for
        any method that is named like one of a tensor, a string or a dict.  It does not hold if the
        name suggests training or a change in place, as ``step`` and ``append`` do.
        """
        name = last_name(function)
        if mutates(name) or name in _CHANGING_BUILTINS or words(name) & Rules.CALLS_KEPT_IN_DIGEST:
            return False
        if isinstance(function, ast.Attribute) and name in _COMPUTING_METHODS:
            return True
        return self._is_from(function, _COMPUTING_PACKAGES)

    def has_effect(self, expression: ast.AST) -> bool:
        """Whether the expression seems to train, or to change a variable or an object."""
        for node in nodes_in(expression):
            if isinstance(node, ast.NamedExpr | ast.Yield | ast.YieldFrom | ast.Await):
                return True
            if isinstance(node, ast.Call):
                name = last_name(node.func)
                if mutates(name) or name in _CHANGING_BUILTINS or self._calls_writer(node, set()):
                    return True
        return may_train([expression])

    def _calls_writer(self, call: ast.Call, seen: set[ast.AST]) -> bool:
        """Whether the call runs a function of the script that trains or changes non-local state.

        Training means a backward pass or an optimizer's step.  The function's own calls are
        followed too, and ``seen`` collects the functions that were already checked.
        """
        for callee in self._meanings(call.func):
            # This is also where a search ends that has gone too deep.
            if callee == _ANYTHING:
                break
            if isinstance(callee, _Function) and callee.node not in seen:
                seen.add(callee.node)
                inside = nodes_in(callee.node)
                if any(map(optimizes, inside)) or _sets_more_than_locals(inside):
                    return True
                calls = (inner for inner in inside if isinstance(inner, ast.Call))
                if any(callee.names._calls_writer(inner, seen) for inner in calls):
                    return True
        return False

    def _is_silent(self, node: ast.AST) -> bool:
        """Whether ``node``, a statement or expression in a function, does no more than log or save.

        It may also test conditions, and assign local variables that prepare the output, such as a
        message or a path.  A function is a logger if this holds for all of its statements.
        """
        if isinstance(node, ast.Expr):
            is_logged = isinstance(node.value, ast.Call) and self.only_logs(node.value)
            return is_logged or isinstance(node.value, ast.Constant)
        if isinstance(node, ast.Return) and node.value:
            return self._is_silent(ast.Expr(node.value))
        if isinstance(node, ast.expr):
            stored = (part for part in nodes_in(node) if not isinstance(part, ast.Name))
            is_set = any(isinstance(getattr(part, "ctx", None), ast.Store) for part in stored)
            return not (is_set or self.has_effect(node))
        if isinstance(node, ast.Assign | ast.AnnAssign) and node.value:
            calls = (part for part in nodes_in(node.value) if isinstance(part, ast.Call))
            if not all(map(self._prepares, calls)):
                return False
        # For a tensor, this is a write in place.
        if isinstance(node, ast.AugAssign):
            is_text = isinstance(node.value, ast.JoinedStr)
            return is_text and self._is_silent(node.target) and self._is_silent(node.value)
        if isinstance(node, ast.Global | ast.Nonlocal | ast.Raise | ast.Delete):
            return False
        return all(map(self._is_silent, ast.iter_child_nodes(node)))

    def _prepares(self, call: ast.Call) -> bool:
        """Whether the call seems to only prepare a value for logging or saving.

        Examples are ``loss.item()``, ``model.state_dict()`` and ``os.path.join()``.
        """
        if isinstance(call.func, ast.Attribute) and call.func.attr in Rules.READING_METHODS:
            return True
        return self._is_from(call.func, Rules.PREPARING_PACKAGES)

    def _is_from(self, function: ast.expr, packages: tuple[str, ...]) -> bool:
        return all(
            isinstance(callee, _Library) and any(path.startswith(packages) for path in callee.paths)
            for callee in self._meanings(function)
        )

    def _meanings(self, node: ast.AST | None) -> Iterator[_Meaning]:
        if self.depth > _DEPTH_MAX:
            yield _ANYTHING
        elif isinstance(node, ast.Name):
            yield from self._variable(node.id, self.file.scope_of(node))
        elif isinstance(node, ast.Attribute):
            for holder in self._meanings(node.value):
                yield from self._attribute(holder, node.attr)
        elif isinstance(node, ast.Call):
            yield from _results(self._meanings(node.func))
        elif isinstance(node, ast.Subscript):
            yield from _followed(self._meanings(node.value), "[]")
        elif isinstance(node, ast.BinOp) and isinstance(node.op, ast.Div):
            # This joins two paths.
            for left in self._meanings(node.left):
                yield from _results(self._attribute(left, "__truediv__"))
        elif isinstance(node, ast.IfExp | ast.BoolOp):
            for choice in (node.body, node.orelse) if isinstance(node, ast.IfExp) else node.values:
                yield from self._meanings(choice)
        elif isinstance(node, ast.Lambda):
            yield _Function(node, self)
        elif not (isinstance(node, ast.Constant) and node.value is None):
            yield _ANYTHING

    def _deeper(self) -> Names:
        return replace(self, depth=self.depth + 1)

    # ---- variables

    def _variable(self, name: str, scope: ast.AST) -> Iterator[_Meaning]:
        """Yields the meanings of the variable ``name``, as the code in ``scope`` sees it.

        These come from its live value, if it has one, and from the bindings that may still run.
        """
        file = self.file
        home = file.home_of(name, scope)
        bindings = [b for b in file.bindings[name] if file.home_of(name, file.scope_of(b)) is home]
        is_live = name in self.live and file.home_of(name, self.scope) is home
        if home is file.tree and name not in self.module and not bindings:
            yield _Library((f"builtins.{name}",)) if name in vars(builtins) else _ANYTHING
        elif home is file.tree or is_live:
            value = (self.module if home is file.tree else self.live).get(name)
            if not is_unresolved(value):  # else the import statement says what it will be
                yield from self._live(value)
                bindings = self._pending(bindings, home, is_unset=value is None)
        for binding in bindings:
            yield from self._deeper()._bound(binding)

    def _pending(self, bindings: list[Any], home: ast.AST, *, is_unset: bool) -> list[Any]:
        """Returns those ``bindings`` of a variable that may still replace its live value.

        These are the bindings inside the training loops, or inside this resolver's function if it
        has no loops.  If the variable is now None or unset (``is_unset``), all other bindings that
        may still run are included.  ``home`` is the function or module that owns the variable.
        """
        line = self._running_line(home)
        pending = []
        for binding in bindings:
            around = list(self.file.around(binding))
            is_inside = any(code in around for code in self.loops or [self.scope])
            is_later = 0 < line <= binding.lineno or self.file.scope_of(binding) is not home
            is_repeated = bool(loops_around(around, line))
            if is_inside or (is_unset and (is_later or is_repeated)):
                pending.append(binding)
        return pending

    def _running_line(self, scope: ast.AST) -> int:
        """Returns the current line of the function or module ``scope``; 0 if it is not running."""
        frame: FrameType | None = sys._getframe()
        while frame is not None:
            name = frame.f_code.co_name
            if frame.f_globals is self.module and name == getattr(scope, "name", "<module>"):
                return frame.f_lineno
            frame = frame.f_back
        return 0

    def _bound(self, target: Any) -> Iterator[_Meaning]:
        """Yields the meanings of the value that the binding ``target`` gives to its variable.

        For the ``log`` in ``log = print``, these are the meanings of ``print``.  It understands
        assignments, ``with ... as``, imports, parameters and ``def``.  For any other binding, such
        as the variable of a ``for`` loop, it yields ``_ANYTHING``.
        """
        parent = self.file.parents[target]
        if isinstance(target, ast.FunctionDef):
            yield _Function(target, self)
        elif isinstance(target, ast.arg):
            yield from self._parameter(target)
        elif isinstance(target, ast.alias) and isinstance(parent, ast.Import):
            yield _imported(target.name if target.asname else target.name.partition(".")[0])
        elif isinstance(target, ast.alias) and isinstance(parent, ast.ImportFrom):
            module = _ANYTHING if parent.level else _imported(str(parent.module))
            yield from self._attribute(module, target.name)
        elif isinstance(parent, ast.Assign | ast.AnnAssign | ast.NamedExpr):
            yield from self._meanings(parent.value)
        elif isinstance(parent, ast.withitem):
            yield from _followed(self._meanings(parent.context_expr), "")
        elif isinstance(parent, ast.Tuple):
            values = getattr(self.file.parents[parent], "value", None)
            if isinstance(values, ast.Tuple) and len(values.elts) == len(parent.elts):
                yield from self._meanings(values.elts[parent.elts.index(target)])
            else:
                # This unpacks a result, as in ``figure, axes = plt.subplots()``.
                yield from _followed(self._bound(parent), "[]")
        else:
            yield _ANYTHING

    def _parameter(self, parameter: ast.arg) -> Iterator[_Meaning]:
        function: Any = self.file.scope_of(parameter)
        around = self.file.scope_of(function)
        if isinstance(around, ast.ClassDef):
            owner = self.owner
            if not (owner and around.name in _own_classes(owner.kind)):
                named = self._variable(around.name, self.file.scope_of(around))
                owner = next(
                    (result for result in _results(named) if isinstance(result, _Object)), None
                )
            if owner and parameter.arg == "self":
                yield owner
                return
            is_hook = owner and any(
                path.startswith(_LIGHTNING) for path in _bases(owner.kind).paths
            )
            if is_hook and parameter.arg in _HOOK_PARAMETERS:
                yield _Library((_HOOK_PARAMETERS[parameter.arg],))
                return
        elif arguments := self._arguments(function, parameter):
            for argument in arguments:
                yield from self._meanings(argument)
            return
        kind = parameter.annotation
        # The annotation may be ``Class | None``.
        if isinstance(kind, ast.BinOp) and isinstance(kind.right, ast.Constant):
            kind = kind.left
        elif isinstance(kind, ast.Subscript) and last_name(kind.value) == "Optional":
            kind = kind.slice
        yield from _followed(self._meanings(kind), "()")

    def _arguments(self, function: Any, parameter: ast.arg) -> list[ast.AST | None]:
        """Returns the expression that each call of ``function`` passes for ``parameter``.

        For a call that omits the argument, the list has the parameter's default.  The list is empty
        if there is no call, or if some calls may be unknown:

        - The function is not in ``__main__``, so another file may call it.
        - Its name is used other than in a direct call.
        - A call has ``*`` or ``**`` arguments.
        """
        declared = function.args
        positional = [*declared.posonlyargs, *declared.args]
        defaults = dict(zip(positional[::-1], declared.defaults[::-1], strict=False))
        defaults.update(zip(declared.kwonlyargs, declared.kw_defaults, strict=True))
        is_main = self.module.get("__name__") == "__main__"
        passed: list[ast.AST | None] = []
        for use in self.file.uses[getattr(function, "name", "")] if is_main else ():
            call = self.file.parents[use]
            if not (isinstance(call, ast.Call) and call.func is use):
                return []
            named = {keyword.arg: keyword.value for keyword in call.keywords}
            if None in named or any(isinstance(argument, ast.Starred) for argument in call.args):
                return []
            given = defaults | dict(zip(positional, call.args, strict=False))
            passed.append(named.get(parameter.arg, given.get(parameter)))
        return passed

    # ---- values

    def _live(self, value: Any, owner: _Object | None = None) -> Iterator[_Meaning]:
        kind = type(value)
        deeper = self._deeper()
        if value is None:
            return
        if self.depth > _DEPTH_MAX:
            yield _ANYTHING
        elif issubclass(kind, ModuleType):
            name = str(globals_of(value).get("__name__"))
            yield _Object(kind, value) if is_scripts(name) else _Library((name,))
        elif issubclass(kind, type):
            is_own = is_scripts(module_of(value))
            yield _Object(type, value) if is_own else _bases(value)
        elif kind is MethodType or kind is staticmethod or kind is classmethod:
            bound = _Object(type(value.__self__), value.__self__) if kind is MethodType else owner
            yield from deeper._live(value.__func__, bound)
        elif kind is partial:
            yield from deeper._live(value.func)
        elif (inner := attributes(value).get("__wrapped__")) is not None:
            yield from deeper._live(inner, owner)
        elif kind is FunctionType and is_scripts(str(value.__globals__.get("__name__"))):
            nodes = definitions_of(value)
            for node in nodes:
                names = Names.of_function(value, node)
                yield _Function(node, replace(names, owner=owner, depth=deeper.depth))
            yield from () if nodes else (_ANYTHING,)
        elif kind is FunctionType:
            yield _Library((f"{value.__globals__.get('__name__')}.{value.__code__.co_qualname}",))
        elif kind is BuiltinFunctionType:
            module = value.__module__ or module_of(type(value.__self__))
            yield _Library((f"{module}.{value.__qualname__}",))
        else:
            yield _Object(kind, value)

    def _attribute(self, holder: _Meaning, name: str) -> Iterator[_Meaning]:
        if not isinstance(holder, _Object):
            yield from _followed([holder], f".{name}")
        elif issubclass(holder.kind, ModuleType):
            variables = globals_of(holder.value)
            file = file_of(str(variables.get("__file__")))
            names = Names(file, variables, file.tree, depth=self.depth + 1)
            yield from names._variable(name, file.tree)
        else:
            yield from self._member(_Object(holder.value) if holder.kind is type else holder, name)

    def _member(self, holder: _Object, name: str) -> Iterator[_Meaning]:
        """Yields the meanings of the method or attribute ``name`` of the object ``holder``.

        These come from its live value, or from the script's assignments that may still set it.  A
        member that a library's base class defines, or may set later, is yielded as a ``_Library``.
        """
        inherited = _bases(holder.kind).then(f".{name}")
        definer = next((base for base in classes(holder.kind) if name in class_members(base)), None)
        held = {} if holder.value is None else attributes(holder.value)
        if type(modules := held.get("_modules")) is dict:
            held |= modules
        if definer and not is_scripts(module_of(definer)):
            yield inherited
            return
        value = held.get(name, class_members(definer)[name] if definer else None)
        if value is not None:
            yield from self._live(value, holder)
            if name in held or type(value) is FunctionType:
                return
        stores = list(self._stores(holder, name))
        is_passive = all(path.startswith(_PASSIVE) for path in inherited.paths)
        if not (stores or definer or (name in held and is_passive)):
            # The library may set the attribute later.
            yield inherited
        for names, store in stores:
            in_constructor = getattr(names.file.scope_of(store), "name", "") == "__init__"
            if not (in_constructor and name in held):
                yield from names._bound(store)

    def _stores(self, holder: _Object, name: str) -> Iterator[tuple[Names, ast.Attribute]]:
        """Yields each assignment in the source that may set the attribute ``name`` of ``holder``.

        Each result is a resolver for the assignment's file, and the target, such as ``self.name``.
        It searches this resolver's file, and the files in which the script defines methods of
        ``holder``.  An assignment to ``self.name`` in an unrelated class is left out.
        """
        own = [base for base in classes(holder.kind) if is_scripts(module_of(base))]
        members = (member for base in own for member in class_members(base).values())
        files = {self.file: self.module}
        for method in (member for member in members if type(member) is FunctionType):
            files.setdefault(file_of(method.__code__.co_filename), method.__globals__)
        kinds = _own_classes(holder.kind)
        for file, variables in files.items():
            names = Names(file, variables, file.tree, owner=holder, depth=self.depth + 1)
            for store in file.stores[name]:
                around = file.scope_of(file.home_of("self", file.scope_of(store)))
                if last_name(store.value) != "self" or getattr(around, "name", "") in kinds:
                    yield names, store


def _is_logger(callee: _Meaning) -> bool:
    if not isinstance(callee, _Function):
        return isinstance(callee, _Library) and any(map(_is_known, callee.paths))
    node = callee.node
    names = callee.names._deeper()
    body = [ast.Expr(node.body)] if isinstance(node, ast.Lambda) else node.body
    return all(map(names._is_silent, body))


def _is_harmless(callee: _Meaning) -> bool:
    paths = callee.paths if isinstance(callee, _Library) else ()
    if any(_is_listed(path, Rules.HARMLESS_CALLS) for path in paths):
        return True
    return _is_logger(callee) and not any(map(Rules.SAVERS.search, paths))


def _sets_more_than_locals(nodes: Collection[ast.AST]) -> bool:
    """Whether a function may change state outside of itself.  ``nodes`` are all its syntax nodes.

    It may if it has ``global`` or ``nonlocal``, or assigns an attribute.  It also may if it changes
    a container, as in ``seen.append(x)``, unless the function itself assigns ``seen``.
    """
    assignments = (node for node in nodes if isinstance(node, ast.Assign))
    made = {last_name(target) for assignment in assignments for target in assignment.targets}
    for node in nodes:
        is_stored = isinstance(getattr(node, "ctx", None), ast.Store)
        if isinstance(node, ast.Global | ast.Nonlocal):
            return True
        if isinstance(node, ast.Attribute) and is_stored:
            return True
        if isinstance(node, ast.Attribute | ast.Subscript):
            is_changed = is_stored or mutates(last_name(node))
            if is_changed and made.isdisjoint(map(last_name, chain(node.value))):
                return True
    return False


def _results(callees: Iterable[_Meaning]) -> Iterator[_Meaning]:
    """Yields the meanings of what a call of each of these callees may return."""
    for callee in callees:
        if isinstance(callee, _Object) and callee.kind is type:
            yield _Object(callee.value)
        elif isinstance(callee, _Function) and isinstance(callee.node, ast.FunctionDef):
            returns = (node for node in nodes_in(callee.node) if isinstance(node, ast.Return))
            values: list[ast.AST | None] = [node.value for node in returns if node.value]
            for value in values or [None]:
                yield from callee.names._deeper()._meanings(value)
        else:
            yield from _followed([callee], "()")


def _followed(meanings: Iterable[_Meaning], step: str) -> Iterator[_Library]:
    """Yields the meanings that result from an attribute access, a call or indexing on ``meanings``.

    ``step`` is that operation as text: ".name", "()" or "[]".  It is appended to each library path,
    so that ``logging.getLogger`` with "()" gives ``logging.getLogger()``.  An object's paths are
    those of its library classes.  A function of the script has no path, and gives ``_ANYTHING``.
    """
    for meaning in meanings:
        known = _bases(meaning.kind) if isinstance(meaning, _Object) else meaning
        yield known.then(step) if isinstance(known, _Library) else _ANYTHING


def _bases(kind: type) -> _Library:
    """Returns a ``_Library`` with the path of each library class that ``kind`` is or derives from.

    ``object`` is left out.
    """
    known = (base for base in classes(kind)[:-1] if not is_scripts(module_of(base)))
    return _Library(tuple(f"{module_of(base)}.{class_name(base)}" for base in known))


def _own_classes(kind: type) -> set[str]:
    """Returns the names of the script's classes that ``kind`` is or derives from."""
    own = (base for base in classes(kind) if is_scripts(module_of(base)))
    return {class_name(base).rpartition(".")[2] for base in own}


def _imported(name: str) -> _Meaning:
    module = sys.modules.get(name)
    return _Object(ModuleType, module) if module and is_scripts(name) else _Library((name,))
