"""Finds NaN and infinities that training has added, in snapshots or in live tensors."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from itertools import groupby

import numpy as np
import torch

from ftrain.checkpoint.formats.image import ImageWriter
from ftrain.checkpoint.formats.image_plan import ImagePlan, Piece
from ftrain.checkpoint.tensors import StateTensor, tensor_view
from ftrain.comms.errors import FtrainError

# The bytes of a real number, the lowest bit pattern that is not finite, and the lowest NaN.
_FORMATS = {
    "float64": (8, 0x7FF << 52, (0x7FF << 52) + 1),
    "float32": (4, 0x7F800000, 0x7F800001),
    "bfloat16": (2, 0x7F80, 0x7F81),
    "float16": (2, 0x7C00, 0x7C01),
    "float8_e5m2": (1, 0x7C, 0x7D),
    "float8_e4m3fn": (1, 0x7F, 0x7F),
}
_FORMATS |= {f"complex{2 * bits}": _FORMATS[f"float{bits}"] for bits in (16, 32, 64)}
_ONLY_NAN = {"float8_e4m3fnuz": 0x80, "float8_e5m2fnuz": 0x80, "float8_e8m0fnu": 0xFF}


class Worst(IntEnum):
    """The worst kind of value in a tensor."""

    FINITE = 0
    INFINITE = 1
    NAN = 2


@dataclass(frozen=True, slots=True)
class BadTensor:
    """A tensor with a kind of value that it did not have when training started."""

    name: str
    worst: Worst

    def __str__(self) -> str:
        return f"{self.name} has {'NaN' if self.worst is Worst.NAN else 'infinite'} values"


class NonFiniteError(FtrainError):
    """A snapshot must not be sealed."""

    def __init__(self, tensor: BadTensor) -> None:
        super().__init__(str(tensor))
        self.tensor = tensor


class FiniteCheck:
    """Compares tensors with a baseline: the ``tensors`` with which a process starts training.

    Infinities are normal in a tensor that had some then, such as a mask, and in the optimizer
    state of such a parameter.  The constructor and :meth:`first_bad` wait for the GPU.
    """

    def __init__(self, tensors: Sequence[StateTensor]) -> None:
        self.baseline = {found.name: found.worst for found in _not_finite(tensors)}
        self.alarm: tuple[int, BadTensor] | None = None  # with the step of the refused snapshot
        self._runs: tuple[ImagePlan | None, dict[int, list[list[Piece]]]] = None, {}

    def first_bad(self, tensors: Sequence[StateTensor]) -> BadTensor | None:
        """The first of these live tensors that is worse than its baseline."""
        return next(filter(self._is_new, _not_finite(tensors)), None)

    def scan(self, writer: ImageWriter, chunk: int) -> None:
        """Raise NonFiniteError if a copied chunk has a tensor that is worse than its baseline.

        Neighbours of one type are scanned together, because every call gives up the GIL.
        """
        data = writer.data
        for run in self._runs_of(writer.plan, chunk):
            dtype = run[0].segment.dtype
            if not worst_in(data[run[0].offset : run[-1].offset + run[-1].nbytes], dtype):
                continue
            for piece in run:  # it may have been the padding between them
                worst = worst_in(data[piece.offset :][: piece.nbytes], dtype)
                if self._is_new(found := BadTensor(piece.segment.name, worst)):
                    raise NonFiniteError(found)

    def _is_new(self, found: BadTensor) -> bool:
        # Optimizer state is named optimizer/parameter/key.
        allowed = (w for name, w in self.baseline.items() if f"/{name}/" in f"/{found.name}/")
        return found.worst > max(allowed, default=Worst.FINITE)

    def _runs_of(self, plan: ImagePlan, chunk: int) -> list[list[Piece]]:
        known, runs = self._runs
        if known is not plan:
            self._runs = _, runs = plan, {}
        if chunk not in runs:
            by_type = groupby(plan.pieces(chunk), lambda piece: piece.segment.dtype)
            runs[chunk] = [list(run) for dtype, run in by_type if _is_float(dtype)]
        return runs[chunk]


def _is_float(dtype: str) -> bool:
    return dtype in _FORMATS or dtype in _ONLY_NAN


def worst_in(data: memoryview, dtype: str) -> Worst:
    """Of floating-point numbers in host memory, without the GIL and without torch's threads."""
    if dtype in _ONLY_NAN:
        return Worst.NAN if (np.frombuffer(data, "u1") == _ONLY_NAN[dtype]).any() else Worst.FINITE
    size, infinite, nan = _FORMATS[dtype]
    # As signed integers the largest positive number is the maximum; as unsigned, the negative one.
    positive = int(np.frombuffer(data, f"i{size}").max())
    negative = int(np.frombuffer(data, f"u{size}").max()) - (1 << 8 * size - 1)
    largest = max(positive, negative)
    return Worst.NAN if largest >= nan else Worst.INFINITE if largest >= infinite else Worst.FINITE


def _not_finite(tensors: Iterable[StateTensor]) -> list[BadTensor]:
    worst: dict[str, Worst] = {}
    extremes: dict[torch.device, dict[str, torch.Tensor]] = {}
    for one in tensors:
        tensor = one.tensor.detach()
        if not _is_float(one.dtype) or not tensor.numel() or tensor.is_meta:
            continue
        if tensor.is_cpu or tensor.is_complex() or tensor.element_size() == 1:
            worst[one.name] = worst_in(tensor_view(tensor), one.dtype)
        else:
            worst[one.name] = Worst.FINITE
            extremes.setdefault(tensor.device, {})[one.name] = torch.stack(tensor.aminmax())
    for by_name in extremes.values():
        pairs = torch.stack(list(by_name.values())).cpu().double()
        for name, pair in zip(by_name, pairs, strict=True):
            worst[name] = worst_in(tensor_view(pair), "float64")
    return [BadTensor(name, kind) for name, kind in worst.items() if kind]
