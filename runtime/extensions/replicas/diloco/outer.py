"""The outer weights and their optimizer, in float32 on the CPU.

The outer step multiplies and adds in separate operations.  A fused multiply-add rounds
differently, and groups with different processors must get the same bits.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch
import xxhash

from ftrain.checkpoint.tensors import StateTensor
from ftrain.comms.fleet.collectives import memory
from ftrain.comms.fleet.ring.quantise import Quantisation, Quantiser, Scheme, Scratch
from ftrain.configs.schema import DilocoConfig
from ftrain.runtime.extensions.replicas.diloco.fragments import Fragment
from ftrain.runtime.extensions.replicas.diloco.protocol.rounds import Purpose, Record
from ftrain.runtime.extensions.replicas.staging import host_buffer

_BLOCK = 1 << 18  # elements per temporary
_PACKED_BLOCK = 1 << 14  # elements that share a quantisation range
_MAGNITUDE_MAX = 1e30  # larger values count as not finite: their sum could overflow


class OuterState:
    """One rank's share of the outer state, and the two buffers of an exchange.

    :meth:`contribution` holds the weighted pseudo-gradient until its exchange is merged.
    :meth:`total` receives the sum; between exchanges it stages copies to and from the model.
    """

    def __init__(self, fragments: Sequence[Fragment], config: DilocoConfig) -> None:
        self.fragments, self._config = fragments, config
        self.weights = [_zeros(fragment.count) for fragment in fragments]
        self.momentum = [_zeros(fragment.count) for fragment in fragments]
        self._residual = [_zeros(one.count) for one in fragments if config.error_feedback]
        largest = max(fragment.count for fragment in fragments)
        parameters = (shard.parameter for one in fragments for shard in one.shards)
        self.outgoing = _zeros(largest)
        self._staging = host_buffer(largest, torch.float32, parameters)
        self.quantisation = (
            Quantisation(Scheme.ZERO_POINT, config.bits) if config.bits < 32 else None
        )
        feedback = self.quantisation if config.error_feedback else None
        self.packer = None if feedback is None else Packer(feedback)

    def tensors(self, prefix: str) -> list[StateTensor]:
        """What snapshots hold, apart from :attr:`outgoing`."""
        kinds = {"weights": self.weights, "momentum": self.momentum, "residual": self._residual}
        return [
            tensor
            for kind, flats in kinds.items()
            for fragment, flat in zip(self.fragments, flats, strict=False)
            for tensor in fragment.state(f"{prefix}/{kind}", flat)
        ]

    def contribution(self, index: int) -> torch.Tensor:
        """What this rank sends for a fragment."""
        return self.outgoing[: self.fragments[index].count]

    def total(self, index: int) -> torch.Tensor:
        """Where the sum over all groups arrives."""
        return self._staging[: self.fragments[index].count]

    def digest(self, index: int) -> str:
        """A hash of a fragment's outer weights."""
        return xxhash.xxh3_64_hexdigest(memory(self.weights[index]))

    def read_model(self) -> None:
        """Take the model's weights as the outer weights."""
        for index, fragment in enumerate(self.fragments):
            fragment.read(self.total(index))
            self.weights[index].copy_(self.total(index))

    def reset_model(self) -> None:
        """Discard this group's local progress."""
        for index in range(len(self.fragments)):
            self.merge(index, 0.0)
        for residual in self._residual:
            residual.zero_()

    def prepare(self, index: int, weight: float, *, from_preview: bool = False) -> bool:
        """Compute the contribution; returns whether it is finite.

        ``from_preview``: the inner steps began at the weights that :meth:`keep_preview` kept.
        With ``mix``, progress is measured from between those and the outer weights.  Either end
        alone would let the groups' differences grow from round to round.
        """
        fragment, delta, local = self.fragments[index], self.contribution(index), self.total(index)
        if not from_preview:
            delta.copy_(self.weights[index])
        fragment.round(delta)  # or the rounding error would count as progress in every round
        if from_preview and self._config.mix:
            delta.lerp_(self.weights[index], 1 - self._config.mix)
        fragment.read(local)
        delta.sub_(local).mul_(weight)
        if delta.numel() and not all(abs(float(end)) < _MAGNITUDE_MAX for end in delta.aminmax()):
            return False
        if self.packer is not None and weight:
            delta.add_(self._residual[index])
            parts = (torch.split(flat, fragment.sections) for flat in (delta, local.zero_()))
            for exact, sent in zip(*parts, strict=True):
                self.packer.add_unpacked(self.packer.pack(exact), sent)
            torch.sub(delta, local, out=self._residual[index])
        return True

    def step(
        self, record: Record, weights: torch.Tensor, momentum: torch.Tensor, total: torch.Tensor
    ) -> None:
        """Apply an exchange's sum to (a part of) its fragment's weights and momentum."""
        if not record.weight:
            return
        rate, decay = self._config.outer_lr, self._config.outer_momentum
        for block in _blocks(len(total), _BLOCK):
            update = total[block] * (1 / record.weight)
            if record.purpose is Purpose.STEP:
                momentum[block].mul_(decay).add_(update)
                update.add_(momentum[block] * decay).mul_(rate)
            weights[block].sub_(update)

    def merge(self, index: int, mix: float) -> None:
        """Set the model's fragment to the outer weights, keeping the share ``mix`` of its own."""
        fragment, local = self.fragments[index], self.total(index)
        if mix:
            fragment.read(local)
            local.mul_(mix).add_(self.weights[index], alpha=1 - mix)
        else:
            local.copy_(self.weights[index])
        fragment.write(local)

    def replace(self, index: int, weights: torch.Tensor, momentum: torch.Tensor) -> None:
        """Take a later state of a fragment, and keep the weights' change for :meth:`shift`."""
        torch.sub(weights, self.weights[index], out=self.contribution(index))
        self.weights[index].copy_(weights)
        self.momentum[index].copy_(momentum)

    def shift(self, index: int) -> None:
        """Move the model as the outer weights have moved, so that it keeps its unsent progress."""
        fragment, local = self.fragments[index], self.total(index)
        fragment.read(local)
        fragment.write(local.add_(self.contribution(index)))

    def write_preview(self, index: int, weight: float = 1.0) -> None:
        """The eager update: give the model the outer step of this group's contribution, which has
        that ``weight``.  With ``mix`` it stands in for the other groups' too."""
        self._preview(index, self.total(index), weight)
        self.fragments[index].write(self.total(index))

    def keep_preview(self, index: int, weight: float = 1.0) -> None:
        """Replace the delivered contribution by what :meth:`write_preview` wrote.  Recomputing it
        just before the outer state changes saves a copy of the model."""
        self._preview(index, self.contribution(index), weight)

    def _preview(self, index: int, out: torch.Tensor, weight: float) -> None:
        rate, decay = self._config.outer_lr, self._config.outer_momentum
        for block in _blocks(len(out), _BLOCK):
            own = self.outgoing[block]
            if self._config.mix and weight:
                own = own / weight
            update = (self.momentum[index][block] * decay).add_(own).mul_(decay).add_(own)
            torch.sub(self.weights[index][block], update.mul_(rate), out=out[block])


class Packer:
    """Quantises a contribution once, at its source, so that its error is known there."""

    def __init__(self, how: Quantisation) -> None:
        self._how = how
        self._quantiser = Quantiser(how, torch.float32, Scratch())

    def pack(self, values: torch.Tensor) -> memoryview:
        """The codes and ranges of ``values``."""
        spans = list(self._spans(len(values)))
        packed = memoryview(bytearray(spans[-1][1].stop if spans else 0))
        floats = values.numpy()
        for block, span in spans:
            self._quantiser.pack_sums(floats[block], packed[span])
        return packed

    def add_unpacked(self, packed: memoryview, total: torch.Tensor) -> None:
        """Add packed values to ``total`` in float32."""
        floats = total.numpy()
        for block, span in self._spans(len(total)):
            floats[block] = self._quantiser.unpack_add(packed[span], floats[block].data)

    def _spans(self, count: int) -> Iterator[tuple[slice, slice]]:
        start = 0
        for block in _blocks(count, _PACKED_BLOCK):
            size = self._how.packed_bytes(block.stop - block.start)
            yield block, slice(start, start + size)
            start += size


def _blocks(count: int, size: int) -> Iterator[slice]:
    return (slice(start, min(count, start + size)) for start in range(0, count, size))


def _zeros(count: int) -> torch.Tensor:
    return torch.zeros(count, dtype=torch.float32, device="cpu")
