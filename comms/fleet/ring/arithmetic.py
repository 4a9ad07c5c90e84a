"""The kernels that reduce two chunks of a ring to one, with the same result on every host.

They run on the ring's thread alone, and release the GIL. NumPy handles the dtypes for which it has
fast kernels. Half precision goes to torch, in pieces that are too small for torch to spread over
its threads, which would take cores from training.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum

import numpy as np
import torch

from ftrain.comms.errors import UsageError

_PIECE_ELEMENTS = 32768  # torch's grain size: it uses one thread for up to this many elements


class Reduction(IntEnum):
    """How a collective combines the members' values, element by element."""

    SUM = 1
    AVG = 2
    MIN = 3
    MAX = 4
    PROD = 5


_NUMPY_DTYPES = {
    torch.float32: np.float32,
    torch.float64: np.float64,
    torch.int8: np.int8,
    torch.uint8: np.uint8,
    torch.int16: np.int16,
    torch.int32: np.int32,
    torch.int64: np.int64,
}
_HALF_DTYPES = (torch.float16, torch.bfloat16)
# An average is a sum until `Arithmetic.finish` divides it.
_NUMPY_KERNELS = {
    Reduction.SUM: np.add,
    Reduction.AVG: np.add,
    Reduction.MIN: np.minimum,
    Reduction.MAX: np.maximum,
    Reduction.PROD: np.multiply,
}
_TORCH_KERNELS: dict[Reduction, Callable[..., torch.Tensor]] = {
    Reduction.SUM: torch.add,
    Reduction.AVG: torch.add,
    Reduction.MIN: torch.minimum,
    Reduction.MAX: torch.maximum,
    Reduction.PROD: torch.mul,
}


@dataclass(frozen=True, slots=True)
class Arithmetic:
    """A reduction of one dtype, applied to chunks that are given as byte views.

    It is a field of a collective's ``Work``, and that collective's codec calls its methods.

    Raises:
        UsageError: the dtype is not supported, or the reduction is an average of integers.
    """

    reduction: Reduction
    dtype: torch.dtype

    def __post_init__(self) -> None:
        if self.dtype not in _NUMPY_DTYPES and self.dtype not in _HALF_DTYPES:
            dtypes = (*_NUMPY_DTYPES, *_HALF_DTYPES)
            names = ", ".join(str(dtype).removeprefix("torch.") for dtype in dtypes)
            raise UsageError(f"tensors of {self.dtype} can't be reduced; these can: {names}")
        if self.reduction is Reduction.AVG and not self.dtype.is_floating_point:
            raise UsageError(f"integers ({self.dtype}) have no average: reduce them with 'sum'")

    def combine(self, left: memoryview, right: memoryview, target: memoryview) -> None:
        """Reduce ``left`` and ``right``, in that order, into ``target``.

        All three hold the same number of elements, and ``target`` may be the same memory as an
        input. The caller turns off NumPy's warnings about inf and nan.
        """
        if not target.nbytes:
            return

        if numpy_dtype := _NUMPY_DTYPES.get(self.dtype):
            arrays: list[np.ndarray] = [
                np.frombuffer(view, numpy_dtype) for view in (left, right, target)
            ]
            _NUMPY_KERNELS[self.reduction](arrays[0], arrays[1], out=arrays[2])
            return

        tensors = [torch.frombuffer(view, dtype=self.dtype) for view in (left, right, target)]
        for start in range(0, tensors[0].numel(), _PIECE_ELEMENTS):
            stop = start + _PIECE_ELEMENTS
            left_piece, right_piece, out = (tensor[start:stop] for tensor in tensors)
            _TORCH_KERNELS[self.reduction](left_piece, right_piece, out=out)

    def finish(self, result: memoryview, ranks: int) -> None:
        """Divide ``result`` by ``ranks`` in place, if the reduction is an average.

        Only the last rank of a chunk's sum calls this. The others receive the divided chunk.
        """
        if self.reduction is not Reduction.AVG or not result.nbytes:
            return

        if self.dtype in _NUMPY_DTYPES:
            values: np.ndarray = np.frombuffer(result, _NUMPY_DTYPES[self.dtype])
            np.divide(values, values.dtype.type(ranks), out=values)
            return

        tensor = torch.frombuffer(result, dtype=self.dtype)
        for start in range(0, tensor.numel(), _PIECE_ELEMENTS):
            tensor[start : start + _PIECE_ELEMENTS].div_(ranks)
