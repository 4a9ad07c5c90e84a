"""Recognizes the placeholder that Python 3.15's ``lazy import`` leaves in a module's globals.

Python *resolves* it, by running the import, when code reads the global or the module's attribute.
Reading the dict of globals does not, so that is how ftrain looks at a module.
"""

from __future__ import annotations

import gc
import sys
import types
from typing import Any

from ftrain.comms.errors import StateError
from ftrain.runtime.script.modules import globals_of

_PLACEHOLDER = vars(types).get("LazyImportType")  # None on Python 3.14


def is_unresolved(value: object) -> bool:
    """Whether ``value`` is the placeholder of a lazy import."""
    return type(value) is _PLACEHOLDER


def if_imported(value: Any) -> Any:
    """What a placeholder stands for, if its module is imported already; otherwise ``value``."""
    if not is_unresolved(value):
        return value
    # It has no attributes.  That of `from a import b` refers to another placeholder, for `a`.
    name = repr(value).split("'")[1]
    if not any(map(is_unresolved, gc.get_referents(value))):
        return sys.modules[name.partition(".")[0]] if name in sys.modules else value
    home, _, attribute = name.rpartition(".")
    module = sys.modules.get(home)
    is_module = issubclass(type(module), types.ModuleType)
    return globals_of(module).get(attribute, value) if is_module else value


def resolved(value: Any) -> Any:
    """What a placeholder stands for, or else ``value``.  It raises StateError if the import fails.

    This is only for the variables that the script gives to ``ftrain.keep`` and ``ftrain.cached``.
    """
    if not is_unresolved(value):
        return value
    try:
        return value.resolve()
    except Exception as error:  # an import runs anybody's code
        raise StateError(f"{value!r} raises {type(error).__name__}: {error}") from error
