"""Takes functions, code and classes apart into the values that decide what they do.

``ftrain.cached`` hashes these values into its cache keys.  Keep their order and nesting, or
existing cache entries will no longer be found.
"""

from __future__ import annotations

import abc
import sys
from collections.abc import Iterable
from types import CodeType, FunctionType, ModuleType
from typing import Any

from ftrain.comms.errors import StateError
from ftrain.comms.host.source_files import is_own_file
from ftrain.runtime.script.bytecode import code_in, imported_modules
from ftrain.runtime.script.functions import closure_of
from ftrain.runtime.script.lazy_imports import resolved
from ftrain.runtime.script.objects import written_members


def is_in_own_file(function: FunctionType) -> bool:
    """Whether the function's code is in one of the user's files, and not in a library's."""
    return is_own_file(function.__code__.co_filename)


def names_used_by(function: FunctionType) -> set[str]:
    """Returns the names of the globals and attributes that the function or its nested code uses."""
    return {name for code in code_in(function.__code__) for name in code.co_names}


def packages_imported_by(function: FunctionType) -> set[str]:
    """Returns the top-level packages that the function, or code inside it, imports."""
    return {module.partition(".")[0] for module in imported_modules(function.__code__)}


def code_definition(code: CodeType) -> list[object]:
    """Returns a code object's instructions, constants and names, but no line numbers or path."""
    names = code.co_names, code.co_varnames, code.co_freevars
    return [code.co_code, code.co_exceptiontable, code.co_consts, code.co_flags, names]


def function_definition(function: FunctionType) -> list[object]:
    """Returns the values that decide what a function does, for hashing into a cache key.

    For a user's function these are its code, defaults, closure and attributes, and the globals that
    it uses, also from the user's other modules.  For a library's function they are only its module,
    its name and its closure.

    Raises:
        StateError: the user's function calls ``globals()``.
    """
    code = function.__code__
    closure = list(closure_of(function).values())
    if not is_in_own_file(function):
        return [function.__globals__.get("__name__"), code.co_qualname, closure]
    names = sorted(names_used_by(function))
    if "globals" in names:
        raise StateError("it calls globals(), so the variables that it uses are not known")
    used_globals = _named(function.__globals__, names)

    # The function may read variables of the user's other modules, as in `settings.BLOCK_SIZE`.
    modules: dict[str, object] = {}
    used_values = [*used_globals.values(), *closure]
    for value in used_values:
        is_new_module = isinstance(value, ModuleType) and value.__name__ not in modules
        if is_new_module and is_own_file(vars(value).get("__file__")):
            variables = _named(vars(value), names)
            modules[value.__name__] = variables
            used_values += variables.values()

    defaults = function.__defaults__, function.__kwdefaults__
    return [code, defaults, closure, used_globals, modules, _named(vars(function), vars(function))]


def class_definition(kind: type) -> list[object]:
    """Returns a class's name, bases and members; for a library's class, only the name."""
    name = kind.__module__, kind.__qualname__
    path = getattr(sys.modules.get(kind.__module__), "__file__", None)
    if kind.__module__ != "__main__" and not is_own_file(path):
        return [name]
    members = {
        key: member
        for key, member in written_members(kind).items()
        if isinstance(member, FunctionType) or (key[:2] != "__" and key not in vars(abc.ABC))
    }
    return [name, kind.__bases__, members]


def _named(namespace: dict[str, Any], names: Iterable[str]) -> dict[str, Any]:
    # Special names are left out, because `__file__` would make any edit of the script count.
    found = {name: namespace[name] for name in names if name in namespace and name[:2] != "__"}
    return {name: resolved(value) for name, value in found.items()}
