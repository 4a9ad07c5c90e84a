"""Looks into the script's functions without calling them: closures, defaults and globals.

A *scope* is a name for a set of variables, such as ``module:function`` for a function's locals.
"""

from __future__ import annotations

import functools
import gc
import inspect
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from types import CellType, FunctionType, MethodType
from typing import Any

from ftrain.runtime.script.bytecode import code_in, owners_of_attribute, sets_attribute
from ftrain.runtime.script.modules import is_scripts
from ftrain.runtime.script.objects import class_members, class_name, classes, module_of

CODE = (type, FunctionType, MethodType, functools.partial)
"""The types of the values that :func:`parts_of_code` takes."""

_PARTIAL_FIELDS = ("func", "args", "keywords")


@dataclass(frozen=True, slots=True)
class Globals:
    """Holds the globals dict of one of the script's modules.

    The wrapper lets code that walks through objects tell a module's globals from an ordinary dict.
    """

    variables: Mapping[str, Any]


def module_of_function(function: FunctionType) -> str:
    """Return the name of the module in which the function's code is defined.

    It reads the function's globals, because ``functools.wraps`` overwrites ``__module__``.
    """
    return str(function.__globals__.get("__name__"))


def defining_module(value: object) -> str:
    """Return the name of the module in which a function or method is defined.

    The result is "" for a value without ``__globals__``, such as a class or a builtin.
    """
    return str(getattr(value, "__globals__", {}).get("__name__", ""))


def own_scope(function: FunctionType) -> str:
    """The scope of the function's local variables, as ``module:function``."""
    return f"{module_of_function(function)}:{function.__code__.co_qualname}"


def closure_scope(function: FunctionType) -> str:
    """Return the scope that the function's closure variables come from: ``module:outer``.

    ``outer`` is the enclosing function.  For a function that is not nested, the result is
    ``module:``.
    """
    outer = function.__code__.co_qualname.rpartition(".<locals>.")[0]
    return f"{module_of_function(function)}:{outer}"


def closure_of(function: FunctionType) -> dict[str, Any]:
    """The values of the function's closure by name, without variables that have no value yet."""
    variables = {}
    for name, cell in closure_cells(function).items():
        with suppress(ValueError):
            variables[name] = cell.cell_contents
    return variables


def closure_cells(function: FunctionType) -> dict[str, CellType]:
    """The cells of the function's closure by name.  Setting ``cell_contents`` sets the variable."""
    return dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))


def globals_of_function(function: FunctionType) -> dict[str, Any]:
    """The globals of the function's module.  This is the live dict, not a copy."""
    return function.__globals__


def mentioned_names(function: FunctionType) -> tuple[str, ...]:
    """The names of the globals and attributes that the function uses, not counting nested code."""
    return function.__code__.co_names


def local_names_of(value: Any) -> tuple[str, ...]:
    """Return the names of a function's parameters and local variables, after unwrapping decorators.

    The result is empty if ``value`` has no Python code.
    """
    code = getattr(inspect.unwrap(value), "__code__", None)
    return () if code is None else tuple(code.co_varnames)


def with_variables(function: FunctionType, values: Mapping[str, Any]) -> FunctionType:
    """Return a copy of the function that sees ``values`` in place of closure variables or globals.

    Each key replaces the closure variable of that name if there is one, and otherwise the global.
    The original function and its module are not changed.
    """
    cells = closure_cells(function)
    closure = (CellType(values[name]) if name in values else cell for name, cell in cells.items())
    new_globals = {name: value for name, value in values.items() if name not in cells}
    module = function.__globals__ | new_globals if new_globals else function.__globals__
    copy = FunctionType(function.__code__, module, None, function.__defaults__, tuple(closure))
    copy.__kwdefaults__ = function.__kwdefaults__
    return copy


def code_name(value: Any) -> str:
    """The qualified name of a class, function or method; "" for a partial."""
    if issubclass(type(value), type):
        return class_name(value)
    function = value.__func__ if type(value) is MethodType else value
    return function.__qualname__ if type(function) is FunctionType else ""


def parts_of_code(value: Any) -> dict[str, Any]:
    """Return the values that a class, function, method or partial holds, by name.

    - A bound method: its object and its function.
    - A partial: its function and arguments.
    - A class: the members that the script defines in it or its bases, without dunder names.
    - A function of the script: its globals (as one ``Globals``), attributes, defaults and closure.
    - A library's function: only ``__wrapped__``, if it has that.
    """
    kind = type(value)
    if kind is MethodType:
        return {"__self__": value.__self__, "__func__": value.__func__}
    if issubclass(kind, functools.partial):
        return {name: vars(functools.partial)[name].__get__(value) for name in _PARTIAL_FIELDS}
    if kind is not FunctionType:
        own_bases = (base for base in reversed(classes(value)) if is_scripts(module_of(base)))
        members = (pair for base in own_bases for pair in class_members(base).items())
        return {name: member for name, member in members if not name.startswith(("__", "_abc_"))}
    if not is_scripts(module_of_function(value)):
        return {name: part for name, part in vars(value).items() if name == "__wrapped__"}
    parameters = value.__code__.co_varnames[: value.__code__.co_argcount]
    defaults = value.__defaults__ or ()
    parts = {"__globals__": Globals(value.__globals__), **vars(value)}
    # The defaults belong to the last parameters.
    parts |= zip(parameters[::-1], defaults[::-1], strict=False)
    parts |= value.__kwdefaults__ or {}
    return parts | closure_of(value)


def functions_of(member: Any) -> list[FunctionType]:
    """Return the Python functions that implement a class member, such as a method or a property.

    Functions that a decorator has wrapped are included.  Other kinds of value give an empty list.
    """
    kind = type(member)
    candidates = [member]
    if issubclass(kind, property):
        candidates = [member.fget, member.fset]
    elif issubclass(kind, staticmethod | classmethod):
        candidates = [member.__func__]
    elif issubclass(kind, functools.cached_property | functools.partialmethod):
        candidates = [member.func]
    for candidate in candidates:
        wrapped = vars(candidate).get("__wrapped__") if type(candidate) is FunctionType else None
        if wrapped is not None and all(wrapped is not known for known in candidates):
            candidates.append(wrapped)
    return [candidate for candidate in candidates if type(candidate) is FunctionType]


def is_set_by_class(kind: type, name: str) -> bool:
    """Whether a method or property of ``kind``, or of a base, assigns the attribute ``name``."""
    members = (member for base in classes(kind) for member in class_members(base).values())
    functions = (function for member in members for function in functions_of(member))
    return any(sets_attribute(function.__code__, name) for function in functions)


def may_call_inherited(function: FunctionType, method: str, others: Collection[str]) -> bool:
    """Whether ``function``, from a subclass of a trainer, may still run the trainer's own loop.

    ``method`` and ``others`` name the trainer's methods that lead to that loop.  It is True if the
    code has ``super().<method>`` or ``SomeClass.<method>``, or uses any name in ``others``.
    """
    variables = function.__globals__ | closure_of(function)
    for code in code_in(function.__code__):
        if not set(others).isdisjoint(code.co_names):
            return True
        # `model.train()` has the name of a trainer's method, so it matters whose method it is.
        for owner in owners_of_attribute(code, method):
            if owner == "super" or owner[:1].isupper() or isinstance(variables.get(owner), type):
                return True
    return False


def runs_script_code(kind: type, *names: str) -> bool:
    """Whether the script, not a library, defines any of the methods or properties ``names``.

    Each name is looked up in the class ``kind`` and its bases, and the first match counts.
    """
    for name in names:
        definers = (base for base in classes(kind) if name in class_members(base))
        member = class_members(next(definers, object)).get(name)
        if any(is_scripts(module_of_function(function)) for function in functions_of(member)):
            return True
    return False


def view_function(function: FunctionType) -> Collection[Any]:
    """Return the objects that make up a function, as a flat list.

    They are its code, its globals dict, its defaults, its attributes and its closure.  A caller
    compares the list with an earlier one, to notice that one of these objects was replaced.
    """
    variables = function.__globals__
    parts = [function.__code__, variables, variables.get("__name__")]
    parts += function.__defaults__ or ()
    # Each kind of part follows its holder, so that none can pass for another.
    for held in (function.__dict__, function.__kwdefaults__):
        parts += (held, *held, *held.values()) if held else (None,)
    for cell in function.__closure__ or ():
        parts += (cell, *gc.get_referents(cell))
    return parts
