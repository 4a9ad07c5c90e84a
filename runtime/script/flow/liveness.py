"""Finds the variables and attributes that a training step reads before it has set them.

Such a value is carried over from an earlier step, so a restart may lose it.  The analysis reads the
source only, and is used for warnings.  The *accesses* of some code are the names that it reads and
writes (:class:`Accesses`).  A *family* is one of the script's base classes with all its subclasses,
and has the name of that base class.  A ``Scope`` is a parsed function or module.
"""

from __future__ import annotations

import ast
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from ftrain.runtime.script.flow.program import (
    Name,
    Program,
    Scope,
    container,
    is_self,
    modules_of_class,
    mutates,
    named_attribute,
    paired,
)
from ftrain.runtime.script.guesses import Guesses, words
from ftrain.runtime.script.syntax import last_name

_FILLS_FIRST_ARGUMENT = {"all_gather_into_tensor", "reduce_scatter_tensor", "all_to_all_single"}


@dataclass
class Accesses:
    """The names that a piece of code reads and writes, including the parsed functions it calls."""

    # `may_read` has the names that are read before they are set on at least one path.
    # `reads_first` has those that are read before any statement that may set them.
    may_read: set[Name] = field(default_factory=set)
    reads_first: set[Name] = field(default_factory=set)

    # These names are assigned as a whole: on every path, and on at least one path.
    always_set: set[Name] = field(default_factory=set)
    may_set: set[Name] = field(default_factory=set)

    # These names are assigned or changed in place.  `touched` has all of them.  `written` leaves
    # out the writes that an option may turn off, and `periodic` is the part of `written` that
    # happens only in some steps.  `updated` has the names whose earlier value was read first.
    written: set[Name] = field(default_factory=set)
    periodic: set[Name] = field(default_factory=set)
    updated: set[Name] = field(default_factory=set)
    touched: set[Name] = field(default_factory=set)

    # These iterators or queues are asked for an item: on at least one path, and on every path.
    advanced: set[Name] = field(default_factory=set)
    always_advanced: set[Name] = field(default_factory=set)

    def then(self, later: Accesses, *, always: bool = True) -> None:
        """Merge in the accesses of ``later``, which is code that runs after this code.

        Pass ``always=False`` if the later code runs on some paths only.
        """
        self.updated |= later.updated - self.always_set
        # A second call of one function may seem to read what it has set first.
        sets_first = later.may_read - later.reads_first
        self.updated |= ((later.written | later.may_set) & self.may_read) - sets_first
        self.may_read |= later.may_read - self.always_set
        self.reads_first |= later.reads_first - self.may_set
        self.may_set |= later.may_set
        self.written |= later.written
        self.touched |= later.touched
        self.periodic |= later.periodic
        self.advanced |= later.advanced
        if always:
            self.always_set |= later.always_set
            self.always_advanced |= later.always_advanced

    def write(self, names: list[Name]) -> None:
        """Record that the code next assigns ``names``, or changes them in place.

        If it may have read a name's old value before, as in ``x += 1``, the name counts as updated.
        """
        self.written.update(names)
        self.touched.update(names)
        self.updated.update(self.may_read.intersection(names))


def unordered(parts: Collection[Accesses]) -> Accesses:
    """Return the combined accesses of functions that run in an unknown order.

    If one function sets a name without reading it first, that function is assumed to run before the
    others.  Their reads of the name then don't count as reads of an earlier value.
    """
    whole = Accesses()
    for part in parts:
        whole.then(Accesses(always_set=part.always_set - part.may_read))
        whole.then(Accesses(may_set=part.may_set - part.reads_first))
    for part in parts:
        whole.then(part)
    return whole


class Liveness:
    """Computes the :class:`Accesses` of loops, statements and functions in ``program``.

    ``models`` has the names of the variables and attributes that hold a ``torch.nn.Module``.  A
    call such as ``model(x)`` counts as a call of every ``forward`` method in the program.
    """

    def __init__(self, program: Program, models: Collection[str]) -> None:
        self._program = program
        self._models = models

        # The functions that were met so far, and the items that were set under a constant key.
        self.functions: dict[Scope, Accesses] = {}
        self._keys: set[tuple[Name, object]] = set()
        self._in_forward = False

    def of_loop(self, loop: ast.For | ast.While, scope: Scope) -> Accesses:
        """Return the accesses of one iteration of ``loop``, which is a statement of ``scope``."""
        seen = Accesses()
        if isinstance(loop, ast.For):
            self._set(loop.target, scope, seen)
        else:
            self._read(loop.test, scope, seen)
        self._block(loop.body, scope, seen)
        return seen

    def of_methods(self, names: Iterable[str], family: str | None = None) -> Accesses:
        """Return the combined accesses of all methods with these names, run in any order.

        If ``family`` is given, only the methods of that family's classes count.
        """
        methods = [scope for name in names for scope in self._program.functions.get(name, ())]
        methods = [scope for scope in methods if scope.is_method and family in (None, scope.family)]
        return unordered([self.of_function(method) for method in methods])

    def of_forward(self) -> Accesses:
        """Return the accesses of calling a model, combined from all ``forward`` methods.

        The result has their reads.  Their writes are left out of the two sets that list what steps
        write (``written`` and ``periodic``), because what ``forward`` writes in some steps only is
        usually a cache.  A recursive call, for a model inside a model, returns no accesses.
        """
        if self._in_forward:
            return Accesses()
        self._in_forward = True
        seen = self.of_methods(["forward"])
        self._in_forward = False
        seen.periodic = set()
        seen.written = set()
        return seen

    def of_block(self, body: Iterable[ast.AST], scope: Scope) -> Accesses:
        """The accesses of these statements of ``scope``."""
        return self._block(body, scope, Accesses())

    def of_function(self, scope: Scope) -> Accesses:
        """Return the accesses of one call of the function ``scope``.  The result is cached."""
        if scope not in self.functions:
            # A recursive call finds this empty entry.
            self.functions[scope] = Accesses()
            seen = Accesses()
            self._block(scope.body, scope, seen)
            self.functions[scope] = seen
        return self.functions[scope]

    # ---- statements

    def _block(self, body: Iterable[ast.AST], scope: Scope, seen: Accesses) -> Accesses:
        statements = list(body)
        for number, node in enumerate(statements):
            if isinstance(node, ast.If):
                leaves = isinstance(node.body[-1], ast.Return | ast.Continue | ast.Break)
                rest = statements[number + 1 :] if leaves else []
                self._branch(node, rest, scope, seen)
                if leaves:
                    break
            elif isinstance(node, ast.Assign | ast.AnnAssign) and node.value is not None:
                self._read(node.value, scope, seen)
                for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                    self._set(target, scope, seen)
            elif isinstance(node, ast.AugAssign):
                self._read(node.target, scope, seen)
                self._read(node.value, scope, seen)
                seen.write(self._program.names(container(node.target), scope))
            elif isinstance(node, ast.For | ast.comprehension):
                # A loop is taken to run at least once.
                self._read(node.iter, scope, seen)
                self._set(node.target, scope, seen)
                self._block(node.body if isinstance(node, ast.For) else node.ifs, scope, seen)
            elif isinstance(node, ast.withitem):
                self._read(node.context_expr, scope, seen)
                if node.optional_vars is not None:
                    self._set(node.optional_vars, scope, seen)
            elif isinstance(node, ast.expr):
                self._read(node, scope, seen)
            elif not isinstance(
                node, ast.FunctionDef | ast.ClassDef | ast.ExceptHandler | ast.Delete
            ):
                self._block(ast.iter_child_nodes(node), scope, seen)
        return seen

    def _branch(self, node: ast.If, rest: list[ast.AST], scope: Scope, seen: Accesses) -> None:
        """Add the accesses of an ``if`` statement's condition and both branches to ``seen``.

        Writes in the branches are recorded as happening in some steps only.  If the condition tests
        an option, as ``if args.use_ema`` does, they are recorded as perhaps never happening.

        If the ``if`` body ends in ``return``, ``continue`` or ``break``, ``rest`` has the
        statements after the ``if``.  They count as a part of the ``else`` branch.
        """
        self._read(node.test, scope, seen)
        taken = self._block(node.body, scope, Accesses())
        other = self._block([*node.orelse, *rest], scope, Accesses())
        if _is_setting(node.test):
            # The code may be turned off for the whole run.
            taken.written = set()
            taken.periodic = set()
            if not rest:
                other.written = set()
                other.periodic = set()
        else:
            taken.periodic = taken.written
            other.periodic = other.written
        either = Accesses(**{key: names | vars(other)[key] for key, names in vars(taken).items()})
        either.always_set = other.always_set if rest else taken.always_set & other.always_set
        either.always_advanced = taken.always_advanced & other.always_advanced
        seen.then(either)

    def _set(self, targets: ast.expr, scope: Scope, seen: Accesses) -> None:
        for target, _ in paired(targets, None):
            names = self._program.names(container(target), scope)
            seen.write(names)
            if isinstance(target, ast.Subscript):
                self._read(target.slice, scope, seen)
                if isinstance(target.slice, ast.Constant) and target.slice.value is not ...:
                    self._keys.update((name, target.slice.value) for name in names)
                    names = [(f"{home}[]", name) for home, name in names]
                elif ast.unparse(target.slice) not in (":", "..."):
                    continue
            seen.always_set.update(names)
            seen.may_set.update(names)

    # ---- expressions

    def _read(self, node: ast.AST, scope: Scope, seen: Accesses) -> None:
        if isinstance(node, ast.Name | ast.Attribute):
            names = self._program.names(node, scope)
            self._use([(h, n) for h, n in names if (f"{h}[]", n) not in seen.may_set], seen)
            for function in self._program.callees(node, scope, getters=True):
                # A function also runs if it is only passed on.
                seen.then(self.of_function(function))
            if isinstance(node, ast.Attribute):
                self._read(node.value, scope, seen)
        elif isinstance(node, ast.Call):
            self._call(node, scope, seen)
        elif isinstance(node, ast.NamedExpr):
            self._read(node.value, scope, seen)
            self._set(node.target, scope, seen)
        elif isinstance(node, ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp):
            parts = (part for part in ast.iter_child_nodes(node) if isinstance(part, ast.expr))
            self._block([*node.generators, *parts], scope, seen)
        elif isinstance(node, ast.Subscript) and isinstance(node.slice, ast.Constant):
            names = self._program.names(node.value, scope)
            self._use([name for name in names if (name, node.slice.value) not in self._keys], seen)
            self._read(node.value, scope, seen)
        elif isinstance(node, ast.Compare) and _compares_with_none(node):
            # Comparing a variable with None does not read its value.
            if not isinstance(node.left, ast.Name | ast.Attribute):
                self._read(node.left, scope, seen)
        else:
            for child in ast.iter_child_nodes(node):
                self._read(child, scope, seen)

    def _use(self, names: list[Name], seen: Accesses) -> None:
        seen.may_read.update(name for name in names if name not in seen.always_set)
        seen.reads_first.update(name for name in names if name not in seen.may_set)

    def _call(self, node: ast.Call, scope: Scope, seen: Accesses) -> None:
        function = node.func
        name = last_name(function)
        outputs = [keyword.value for keyword in node.keywords if keyword.arg == "out"]
        fills = name in _FILLS_FIRST_ARGUMENT or (name == "all_gather" and len(node.args) > 1)
        outputs += node.args[:1] if fills else ()
        arguments = [*node.args, *(keyword.value for keyword in node.keywords)]
        self._block([argument for argument in arguments if argument not in outputs], scope, seen)
        for output in outputs:
            self._set(output, scope, seen)
        methods = [callee for callee in self._program.callees(function, scope) if callee.is_method]
        if (
            isinstance(function, ast.Attribute)
            and name in Guesses.RESETTING_METHODS
            and not methods
        ):
            self._set(function.value, scope, seen)
        self._read(function, scope, seen)
        seen.then(unordered([self.of_function(method) for method in methods]))
        if isinstance(function, ast.Attribute) and mutates(name):
            seen.write(self._program.names(container(function.value), scope))
        if attribute := named_attribute(node):
            self._use(self._program.names(attribute, scope), seen)
        if name == "next" and node.args:
            names = self._program.names(node.args[0], scope)
            seen.advanced.update(names)
            seen.always_advanced.update(names)
        if isinstance(function, ast.Attribute) and name in ("get", "get_nowait"):
            seen.advanced.update(self._program.names(function.value, scope))
        if name in self._models or is_self(function):
            seen.then(self.of_forward())
        else:
            for family in self._program.made(function, scope):
                seen.then(self.of_methods(["__call__"], family))


def reads_own_writes(kind: type, attribute: str) -> bool | None:
    """Whether the code of the class ``kind`` updates ``attribute`` using its earlier value.

    - True: a function that changes the attribute may read it first, as in ``self.count += 1``.
    - False: every such function sets it before reading it, as for a scratch buffer.
    - None: no function that changes it was found.

    It searches the source of the modules that define the class and its bases, without constructors.
    """
    program = Program(modules_of_class(kind).values())
    name = program.attribute(program.family(kind.__name__), attribute)
    functions = (
        scope for scope in program.scopes if scope.name and not scope.name.endswith("init__")
    )
    calls = map(Liveness(program, ()).of_function, functions)
    writers = [call for call in calls if name in call.touched]
    return any(name in call.may_read for call in writers) if writers else None


def _compares_with_none(node: ast.Compare) -> bool:
    other = node.comparators[0]
    return isinstance(other, ast.Constant) and other.value is None


def _is_setting(test: ast.expr) -> bool:
    """Whether an ``if`` condition looks like a test of an option that is fixed for the whole run.

    ``if args.use_ema`` does, so its body may never run.  ``if step % 10 == 0`` does not.
    """
    if isinstance(test, ast.BoolOp):
        return (any if isinstance(test.op, ast.And) else all)(map(_is_setting, test.values))
    if isinstance(test, ast.UnaryOp):
        return _is_setting(test.operand)
    if isinstance(test, ast.Compare):
        constant = isinstance(test.comparators[0], ast.Constant | ast.Tuple | ast.List)
        return constant and (_compares_with_none(test) or _is_setting(test.left))
    if isinstance(test, ast.Call):
        return last_name(test.func) in ("hasattr", "getattr", "isinstance")
    return (
        isinstance(test, ast.Name | ast.Attribute)
        and not words(last_name(test)) & Guesses.CHANGING_CONDITIONS
    )
