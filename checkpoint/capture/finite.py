"""Finds NaNs and infinities that training has introduced, in snapshots or in live tensors.

The capture engine scans each chunk before it marks the chunk complete.  A bad state is therefore
never sealed, and can't replace the last good snapshot.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import groupby

import torch

from ftrain.checkpoint.formats.image import ImageWriter
from ftrain.checkpoint.formats.image_plan import ImagePlan, Piece
from ftrain.checkpoint.non_finite_scan import Worst, is_float, worst_in
from ftrain.checkpoint.tensors import GRADIENT_PREFIX, StateTensor, tensor_view
from ftrain.comms.errors import FtrainError


@dataclass(frozen=True, slots=True)
class BadTensor:
    """The name of a tensor, and the worst kind of value in it."""

    name: str
    worst: Worst  # ordered: finite, infinite, NaN

    def __str__(self) -> str:
        return f"{self.name} has {'NaN' if self.worst is Worst.NAN else 'infinite'} values"


class NonFiniteError(FtrainError):
    """A snapshot has new NaNs or infinities, and must not be sealed."""

    def __init__(self, tensor: BadTensor) -> None:
        super().__init__(str(tensor))
        self.tensor = tensor


class FiniteCheck:
    """Compares tensors with a baseline: the ``tensors`` with which this process starts training.

    Infinities are normal in a tensor that had some at the start, such as a mask, and in the
    optimizer state of such a parameter.  A tensor that began with NaN is never reported.

    The constructor and :meth:`first_bad` read live tensors, and wait for the GPU.  :meth:`scan`
    reads a copy, in the threads that hash a snapshot.
    """

    def __init__(self, tensors: Sequence[StateTensor]) -> None:
        # The worst kind of value in each tensor that was not finite at the start.
        self.baseline = {bad.name: bad.worst for bad in _not_finite(tensors)}
        # The step and the culprit of a snapshot that failed the check.  The capture engine sets
        # this, and the training thread reads it.
        self.alarm: tuple[int, BadTensor] | None = None
        # A plan and its runs by chunk, in one tuple because several threads scan at once.
        self._cached_runs: tuple[ImagePlan | None, dict[int, list[list[Piece]]]] = None, {}

    def first_bad(self, tensors: Sequence[StateTensor]) -> BadTensor | None:
        """Return the first of these live tensors that is worse than its baseline, or None."""
        return next(filter(self._is_worse_than_baseline, _not_finite(tensors)), None)

    def scan(self, writer: ImageWriter, chunk: int) -> None:
        """Raise NonFiniteError if a copied chunk has a tensor that is worse than its baseline.

        Adjacent tensors of one dtype are scanned together, because every scan releases the GIL.
        """
        data = writer.data
        for run in self._runs_of(writer.plan, chunk):
            dtype = run[0].segment.dtype
            if not worst_in(data[run[0].offset : run[-1].offset + run[-1].nbytes], dtype):
                continue
            # Look at each tensor, since the bad value may be allowed or lie in the padding between
            # two.
            for piece in run:
                worst = worst_in(data[piece.offset :][: piece.nbytes], dtype)
                suspect = BadTensor(piece.segment.name, worst)
                if self._is_worse_than_baseline(suspect):
                    raise NonFiniteError(suspect)

    def _is_worse_than_baseline(self, suspect: BadTensor) -> bool:
        if suspect.name.startswith(GRADIENT_PREFIX):  # a loss scaler or the script may yet drop it
            return False
        # Optimizer state is named optimizer/parameter/key, so it matches its parameter's entry.
        allowed = (
            worst for name, worst in self.baseline.items() if f"/{name}/" in f"/{suspect.name}/"
        )
        return suspect.worst > max(allowed, default=Worst.FINITE)

    def _runs_of(self, plan: ImagePlan, chunk: int) -> list[list[Piece]]:
        """Return the chunk's *runs*: lists of adjacent pieces with one floating-point dtype."""
        cached_plan, runs = self._cached_runs
        if cached_plan is not plan:
            runs = {}
            self._cached_runs = plan, runs
        if chunk not in runs:
            by_type = groupby(plan.pieces(chunk), lambda piece: piece.segment.dtype)
            runs[chunk] = [list(run) for dtype, run in by_type if is_float(dtype)]
        return runs[chunk]


def _not_finite(tensors: Iterable[StateTensor]) -> list[BadTensor]:
    """Return an entry for each of these live tensors that has a NaN or an infinity."""
    worst: dict[str, Worst] = {}
    extremes: dict[torch.device, dict[str, torch.Tensor]] = {}
    for state_tensor in tensors:
        tensor = state_tensor.tensor.detach()
        if not is_float(state_tensor.dtype) or not tensor.numel() or tensor.is_meta:
            continue
        if tensor.is_cpu or tensor.is_complex() or tensor.element_size() == 1:
            worst[state_tensor.name] = worst_in(tensor_view(tensor), state_tensor.dtype)
        else:
            worst[state_tensor.name] = Worst.FINITE
            extremes.setdefault(tensor.device, {})[state_tensor.name] = torch.stack(
                tensor.aminmax()
            )

    # A tensor's minimum and maximum show any NaN or infinity.  Fetch all of a device's at once.
    for by_name in extremes.values():
        pairs = torch.stack(list(by_name.values())).cpu().double()
        for name, pair in zip(by_name, pairs, strict=True):
            worst[name] = worst_in(tensor_view(pair), "float64")
    return [BadTensor(name, kind) for name, kind in worst.items() if kind]
