"""Tensors as blocks with digests, and memory for blocks that come."""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence

import torch
import xxhash

from ftrain.comms import wire
from ftrain.comms.errors import CorruptionError, UsageError
from ftrain.comms.fleet.protocol import state_messages
from ftrain.comms.fleet.protocol.shared_state import BLOCK_BYTES, BlockId, Plan, TensorEntry
from ftrain.comms.fleet.protocol.state_messages import StateContent

CONTENT_BYTES_MAX = 256 * 1024 * 1024

wire.register(
    state_messages.StateWord,
    state_messages.StateContent,
    state_messages.StateAsk,
    state_messages.StateAnswer,
)


class TensorMemory:
    """A tensor's bytes in row-major order, on whatever device it is.

    A contiguous CPU tensor is accessed in place, and one on another device is copied block by
    block.  A non-contiguous tensor gets a contiguous copy at construction.
    """

    def __init__(self, key: str, tensor: torch.Tensor) -> None:
        if tensor.layout is not torch.strided or tensor.is_meta:
            raise UsageError(
                f"tensor {key!r} can't be shared: it has to be a dense one that has elements, not"
                f" {tensor.layout} on {tensor.device}"
            )
        self._tensor = tensor.detach()
        self._plain = self._tensor.resolve_conj().resolve_neg().contiguous()
        self._bytes = self._plain.view(-1).view(torch.uint8) if tensor.numel() else torch.empty(0)
        self.nbytes = self._bytes.numel()
        self._here = (
            self._bytes.numpy().data if tensor.device.type == "cpu" and self.nbytes else None
        )

    def read(self, start: int, stop: int) -> memoryview:
        """A byte range: a view on the CPU, otherwise a copy."""
        if self._here is not None:
            return self._here[start:stop]
        return self._bytes[start:stop].cpu().numpy().data

    def room(self, start: int, stop: int) -> memoryview:
        """A buffer in which to receive a byte range; pass it to :meth:`write` afterwards."""
        return memoryview(bytearray(stop - start)) if self._here is None else self._here[start:stop]

    def write(self, start: int, data: memoryview) -> None:
        """Write ``data`` at byte offset ``start``."""
        if self._here is None:
            self._bytes[start : start + data.nbytes] = torch.frombuffer(data, dtype=torch.uint8)
        elif data.obj is not self._here.obj:
            self._here[start : start + data.nbytes] = data

    def close(self) -> None:
        """Write the contiguous copy, if there is one, back to the tensor."""
        if self._plain.data_ptr() != self._tensor.data_ptr():
            self._tensor.copy_(self._plain)

    def reopened(self, key: str) -> TensorMemory:
        """The bytes that the tensor itself holds now, not those of an earlier copy."""
        return TensorMemory(key, self._tensor)


class Snapshot:
    """Dense tensors at a revision, with current digests; UsageError if they can't be shared.

    They may have any shape, dtype and device, and their memory is read later.  ``small`` is other
    state that a receiver needs.  The ``unknown`` keys hold nothing useful and are not hashed.
    """

    def __init__(
        self,
        tensors: Mapping[str, torch.Tensor],
        revision: int,
        *,
        small: bytes = b"",
        unknown: Container[str] = (),
    ) -> None:
        self.revision = revision
        keys = _sorted(tensors)
        self.memories = tuple(TensorMemory(key, tensors[key]) for key in keys)
        self.content = tuple(
            TensorEntry(
                key,
                str(tensors[key].dtype).removeprefix("torch."),
                tuple(tensors[key].shape),
                memory.nbytes,
                _digests(memory, key not in unknown),
            )
            for key, memory in zip(keys, self.memories, strict=True)
        )
        self.encoded = wire.encode(StateContent(self.content, small))
        if len(self.encoded) > CONTENT_BYTES_MAX:
            raise UsageError(f"the list of tensors takes more than {CONTENT_BYTES_MAX} bytes")
        self.digest = xxhash.xxh3_128_digest(self.encoded)

    def has(self, blocks: Sequence[BlockId]) -> bool:
        """Whether there are such blocks."""
        return all(
            0 <= number < len(self.content) and 0 <= block < len(self.content[number].digests)
            for number, block in blocks
        )

    def read(self, block: BlockId) -> memoryview:
        """The bytes of a block, as they are now."""
        return self.memories[block[0]].read(*self.content[block[0]].span(block[1]))


class Landing:
    """Receives the blocks of the elected content; thread-safe.

    Unless ``in_place``, blocks are buffered until :meth:`commit`, so a failed transfer leaves the
    tensors unchanged.  The blocks that a failed attempt, ``before``, has buffered are reused.
    """

    def __init__(
        self, memories: tuple[TensorMemory, ...], before: Landing | None = None, *, in_place: bool
    ) -> None:
        self._memories = memories
        self._in_place = in_place
        self._beside: dict[BlockId, tuple[bytes, memoryview]] = before._beside if before else {}

    def room(self, plan: Plan, block: BlockId) -> memoryview:
        """Memory for a block that is under way."""
        start, stop = plan.content[block[0]].span(block[1])
        if self._in_place:
            return self._memories[block[0]].room(start, stop)
        return memoryview(bytearray(stop - start))

    def arrived(self, plan: Plan, block: BlockId, room: memoryview) -> None:
        """Accept a received and verified block."""
        if self._in_place:
            self._memories[block[0]].write(plan.content[block[0]].span(block[1])[0], room)
        else:
            self._beside[block] = plan.digest(block), room

    def has(self, block: BlockId, digest: bytes) -> bool:
        """Whether a block arrived before, in an attempt that failed."""
        return block in self._beside and self._beside[block][0] == digest

    def commit(self, plan: Plan, member: int) -> None:
        """All that a member lacked has arrived: put it into the tensors, and read it back.

        Raises CorruptionError if a tensor does not hold what was written to it.
        """
        written: dict[int, list[BlockId]] = {}
        for blocks in plan.fetches.get(member, {}).values():
            for block in blocks:
                written.setdefault(block[0], []).append(block)
                if not self._in_place:
                    start, _ = plan.content[block[0]].span(block[1])
                    self._memories[block[0]].write(start, self._beside.pop(block)[1])
        for number in written:
            self._memories[number].close()
        for number, landed in written.items():
            entry = plan.content[number]
            live = self._memories[number].reopened(entry.key)
            for block in landed:
                if xxhash.xxh3_128_digest(live.read(*entry.span(block[1]))) != plan.digest(block):
                    raise CorruptionError(
                        f"tensor {entry.key!r} does not hold the bytes that were received for it: "
                        "check that it shares no memory with another tensor, that nothing changes "
                        "it during the transfer, and that the device's memory is sound"
                    )


def _sorted(tensors: Mapping[str, torch.Tensor]) -> list[str]:
    if any(not isinstance(key, str) for key in tensors):
        raise UsageError("tensors that are shared have strings as keys")
    return sorted(tensors)


def _digests(memory: TensorMemory, known: bool) -> tuple[bytes, ...]:
    """Hash each block in place, with the GIL released; empty digests unless ``known``."""
    starts = range(0, memory.nbytes, BLOCK_BYTES)
    if not known:
        return (b"",) * len(starts)
    return tuple(
        xxhash.xxh3_128_digest(memory.read(start, min(memory.nbytes, start + BLOCK_BYTES)))
        for start in starts
    )
