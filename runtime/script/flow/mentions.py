"""Finds all code that some functions may call, and collects the names that this code uses.

Code *mentions* a name if its bytecode uses a global or an attribute of that name.  The search goes
through live objects and knows no types.  If a function mentions ``update``, then the ``update`` of
every object and module found so far is searched too.  So the search errs towards finding too much,
and it crosses modules, decorators and stored functions.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import partial
from itertools import filterfalse
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from ftrain.runtime.script.budget import Budget
from ftrain.runtime.script.functions import closure_of, functions_of, parts_of_code
from ftrain.runtime.script.look import own_classes
from ftrain.runtime.script.modules import globals_of, is_scripts
from ftrain.runtime.script.objects import PARTS_MAX, attributes, is_atom, items, written_members
from ftrain.runtime.script.walk import Walk

# A container with more items than this width is taken to hold data.
_BUDGET = Budget(width=256, visits=200_000)
_NEVER_IN_A_STEP = {"__init__", "__post_init__", "__new__", "__init_subclass__", "__repr__"}
_NEVER_IN_A_STEP |= {"__str__", "__getstate__", "__setstate__", "__reduce__", "__del__"}
# In a dataclass, these two methods mention all of the fields.
_NEVER_IN_A_STEP |= {"__eq__", "__hash__"}
_BY_STRING = {"getattr", "hasattr", "attrgetter", "methodcaller", "vars", "__dict__"}
_CALLED_BY_TORCH = {"forward", "backward"}


class Mentions:
    """Finds the functions that given code may call, and collects the names that they mention.

    It reads only the script's own functions and those in the top-level ``packages``.  Call
    :meth:`offer` with the variables that the code can see, and :meth:`follow` with the starting
    points.  Then read ``names`` and ``functions``, which lack some if ``complete`` is False.
    """

    def __init__(self, packages: Collection[str]) -> None:
        self._packages = packages
        self._walk: Walk[Any] = Walk([], _BUDGET)

        # The results.  They are incomplete if the budget has run out.
        self.names: set[str] = set()
        self.functions: list[FunctionType] = []
        self.complete = True

        # Values wait here, by name, until some code mentions that name.
        self._unmentioned: dict[str, list[Any]] = defaultdict(list)

    def offer(self, values: Iterable[tuple[str, Any]]) -> None:
        """Make variables or attributes available to the search, as pairs of a name and a value.

        :meth:`follow` looks into such a value only if some code mentions its name.
        """
        for name, value in values:
            if name in self.names:
                self._add([value])
            elif not is_atom(value):
                self._unmentioned[name].append(value)

    def follow(self, names: Iterable[str], values: Iterable[Any] = ()) -> None:
        """Run the search, and add what it finds to ``self.names`` and ``self.functions``.

        It starts from the objects in ``values``, and treats ``names`` as mentioned.  If it reaches
        its limit of visited objects, ``self.complete`` becomes False, and later calls search no
        further.
        """
        self._mention(names)
        self._add(values)
        if self.complete:
            for value in self._walk:
                self._visit(value)
            self.complete = len(self._walk.seen) < _BUDGET.visits

    def _add(self, values: Iterable[Any]) -> None:
        self._walk.add(filterfalse(is_atom, values))

    def _mention(self, names: Iterable[str]) -> None:
        for name in set(names) - self.names:
            self.names.add(name)
            self._add(self._unmentioned.pop(name, ()))

    def _visit(self, value: Any) -> None:
        kind = type(value)
        if kind is FunctionType:
            self._function(value)
        elif kind is MethodType or issubclass(kind, partial):
            self._add(parts_of_code(value).values())
        elif issubclass(kind, type):
            self._class(value)
        elif issubclass(kind, ModuleType):
            self._globals(globals_of(value))
        elif functions := functions_of(value):
            self._add(functions)
        else:
            held = attributes(value, PARTS_MAX)
            self.offer(held.items())
            self._add([kind, held.get("__wrapped__"), *items(value, _BUDGET.width)[1]])

    def _class(self, kind: type) -> None:
        for base in own_classes(kind):
            for name, member in written_members(base).items():
                is_implicit = name.startswith("__") or name in _CALLED_BY_TORCH
                if is_implicit and name not in _NEVER_IN_A_STEP:
                    self._add([member])
                elif not is_implicit:
                    self.offer([(name, member)])

    def _globals(self, variables: Mapping[str, Any]) -> None:
        if id(variables) not in self._walk.seen and self._follows(variables):
            self._walk.seen.add(id(variables))
            self.offer(list(variables.items()))

    def _follows(self, variables: Mapping[str, Any]) -> bool:
        module = str(variables.get("__name__"))
        return module.partition(".")[0] in self._packages or is_scripts(module)

    def _function(self, function: FunctionType) -> None:
        # The closure of a framework's decorator leads to the function that it wraps.
        self._add(closure_of(function).values())
        if not self._follows(function.__globals__):
            return
        self.functions.append(function)
        self._add([*(function.__defaults__ or ()), function.__kwdefaults__])
        self._globals(function.__globals__)
        names = set(names_in(function.__code__))
        self._mention(names)
        self._add(_imported(names, str(function.__globals__.get("__package__"))))


def names_in(code: CodeType) -> Iterator[str]:
    """Yield the names of the globals and attributes that ``code`` and its nested functions use.

    If the code uses ``getattr`` or the like, its string constants that are identifiers count too.
    """
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from names_in(constant)
        elif not _BY_STRING.isdisjoint(code.co_names):
            parts = constant if isinstance(constant, tuple | frozenset) else [constant]
            yield from (one for one in parts if isinstance(one, str) and one.isidentifier())


def _imported(names: Iterable[str], package: str) -> Iterator[Any]:
    """Yield the loaded modules that an ``import`` inside a function may refer to.

    ``names`` are the names that the function mentions, and ``package`` is the function's package.
    The package itself is yielded first.  Each name is then tried as an absolute and as a relative
    module name, and gives None if no such module is loaded.
    """
    parts = package.split(".")
    prefixes = ["".join(f"{one}." for one in parts[:count]) for count in range(len(parts) + 1)]
    yield sys.modules.get(package)
    yield from (sys.modules.get(prefix + name) for name in names for prefix in prefixes)
