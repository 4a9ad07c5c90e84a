"""Moves a chunk's values between a ring's lanes and the caller's tensors, plain or quantised.

The ``Ring`` decides from a part's plan whether a chunk is sent, added to or kept, and its thread
then calls the matching method of that part's :class:`Codec`. A *lane* is the transport of the link
to one neighbour (:mod:`.lanes`).

The codecs avoid copies. They read an incoming chunk in the lane's own buffer (``borrow``, then
``give_back``), and write an outgoing one straight into a send buffer (``room``, then
``send_room``). A small tensor has empty chunks, which are sent as a header alone and use no buffer.
"""

from __future__ import annotations

from typing import Protocol

import numpy as np

from ftrain.comms.errors import UsageError
from ftrain.comms.fleet.protocol.ring.chunk_frames import Head
from ftrain.comms.fleet.protocol.ring.ring import Kind
from ftrain.comms.fleet.ring.arithmetic import Arithmetic, Reduction
from ftrain.comms.fleet.ring.lanes import InLane, OutLane, copy
from ftrain.comms.fleet.ring.quantise import Quantisation, Quantiser, Scratch


class Codec(Protocol):
    """Encodes, reduces and forwards the chunks of one tensor, on the ring's thread.

    The methods share these arguments.

    Args:
        lane: the incoming lane, which has just returned the chunk's header.
        own: this rank's input for the chunk's range.
        target: this rank's result for the chunk's range.
        out: the outgoing lane.
        onward: the outgoing lane, or None if the chunk ends at this rank.
        head: the header for the outgoing chunk.
    """

    def wire_bytes(self, nbytes: int) -> int:
        """Return the encoded size of ``nbytes`` of values.

        It is at most ``max(nbytes, 15)``, so an encoded chunk fits into a lane's buffer.
        """
        ...

    def send(self, own: memoryview, out: OutLane, head: Head) -> None:
        """Start a new chunk with this rank's values."""

    def keep(self, lane: InLane, target: memoryview, onward: OutLane | None, head: Head) -> None:
        """Receive a chunk of the result into ``target``, and forward it to ``onward``, if any."""

    def add_and_send(self, lane: InLane, own: memoryview, out: OutLane, head: Head) -> None:
        """Receive a partial sum, add ``own``, and send the new sum on."""

    def add_and_keep(
        self,
        lane: InLane,
        own: memoryview,
        target: memoryview,
        ranks: int,
        onward: OutLane | None,
        head: Head,
    ) -> None:
        """Complete a sum on its last rank, store it in ``target``, and forward it to ``onward``.

        ``ranks`` is the divisor of an average.
        """


def codec_for(
    kind: Kind, arithmetic: Arithmetic | None, quantise: Quantisation | None, scratch: Scratch
) -> Codec:
    """Return the codec for a collective. ``scratch`` is the ring thread's working memory.

    Raises UsageError if ``quantise`` is given for anything but an all-reduce that is a sum or an
    average of float32, float16 or bfloat16.
    """
    if quantise is None:
        return Plain(arithmetic)
    if kind is not Kind.ALL_REDUCE or arithmetic is None:
        raise UsageError("only an all-reduce can be quantised")
    return Quantised(arithmetic, quantise, scratch)


class Plain:
    """The :class:`Codec` that sends values as they are.

    ``arithmetic`` may be None for a collective that reduces nothing, such as a broadcast.
    """

    def __init__(self, arithmetic: Arithmetic | None) -> None:
        self._arithmetic = arithmetic

    def wire_bytes(self, nbytes: int) -> int:
        """Return ``nbytes``, since the values are not encoded."""
        return nbytes

    def send(self, own: memoryview, out: OutLane, head: Head) -> None:
        """Send ``own`` without encoding it."""
        out.send(head, own)

    def keep(self, lane: InLane, target: memoryview, onward: OutLane | None, head: Head) -> None:
        """Receive the chunk into ``target``, and forward it from there."""
        lane.take(target)
        if onward is not None:
            onward.send(head, target)

    def add_and_send(self, lane: InLane, own: memoryview, out: OutLane, head: Head) -> None:
        """Reduce the incoming chunk and ``own`` into a send buffer, and send that."""
        if not own.nbytes:
            out.send(head, own)
            return
        assert self._arithmetic is not None
        room = out.room()
        self._arithmetic.combine(lane.borrow(), own, room[: own.nbytes])
        lane.give_back()
        out.send_room(head, room)

    def add_and_keep(
        self,
        lane: InLane,
        own: memoryview,
        target: memoryview,
        ranks: int,
        onward: OutLane | None,
        head: Head,
    ) -> None:
        """Reduce the incoming chunk and ``own`` into ``target``, and forward it from there."""
        assert self._arithmetic is not None
        if own.nbytes:
            self._arithmetic.combine(lane.borrow(), own, target)
            lane.give_back()
            self._arithmetic.finish(target, ranks)
        if onward is not None:
            onward.send(head, target)


class Repairing(Plain):
    """The :class:`Codec` of a repair, which lets the lane verify a chunk before it is stored.

    A repair's chunks also pass the ranks that have them already. If one were received straight into
    the result, a corrupt chunk would overwrite a good copy that the rank still reports as held.
    """

    def __init__(self) -> None:
        super().__init__(None)

    def keep(self, lane: InLane, target: memoryview, onward: OutLane | None, head: Head) -> None:
        """Receive the chunk in the lane's buffer, copy it to ``target``, and forward it."""
        if target.nbytes:
            copy(lane.borrow(), target)
            lane.give_back()
        if onward is not None:
            onward.send(head, target)


class Quantised:
    """The :class:`Codec` that sends values quantised, and adds partial sums in float32.

    All ranks must end with the same bits. So the last rank of a sum quantises the result once, and
    stores the decoded copy instead of its more exact sum. The other ranks forward the packed bytes
    unchanged.
    """

    def __init__(self, arithmetic: Arithmetic, quantise: Quantisation, scratch: Scratch) -> None:
        if arithmetic.reduction not in (Reduction.SUM, Reduction.AVG):
            raise UsageError(
                f"a quantised reduction is a sum or an average, not {arithmetic.reduction.name}"
            )
        self._arithmetic = arithmetic
        self._quantise = quantise
        self._quantiser = Quantiser(quantise, arithmetic.dtype, scratch)

    def wire_bytes(self, nbytes: int) -> int:
        """Return the packed size of ``nbytes`` of values."""
        return self._quantise.packed_bytes(nbytes // self._arithmetic.dtype.itemsize)

    def send(self, own: memoryview, out: OutLane, head: Head) -> None:
        """Quantise ``own`` into a send buffer, and send that."""
        if not own.nbytes:
            out.send(head, own)
            return
        room = out.room()
        self._quantiser.pack(own, room[: head.nbytes])
        out.send_room(head, room)

    def keep(self, lane: InLane, target: memoryview, onward: OutLane | None, head: Head) -> None:
        """Decode the chunk into ``target``, and forward its packed bytes unchanged."""
        if not target.nbytes:
            if onward is not None:
                onward.send(head, target)
            return

        packed = lane.borrow()
        self._quantiser.unpack(packed, target)
        if onward is None:
            lane.give_back()
            return

        room = onward.room()
        copy(packed, room[: packed.nbytes])
        lane.give_back()
        onward.send_room(head, room)

    def add_and_send(self, lane: InLane, own: memoryview, out: OutLane, head: Head) -> None:
        """Decode the chunk, add ``own`` in float32, and send the sum quantised again."""
        if not own.nbytes:
            out.send(head, own)
            return
        sums = self._quantiser.unpack_add(lane.borrow(), own)
        lane.give_back()
        room = out.room()
        self._quantiser.pack_sums(sums, room[: head.nbytes])
        out.send_room(head, room)

    def add_and_keep(
        self,
        lane: InLane,
        own: memoryview,
        target: memoryview,
        ranks: int,
        onward: OutLane | None,
        head: Head,
    ) -> None:
        """Complete the sum, quantise it once, and both keep and forward that quantised result."""
        assert onward is not None  # only an all-reduce is quantised, and it forwards every result
        if not own.nbytes:
            onward.send(head, own)
            return

        sums = self._quantiser.unpack_add(lane.borrow(), own)
        lane.give_back()
        if self._arithmetic.reduction is Reduction.AVG:
            np.divide(sums, np.float32(ranks), out=sums)

        room = onward.room()
        self._quantiser.pack_sums(sums, room[: head.nbytes])
        self._quantiser.unpack(room[: head.nbytes], target)
        onward.send_room(head, room)
