"""DiLoCo's outer weights and their optimizer, in float32 on the CPU.

A *contribution* is a group's pseudo-gradient (outer weights minus local weights) times its weight.
With eager updates (``diloco.eager``), the sum of the contributions arrives a round late.  Meanwhile
a group trains from a *preview*: the result of an outer step with its own contribution alone.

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

_BLOCK = 1 << 18  # elements that are updated at a time, which keeps the temporaries small
_PACKED_BLOCK = 1 << 14  # elements that share a quantisation range
_MAGNITUDE_MAX = 1e30  # larger values count as not finite: their sum could overflow


class OuterState:
    """One rank's share of the outer state, and the two buffers of an exchange.

    ``DilocoStrategy`` owns it.  For each exchange the training thread calls :meth:`prepare`, and
    later :meth:`step` and :meth:`merge`.  In between, the exchange's thread reads
    :meth:`contribution` and writes :meth:`total`.  Only one exchange runs at a time, so all
    fragments share those two buffers.

    ``index`` always selects a fragment.  The methods that read or write the model are collectives
    of the replica group.

    Attributes:
        weights, momentum: one flat tensor for each fragment.
        outgoing: the buffer behind :meth:`contribution`.  Snapshots hold it, for a pending one.
        quantisation: how contributions are quantised for sending; None: they are not.
        packer: quantises them with ``diloco.error_feedback``; None: the ring does, if at all.
    """

    def __init__(self, fragments: Sequence[Fragment], config: DilocoConfig) -> None:
        self.fragments = fragments
        self._config = config
        self.weights = [_zeros(fragment.count) for fragment in fragments]
        self.momentum = [_zeros(fragment.count) for fragment in fragments]
        # With error feedback, what quantisation has cut off each fragment's last contribution.
        self._residual = [_zeros(fragment.count) for fragment in fragments if config.error_feedback]

        largest = max(fragment.count for fragment in fragments)
        parameters = (shard.parameter for fragment in fragments for shard in fragment.shards)
        self.outgoing = _zeros(largest)
        self._staging = host_buffer(largest, torch.float32, parameters)

        self.quantisation = (
            Quantisation(Scheme.ZERO_POINT, config.bits) if config.bits < 32 else None
        )
        feedback = self.quantisation if config.error_feedback else None
        self.packer = None if feedback is None else Packer(feedback)

    def tensors(self, prefix: str) -> list[StateTensor]:
        """Return the weights, momentum and any residuals as snapshot tensors under ``prefix``."""
        kinds = {"weights": self.weights, "momentum": self.momentum, "residual": self._residual}
        return [
            tensor
            for kind, flats in kinds.items()
            for fragment, flat in zip(self.fragments, flats, strict=False)
            for tensor in fragment.state(f"{prefix}/{kind}", flat)
        ]

    def contribution(self, index: int) -> torch.Tensor:
        """Return the buffer that holds a fragment's contribution until its exchange is merged.

        At the merge, :meth:`keep_preview` or :meth:`replace` may reuse it.
        """
        return self.outgoing[: self.fragments[index].count]

    def total(self, index: int) -> torch.Tensor:
        """Return the buffer in which the sum of all groups' contributions arrives.

        Between exchanges, it also stages the copies to and from the model.
        """
        return self._staging[: self.fragments[index].count]

    def digest(self, index: int) -> str:
        """Return a hash of a fragment's outer weights, which the groups compare in an exchange."""
        return xxhash.xxh3_64_hexdigest(memory(self.weights[index]))

    def read_model(self) -> None:
        """Take the model's weights as the outer weights, when a run begins to use DiLoCo."""
        for index, fragment in enumerate(self.fragments):
            fragment.read(self.total(index))
            self.weights[index].copy_(self.total(index))

    def reset_model(self) -> None:
        """Set the whole model to the outer weights, which discards this group's local progress."""
        for index in range(len(self.fragments)):
            self.merge(index, 0.0)
        for residual in self._residual:
            residual.zero_()

    def prepare(self, index: int, weight: float, *, from_preview: bool = False) -> bool:
        """Compute a fragment's contribution with this ``weight``, and return whether it is finite.

        ``from_preview``: the inner steps began at the preview, which :meth:`keep_preview` has left
        in the contribution's buffer.  With ``diloco.mix``, progress is then measured from a point
        between the preview and the outer weights.  Either of them alone would let the groups'
        differences grow from round to round.
        """
        fragment = self.fragments[index]
        delta = self.contribution(index)
        local = self.total(index)

        # First `delta` gets the starting point.  Round it as the model's dtype has, or the rounding
        # error would count as progress in every round.
        if not from_preview:
            delta.copy_(self.weights[index])
        fragment.round(delta)
        if from_preview and self._config.mix:
            delta.lerp_(self.weights[index], 1 - self._config.mix)

        fragment.read(local)
        delta.sub_(local).mul_(weight)
        # A NaN anywhere makes the minimum and maximum NaN, which fails the comparison too.
        if delta.numel() and not all(abs(float(end)) < _MAGNITUDE_MAX for end in delta.aminmax()):
            return False

        # Error feedback: add the previous quantisation error, and keep the new one.  `local` is
        # reused for the values as the other groups will decode them.
        if self.packer is not None and weight:
            delta.add_(self._residual[index])
            local.zero_()
            exact_sections = torch.split(delta, fragment.sections)
            sent_sections = torch.split(local, fragment.sections)
            for exact, sent in zip(exact_sections, sent_sections, strict=True):
                self.packer.add_unpacked(self.packer.pack(exact), sent)
            torch.sub(delta, local, out=self._residual[index])
        return True

    def step(
        self, record: Record, weights: torch.Tensor, momentum: torch.Tensor, total: torch.Tensor
    ) -> None:
        """Take the outer step of the exchange ``record``, whose sum is ``total``, in place.

        That is SGD with Nesterov momentum on the average.  The final sync instead subtracts the
        plain average, which gives the mean of the groups' weights.  The tensors may be any matching
        slices of the fragment, or copies, and only the first ``len(total)`` elements change.
        """
        if not record.weight:
            return
        rate = self._config.outer_lr
        decay = self._config.outer_momentum
        for block in _blocks(len(total), _BLOCK):
            update = total[block] * (1 / record.weight)
            if record.purpose is Purpose.STEP:
                momentum[block].mul_(decay).add_(update)
                update.add_(momentum[block] * decay).mul_(rate)
            weights[block].sub_(update)

    def merge(self, index: int, mix: float) -> None:
        """Set a fragment of the model to ``mix * local weights + (1 - mix) * outer weights``."""
        fragment = self.fragments[index]
        local = self.total(index)
        if mix:
            fragment.read(local)
            local.mul_(mix).add_(self.weights[index], alpha=1 - mix)
        else:
            local.copy_(self.weights[index])
        fragment.write(local)

    def replace(self, index: int, weights: torch.Tensor, momentum: torch.Tensor) -> None:
        """Take over a fragment's outer state after exchanges that this group was late for.

        The change of the weights is left in the contribution's buffer, for :meth:`shift`.
        """
        torch.sub(weights, self.weights[index], out=self.contribution(index))
        self.weights[index].copy_(weights)
        self.momentum[index].copy_(momentum)

    def shift(self, index: int) -> None:
        """Move the model as :meth:`replace` has moved the outer weights.

        A late group does this instead of :meth:`merge`, and so keeps the progress that it has not
        sent yet.
        """
        fragment = self.fragments[index]
        local = self.total(index)
        fragment.read(local)
        fragment.write(local.add_(self.contribution(index)))

    def write_preview(self, index: int, weight: float = 1.0) -> None:
        """Make the eager update: set the model to the preview, right after :meth:`prepare`.

        ``weight`` is that of the contribution.  The outer state does not change.
        """
        self._preview(index, self.total(index), weight)
        self.fragments[index].write(self.total(index))

    def keep_preview(self, index: int, weight: float = 1.0) -> None:
        """Replace the contribution, which has been sent, by what :meth:`write_preview` wrote.

        Call this just before the outer state changes.  The next :meth:`prepare` needs the preview,
        and computing it again here saves keeping another copy of the model for a whole round.
        """
        self._preview(index, self.contribution(index), weight)

    def _preview(self, index: int, out: torch.Tensor, weight: float) -> None:
        """Write to ``out`` the weights after an outer step with only this group's contribution."""
        rate = self._config.outer_lr
        decay = self._config.outer_momentum
        for block in _blocks(len(out), _BLOCK):
            own = self.outgoing[block]
            # With diloco.mix, the unweighted pseudo-gradient stands in for the whole average.
            if self._config.mix and weight:
                own = own / weight
            update = (self.momentum[index][block] * decay).add_(own).mul_(decay).add_(own)
            torch.sub(self.weights[index][block], update.mul_(rate), out=out[block])


class Packer:
    """Quantises a contribution once, at its source, so that the error can be fed back there.

    Each block of values is packed with a range of its own.  The scratch memory is shared, so only
    one thread may use a packer at a time.
    """

    def __init__(self, how: Quantisation) -> None:
        self._quantisation = how
        self._quantiser = Quantiser(how, torch.float32, Scratch())

    def pack(self, values: torch.Tensor) -> memoryview:
        """Return the flat float32 ``values`` in quantised form: each block's range and codes."""
        spans = list(self._spans(len(values)))
        packed = memoryview(bytearray(spans[-1][1].stop if spans else 0))
        floats = values.numpy()
        for block, span in spans:
            self._quantiser.pack_sums(floats[block], packed[span])
        return packed

    def add_unpacked(self, packed: memoryview, total: torch.Tensor) -> None:
        """Decode the result of :meth:`pack`, and add it to the float32 tensor ``total``."""
        floats = total.numpy()
        for block, span in self._spans(len(total)):
            floats[block] = self._quantiser.unpack_add(packed[span], floats[block].data)

    def _spans(self, count: int) -> Iterator[tuple[slice, slice]]:
        """Yield each block of ``count`` values, as a slice of them and a slice of packed bytes."""
        start = 0
        for block in _blocks(count, _PACKED_BLOCK):
            size = self._quantisation.packed_bytes(block.stop - block.start)
            yield block, slice(start, start + size)
            start += size


def _blocks(count: int, size: int) -> Iterator[slice]:
    """Return consecutive slices of at most ``size`` elements that cover ``count`` elements."""
    return (slice(start, min(count, start + size)) for start in range(0, count, size))


def _zeros(count: int) -> torch.Tensor:
    return torch.zeros(count, dtype=torch.float32, device="cpu")
