"""Standard Python values and generators, taken apart into plain values and rebuilt from them.

A file only selects a row of :data:`BUILDERS`, or a named tuple, enum or dataclass that the process
has defined already.  Nothing that it names is imported, and no constructor of such a class runs.
"""

from __future__ import annotations

import builtins
import dataclasses
import random
import sys
from argparse import Namespace
from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, Flag
from fractions import Fraction
from functools import cache
from inspect import getattr_static
from operator import attrgetter, index
from pathlib import PosixPath, PurePosixPath, PureWindowsPath
from types import MemberDescriptorType, SimpleNamespace
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo, available_timezones

import msgspec

from ftrain.comms.errors import StateError

FrozenDict: type[dict[Any, Any]] = vars(builtins).get("frozendict") or type(
    "frozendict", (dict,), {}
)
"""Python 3.15's ``frozendict``, which is no subclass of ``dict``.  On 3.14 it is a stand-in."""

DICTS = (dict, FrozenDict)
"""For code that reads a user's dict, and does not write to it."""

FACTORIES: dict[str, Any] = {"None": None} | {
    kind.__name__: kind
    for kind in (bool, int, float, str, list, tuple, set, dict, deque, Counter, OrderedDict)
}
"""The default factories that a defaultdict keeps."""

_BIT_GENERATORS = ("MT19937", "PCG64", "PCG64DXSM", "Philox", "SFC64")
_zone_names = cache(available_timezones)


def dict_base(value: object) -> type[dict[Any, Any]] | None:
    """``dict`` or ``frozendict``, whose methods read ``value`` without running a subclass's code.

    None for a value that is neither.
    """
    kind = type(value)
    return dict if issubclass(kind, dict) else FrozenDict if issubclass(kind, FrozenDict) else None


def take_apart(value: Any) -> tuple[str, Any] | None:
    """The name of a builder and its argument; None for a value of another type."""
    kind = type(value)
    if kind in _STANDARD and (kind is not ZoneInfo or value.key in _zone_names()):
        return kind.__name__, _STANDARD[kind][0](value)
    if (torch := sys.modules.get("torch")) is not None and kind is torch.Generator:
        return "torch.Generator", (value.device.type, value.get_state())
    if (numpy := sys.modules.get("numpy.random")) is None:
        return None
    if kind is numpy.RandomState:
        name, state, seed = "numpy.RandomState", value.get_state(legacy=False), None
    elif kind is numpy.Generator:  # spawn() continues from the seed sequence
        bits = value.bit_generator
        name, state, seed = "numpy.Generator", bits.state, _seed_of(bits._seed_seq)
    else:
        return None
    return (name, (state, seed)) if state["bit_generator"] in _BIT_GENERATORS else None


def _seed_of(sequence: Any) -> dict[str, Any] | None:
    import numpy as np

    if type(sequence) is not np.random.SeedSequence:
        return None
    return {
        key: [int(word) for word in np.array(value, object).flat] if np.ndim(value) else int(value)
        for key, value in dict[str, Any](sequence.state).items()
    }


def _python_random(state: Any) -> random.Random:
    made = random.Random(0)
    made.setstate(state)
    return made


def _bit_generator(state: dict[str, Any], seed: dict[str, Any] | None) -> Any:
    import numpy as np

    msgspec.convert(seed, dict[str, int | list[int]] | None)
    if state["bit_generator"] not in _BIT_GENERATORS or (seed and seed["pool_size"] > 1024):
        raise ValueError("impossible bit generator")
    # NumPy uses these as array indices without a check.
    if not (0 <= state["state"].get("pos", 0) <= 624 and 0 <= state.get("buffer_pos", 0) <= 4):
        raise ValueError("impossible position of a bit generator")
    made = getattr(np.random, state["bit_generator"])(np.random.SeedSequence(**seed) if seed else 0)
    made.state = state
    return made


def _numpy_generator(parts: Any) -> Any:
    import numpy as np

    return np.random.Generator(_bit_generator(*parts))


def _numpy_random_state(parts: Any) -> Any:
    import numpy as np

    made = np.random.RandomState(_bit_generator(*parts))
    made.set_state(parts[0])
    return made


def _torch_generator(parts: Any) -> Any:
    import torch

    device, state = parts
    if device != "cpu" and not has_device(device):
        raise StateError(f"the saved state holds a generator on {device[:20]}: resume on one")
    return torch.Generator(device).set_state(state)


def has_device(kind: str) -> bool:
    """Whether this process has an accelerator of that type."""
    from ftrain.checkpoint.device import has_accelerator  # which imports torch

    return has_accelerator(kind)


def _zone(key: str) -> ZoneInfo:
    if key not in _zone_names():
        raise StateError(f"the saved state uses the time zone {key[:80]!r}: install tzdata")
    return ZoneInfo(key)


_DATE = ("year", "month", "day")
_TIME = ("hour", "minute", "second", "microsecond", "tzinfo", "fold")
_Row = tuple[Callable[[Any], Any], Callable[[Any], Any]]  # take apart, build


def _by_keywords(kind: type, *names: str) -> _Row:
    return attrgetter(*names), lambda parts: kind(**dict(zip(names, parts, strict=True)))


_STANDARD: dict[type, _Row] = {
    bytearray: (bytes, lambda data: bytearray(memoryview(data))),
    range: (attrgetter("start", "stop", "step"), lambda parts: range(*parts)),
    slice: (attrgetter("start", "stop", "step"), lambda parts: slice(*parts)),
    Decimal: (str, Decimal),
    Fraction: (Fraction.as_integer_ratio, lambda parts: Fraction(*map(index, parts))),
    UUID: (str, UUID),
    PosixPath: (str, PosixPath),
    PurePosixPath: (str, PurePosixPath),
    PureWindowsPath: (str, PureWindowsPath),
    date: _by_keywords(date, *_DATE),
    time: _by_keywords(time, *_TIME),
    datetime: _by_keywords(datetime, *_DATE, *_TIME),
    timedelta: _by_keywords(timedelta, "days", "seconds", "microseconds"),
    timezone: (lambda zone: zone.__getinitargs__(), lambda parts: timezone(*parts)),
    ZoneInfo: (attrgetter("key"), _zone),
    SimpleNamespace: (vars, lambda fields: SimpleNamespace(**fields)),
    Namespace: (vars, lambda fields: Namespace(**fields)),
    random.Random: (random.Random.getstate, _python_random),
}
BUILDERS: dict[str, Callable[[Any], Any]] = {
    **{kind.__name__: build for kind, (_, build) in _STANDARD.items()},
    "numpy.Generator": _numpy_generator,
    "numpy.RandomState": _numpy_random_state,
    "torch.Generator": _torch_generator,
}


# ---- classes of the script


def class_kind(kind: Any) -> str:
    """One of "enum", "namedtuple" and "dataclass"; "" for a class that can't be saved."""
    if hasattr(kind, "__del__"):
        return ""
    if issubclass(kind, Enum):
        return "enum"
    if issubclass(kind, tuple):
        return "namedtuple" if hasattr(kind, "_fields") else ""
    plain = kind.__new__ is object.__new__
    return "dataclass" if plain and dataclasses.is_dataclass(kind) else ""


def content_of(value: Any) -> Any:
    """The fields of a named tuple or dataclass, the name of an enum member, the bits of a flag."""
    if isinstance(value, Enum):
        return value.value if isinstance(value, Flag) else value.name
    if isinstance(value, tuple):
        return dict(zip(attrgetter("_fields")(value), value, strict=True))
    return attributes_of(value)


def attributes_of(value: Any) -> dict[str, Any]:
    """What an object holds in its slots and its ``__dict__``."""
    slots = {
        name: getattr(value, name)
        for kind in type(value).__mro__
        if "__slots__" in vars(kind)
        for name, member in vars(kind).items()
        if isinstance(member, MemberDescriptorType) and hasattr(value, name)
    }
    return slots | getattr(value, "__dict__", {})


def set_attributes(value: Any, attributes: dict[str, Any]) -> None:
    """The reverse of :func:`attributes_of`; it calls no property and no ``__setattr__``."""
    for name, item in attributes.items():
        member = getattr_static(type(value), name, None)
        if isinstance(member, MemberDescriptorType):
            member.__set__(value, item)
        else:
            object.__getattribute__(value, "__dict__")[name] = item


def defined_class(module: str, name: str) -> type | None:
    """The class of that name among those defined so far.  Nothing is imported."""
    found: Any = sys.modules.get(module)
    for part in name.split("."):
        found = getattr_static(found, part, None)
    if isinstance(found, type):
        return found
    return _search_classes(module, name)  # defined in a function, or bound to another name


def find_class(kind: str, module: str, name: str) -> Any:
    """:func:`defined_class`, which has to be of this ``kind``; else ``StateError``."""
    found = defined_class(module, name)
    if found is None or not kind or class_kind(found) != kind:
        raise StateError(
            f"the saved state holds the {kind[:20]} {module[:200]}.{name[:200]}, which is not "
            "defined here: define or import it before the state is loaded (before the Session)"
        )
    return found


def _search_classes(module: str, name: str) -> type | None:
    found, seen = None, set()
    waiting: deque[type] = deque([object])
    while waiting:
        subclasses: list[type] = type.__subclasses__(waiting.popleft())
        for kind in subclasses:
            if id(kind) not in seen:
                seen.add(id(kind))
                waiting.append(kind)
                if kind.__qualname__ == name and kind.__module__ == module:
                    found = kind  # the newest definition comes last
    return found


def instance_of(kind: Any, content: Any) -> Any:
    """The reverse of :func:`content_of`; ``StateError`` if the class has changed since."""
    if issubclass(kind, Flag):
        return kind._value2member_map_.get(content) or vars(Flag)["_missing_"].__func__(
            kind, content
        )
    if issubclass(kind, Enum):
        if content in kind.__members__:
            return kind.__members__[content]
    elif class_kind(kind) == "namedtuple":
        if content.keys() == set(kind._fields):
            return tuple.__new__(kind, [content[name] for name in kind._fields])
    else:
        fields = [field for field in dataclasses.fields(kind) if field.init]
        defaults = {f.name: f.default for f in fields if f.default is not dataclasses.MISSING}
        content = content | {name: v for name, v in defaults.items() if name not in content}
        names = {field.name for field in fields}
        if content.keys() >= names and (
            kind.__dictoffset__ or all(hasattr(kind, name) for name in content)
        ):
            made = object.__new__(kind)
            set_attributes(made, content)
            return made
    saved = list(content) if isinstance(content, dict) else content
    raise StateError(
        f"{kind.__qualname__} was saved with {str(saved)[:200]}, which does not fit its present "
        "definition: restore that definition, or use another run directory"
    )
