"""Parses a script's modules, and resolves the names in them to variables and attributes.

A *known* class, function or module is one whose source was parsed.  A *family* is a known class
together with all known classes that derive from it, and is named after that base class.  A
``Name`` identifies a variable as ``(its function or module, name)``, and an attribute as
``("." + family, name)``.

No types are inferred.  ``self.x`` is the attribute ``x`` of the enclosing class's family, and
``other.x`` stands for every attribute called ``x``.  Calls are resolved by name in the same way.
"""

from __future__ import annotations

import ast
import sys
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import torch

from ftrain.runtime.script.modules import globals_of
from ftrain.runtime.script.objects import classes, module_of
from ftrain.runtime.script.source import tree_of_module
from ftrain.runtime.script.syntax import last_name

Name = tuple[str, str]
"""A variable as ``(scope key, name)``, or an attribute as ``("." + family, name)``."""

MUTATORS = frozenset(
    {"append", "appendleft", "extend", "insert", "add", "update", "setdefault", "remove", "discard"}
    | {"pop", "popleft", "clear", "sort", "reverse", "rotate", "fill"}
)
_LITERALS = (ast.Dict, ast.List, ast.Set, ast.DictComp, ast.ListComp, ast.SetComp)


@dataclass(eq=False)
class Scope:
    """The parsed code of one module or one function, with the variables that belong to it."""

    # The key is the name of the module, followed by ":" and the qualified name for a function.
    key: str
    body: list[ast.stmt]

    # Only for a function.  The family is that of the class whose method it is, or is nested in.
    name: str = ""
    parent: Scope | None = None
    family: str = ""
    parameters: list[str] = field(default_factory=list)
    is_method: bool = False
    is_property: bool = False

    # Its nodes, without those of nested functions, and its own variables.
    nodes: list[ast.AST] = field(default_factory=list)
    variables: set[str] = field(default_factory=set)


class Program:
    """An index of the scopes, functions and assignments in the source of some modules.

    ``modules`` has each module's globals.  A module whose source can't be read counts as empty.
    """

    def __init__(self, modules: Iterable[Mapping[str, Any]]) -> None:
        self.scopes: list[Scope] = []
        self.functions: dict[str, list[Scope]] = defaultdict(list)

        # All that is assigned to each name.  None stands for a value that is not known.
        self.bindings: dict[Name, list[ast.expr | None]] = defaultdict(list)

        # The names of each class's bases, and the families that set each attribute.
        self._bases: dict[str, list[str]] = {}
        self._families: dict[str, set[str]] = defaultdict(set)

        trees = {str(module.get("__name__")): tree_of_module(module) for module in modules}
        definitions = [node for tree in trees.values() for node in _classes(tree.body)]
        self._bases = {node.name: [last_name(base) for base in node.bases] for node in definitions}
        for module, tree in trees.items():
            self._add(Scope(module, tree.body), f"{module}:")
        self._imports = dict(_imports(self.scopes, trees.keys()))
        self._find_bindings(definitions)

    def family(self, name: str) -> str:
        """Return the family of the class ``name``: the name of its topmost known base class.

        A class without a known base gives its own name, and an unknown class gives "".
        """
        if name not in self._bases:
            return ""
        # Classes of one name may seem to derive from each other, so the search is limited.
        for _ in self._bases:
            name = next((base for base in self._bases[name] if base in self._bases), name)
        return name

    def attribute(self, family: str, name: str) -> Name:
        """Return the :data:`Name` that identifies ``self.<name>`` in the classes of ``family``.

        For the family "Model" and the name "scale", that is ``(".Model", "scale")``.  If no class
        of the family sets the attribute, it is ``(".", "scale")``, where "." means any other class.
        """
        return f".{family}" if family in self._families.get(name, ()) else ".", name

    def names(self, node: ast.AST, scope: Scope) -> list[Name]:
        """Return the :data:`Name` of each variable or attribute that the expression may refer to.

        - ``x``, ``self.x`` and ``known_module.x`` give one, as seen from the code of ``scope``.
        - ``other.x`` gives one for each family that sets ``x``, and also ``(".", "x")``.
        - Any other kind of expression gives an empty list.
        """
        if isinstance(node, ast.Name):
            while node.id not in scope.variables and scope.parent is not None:
                scope = scope.parent
            return [self._imports.get((scope.key, node.id), (scope.key, node.id))]
        if not isinstance(node, ast.Attribute):
            return []
        if module := self._module(node.value, scope):
            return [(module, node.attr)]
        if is_self(node.value):
            return [self.attribute(scope.family, node.attr)]
        return [(f".{family}", node.attr) for family in ("", *self._families.get(node.attr, ()))]

    def callees(self, function: ast.expr, scope: Scope, *, getters: bool = False) -> list[Scope]:
        """Return the known functions that a call in ``scope`` may run.

        ``function`` is the expression before the parentheses, such as ``model.update``.  The list
        is empty if no known function matches, as for a library's function.  With ``getters``, the
        expression ``obj.name`` is matched with properties instead of ordinary methods.
        """
        candidates = self.functions.get(last_name(function), [])
        of_module = isinstance(function, ast.Attribute) and self._module(function.value, scope)
        if isinstance(function, ast.Name) or of_module:
            home, name = self.names(function, scope)[0]
            candidates = self.functions.get(name, [])
            return [
                callee
                for callee in candidates
                if not callee.is_method and callee.parent and callee.parent.key == home
            ]
        if not isinstance(function, ast.Attribute):
            return []
        if isinstance(function.value, ast.Call) and last_name(function.value.func) == "super":
            return [
                callee
                for callee in candidates
                if callee.family == scope.family and callee is not scope
            ]
        candidates = [
            callee for callee in candidates if callee.is_method and callee.is_property == getters
        ]
        values = self.values(function.value, scope) if candidates else []
        if not candidates or (values and all(isinstance(value, _LITERALS) for value in values)):
            return []
        families = {scope.family} if is_self(function.value) else self.made(function.value, scope)
        of_tensors = hasattr(torch.Tensor, function.attr) and not mutates(function.attr)
        return [
            callee
            for callee in candidates
            if callee.family in families or not (families or of_tensors)
        ]

    def made(self, node: ast.expr, scope: Scope) -> set[str]:
        """Return the families of the objects that the variable or attribute ``node`` may hold.

        Only assignments of a constructor call count, as in ``node = KnownClass(...)``.
        """
        calls = [value for value in self.values(node, scope) if isinstance(value, ast.Call)]
        return {self.family(last_name(call.func)) for call in calls} - {""}

    def values(self, node: ast.AST, scope: Scope) -> list[ast.expr | None]:
        """Return every expression that is assigned to the variable or attribute ``node``.

        None in the list stands for an unknown value, such as that of a parameter.
        """
        return [value for name in self.names(node, scope) for value in self.bindings.get(name, ())]

    def mentioned_in(self, family: str, methods: Iterable[str]) -> set[str]:
        """Return all variable names, attribute names and strings that some methods' code contains.

        ``methods`` names methods of ``family``.  Its other methods count too if these mention them.
        """
        mentioned: set[str] = set()
        pending = list(methods)
        for method in pending:
            scopes = (scope for scope in self.functions.get(method, ()) if scope.family == family)
            for node in (node for scope in scopes for node in scope.nodes):
                text = node.value if isinstance(node, ast.Constant) else last_name(node)
                if isinstance(text, str) and text not in mentioned:
                    mentioned.add(text)
                    pending.append(text)
        return mentioned

    def _module(self, node: ast.AST, scope: Scope) -> str:
        """Return the name of the known module that ``node`` refers to, as ``utils`` in ``utils.f``.

        The result is "" unless ``node`` is a plain variable that an import binds to such a module.
        """
        home, name = self.names(node, scope)[0] if isinstance(node, ast.Name) else ("", "")
        return "" if name else home

    def _add(self, scope: Scope, prefix: str) -> None:
        self.scopes.append(scope)
        scope.variables = set(scope.parameters)
        shared: set[str] = set()
        pending: list[ast.AST] = list(scope.body)
        for node in pending:
            if isinstance(node, ast.FunctionDef | ast.ClassDef):
                scope.variables.add(node.name)
                self._define(node, scope, prefix, "")
                continue
            scope.nodes.append(node)
            if isinstance(node, ast.Name):
                if not isinstance(node.ctx, ast.Load):
                    scope.variables.add(node.id)
            elif isinstance(node, ast.Global | ast.Nonlocal):
                shared.update(node.names)
            elif not isinstance(node, ast.Constant):
                pending += ast.iter_child_nodes(node)
        scope.variables -= shared

    def _define(self, node: ast.stmt, parent: Scope, prefix: str, family: str) -> None:
        if isinstance(node, ast.ClassDef):
            for member in node.body:
                self._define(member, parent, f"{prefix}{node.name}.", self.family(node.name))
        elif isinstance(node, ast.FunctionDef):
            given = node.args
            parameters = [
                *given.posonlyargs,
                *given.args,
                given.vararg,
                *given.kwonlyargs,
                given.kwarg,
            ]
            scope = Scope(prefix + node.name, node.body, node.name, parent, family or parent.family)
            scope.parameters = [parameter.arg for parameter in parameters if parameter is not None]
            scope.is_method = bool(family)
            scope.is_property = any(
                "property" in last_name(decorator) for decorator in node.decorator_list
            )
            self.functions[node.name].append(scope)
            self._add(scope, f"{scope.key}.<locals>.")

    def _find_bindings(self, definitions: list[ast.ClassDef]) -> None:
        bindings = [
            (scope, *binding)
            for scope in self.scopes
            for node in scope.nodes
            for binding in _bound(node)
        ]
        for scope, target, _ in bindings:
            if isinstance(target, ast.Attribute) and is_self(target.value):
                self._families[target.attr].add(scope.family)
        for definition in definitions:
            for target, value in (pair for member in definition.body for pair in _bound(member)):
                family = self.family(definition.name)
                self._families[last_name(target)].add(family)
                self.bindings[f".{family}", last_name(target)].append(value)
        for scope, target, value in bindings:
            for name in self.names(target, scope):
                self.bindings[name].append(value)
        for scope in self.scopes:
            for parameter in scope.parameters:
                self.bindings[scope.key, parameter].append(None)


def modules_of_class(kind: type) -> dict[str, Mapping[str, Any]]:
    """Return the globals of each module that defines the class or a base, by the module's name.

    Modules of the standard library are left out.
    """
    loaded = (name for name in map(module_of, classes(kind)) if name in sys.modules)
    names = (name for name in loaded if name.partition(".")[0] not in sys.stdlib_module_names)
    return {name: globals_of(sys.modules[name]) for name in names}


def _imports(scopes: Iterable[Scope], modules: Collection[str]) -> Iterator[tuple[Name, Name]]:
    """Yield a pair for each name that the code of ``scopes`` imports from one of ``modules``.

    The pair is the new variable and its origin.  In the module ``train``:

    - ``from utils import f as g`` gives ``(("train", "g"), ("utils", "f"))``.
    - ``import utils`` gives ``(("train", "utils"), ("utils", ""))``.
    """

    def known(name: str, relative: bool) -> str:
        matches = (
            module
            for module in modules
            if module == name or (relative and module.endswith(f".{name}"))
        )
        return next(matches, "")

    for scope in scopes:
        for node in (part for part in scope.nodes if isinstance(part, ast.Import | ast.ImportFrom)):
            package = getattr(node, "module", None) or ""
            relative = getattr(node, "level", 0) > 0
            for alias in node.names:
                name = scope.key.partition(":")[0], alias.asname or alias.name
                if module := known(f"{package}.{alias.name}".lstrip("."), relative):
                    yield name, (module, "")
                elif package and (module := known(package, relative)):
                    yield name, (module, alias.name)


def _classes(body: Iterable[ast.AST]) -> Iterator[ast.ClassDef]:
    for node in body:
        if isinstance(node, ast.ClassDef):
            yield node
        for block in ("body", "orelse", "handlers", "finalbody", "cases"):
            yield from _classes(getattr(node, block, ()))


def _bound(node: ast.AST) -> Iterator[tuple[ast.expr, ast.expr | None]]:
    """Yield each target that ``node`` assigns, with the assigned expression or None if unknown.

    This covers assignments, ``for``, ``with ... as`` and ``register_buffer`` calls.
    """
    if isinstance(node, ast.Assign):
        for target in node.targets:
            yield from paired(target, node.value)
    elif isinstance(node, ast.AnnAssign | ast.NamedExpr):
        yield node.target, node.value
    elif isinstance(node, ast.For | ast.comprehension):
        yield from paired(node.target, None)
    elif isinstance(node, ast.withitem) and node.optional_vars is not None:
        yield from paired(node.optional_vars, node.context_expr)
    elif isinstance(node, ast.Call) and last_name(node.func) == "register_buffer":
        name = getattr(node.args[0], "value", None) if node.args else None
        if isinstance(name, str) and isinstance(node.func, ast.Attribute):
            yield ast.Attribute(node.func.value, name), node.args[-1]


def paired(target: ast.expr, value: ast.expr | None) -> Iterator[tuple[ast.expr, ast.expr | None]]:
    """Split an assignment such as ``a, b = x, y`` into pairs of one target and its value.

    If ``value`` can't be split, as in ``a, b = f()``, each target is paired with all of it.
    """
    if isinstance(target, ast.Starred):
        yield from paired(target.value, value)
    elif not isinstance(target, ast.Tuple | ast.List):
        yield target, value
    elif isinstance(value, ast.Tuple | ast.List) and len(value.elts) == len(target.elts):
        for pair in zip(target.elts, value.elts, strict=True):
            yield from paired(*pair)
    else:
        for element in target.elts:
            yield from paired(element, value)


def named_attribute(call: ast.Call) -> ast.Attribute | None:
    """Return the node ``a.b`` for the call ``getattr(a, "b", …)``, and None for any other call."""
    name = getattr(call.args[1], "value", None) if len(call.args) > 1 else None
    is_getter = last_name(call.func) == "getattr" and isinstance(name, str)
    return ast.Attribute(call.args[0], str(name)) if is_getter else None


def is_self(node: ast.AST) -> bool:
    """Whether the node is the name ``self``."""
    return isinstance(node, ast.Name) and node.id == "self"


def container(node: ast.AST) -> ast.AST:
    """Return the expression for the object that a write into ``node`` changes.

    Indexing, ``.data`` and method calls are stripped: ``a.b[0].data`` and ``a.b.mul_(2)`` both give
    ``a.b``.
    """
    while True:
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
            node = node.func.value
        elif isinstance(node, ast.Subscript) or (
            isinstance(node, ast.Attribute) and node.attr == "data"
        ):
            node = node.value
        else:
            return node


def mutates(method: str) -> bool:
    """Whether a method of this name changes its object in place, as ``append`` and ``mul_`` do."""
    return method in MUTATORS or (method.endswith("_") and not method.endswith("__"))
