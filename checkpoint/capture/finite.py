"""Finds NaN and infinities that training has added, in snapshots or in live tensors."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import groupby

import torch

from ftrain.checkpoint.formats.image import ImageWriter
from ftrain.checkpoint.formats.image_plan import ImagePlan, Piece
from ftrain.checkpoint.non_finite_scan import Worst, is_float, worst_in
from ftrain.checkpoint.tensors import StateTensor, tensor_view
from ftrain.comms.errors import FtrainError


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
            runs[chunk] = [list(run) for dtype, run in by_type if is_float(dtype)]
        return runs[chunk]


def _not_finite(tensors: Iterable[StateTensor]) -> list[BadTensor]:
    worst: dict[str, Worst] = {}
    extremes: dict[torch.device, dict[str, torch.Tensor]] = {}
    for one in tensors:
        tensor = one.tensor.detach()
        if not is_float(one.dtype) or not tensor.numel() or tensor.is_meta:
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
