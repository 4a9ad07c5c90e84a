"""Small training state as bytes and back, without pickle.

A tree is made of None, bool, int of any size, float (bit for bit), complex, str, bytes, list,
tuple, set, frozenset, deque, dict with any of these as keys, frozendict, OrderedDict, Counter,
defaultdict, NumPy scalars, arrays and dtypes, dense and sparse tensors, torch dtypes, devices and
sizes, and the types of value_types.py.  Other subclasses are refused: they would come back as
something else.
What is shared or aliased comes back as copies, and tensors come back without gradient.

Encoded as msgpack: plain values as themselves, everything else as an array that begins with a tag.
NumPy and torch are imported only when the tree holds something of theirs.
"""

from __future__ import annotations

import ctypes
import re
import struct
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterable
from contextvars import ContextVar
from dataclasses import dataclass
from enum import IntEnum
from math import prod
from typing import TYPE_CHECKING, Any, Protocol

import msgspec
from msgspec.msgpack import Ext

from ftrain.checkpoint.formats import value_types
from ftrain.checkpoint.formats.header import SMALL_BYTES_MAX
from ftrain.checkpoint.scatter import memory_at
from ftrain.comms.errors import CorruptionError, StateError

if TYPE_CHECKING:
    import numpy as np
    import torch

DEPTH_MAX = 64
_MAGIC = b"FTTREE1\0"
_DIMENSIONS_MAX = 64
_NUMPY_DTYPE = re.compile(r"[<>|][biufcSUMm]\d{1,9}(\[\d{0,9}\w{1,2}\])?")


class _Tag(IntEnum):
    """First item of an encoded container; number of an extension type."""

    LIST = 0
    TUPLE = 1
    SET = 2
    FROZENSET = 3
    DICT = 4
    ORDERED_DICT = 5
    COUNTER = 6
    DEQUE = 7
    DEFAULT_DICT = 8
    FROZEN_DICT = 9
    BIG_INT = 10  # Ext: little-endian two's complement
    COMPLEX = 11  # Ext: two float64
    SURROGATES = 12  # Ext: a str that UTF-8 refuses
    ARRAY = 20
    SCALAR = 21
    NUMPY_DTYPE = 22
    TENSOR = 30
    DTYPE = 31
    DEVICE = 32
    SIZE = 33
    SPARSE = 34
    PERMUTED = 35
    ON_DEVICE = 36
    STANDARD = 40
    INSTANCE = 41


_SEQUENCES: dict[type, _Tag] = {
    list: _Tag.LIST,
    tuple: _Tag.TUPLE,
    set: _Tag.SET,
    frozenset: _Tag.FROZENSET,
}
_DICTS: dict[type, _Tag] = {
    dict: _Tag.DICT,
    OrderedDict: _Tag.ORDERED_DICT,
    Counter: _Tag.COUNTER,
    value_types.FrozenDict: _Tag.FROZEN_DICT,
}
_VERBATIM = frozenset({type(None), bool, float, bytes})
_AS_THEY_ARE = _VERBATIM | {int, str}
_ROWS = ("crow_indices", "col_indices", "values")
_COLUMNS = ("ccol_indices", "row_indices", "values")
_SPARSE_PARTS = {
    "sparse_coo": ("_indices", "_values"),  # as they are: coalescing would change later sums
    "sparse_csr": _ROWS,
    "sparse_bsr": _ROWS,
    "sparse_csc": _COLUMNS,
    "sparse_bsc": _COLUMNS,
}
_Check = Callable[[Any], str] | None
_late: ContextVar[LateValues | None] = ContextVar("late", default=None)  # takes the GPU tensors


class LateValues(Protocol):
    """Takes the values of a tree that can't be read without waiting for a GPU.

    ``LateTree`` in ``checkpoint/capture/late_tree.py`` implements it.
    """

    def fetch(self, tensor: torch.Tensor) -> torch.Tensor:
        """Enqueues a copy of a GPU tensor to the host, and returns the copy before it is filled."""

    def defer(self, value: Deferred) -> object:
        """Returns a placeholder for a value that is read when the tree is packed."""


@dataclass(frozen=True, slots=True)
class Named:
    """A subtree that errors call ``name``; it is decoded as ``value``.

    ``check`` sees all but its plain values and containers, and returns why one is refused, or "".
    """

    value: Any
    name: str
    check: _Check = None


@dataclass(frozen=True, slots=True)
class Item:
    """Stands for ``tensor.item()``, which would wait for a GPU; it is decoded as that number."""

    tensor: torch.Tensor


@dataclass(frozen=True, slots=True)
class Deferred:
    """Stands for ``read()``, which is slow, and gives the same value whenever it is called."""

    read: Callable[[], object]


class _RefusedError(Exception):
    """Why a value can't be encoded; ``steps`` grows towards the root on the way out."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason
        self.steps: list[str] = []


def encode_tree(tree: object, name: str = "state") -> bytes:
    """Encode ``tree``, which errors call ``name``, as in "optimizer.param_groups[0].lr".

    Raises StateError if it is too deep, too large, or has a type not in the module's docstring.
    """
    encoded = pack(structure_of(tree, name))
    check_size(tree, name, len(encoded))
    return encoded


def structure_of(tree: object, name: str, late: LateValues | None = None) -> object:
    """A copy of ``tree`` that :func:`pack` takes; with ``late``, without waiting for a GPU."""
    token = _late.set(late)
    try:
        return _encode_named(Named(tree, name), 0)
    finally:
        _late.reset(token)


def pack(structure: object, read: Callable[[Any], object] | None = None) -> bytes:
    """The encoded tree; ``read`` gives the number for the tensor of each late :class:`Item`."""
    return _MAGIC + msgspec.msgpack.encode(structure, enc_hook=read)


def joined(first: bytes, second: bytes) -> bytes:
    """The encoded dict with the items of two encoded dicts, which have no key in common."""
    head, tail = (
        msgspec.msgpack.decode(memoryview(one)[len(_MAGIC) :], type=list[msgspec.Raw])
        for one in (first, second)
    )
    return pack([*head, *tail[1:]])


def check_size(tree: object, name: str, nbytes: int) -> None:
    """Raise StateError if a tree that is encoded in ``nbytes`` is too large."""
    if nbytes > SMALL_BYTES_MAX:
        raise StateError(
            f"{name} takes {nbytes} bytes, at most {SMALL_BYTES_MAX} can be saved this way; "
            f"its largest part is {_largest(tree, name)}: keep less there, or register large "
            "tensors as parameters of a module"
        )


def decode_tree(
    data: bytes | memoryview, device: torch.device | None = None, *, plain: bool = False
) -> Any:
    """The tree that :func:`encode_tree` wrote; ``CorruptionError`` for anything else.

    Memory is bounded by a multiple of ``len(data)``, whatever the bytes say.

    Args:
        data: the encoded tree.
        device: the model's.  Tensors return to their type of device, to this one if it is of that
            type.  None: all stay on the CPU.
        plain: for readers without the script's classes: return what an instance holds instead.

    Raises:
        StateError: a class of the script is not defined, or has changed.
    """
    if bytes(data[: len(_MAGIC)]) != _MAGIC or len(data) > SMALL_BYTES_MAX:
        raise CorruptionError("these bytes are no training state: take another copy")
    body = memoryview(data)[len(_MAGIC) :]
    try:
        # Skips through everything without allocating: a length that lies is found out here.
        msgspec.msgpack.decode(body, type=msgspec.Raw)
        return _Decoder(device, plain).decode(msgspec.msgpack.decode(body), 0)
    except StateError:  # the bytes are sound, and the script has to change
        raise
    except (
        msgspec.DecodeError,
        ArithmeticError,
        AttributeError,
        LookupError,
        MemoryError,
        RuntimeError,
        TypeError,
        ValueError,
        struct.error,
    ) as error:
        raise CorruptionError(
            f"the training state is damaged ({error}): take another copy"
        ) from None


def decode_entry(data: bytes, key: str) -> Any:
    """One value of an encoded dict, without decoding the others, which may need torch.

    None if ``data`` is no such dict, or lacks the key.
    """
    try:
        items = msgspec.msgpack.decode(memoryview(data)[len(_MAGIC) :], type=list[msgspec.Raw])
    except msgspec.DecodeError:
        return None
    wanted = msgspec.Raw(msgspec.msgpack.encode(key))
    pairs = zip(items[1::2], items[2::2], strict=False)
    return next((decode_tree(pack(value)) for name, value in pairs if name == wanted), None)


# ---- encoding


def _largest(tree: Any, path: str) -> str:
    if type(tree) is Named:
        return _largest(tree.value, tree.name)
    if type(tree) not in _DICTS or not tree:
        return path
    key = max(tree, key=lambda key: len(msgspec.msgpack.encode(_encode(tree[key], 0, None))))
    return _largest(tree[key], path + _step(key))


def _step(key: Any) -> str:
    return f".{key}" if type(key) is str and key.isidentifier() else f"[{repr(key)[:80]}]"


def _encode_named(named: Named, depth: int) -> object:
    try:
        return _encode(named.value, depth, named.check)
    except _RefusedError as refused:
        path = named.name + "".join(reversed(refused.steps))
        raise StateError(f"{path} {refused.reason}") from None


def _encode(value: Any, depth: int, check: _Check) -> object:
    kind = type(value)
    if kind in _VERBATIM:
        return value
    if kind is int:
        return value if -(2**63) <= value < 2**64 else Ext(_Tag.BIG_INT.value, _int_bytes(value))
    if kind is str:
        return value if _is_utf8(value) else Ext(_Tag.SURROGATES.value, _surrogates(value))
    if kind is complex:
        return Ext(_Tag.COMPLEX.value, struct.pack("<dd", value.real, value.imag))
    if depth >= DEPTH_MAX:
        raise _RefusedError(f"is nested deeper than {DEPTH_MAX} levels, or contains itself")
    if (tag := _SEQUENCES.get(kind)) is not None:
        return _encode_sequence(tag, value, depth + 1, check)
    if (tag := _DICTS.get(kind)) is not None:
        return _encode_dict(tag, value, depth + 1, check)
    if kind is Named:
        return _encode_named(value, depth)
    if kind is Deferred:
        late = _late.get()
        return _encode(value.read(), depth, check) if late is None else late.defer(value)
    if kind is Item:
        late, tensor = _late.get(), value.tensor
        return late.fetch(tensor) if late is not None and tensor.is_cuda else tensor.item()
    if check is not None and (reason := check(value)):
        raise _RefusedError(reason)
    return _encode_object(value, depth + 1, check)


def _encode_object(value: Any, depth: int, check: _Check) -> object:
    kind = type(value)
    # A value can only be theirs when the module is imported already.
    if "numpy" in sys.modules and (encoded := _encode_numpy(value)) is not None:
        return encoded
    if "torch" in sys.modules and (encoded := _encode_torch(value)) is not None:
        return encoded
    if kind is deque:
        return [
            _Tag.DEQUE.value,
            value.maxlen,
            _encode_sequence(_Tag.LIST, value, depth + 1, check),
        ]
    if kind is defaultdict:
        items = _encode_dict(_Tag.DICT, value, depth + 1, check)
        for name, factory in value_types.FACTORIES.items():
            if value.default_factory is factory:
                return [_Tag.DEFAULT_DICT.value, name, items]
        return items
    if (parts := value_types.take_apart(value)) is not None:
        return [_Tag.STANDARD.value, parts[0], _encode(parts[1], depth, check)]
    if class_kind := value_types.class_kind(kind):
        content = _encode(value_types.content_of(value), depth, check)
        return [_Tag.INSTANCE.value, class_kind, kind.__module__, kind.__qualname__, content]
    raise _RefusedError(
        f"is a {kind.__module__}.{kind.__qualname__}, which can't be saved: keep plain values, "
        "dicts, dataclasses, arrays and tensors in the state"
    )


def _is_utf8(text: str) -> bool:
    if text.isascii():
        return True
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


def _surrogates(text: str) -> bytes:
    return text.encode("utf-8", "surrogatepass")


def _int_bytes(value: int) -> bytes:
    return value.to_bytes(value.bit_length() // 8 + 1, "little", signed=True)


def _encode_sequence(tag: _Tag, items: Collection[Any], depth: int, check: _Check) -> list[object]:
    encoded: list[object] = [int(tag)]
    kinds = set(map(type, items))
    if kinds <= _VERBATIM or (  # long lists of plain values, at C speed
        kinds == {int} and min(items) >= -(2**63) and max(items) < 2**64
    ):
        encoded.extend(items)
        return encoded
    for index, item in enumerate(items):
        try:
            encoded.append(_encode(item, depth, check))
        except _RefusedError as refused:
            refused.steps.append(f"[{index}]")
            raise
    return encoded


def _encode_dict(tag: _Tag, items: dict[Any, Any], depth: int, check: _Check) -> list[object]:
    encoded: list[object] = [int(tag)]
    for key, value in items.items():
        try:
            encoded += (  # the usual keys and values need no call
                key if type(key) is str and key.isascii() else _encode(key, depth, check),
                value if type(value) in _VERBATIM else _encode(value, depth, check),
            )
        except _RefusedError as refused:
            refused.steps.append(_step(key))
            raise
    return encoded


def _encode_numpy(value: Any) -> list[object] | None:
    import numpy as np

    if type(value) is np.ndarray:
        array, head = np.ascontiguousarray(value), [_Tag.ARRAY.value, list(value.shape)]
    elif isinstance(value, np.generic):
        array, head = np.asarray(value), [_Tag.SCALAR.value, []]
    elif isinstance(value, np.dtype):
        if _NUMPY_DTYPE.fullmatch(value.str):
            return [_Tag.NUMPY_DTYPE.value, value.str]
        raise _RefusedError("is a NumPy dtype that can't be saved: keep its name instead")
    else:
        return None
    dtype = array.dtype.str
    if not _NUMPY_DTYPE.fullmatch(dtype) or not array.itemsize:
        raise _RefusedError(f"holds NumPy values of type {array.dtype}, which can't be saved")
    return [*head, dtype, array.tobytes()]


def _encode_torch(value: Any) -> list[object] | None:
    import torch

    if isinstance(value, torch.Tensor):
        return _encode_tensor(value)
    if type(value) is torch.dtype:
        return [_Tag.DTYPE.value, str(value).removeprefix("torch.")]
    if type(value) is torch.device:
        return [_Tag.DEVICE.value, str(value)]
    if type(value) is torch.Size:
        return [_Tag.SIZE.value, *value]
    return None


def is_plain(tensor: torch.Tensor) -> bool:
    """Whether a tensor is just numbers in memory: not sparse, nested, quantized or without any."""
    import torch

    odd = tensor.is_nested or tensor.is_quantized or tensor.is_meta
    return tensor.layout is torch.strided and not odd


def _encode_tensor(tensor: torch.Tensor, *, unfilled: bool = False) -> list[object]:
    """``unfilled``: a GPU is still copying to it, so it is referred to and not read."""
    import torch

    if type(tensor) not in (torch.Tensor, torch.nn.Parameter, torch.nn.Buffer):
        raise _RefusedError(
            f"is a tensor of class {type(tensor).__qualname__}, which can't be saved: "
            "save its local tensor"
        )
    if tensor.is_nested or tensor.is_quantized or tensor.is_meta or tensor.is_mkldnn:
        raise _RefusedError(
            "is a nested, quantized, MKL-DNN or meta tensor, which can't be saved: keep a dense one"
        )
    if not tensor.is_cpu:
        return [_Tag.ON_DEVICE.value, tensor.device.type, _encode_from_device(tensor)]
    if tensor.layout is not torch.strided:
        layout = str(tensor.layout).removeprefix("torch.")
        parts = [_encode_dense(getattr(tensor.detach(), part)()) for part in _SPARSE_PARTS[layout]]
        coalesced = tensor.is_sparse and tensor.is_coalesced()
        return [_Tag.SPARSE.value, layout, list(tensor.shape), coalesced, *parts]
    if not tensor.is_contiguous():  # kernels choose their order of summation by the memory format
        order = sorted(range(tensor.dim()), key=lambda dim: -tensor.stride()[dim])
        if (permuted := tensor.permute(order)).is_contiguous():
            back = [order.index(dim) for dim in range(len(order))]
            return [_Tag.PERMUTED.value, back, _encode_dense(permuted, unfilled=unfilled)]
    return _encode_dense(tensor, unfilled=unfilled)


def _encode_from_device(tensor: torch.Tensor) -> list[object]:
    late = _late.get()
    if late is None or not tensor.is_cuda or not is_plain(tensor):
        return _encode_tensor(tensor.detach().cpu())
    _check_dense(tensor)
    return _encode_tensor(late.fetch(tensor), unfilled=bool(tensor.nbytes))


def _check_dense(tensor: torch.Tensor) -> None:
    if tensor.nbytes > SMALL_BYTES_MAX:
        raise _RefusedError(
            f"takes {tensor.nbytes} bytes, at most {SMALL_BYTES_MAX} can be saved this way: keep "
            "less there, or register large tensors as parameters of a module"
        )
    if tensor.nbytes and not tensor.untyped_storage().nbytes():
        raise _RefusedError("is a tensor whose storage was freed, which can't be saved")


def _encode_dense(tensor: torch.Tensor, *, unfilled: bool = False) -> list[object]:
    _check_dense(tensor)
    plain = tensor.resolve_conj().resolve_neg().contiguous()
    # By address: after Tensor.numpy() its storage could never be resized again.
    data = (memory_at if unfilled else ctypes.string_at)(plain.data_ptr(), plain.nbytes)
    return [_Tag.TENSOR.value, list(plain.shape), str(plain.dtype).removeprefix("torch."), data]


# ---- decoding


class _Decoder:
    """Decodes one tree; the arguments are those of :func:`decode_tree`."""

    def __init__(self, device: torch.device | None, plain: bool) -> None:
        self._device = device
        self._plain = plain
        self._classes: dict[tuple[str, str, str], type] = {}

    def decode(self, value: Any, depth: int) -> Any:
        """The value that msgpack's ``value`` stands for."""
        kind = type(value)
        if kind in _AS_THEY_ARE:
            return value
        if kind is Ext:
            return _EXTENSIONS[value.code](value.data)
        if kind is not list or not value or depth > DEPTH_MAX + 1:
            raise ValueError("impossible structure")
        tag, *items = value
        if tag in _LEAVES:
            return _LEAVES[tag](*items)
        make = _CONTAINERS.get(tag)
        if make is None:
            return self._wrap(tag, items[:-1], self.decode(items[-1], depth + 1))
        if set(map(type, items)) <= _AS_THEY_ARE:
            return make(items)
        return make(self.decode(item, depth + 1) for item in items)

    def _wrap(self, tag: int, head: list[Any], content: Any) -> Any:
        """A value that is made from another one.  Types are checked: a range may be endless."""
        kind = type(content)
        match tag, head:
            case _Tag.DEQUE, [maxlen] if kind is list:
                return deque(content, maxlen)
            case _Tag.DEFAULT_DICT, [factory] if kind is dict:
                return defaultdict(value_types.FACTORIES[factory], content)
            case _Tag.ON_DEVICE, [str(device)]:
                return self._move(content, device)
            case _Tag.STANDARD, [name] if kind in (str, bytes, tuple, dict):
                return content if self._plain else value_types.BUILDERS[name](content)
            case _Tag.INSTANCE, [str(what), str(module), str(name)] if kind in (str, int, dict):
                return self._instance((what, module, name), content)
        raise ValueError("impossible structure")

    def _instance(self, name: tuple[str, str, str], content: Any) -> Any:
        if self._plain:  # hashable, as it may be a key
            return tuple(content.values()) if type(content) is dict else content
        if name not in self._classes:
            self._classes[name] = value_types.find_class(*name)
        return value_types.instance_of(self._classes[name], content)

    def _move(self, tensor: Any, kind: str) -> torch.Tensor:
        import torch

        if not isinstance(tensor, torch.Tensor):
            raise ValueError("only tensors have a device")
        if self._device is None:
            return tensor
        if self._device.type != kind and value_types.has_device(kind):
            return tensor.to(kind)
        return tensor.to(self._device)


def _decode_dict(items: Iterable[Any]) -> dict[Any, Any]:
    flat = list(items)
    decoded = dict(zip(flat[::2], flat[1::2], strict=True))
    if 2 * len(decoded) != len(flat):
        raise ValueError("a key comes twice")
    return decoded


def _decode_complex(data: bytes) -> complex:
    return complex(*struct.unpack("<dd", data))


def _checked_shape(shape: Any, itemsize: int, data: Any) -> tuple[int, ...]:
    """``shape`` when it is one and describes exactly ``data``; ``ValueError``."""
    if type(shape) is not list or type(data) is not bytes or len(shape) > _DIMENSIONS_MAX:
        raise ValueError("impossible array")
    if any(type(size) is not int or not 0 <= size < 2**63 for size in shape):
        raise ValueError("impossible shape")
    if prod(shape) * itemsize != len(data):
        raise ValueError(f"{len(data)} bytes for shape {shape}")
    return tuple(shape)


def _decode_numpy_dtype(name: str) -> np.dtype[Any]:
    import numpy as np

    if not _NUMPY_DTYPE.fullmatch(name):
        raise ValueError(f"dtype {name[:80]!r}")
    return np.dtype(name)


def _decode_array(shape: Any, name: str, data: Any) -> np.ndarray[Any, Any]:
    import numpy as np

    dtype = _decode_numpy_dtype(name)
    size = _checked_shape(shape, dtype.itemsize, data)
    return np.ndarray(size, dtype, buffer=bytearray(data))


def _decode_scalar(shape: Any, name: str, data: Any) -> Any:
    array = _decode_array(shape, name, data)
    if array.ndim:
        raise ValueError("a scalar with a shape")
    return array[()]


def _decode_dtype(name: str) -> torch.dtype:
    import torch

    dtype = vars(torch).get(name)
    if not isinstance(dtype, torch.dtype):
        raise ValueError(f"dtype {name[:80]!r}")
    return dtype


def _decode_tensor(shape: Any, name: str, data: Any) -> torch.Tensor:
    import torch

    dtype = _decode_dtype(name)
    size = _checked_shape(shape, dtype.itemsize, data)
    if not data:
        return torch.empty(size, dtype=dtype)
    owned = torch.frombuffer(bytearray(data), dtype=torch.uint8).clone()
    return owned.view(dtype).reshape(size)


def _decode_permuted(order: Any, tensor: Any) -> torch.Tensor:
    return _decode_tensor(*tensor[1:]).permute(order)


def _decode_sparse(layout: str, shape: Any, coalesced: bool, *encoded: Any) -> torch.Tensor:
    import torch

    if len(encoded) != len(_SPARSE_PARTS[layout]):
        raise ValueError("impossible sparse tensor")
    *indices, values = (_decode_tensor(*part[1:]) for part in encoded)
    if layout == "sparse_coo":
        return torch.sparse_coo_tensor(
            indices[0], values, shape, is_coalesced=coalesced, check_invariants=True
        )
    return torch.sparse_compressed_tensor(
        indices[0], indices[1], values, shape, layout=getattr(torch, layout), check_invariants=True
    )


def _decode_device(name: str) -> torch.device:
    import torch

    return torch.device(name)


def _decode_size(*sizes: int) -> torch.Size:
    import torch

    return torch.Size(sizes)


_EXTENSIONS: dict[int, Callable[[Any], Any]] = {
    _Tag.BIG_INT: lambda data: int.from_bytes(data, "little", signed=True),
    _Tag.COMPLEX: _decode_complex,
    _Tag.SURROGATES: lambda data: bytes(data).decode("utf-8", "surrogatepass"),
}
_CONTAINERS: dict[Any, Callable[[Iterable[Any]], Any]] = {
    _Tag.LIST: list,
    _Tag.TUPLE: tuple,
    _Tag.SET: set,
    _Tag.FROZENSET: frozenset,
    _Tag.DICT: _decode_dict,
    _Tag.ORDERED_DICT: lambda items: OrderedDict(_decode_dict(items)),
    _Tag.COUNTER: lambda items: Counter(_decode_dict(items)),
    _Tag.FROZEN_DICT: lambda items: value_types.FrozenDict(_decode_dict(items)),
}
_LEAVES: dict[Any, Callable[..., Any]] = {
    _Tag.ARRAY: _decode_array,
    _Tag.SCALAR: _decode_scalar,
    _Tag.TENSOR: _decode_tensor,
    _Tag.NUMPY_DTYPE: _decode_numpy_dtype,
    _Tag.SPARSE: _decode_sparse,
    _Tag.PERMUTED: _decode_permuted,
    _Tag.DTYPE: _decode_dtype,
    _Tag.DEVICE: _decode_device,
    _Tag.SIZE: _decode_size,
}
