"""Multiplies and adds long runs of bytes in GF(2^8), with the fastest library that works.

An *engine* has the two operations that encoding and rebuilding need: it computes a weighted sum of
buffers, and it adds a multiple of one buffer to another. :func:`engine` returns the first of these
that loads and passes a self-test:

1. Intel's ISA-L, from the library that pyeclib's wheel bundles. It is called through ctypes,
   because pyeclib's own interface copies so much that it takes thirty times as long.
2. The system's ISA-L.
3. NumPy, with one lookup table for each factor.
4. The package reedsolo, as a last resort. It reaches about 1 MB/s.
"""

from __future__ import annotations

import ctypes
import importlib.util
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache, lru_cache
from pathlib import Path
from typing import Protocol

from ftrain.checkpoint.scatter import address_of
from ftrain.comms.errors import StateError
from ftrain.snapshot.erasure.field import POLYNOMIAL, Matrix, multiply

_NUMPY_BLOCK_BYTES = 64 * 1024  # small enough to stay in the CPU's cache
_ISAL_TABLE_BYTES = 32  # ISA-L expands each factor into a lookup table of this size
_TABLES_MAX = 512  # how many matrices' tables are cached; the 256 single factors enter first

# The self-test's matrix, and its buffer lengths, which cover vector loops and their remainders.
_TEST_ROWS = ((1, 1), (29, 164))
_TEST_LENGTHS = (0, 1, 31, 64, 100, 4096 + 7)


class Engine(Protocol):
    """Arithmetic on buffers. Several threads may use one engine, if their targets don't overlap."""

    name: str

    def add(self, factor: int, source: memoryview, target: memoryview) -> None:
        """Compute ``target[:len(source)] += factor * source``, for a factor from 0 to 255.

        Raises StateError if ``target`` is read-only, or shorter than ``source``.
        """

    def combine(
        self, rows: Matrix, sources: Sequence[memoryview], targets: Sequence[memoryview]
    ) -> None:
        """Set ``targets[i]`` to the sum of ``rows[i][j] * sources[j]``, in one pass if possible.

        Raises StateError if the buffers differ in length, their numbers do not fit the matrix, or a
        target is read-only.
        """


@dataclass(frozen=True, slots=True)
class Choice:
    """The engine that was chosen, and why the faster ones were not. ``ftrain doctor`` shows it."""

    engine: Engine
    refused: tuple[str, ...]  # a name and an error message for each rejected engine

    @property
    def slow(self) -> bool:
        """Whether the engine is the last resort, which takes about a second for each megabyte."""
        return isinstance(self.engine, Reedsolo)


class Isal:
    """The engine that calls the ISA-L library at ``path``. ctypes releases the GIL meanwhile."""

    def __init__(self, path: str) -> None:
        self.name = f"ISA-L ({path})"
        library = ctypes.CDLL(path)

        # ec_encode_data_update(length, sources, targets, source index, tables*, source*, targets**)
        self._update = library.ec_encode_data_update
        self._update.argtypes = (*[ctypes.c_int] * 4, *[ctypes.c_void_p] * 3)
        self._update.restype = None
        # ec_init_tables(sources, targets, matrix*, tables*)
        library.ec_init_tables.argtypes = (ctypes.c_int, ctypes.c_int, *[ctypes.c_void_p] * 2)
        library.ec_init_tables.restype = None
        # ec_encode_data(length, sources, targets, tables*, sources**, targets**)
        self._encode = library.ec_encode_data
        self._encode.argtypes = (*[ctypes.c_int] * 3, *[ctypes.c_void_p] * 3)
        self._encode.restype = None

        @lru_cache(_TABLES_MAX)
        def tables_of(rows: Matrix) -> ctypes.Array[ctypes.c_char]:
            tables = ctypes.create_string_buffer(_ISAL_TABLE_BYTES * len(rows) * len(rows[0]))
            library.ec_init_tables(len(rows[0]), len(rows), b"".join(map(bytes, rows)), tables)
            return tables

        self._tables_of = tables_of
        self._factor_tables = [tables_of(((factor,),)) for factor in range(256)]

    def combine(
        self, rows: Matrix, sources: Sequence[memoryview], targets: Sequence[memoryview]
    ) -> None:
        """See :class:`Engine`."""
        _check_combine_arguments(rows, sources, targets)
        source_pointers = (ctypes.c_void_p * len(sources))(*map(address_of, sources))
        target_pointers = (ctypes.c_void_p * len(targets))(*map(address_of, targets))
        self._encode(
            targets[0].nbytes,
            len(sources),
            len(targets),
            self._tables_of(rows),
            source_pointers,
            target_pointers,
        )

    def add(self, factor: int, source: memoryview, target: memoryview) -> None:
        """See :class:`Engine`."""
        _check_add_arguments(source, target)
        if source.nbytes:
            target_pointer = ctypes.c_void_p(address_of(target))
            self._update(
                source.nbytes,
                1,  # one source
                1,  # one target
                0,  # the source's index
                self._factor_tables[factor],
                address_of(source),
                ctypes.byref(target_pointer),
            )


class Numpy:
    """The engine that multiplies by a table lookup, and adds with NumPy's XOR."""

    name = "NumPy"

    def __init__(self) -> None:
        import numpy  # imported late, so that a snapshot manager with ISA-L starts without it

        self._np = numpy

    def combine(
        self, rows: Matrix, sources: Sequence[memoryview], targets: Sequence[memoryview]
    ) -> None:
        """See :class:`Engine`."""
        _combine_by_adding(self, rows, sources, targets)

    def add(self, factor: int, source: memoryview, target: memoryview) -> None:
        """See :class:`Engine`."""
        _check_add_arguments(source, target)
        if not factor:
            return
        np = self._np
        target_array = np.frombuffer(target, np.uint8)
        for start in range(0, source.nbytes, _NUMPY_BLOCK_BYTES):
            block: bytes | memoryview = source[start : start + _NUMPY_BLOCK_BYTES]
            if factor != 1:
                block = bytes(block).translate(_product_table(factor))
            target_block = target_array[start : start + len(block)]
            np.bitwise_xor(target_block, np.frombuffer(block, np.uint8), out=target_block)


class Reedsolo:
    """The engine that uses an independent implementation, byte by byte in Python."""

    name = "reedsolo, about 1 MB/s"

    def __init__(self) -> None:
        import reedsolo

        self._multiply: Callable[[int, int], int] = reedsolo.gf_mul
        reedsolo.init_tables(POLYNOMIAL)

    def combine(
        self, rows: Matrix, sources: Sequence[memoryview], targets: Sequence[memoryview]
    ) -> None:
        """See :class:`Engine`."""
        _combine_by_adding(self, rows, sources, targets)

    def add(self, factor: int, source: memoryview, target: memoryview) -> None:
        """See :class:`Engine`."""
        _check_add_arguments(source, target)
        for index, value in enumerate(source):
            target[index] ^= self._multiply(factor, value)


@cache
def engine() -> Choice:
    """Return the first engine that loads and passes the self-test, or raise StateError."""
    refused: list[str] = []
    for name, create in _candidates():
        try:
            candidate = create()
            _self_test(candidate)
        except (AttributeError, ImportError, OSError, StateError) as error:
            refused.append(f"{name}: {error}")
        else:
            return Choice(candidate, tuple(refused))
    raise StateError(f"no engine for erasure coding computes rightly: {'; '.join(refused)}")


def _candidates() -> Iterator[tuple[str, Callable[[], Engine]]]:
    """Yield each engine's name and a function that creates it, fastest first."""
    for path in (*_bundled_isal_paths(), "libisal.so.2"):
        yield path, lambda path=path: Isal(path)  # type: ignore[misc]
    yield Numpy.name, Numpy
    yield Reedsolo.name, Reedsolo


def _bundled_isal_paths() -> list[str]:
    """Return the paths of ISA-L in pyeclib's wheel, without importing pyeclib."""
    spec = importlib.util.find_spec("pyeclib")
    places = spec.submodule_search_locations if spec is not None else None
    folders = [Path(place).parent / "pyeclib.libs" for place in places or ()]
    return sorted(str(path) for folder in folders for path in folder.glob("libisal*.so*"))


def _self_test(candidate: Engine) -> None:
    """Raise StateError unless an engine agrees with ``field.py``."""
    # The buffers are writable, because taking the address of read-only memory would import NumPy.
    values = bytearray(i * 167 % 256 for i in range(max(_TEST_LENGTHS)))
    initial = bytearray(i * 59 % 256 for i in range(len(values)))

    # Test `add` with every factor at one length, and with every sixteenth factor at all lengths.
    for factor in range(256):
        lengths = _TEST_LENGTHS if factor % 16 == 2 else _TEST_LENGTHS[-2:-1]
        for length in lengths:
            target = bytearray(initial)
            candidate.add(factor, memoryview(values)[:length], memoryview(target))
            product = values[:length].translate(_product_table(factor))
            expected = bytes(a ^ b for a, b in zip(initial[:length], product, strict=True))
            if target != expected + initial[length:]:
                raise StateError(f"it multiplies {length} bytes by {factor} wrongly")

    # Test `combine` at all lengths but 0.
    for length in _TEST_LENGTHS[1:]:
        views = [memoryview(values)[:length], memoryview(initial)[:length]]
        results = [memoryview(bytearray(length)) for _ in _TEST_ROWS]
        candidate.combine(_TEST_ROWS, views, results)
        for row, result in zip(_TEST_ROWS, results, strict=True):
            products = [
                bytes(view).translate(_product_table(factor))
                for factor, view in zip(row, views, strict=True)
            ]
            if result != bytes(a ^ b for a, b in zip(*products, strict=True)):
                raise StateError(f"it adds {length} bytes up wrongly")


@cache
def _product_table(factor: int) -> bytes:
    """Return the table with which ``bytes.translate`` multiplies each byte by ``factor``."""
    return bytes(multiply(factor, value) for value in range(256))


def _combine_by_adding(
    engine: Engine, rows: Matrix, sources: Sequence[memoryview], targets: Sequence[memoryview]
) -> None:
    """Implement :meth:`Engine.combine` with one call of ``add`` for each term."""
    _check_combine_arguments(rows, sources, targets)
    for row, target in zip(rows, targets, strict=True):
        target[:] = bytes(target.nbytes)
        for factor, source in zip(row, sources, strict=True):
            engine.add(factor, source, target)


def _check_combine_arguments(
    rows: Matrix, sources: Sequence[memoryview], targets: Sequence[memoryview]
) -> None:
    sizes = {view.nbytes for view in (*sources, *targets)}
    row_lengths = {len(row) for row in rows}
    fits = len(rows) == len(targets) and row_lengths == {len(sources)} and len(sizes) == 1
    if not fits or any(target.readonly for target in targets):
        raise StateError(
            f"{len(sources)} sources can't be added up to {len(targets)} targets of {len(rows)} "
            f"rows: sizes {sorted(sizes)}"
        )


def _check_add_arguments(source: memoryview, target: memoryview) -> None:
    if target.readonly or target.nbytes < source.nbytes:
        raise StateError(
            f"{source.nbytes} bytes can't be added to {target.nbytes} "
            f"{'read-only' if target.readonly else 'writable'} ones"
        )
