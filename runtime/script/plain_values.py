"""Reads attributes and items as the script would, but only where that runs none of its code.

A value is *plain* if all of its operators are those of Python, NumPy or ``torch.Tensor``.  Where a
property, an operator or an OmegaConf resolver would have to run, these functions raise
:class:`NeedsCodeError`.
"""

from __future__ import annotations

import collections
import datetime
import re
import sys
from collections.abc import Iterable
from decimal import Decimal
from enum import Enum, EnumType, Flag
from fractions import Fraction
from pathlib import PurePath
from types import FunctionType, MemberDescriptorType
from typing import Any

import numpy as np
import torch

from ftrain.checkpoint.formats.value_types import DICTS, dict_base
from ftrain.runtime.script.objects import (
    ATOMS,
    CONTAINERS,
    attributes,
    class_members,
    classes,
    defines,
    items,
    module_of,
)

# The types whose operators may run.
_PLAIN_TYPES: tuple[type, ...] = (
    *ATOMS,
    *CONTAINERS,
    complex,
    range,
    slice,
    Decimal,
    Fraction,
    PurePath,
    Enum,
    Flag,
    collections.OrderedDict,
    collections.defaultdict,
    collections.Counter,
    datetime.datetime,
    datetime.timedelta,
    torch.nn.Parameter,
    torch.Size,
    torch.dtype,
    np.ndarray,
    *np.sctypeDict.values(),
)
# They and their bases are looked up by id, because hashing a class asks its metaclass.
_PLAIN_CLASSES = {id(base) for kind in _PLAIN_TYPES for base in classes(kind)}
# The special methods that an expression without calls can reach, other than by ``a.b``.
_OPERATOR = re.compile(
    r"__(r?(add|sub|mul|matmul|truediv|floordiv|mod|pow|lshift|rshift|and|or|xor)|neg|pos|invert"
    r"|eq|ne|lt|le|gt|ge|hash|bool|len|contains|iter|getitem|missing|index|int|float"
    r"|array\w*|torch_\w+)__"
)
_ITEMS_MAX = 1 << 16

# Descriptors that only read a stored field: those of ``__slots__`` and of named tuples.
_FIELDS = (MemberDescriptorType, type(collections.namedtuple("Pair", "first").first))  # type: ignore[attr-defined]
_ARRAY_FIELDS = ("shape", "ndim", "dtype")
_SESSION_MODULE = "ftrain.runtime.session"

# An interpolation that calls a resolver, as in ``${name:argument}``, other than OmegaConf's for
# environment variables and Hydra's own.
_OTHER_RESOLVER = re.compile(r"\$\{(?!\s*(oc\.env|oc\.decode|hydra|now)\s*:)[\w.\-\s${}]*?:")


class NeedsCodeError(Exception):
    """Only running the script's code, or a library's, could give this value."""


def has_plain_operators(value: object) -> bool:
    """Whether all of the value's operators, such as ``==``, are Python's, NumPy's or torch's.

    A container's items are not examined.  A NumPy array of Python objects gives False.
    """
    for base in classes(type(value)):
        if id(base) not in _PLAIN_CLASSES and any(map(_OPERATOR.fullmatch, class_members(base))):
            return False
    return not (isinstance_of(value, np.ndarray) and value.dtype.hasobject)  # type: ignore[attr-defined]


def is_plain_data(value: object) -> bool:
    """Whether the value and everything in it is plain, so that comparing it runs no script code.

    A value with more than ``_ITEMS_MAX`` parts gives False.
    """
    pending = [value]
    for part in pending:
        if len(pending) > _ITEMS_MAX or not has_plain_operators(part):
            return False
        pending += items(part, _ITEMS_MAX)[1]
        if base := dict_base(part):
            pending += base.keys(part)  # type: ignore[arg-type]
    return True


def isinstance_of(value: object, kind: type) -> bool:
    """Like ``isinstance``, but never reads ``value.__class__``, which may be a property."""
    return any(base is kind for base in classes(type(value)))


def is_session(value: object) -> bool:
    """Whether the value is an ``ftrain.Session``."""
    return any(module_of(base) == _SESSION_MODULE for base in classes(type(value)))


# ---- attributes and items


def attribute_of(owner: Any, name: str) -> Any:
    """Return ``owner.name``, if that can be read without running the script's code.

    This works for values stored in the object or its class, an ``nn.Module``'s parameters and
    children, and the entries of an OmegaConf configuration.

    Raises:
        NeedsCodeError: a property, a method or other code would have to run.
        AttributeError: the object has no such attribute.
    """
    kind = type(owner)
    if is_config(owner):
        return _config_item(owner, name)
    if type(_member(kind, "__getattribute__")[1]) is FunctionType:
        raise NeedsCodeError(name)
    if isinstance_of(owner, type):
        return _class_attribute(owner, name)

    # A descriptor with __set__, such as a property, comes before the instance's own attribute.
    definer, member = _member(kind, name)
    if defines(type(member), "__set__"):
        if not _is_stored_field(owner, definer, name):
            raise NeedsCodeError(name)
        return getattr(owner, name)
    stored = attributes(owner)
    if name in stored:
        return stored[name]
    return _fallback_attribute(owner, name) if definer is None else _class_attribute(kind, name)


def _member(kind: type, name: str) -> tuple[type | None, Any]:
    """Return the first class in the MRO of ``kind`` that defines ``name``, and that member.

    The result is ``(None, None)`` if no class defines it.
    """
    for base in classes(kind):
        if name in class_members(base):
            return base, class_members(base)[name]
    return None, None


def _is_stored_field(owner: object, definer: type | None, name: str) -> bool:
    """Whether the descriptor behind ``owner.name`` is known to run none of the script's code.

    ``definer`` is the class that defines the descriptor.  Slots, named tuples' fields, the
    properties of ``Enum`` and ``Session``, and an array's ``shape``, ``ndim`` and ``dtype`` are
    safe to read.
    """
    if definer is None:
        return False
    if definer is Enum or module_of(definer) == _SESSION_MODULE:
        return True
    if any(type(class_members(definer)[name]) is field for field in _FIELDS):
        return True
    return name in _ARRAY_FIELDS and id(definer) in _PLAIN_CLASSES and has_plain_operators(owner)


def _class_attribute(kind: type, name: str) -> Any:
    if isinstance_of(kind, EnumType) and name in (members := class_members(kind)["_member_map_"]):
        return members[name]
    definer, member = _member(kind, name)
    if definer is None or defines(type(member), "__get__"):
        raise NeedsCodeError(name)
    return member


def _fallback_attribute(owner: Any, name: str) -> Any:
    """Return ``owner.__getattr__(name)``, if that method is known to only look up a stored value.

    The known methods are ``nn.Module.__getattr__``, and a ``__getattr__`` that is set to
    ``dict.get`` or ``dict.__getitem__``.

    Raises:
        NeedsCodeError: the owner has another ``__getattr__``.
        AttributeError: the owner has no ``__getattr__``.
    """
    definer, fallback = _member(type(owner), "__getattr__")
    if definer is None:
        raise AttributeError(name)
    if definer is torch.nn.Module or any(fallback is base.get for base in DICTS):
        return fallback(owner, name)
    if any(fallback is base.__getitem__ for base in DICTS):
        return item_of(owner, name)
    raise NeedsCodeError(name)


def item_of(container: Any, key: Any) -> Any:
    """Return ``container[key]``, or raise ``NeedsCodeError`` if that may run the script's code.

    For a key that a ``defaultdict`` lacks, it returns the default value without inserting it.
    """
    if not is_plain_data(key):
        raise NeedsCodeError(key)
    if is_config(container):
        return _config_item(container, key)
    if not has_plain_operators(container):
        raise NeedsCodeError(key)
    if isinstance_of(container, collections.defaultdict) and key not in container:
        # These factories are built in.  Any other may be the script's.
        factory = container.default_factory
        if not any(factory is kind for kind in (*ATOMS, *CONTAINERS)):
            raise NeedsCodeError(key)
        return factory()
    return container[key]


# ---- OmegaConf


def is_config(value: object) -> bool:
    """Whether the value is OmegaConf's own ``DictConfig`` or ``ListConfig``."""
    return module_of(type(value)) in ("omegaconf.dictconfig", "omegaconf.listconfig")


def config_keys(config: Any) -> list[Any]:
    """Return the keys of a ``DictConfig``, without those whose value is missing (``???``)."""
    return [key for key in config if not sys.modules["omegaconf"].OmegaConf.is_missing(config, key)]


def config_data(config: Any) -> dict[Any, Any] | list[Any]:
    """Convert an OmegaConf configuration to nested dicts and lists, resolving interpolations."""
    is_list = module_of(type(config)) == "omegaconf.listconfig"
    keys: Iterable[Any] = range(len(config)) if is_list else config.keys()
    values = {key: _config_item(config, key) for key in keys}
    values = {key: config_data(part) if is_config(part) else part for key, part in values.items()}
    return list(values.values()) if is_list else values


def _config_item(config: Any, key: Any) -> Any:
    """Return ``config[key]`` of an OmegaConf configuration, with interpolations resolved.

    It raises :class:`NeedsCodeError` if an interpolation fails, or needs a resolver that may be the
    script's code.
    """
    omega = sys.modules["omegaconf"].OmegaConf
    if omega.is_interpolation(config, key):
        # OmegaConf can't say which resolvers a value needs.  So try it on a copy in which the
        # values with resolvers are missing.
        copy = omega.create(_without_resolvers(omega.to_container(config._get_root())))
        try:
            omega.select(copy, config._get_full_key(key), throw_on_missing=True)
        except sys.modules["omegaconf.errors"].OmegaConfBaseException as error:
            raise NeedsCodeError(key) from error
    return config[key]


def _without_resolvers(value: Any) -> Any:
    if type(value) is dict:
        return {key: _without_resolvers(part) for key, part in value.items()}
    if type(value) is list:
        return list(map(_without_resolvers, value))
    if type(value) is str and _OTHER_RESOLVER.search(value):
        return "???"
    return value if type(value) in ATOMS else "other"
