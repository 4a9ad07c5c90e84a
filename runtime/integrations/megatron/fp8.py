"""FP8 parameters, which are not saved: a restore casts them from the master weights.

Megatron's own load does the same.  A snapshot has a checksum of their values, so that the restart
check can tell whether the cast has brought them back.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
import xxhash

from ftrain.checkpoint.capture.checksums import checksum
from ftrain.runtime.integrations.megatron.layout import ModelChunks
from ftrain.runtime.integrations.megatron.slices import Slice
from ftrain.runtime.state.loading.resume_notes import NOTES, Note, Severity
from ftrain.runtime.state.tensors.tensor_parts import is_wrapper

_CHECKSUM_VERSION = 1  # so that an earlier release's checksum, which is another, is not compared
_DIFFERENT = Note(
    Severity.LOST,
    "the FP8 parameters as cast from the master weights",
    "keep the FP8 recipe and the version of Transformer Engine, or leave out --fp8-param-gather",
)


class CastParameters:
    """This rank's slices of the parameters that a restore casts.

    Each rank sums only its own slices, which are up to date even if the rest is gathered late.
    """

    def __init__(self, models: Sequence[ModelChunks], slices: Iterable[Slice]) -> None:
        names = {key: model.names[key] for model in models for key in model.cast}
        self._wrappers = [wrapper for model in models for wrapper in model.cast_late]
        self._slices = [one for one in slices if id(one.parameter) in names]
        ranges = [(names[id(one.parameter)], *one.span) for one in self._slices]
        self._ranges = xxhash.xxh3_64_hexdigest(repr(ranges).encode(), seed=_CHECKSUM_VERSION)
        self._are_current = True
        self._saved: Mapping[str, Any] | None = None

    def updated(self) -> None:
        """The optimizer has changed the master weights."""
        self._are_current = not self._wrappers

    def state(self) -> dict[str, Any] | None:
        """The checksum, without waiting for the GPU; None if the parameters are not cast yet."""
        if not self._slices or not (self._are_current or self._were_gathered()):
            return None
        return {"ranges": self._ranges, "checksum": self._checksum()}

    def expect(self, saved: Mapping[str, Any] | None) -> None:
        """``saved`` is the :meth:`state` of the snapshot that is being restored."""
        self._saved = saved

    def compare(self) -> None:
        """After a restore's cast: tell the restart check if the values are not the saved ones."""
        self._are_current = True
        # Another data-parallel size or bucket size gives other slices, which can't be compared.
        if self._saved is None or self._saved["ranges"] != self._ranges:
            return
        if not torch.equal(self._checksum().cpu(), self._saved["checksum"].cpu()):
            NOTES.append(_DIFFERENT)

    def _were_gathered(self) -> bool:
        """Whether Megatron has cast them since the update, for an evaluation or a checkpoint."""
        return all(
            group.param_gather_dispatched and group.param_gather_handle is None
            for wrapper in self._wrappers
            for group in (*wrapper.bucket_groups, *wrapper.expert_parallel_bucket_groups)
        )

    @torch.no_grad()
    def _checksum(self) -> torch.Tensor:
        """The values' checksum.  The bytes would include the scales' uninitialized padding."""
        sums = []
        for one in self._slices:
            parameter = one.parameter
            values = parameter.dequantize() if is_wrapper(parameter) else parameter.detach()
            sums.append(checksum(one.of(values)))
        return checksum(torch.cat(sums))
