"""Messages as bytes: msgpack of ``[type name, fields]``, checked against the dataclass.

Nothing but a known dataclass with exactly its fields, each of its declared type, is let in.
"""

from __future__ import annotations

import dataclasses
from enum import Enum
from functools import cache
from types import ModuleType
from typing import Any, get_args, get_type_hints

import msgspec

from ftrain.comms import packing
from ftrain.comms.errors import LocalProtocolError, RemoteProtocolError
from ftrain.comms.protocol import diagnosis_messages, messages

_types: dict[str, type] = {}
_decoders: dict[str, msgspec.msgpack.Decoder[Any]] = {}
_encoder = msgspec.msgpack.Encoder()
_envelope = msgspec.msgpack.Decoder(tuple[str, msgspec.Raw])
_plain = msgspec.msgpack.Decoder()

_SCALARS = (str, int, float, bytes, Enum)
# What msgspec raises on hostile input, found by fuzzing: bad UTF-8 is a UnicodeDecodeError, a map
# as a map's key a TypeError, a deep nest a RecursionError.
BAD_INPUT = (msgspec.DecodeError, ValueError, TypeError, OverflowError, RecursionError)


def register(*types: type) -> None:
    """Let these dataclasses travel. Their class names are their names on the wire.

    Raises :class:`LocalProtocolError` for a class that is no dataclass, or a name taken already.
    """
    for cls in types:
        if not dataclasses.is_dataclass(cls):
            raise LocalProtocolError(f"{cls.__name__} is not a dataclass and can't be a message")
        taken = _types.setdefault(cls.__name__, cls)
        if taken is not cls:
            raise LocalProtocolError(
                f"two messages are called {cls.__name__}: in {taken.__module__} and"
                f" {cls.__module__}"
            )


def register_module(module: ModuleType) -> None:
    """Register every dataclass that the module defines or imports."""
    classes = (value for value in vars(module).values() if isinstance(value, type))
    register(*filter(dataclasses.is_dataclass, classes))


def encode(message: object) -> bytes:
    """The message's bytes; :class:`LocalProtocolError` for what is not a registered message."""
    cls = type(message)
    if _types.get(cls.__name__) is not cls:
        raise LocalProtocolError(f"{cls.__name__} is not registered as a message")
    try:
        packed = packing.pack(message)
        return _encoder.encode((type(packed).__name__, packed))
    except (TypeError, ValueError, OverflowError, RecursionError, msgspec.EncodeError) as error:
        raise LocalProtocolError(f"a {cls.__name__} can't be encoded: {error}") from None


def decode(data: bytes | memoryview) -> Any:
    """The message in ``data``; :class:`RemoteProtocolError` unless it is exactly a known one."""
    try:
        name, fields = _envelope.decode(data)
        message = _decode_fields(name, fields)
        if isinstance(message, packing.PackedReport):
            message = packing.unpack_report(message)
        elif isinstance(message, packing.PackedDirective):
            message = _decode_fields("Directive", msgspec.Raw(packing.unpack_directive(message)))
    except BAD_INPUT as error:
        raise RemoteProtocolError(f"bytes that are no message: {str(error)[:200]}") from None
    return message


def _decode_fields(name: str, fields: msgspec.Raw) -> Any:
    if name not in _types:
        raise RemoteProtocolError(f"unknown message {name[:80]!r}")
    message = _decoder(name).decode(fields)
    if not (_is_canonical(message, fields) or _same_shape(_plain.decode(fields), message)):
        raise RemoteProtocolError(f"a {name} with missing or unknown fields")
    return message


def _decoder(name: str) -> msgspec.msgpack.Decoder[Any]:
    # Built at first use: building resolves type hints, which costs up to a millisecond each.
    decoder = _decoders.get(name)
    if decoder is None:
        decoder = _decoders[name] = msgspec.msgpack.Decoder(_types[name], strict=True)
    return decoder


def _is_canonical(message: Any, fields: msgspec.Raw) -> bool:
    """Whether ``fields`` are the very bytes that we would send: several times faster to check."""
    return _is_fully_typed(message.__class__) and msgspec.Raw(_encoder.encode(message)) == fields


@cache
def _is_fully_typed(kind: Any) -> bool:
    if dataclasses.is_dataclass(kind):
        return all(map(_is_fully_typed, get_type_hints(kind).values()))
    if arguments := get_args(kind):
        return all(_is_fully_typed(one) for one in arguments if one is not ...)
    return isinstance(kind, type) and issubclass(kind, (*_SCALARS, type(None)))


@cache
def _field_names(cls: type) -> tuple[str, ...] | None:
    if not dataclasses.is_dataclass(cls):
        return None
    return tuple(field.name for field in dataclasses.fields(cls))


def _same_shape(raw: Any, value: Any) -> bool:
    """Whether ``raw`` has exactly the fields of ``value``.

    msgspec passes over unknown fields of dataclasses, fills in missing ones, and lets any
    extension type into a field declared as ``object``; a peer of the same version sends neither.
    """
    if value is None or isinstance(value, _SCALARS):
        return True
    names = _field_names(value.__class__)
    if names is not None:
        return len(raw) == len(names) and all(
            name in raw and _same_shape(raw[name], getattr(value, name)) for name in names
        )
    if isinstance(value, (tuple, list, set, frozenset)):
        return len(raw) == len(value) and all(map(_same_shape, raw, value, strict=False))
    if isinstance(value, dict):
        return len(raw) == len(value) and all(
            isinstance(key, (str, int)) and _same_shape(raw_item, item)
            for (key, item), raw_item in zip(value.items(), raw.values(), strict=True)
        )
    return False


register_module(messages)
register_module(diagnosis_messages)
register_module(packing)
