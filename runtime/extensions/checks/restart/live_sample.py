"""Samples the live state at a step boundary that gets no snapshot.

The sample equals the one that a snapshot of that boundary would give.  It takes one ``cat`` of a
few words of each tensor, and starting it waits for no GPU.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial

import numpy as np
import torch

from ftrain.checkpoint.capture.late_tree import LateTree, SmallState
from ftrain.checkpoint.device import StreamEvents, copy_to_host, gpus_of
from ftrain.checkpoint.formats.image_plan import ImagePlan
from ftrain.checkpoint.tensors import StateTensor
from ftrain.checkpoint.weak_tensor import WeakTensor
from ftrain.comms.monitoring.fingerprints import SAMPLE_SMALL_BYTES_MAX, StateSample
from ftrain.runtime.extensions.checks.restart.digests import (
    WORD_BYTES,
    SampledWords,
    SnapshotSampler,
)

_INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


@dataclass(frozen=True, slots=True)
class PendingSample:
    """A sample whose ``result`` waits for ``gpus``."""

    sampler: SnapshotSampler
    gpus: tuple[torch.device, ...]
    result: Callable[[], StateSample]


class LiveSampler:
    """Reads ``tensors``, whose snapshots have ``plan``, for as long as their memory stays."""

    def __init__(self, plan: ImagePlan, tensors: tuple[StateTensor, ...]) -> None:
        self.tensors = tensors
        self._sampler = SnapshotSampler(plan)
        by_name = {one.name: one for one in tensors}
        # By device and bytes per word, which are fewer in a scalar: the words and their places.
        self._views: dict[tuple[torch.device, int], list[Callable[[], torch.Tensor]]] = defaultdict(
            list
        )
        self._rows: dict[tuple[torch.device, int], list[int]] = defaultdict(list)
        self._words = 0
        for words in self._sampler.words:
            tensor = by_name[words.segment.name].weak
            key = tensor.device, words.width
            self._views[key].append(_reader(tensor, words))
            self._rows[key] += range(self._words, self._words + words.count)
            self._words += words.count

    def start(self, step: int, small: SmallState) -> PendingSample:
        """Enqueue the copies in the current stream; ``small`` is that of the same boundary."""
        if isinstance(small, LateTree):  # here: the result may be taken in another thread
            small = small.without_unread().packed()
        parts = [torch.cat([read() for read in views]) for views in self._views.values()]
        copies = [copy_to_host(part) for part in parts]
        arrived = StreamEvents({*gpus_of(parts), *getattr(small, "gpus", ())})

        def result() -> StateSample:
            arrived.synchronize()
            words = np.zeros((self._words, WORD_BYTES), np.uint8)
            for rows, copy in zip(self._rows.values(), copies, strict=True):
                words[rows, : copy.shape[1]] = copy.numpy()
            encoded = bytes(small) if len(small) <= SAMPLE_SMALL_BYTES_MAX else b""
            return StateSample(step, self._sampler.layout, words.tobytes(), encoded)

        return PendingSample(self._sampler, arrived.gpus, result)


def _reader(tensor: WeakTensor, words: SampledWords) -> Callable[[], torch.Tensor]:
    """A function that returns the words' bytes, and keeps no view of GPU memory."""
    first, stride = words.segment.start + words.first * WORD_BYTES, words.stride * WORD_BYTES
    if tensor.is_contiguous:
        view = partial(tensor.strided_bytes, (words.count, words.width), (stride, 1), first)
        return cache(view) if tensor.device.type == "cpu" else view
    item = tensor.dtype.to_real().itemsize
    starts = torch.arange(words.count, device=tensor.device) * (stride // item) + first // item
    elements = starts[:, None] + torch.arange(words.width // item, device=tensor.device)

    def take() -> torch.Tensor:
        whole = torch.view_as_real(tensor.get()) if tensor.dtype.is_complex else tensor.get()
        return whole.view(_INTEGERS[item]).take(elements).view(torch.uint8)

    return take
