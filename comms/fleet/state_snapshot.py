"""The tensors' side of a state transfer: reads them as hashed blocks, and writes received blocks.

A *block* is ``BLOCK_BYTES`` of one tensor, or its remainder.  A ``BlockId`` is the pair of the
tensor's index, in the order of the keys, and the block's index in that tensor.  A state's *content*
lists its tensors with the digest of every block, so two peers can find the blocks that differ.

A :class:`Snapshot` describes the tensors that a peer has.  Unlike the snapshots of ``snapshot/``,
it is not a copy.  A :class:`Landing` takes in the blocks that the peer fetches.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence

import torch
import xxhash

from ftrain.comms import wire
from ftrain.comms.errors import CorruptionError, UsageError
from ftrain.comms.fleet.protocol import state_messages
from ftrain.comms.fleet.protocol.shared_state import BLOCK_BYTES, BlockId, Plan, TensorEntry
from ftrain.comms.fleet.protocol.state_messages import StateContent

CONTENT_BYTES_MAX = 256 * 1024 * 1024  # the limit for an encoded content, not for the tensors

wire.register(
    state_messages.StateWord,
    state_messages.StateContent,
    state_messages.StateAsk,
    state_messages.StateAnswer,
)


class TensorMemory:
    """Reads and writes a tensor's bytes in row-major order, on any device.

    A contiguous CPU tensor is accessed in place, and one on another device is copied block by
    block.  A non-contiguous tensor gets a contiguous copy at construction, which :meth:`close`
    writes back.  Raises UsageError, naming ``key``, for a sparse or meta tensor.
    """

    def __init__(self, key: str, tensor: torch.Tensor) -> None:
        if tensor.layout is not torch.strided or tensor.is_meta:
            raise UsageError(
                f"tensor {key!r} can't be shared: it has to be a dense one that has elements, not"
                f" {tensor.layout} on {tensor.device}"
            )
        self._tensor = tensor.detach()

        # A lazily conjugated or negated view is copied too, since its bytes are not its values.
        self._contiguous = self._tensor.resolve_conj().resolve_neg().contiguous()
        self._bytes = (
            self._contiguous.view(-1).view(torch.uint8) if tensor.numel() else torch.empty(0)
        )
        self.nbytes = self._bytes.numel()
        self._cpu_view = (  # None for another device, and for an empty tensor
            self._bytes.numpy().data if tensor.device.type == "cpu" and self.nbytes else None
        )

    def read(self, start: int, stop: int) -> memoryview:
        """Return a range of bytes: a view of a CPU tensor, or a copy from another device."""
        if self._cpu_view is not None:
            return self._cpu_view[start:stop]
        return self._bytes[start:stop].cpu().numpy().data

    def room(self, start: int, stop: int) -> memoryview:
        """Return a buffer in which to receive a range of bytes; pass it to :meth:`write` then.

        On the CPU this is the tensor's own memory, so receiving already changes the tensor.
        """
        if self._cpu_view is None:
            return memoryview(bytearray(stop - start))
        return self._cpu_view[start:stop]

    def write(self, start: int, data: memoryview) -> None:
        """Write ``data`` at byte offset ``start``."""
        if self._cpu_view is None:
            self._bytes[start : start + data.nbytes] = torch.frombuffer(data, dtype=torch.uint8)
        elif data.obj is not self._cpu_view.obj:  # else it came from room(), and is in place
            self._cpu_view[start : start + data.nbytes] = data

    def close(self) -> None:
        """Write the contiguous copy, if there is one, back to the tensor."""
        if self._contiguous.data_ptr() != self._tensor.data_ptr():
            self._tensor.copy_(self._contiguous)

    def reopened(self, key: str) -> TensorMemory:
        """Return a new accessor, which reads the tensor as it is now and not an earlier copy."""
        return TensorMemory(key, self._tensor)


class Snapshot:
    """A set of tensors at one revision, with the digests that their blocks had at construction.

    Blocks are read later from the live tensors.  If a tensor changes meanwhile, the receiver
    finds that the block does not match its digest.

    Args:
        tensors: dense tensors of any shape, dtype and device, by key.
        revision: the state's revision, such as its step; -1 for a peer that only receives.
        small: encoded state other than tensors, which a receiver gets with the content.
        unknown: the keys of tensors that hold nothing useful.  They are not hashed, so all their
            blocks count as different and are fetched.

    Attributes:
        memories, content: each tensor's accessor and description, in the order of the keys.
        encoded: ``content`` and ``small``, as they are sent.
        digest: the hash of ``encoded``, which is equal for equal states.

    Raises:
        UsageError: the tensors can't be shared.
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
        keys = _sorted_keys(tensors)
        self.memories = tuple(TensorMemory(key, tensors[key]) for key in keys)
        self.content = tuple(
            TensorEntry(
                key,
                str(tensors[key].dtype).removeprefix("torch."),
                tuple(tensors[key].shape),
                memory.nbytes,
                _block_digests(memory, is_known=key not in unknown),
            )
            for key, memory in zip(keys, self.memories, strict=True)
        )

        self.encoded = wire.encode(StateContent(self.content, small))
        if len(self.encoded) > CONTENT_BYTES_MAX:
            raise UsageError(f"the list of tensors takes more than {CONTENT_BYTES_MAX} bytes")
        self.digest = xxhash.xxh3_128_digest(self.encoded)

    def has(self, blocks: Sequence[BlockId]) -> bool:
        """Whether all of ``blocks``, which come from another peer's request, exist."""
        return all(
            0 <= tensor_index < len(self.content)
            and 0 <= block_index < len(self.content[tensor_index].digests)
            for tensor_index, block_index in blocks
        )

    def read(self, block: BlockId) -> memoryview:
        """Return the current bytes of a block."""
        tensor_index, block_index = block
        start, stop = self.content[tensor_index].span(block_index)
        return self.memories[tensor_index].read(start, stop)


class Landing:
    """The destination of the blocks that one peer fetches in one attempt at a transfer.

    For each block, a fetching thread calls :meth:`room`, receives into that buffer, checks the
    digest and calls :meth:`arrived`.  Several threads may do so at once, for different blocks.  The
    owner finally calls :meth:`commit`.  The ``plan`` argument describes the state being fetched.

    Args:
        memories: the receiving peer's ``Snapshot.memories``.
        before: the landing of a failed attempt, whose buffered blocks need not be fetched again.
        in_place: write the blocks into the tensors as they arrive.  Otherwise they are buffered
            until :meth:`commit`, so a failed transfer leaves the tensors unchanged.
    """

    def __init__(
        self, memories: tuple[TensorMemory, ...], before: Landing | None = None, *, in_place: bool
    ) -> None:
        self._memories = memories
        self._in_place = in_place
        # Each buffered block's digest and bytes.
        self._buffered: dict[BlockId, tuple[bytes, memoryview]] = before._buffered if before else {}

    def room(self, plan: Plan, block: BlockId) -> memoryview:
        """Return the buffer in which to receive ``block``."""
        tensor_index, block_index = block
        start, stop = plan.content[tensor_index].span(block_index)
        if self._in_place:
            return self._memories[tensor_index].room(start, stop)
        return memoryview(bytearray(stop - start))

    def arrived(self, plan: Plan, block: BlockId, room: memoryview) -> None:
        """Accept a block that has been received into ``room``, and matches its digest."""
        if self._in_place:
            tensor_index, block_index = block
            start, _ = plan.content[tensor_index].span(block_index)
            self._memories[tensor_index].write(start, room)
        else:
            self._buffered[block] = plan.digest(block), room

    def has(self, block: BlockId, digest: bytes) -> bool:
        """Whether an earlier attempt has already buffered ``block`` with this digest."""
        return block in self._buffered and self._buffered[block][0] == digest

    def commit(self, plan: Plan, member: int) -> None:
        """Put the fetched blocks into the tensors, and verify them there.

        Call this once all blocks that ``plan`` lists for ``member``, the receiver, have arrived.
        Raises CorruptionError if a tensor does not hold what was written to it.
        """
        written: dict[int, list[BlockId]] = {}  # by tensor index
        for donor_blocks in plan.fetches.get(member, {}).values():
            for block in donor_blocks:
                tensor_index, block_index = block
                written.setdefault(tensor_index, []).append(block)
                if not self._in_place:
                    start, _ = plan.content[tensor_index].span(block_index)
                    self._memories[tensor_index].write(start, self._buffered.pop(block)[1])
        for tensor_index in written:
            self._memories[tensor_index].close()

        # Read back only after all writes, to catch tensors that overwrite each other's memory.
        for tensor_index, blocks in written.items():
            entry = plan.content[tensor_index]
            live = self._memories[tensor_index].reopened(entry.key)
            for block in blocks:
                _, block_index = block
                start, stop = entry.span(block_index)
                if xxhash.xxh3_128_digest(live.read(start, stop)) != plan.digest(block):
                    raise CorruptionError(
                        f"tensor {entry.key!r} does not hold the bytes that were received for it: "
                        "check that it shares no memory with another tensor, that nothing changes "
                        "it during the transfer, and that the device's memory is sound"
                    )


def _sorted_keys(tensors: Mapping[str, torch.Tensor]) -> list[str]:
    if any(not isinstance(key, str) for key in tensors):
        raise UsageError("tensors that are shared have strings as keys")
    return sorted(tensors)


def _block_digests(memory: TensorMemory, *, is_known: bool) -> tuple[bytes, ...]:
    """Hash each block, with the GIL released.  Unless ``is_known``, each digest is empty."""
    starts = range(0, memory.nbytes, BLOCK_BYTES)
    if not is_known:
        return (b"",) * len(starts)
    return tuple(
        xxhash.xxh3_128_digest(memory.read(start, min(memory.nbytes, start + BLOCK_BYTES)))
        for start in starts
    )
