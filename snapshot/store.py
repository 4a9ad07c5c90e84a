"""The snapshots in a node's memory: its ranks' slots, and other nodes' non-sharded state.

An *image* is one rank's part of a snapshot, and a *slot* is the memfd that holds it. A *small
image* has only a rank's non-sharded state, such as its RNG state and data position. Nodes send each
other their small images, so that those survive the loss of a node. A :class:`Held` is the record
that describes an image. In names, ``version`` identifies a snapshot.

A slot's header is the truth about what the slot holds. The bookkeeping here can always be rebuilt
from the headers, which is how a restarted manager takes over its predecessor's slots. Small images
end with the manager's process, and the nodes that are alive then send those of the current
generation again.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from ftrain.checkpoint.formats.header import RECORD_BYTES, ImageState, read_record, sealed_header
from ftrain.checkpoint.formats.image import ImageReader, held_of, small_image
from ftrain.comms.errors import CorruptionError, MemoryShortError, RemoteProtocolError, StateError
from ftrain.comms.host.syscalls import memfd_create
from ftrain.comms.protocol.messages import Held, Sealed, Share, VersionId
from ftrain.snapshot.frozen_blocks import FrozenBlocks
from ftrain.snapshot.lanes import Cores
from ftrain.snapshot.memory import Budget, Region, allocate
from ftrain.snapshot.progress import Progress
from ftrain.snapshot.protocol.custody import LEAN_SLOTS, Custody, Grant, SlotEvent, SlotState
from ftrain.snapshot.protocol.takeover import Takeover
from ftrain.snapshot.spare_slots import SpareSlots

# The most bytes of small images in one announcement, which has to fit into one frame.
_SMALLS_BYTES_MAX = 6 * 1024 * 1024
# Small images are kept for every snapshot that needs them, and for this many others.
_SMALL_VERSIONS_KEPT = 4

Place = tuple[int, int]
"""Identifies a slot of this node as ``(rank, slot number)``."""


@dataclass(frozen=True, slots=True)
class Image:
    """One rank's image of a snapshot: a whole one in a slot, or a small one.

    A slot may be overwritten unless it is pinned with ``Custody.pin``, so pin it while ``view`` is
    read. The bytes may have been damaged since they were sealed, so the reader has to verify them.
    """

    rank: int
    whole: bool
    view: memoryview
    place: Place | None  # None for a small image


class SlotStore:
    """Owns the memory of a node's slots, and knows which image each holds.

    The ``Manager`` owns it. Only :meth:`allocate` may be called outside the event loop. The other
    parts of the manager also reach these objects through it:

    - ``custody``: the state of each slot, and the rules for overwriting one.
    - ``takeover``: which ranks are dead, and which survivor completes which of their images.
    - ``budget``: how much memory the snapshots may take.
    - ``spare``: memory that was allocated while this node was a spare.
    - ``blocks``: the ranks' frozen blocks.
    - ``progress``: counts long work, for those who wait for it.
    - ``cores``: how many worker threads the host affords.

    Args:
        slots: the most slots that a rank can have.
        memory_share_max: the share of the available memory that snapshots may take.
        taken_bytes: the size of the memfds that an earlier manager left.
        handoff_dir: where spares learn the sizes of slots; "" if they allocate none in advance.
        cores: this node's share of the host's cores; 0: all of them.
    """

    def __init__(
        self,
        *,
        run_id: str,
        slots: int,
        memory_share_max: float,
        taken_bytes: int = 0,
        handoff_dir: str = "",
        cores: int = 0,
    ) -> None:
        self.run_id = run_id
        self.custody = Custody(slots)
        self.takeover = Takeover(self.custody, self.share_keys)
        self.budget = Budget(share_max=memory_share_max, slots=slots, taken_bytes=taken_bytes)
        self.spare = SpareSlots(handoff_dir, self.budget)
        self.blocks = FrozenBlocks()
        self.progress = Progress()
        self.cores = Cores(cores)
        self.numa_nodes: dict[int, int] = {}  # the NUMA node that each rank is bound to; -1: none

        self._regions: dict[Place, Region] = {}  # the slots that have memory
        self._held: dict[Place, Held] = {}  # the record of each sealed slot's image
        self._adopted: set[Place] = set()  # the slots that an earlier manager left
        # By rank: the digest of the index that seal() last read, and the shares that it lists.
        self._last_shares: dict[int, tuple[bytes, tuple[Share, ...]]] = {}

        self.smalls_too_large = False  # the newest announcement had to leave the small images out
        # Other nodes' small images, by snapshot and rank: the record and the bytes of each.
        self._smalls: dict[VersionId, dict[int, tuple[Held, bytes]]] = {}

    # ------------------------------------------------------------ memory

    def adopt(self, rank: int, slot: int, fd: int) -> None:
        """Take over a slot that an earlier manager left, with its image and the descriptor ``fd``.

        A negative ``slot`` is a frozen block. Adopt the blocks first, because reading a slot's
        image may need its block.
        """
        if slot < 0:
            self.add_block(rank, Region(fd), slot)
            return
        if not 0 <= slot < self.custody.slots_per_rank or (rank, slot) in self._regions:
            os.close(fd)
            return
        self._regions[rank, slot] = Region(fd)
        self._adopted.add((rank, slot))
        self.reload(rank, slot)

    def region(self, rank: int, slot: int) -> Region:
        """Return the memory of a slot; raises KeyError if it has none."""
        return self._regions[rank, slot]

    def view(self, rank: int, slot: int) -> memoryview:
        """Return a slot's image as one writable range, which includes its frozen block if any."""
        region = self._regions[rank, slot]
        # The block is not looked up again for a sealed image, so that the image keeps it even if
        # damage to the header would hide which block that is.
        if self.custody.slots(rank)[slot].state is not SlotState.SEALED:
            self.blocks.find_link(rank, slot, region)
        link = self.blocks.link(rank, slot)
        return region.view if link is None else link.view

    def add_block(self, rank: int, block: Region, number: int | None = None) -> int:
        """Take over a frozen block, by default as the rank's newest, and return its number."""
        self.custody.slots(rank)  # registers the rank, so that drop_surplus() finds the block
        return self.blocks.add(rank, block, number)

    def drop_blocks(self, rank: int) -> list[Place]:
        """Free the frozen blocks that none of the rank's images needs, and return their places.

        Don't call it while the rank has filled a new block but not yet begun an image with it,
        because that block would look unused.
        """
        for slot in range(self.custody.slots_per_rank):
            if (rank, slot) in self._regions:
                self.view(rank, slot)  # updates the slot's link to its block
        dropped = self.blocks.drop_unused(rank)
        self.budget.give_back(sum(dropped.values()))
        return [(rank, number) for number in dropped]

    def has_slots(self, rank: int) -> bool:
        """Whether the rank has at least the fewest slots with which snapshots work."""
        return len(self.allocated(rank)) >= min(LEAN_SLOTS, self.custody.slots_per_rank)

    def allocated(self, rank: int) -> list[int]:
        """Return the numbers of the rank's slots that have memory."""
        return [n for n in range(self.custody.slots_per_rank) if (rank, n) in self._regions]

    def slot_bytes(self, rank: int, slot: int) -> int:
        """Return the size of a slot, or 0 if it has no memory."""
        region = self._regions.get((rank, slot))
        return region.nbytes if region is not None else 0

    def slot_to_free(self, rank: int, *, may_write: bool) -> int | None:
        """Return the rank's slot that is needed least, or None if all are in use.

        ``may_write`` says that the rank may still be writing the slot that it was granted.
        """
        self._mark_allocated(rank)
        return self.custody.slot_to_free(rank, may_write=may_write)

    def drop_slot(self, rank: int, slot: int) -> bool:
        """Close a slot that is not needed, and forget its image; False if it had no memory."""
        region = self._regions.pop((rank, slot), None)
        if region is None:
            return False
        self.budget.give_back(region.nbytes)
        self._held.pop((rank, slot), None)
        self.blocks.unlink(rank, slot)
        self.custody.free(rank, slot)
        region.close()
        return True

    def plan_growth(
        self, rank: int, nbytes: int, slots: Sequence[int] | None = None
    ) -> list[tuple[int, int]]:
        """Charge the budget for growing a rank's slots to ``nbytes``: the first of three steps.

        :meth:`allocate` and :meth:`grow` follow for each slot, or :meth:`growth_failed` if one of
        them fails. ``slots`` limits it to these slots.

        Returns ``(slot, current bytes)`` for each slot that is too small. Raises MemoryShortError
        if the growth does not fit.
        """
        slots = range(self.custody.slots_per_rank) if slots is None else slots
        sizes = [(slot, self.slot_bytes(rank, slot)) for slot in slots]
        too_small = [(slot, size) for slot, size in sizes if size < nbytes]
        all_bytes = nbytes * len(slots) * max(1, len(self.custody.local_ranks))
        growth = sum(nbytes - size for _, size in too_small)
        self.budget.take(rank, growth, all_bytes=all_bytes, slots=len(slots))
        return too_small

    def allocate(self, rank: int, slot: int, nbytes: int) -> int:
        """Allocate a slot's pages, and return a descriptor for :meth:`grow`.

        It takes long, so run it in a thread. An existing slot is enlarged in place, and a new one
        starts from the spare's memory if there is any. Raises MemoryShortError or OSError.
        """
        region = self._regions.get((rank, slot))
        fd = self.spare.take(nbytes) if region is None else os.dup(region.fd)
        if fd is None:
            fd = memfd_create(f"ftrain-rank{rank}-slot{slot}")
        try:
            allocate(fd, nbytes, self.progress.advance, self.numa_nodes.get(rank, -1))
        except MemoryShortError, OSError:
            os.close(fd)
            raise
        return fd

    def grow(self, rank: int, slot: int, fd: int) -> Region:
        """Map the descriptor that :meth:`allocate` returned, and make it the slot's memory.

        An enlarged slot keeps its image. Raises OSError if mapping fails.
        """
        try:
            region = Region(fd)
        except OSError:
            os.close(fd)
            raise
        old = self._regions.get((rank, slot))
        if old is not None:
            old.close()
        self._regions[rank, slot] = region
        # The rank may have left this node during the allocation. This registers it again, so that
        # drop_surplus() finds the slot.
        self.custody.slots(rank)
        return region

    @property
    def memory_bytes(self) -> int:
        """The total size of all slots and frozen blocks."""
        return sum(region.nbytes for region in self._regions.values()) + self.blocks.memory_bytes

    def growth_settled(self) -> None:
        """Act on the slots' final sizes, once they have stopped growing.

        Memory that this node allocated as a spare, and that no rank took, is freed. Rank 0's node
        also tells the spares its sizes.
        """
        ranks = self.custody.local_ranks
        if ranks and all(len(self.allocated(rank)) > 1 for rank in ranks):
            self.spare.release()
        if 0 in ranks:
            self.spare.announce([region.nbytes for region in self._regions.values()])

    def growth_failed(self, nbytes: int) -> None:
        """Refund ``nbytes`` that were charged to the budget but could not be allocated."""
        self.budget.give_back(nbytes)

    def drop_surplus(self) -> list[Place]:
        """Free the unneeded memory of ranks that have left this node, and return its places."""
        dropped = []
        for rank in self.custody.surplus():
            dropped += [(rank, n) for n in self.allocated(rank) if self.drop_slot(rank, n)]
            dropped += self.drop_blocks(rank)
            self.custody.forget(rank)
        return dropped

    # ------------------------------------------------------------ slots

    def grant(self, rank: int, version: VersionId | None, *, patient: bool = False) -> Grant:
        """Choose the slot that the rank writes next, or deny it one; see :meth:`Custody.grant`.

        Any image in the chosen slot is forgotten. A rank that has reserved no memory is denied.
        """
        if not self.allocated(rank):
            return Grant(-1, "no memory reserved")
        self._mark_allocated(rank)
        grant = self.custody.grant(rank, version, patient=patient)
        self._held.pop((rank, grant.slot), None)
        return grant

    def claim(self, rank: int, slot: int, version: VersionId | None) -> bool:
        """Accept a rank's claim that it was granted ``slot``, and return whether it is valid.

        A rank claims its slot when it reconnects. ``version`` is the snapshot that it writes there,
        or None if it has written nothing yet. The claim fails if the slot has no memory, if that
        snapshot is already sealed in it, or if the slot is unwritten and its older image has to be
        kept.
        """
        if (rank, slot) not in self._regions:
            return False
        state = self.custody.slots(rank)[slot]
        if state.state is SlotState.SEALED:
            if state.version == version:
                return False
            if version is None and not self.custody.spare(rank, slot):
                return False

        self.custody.writes(rank, slot, version)
        self._held.pop((rank, slot), None)
        return True

    def seal(self, rank: int, slot: int, version: VersionId) -> None:
        """Record that the slot holds the rank's complete image of ``version``, as the rank says.

        The claim is checked against the image's header, and the data is not read. Raises
        CorruptionError or StateError if the header disagrees.
        """
        state = self.custody.slots(rank)[slot]
        if state.state is SlotState.SEALED and state.version == version:
            return  # the rank repeats its message after reconnecting

        held = self._record_from_header(rank, slot)
        if held is None:
            reader = self.reader(rank, slot)
            reader.require(run_id=self.run_id, rank=rank, state=ImageState.SEALED)
            held = held_of(reader)
            self._last_shares[rank] = (reader.header.index_digest, reader.shares)
        if held.version != version or not held.whole:
            raise StateError(f"slot {slot} of rank {rank} is not a complete snapshot of {version}")

        self.custody.seal(rank, slot, version)
        self._held[rank, slot] = held

    def withdraw(self, rank: int, version: VersionId) -> bool:
        """Forget the rank's image of ``version``, which is wrong; False if there was none."""
        slots = self.custody.withdraw(rank, version)
        for slot in slots:
            self._held.pop((rank, slot), None)
        return bool(slots)

    def vacate(self, rank: int) -> int:
        """Empty one of the rank's slots for a rebuilt image, and return its number.

        Slots that already have memory are preferred. Raises StateError if all are in use.
        """
        self._mark_allocated(rank)
        slots = sorted(enumerate(self.custody.slots(rank)), key=lambda pair: not pair[1].allocated)
        for number, slot in slots:
            if slot.state is SlotState.WRITING or not self.custody.spare(rank, number):
                continue
            if slot.state is SlotState.SEALED:
                slot.apply(SlotEvent.WITHDRAW)
                self._held.pop((rank, number), None)
            return number
        raise StateError(f"rank {rank} has no slot that may be written")

    def reload(self, rank: int, slot: int) -> None:
        """Set a slot's state from its header, unless the slot is known to be sealed.

        This is for a slot whose writer can't report on it: an adopted or rebuilt slot, or a dead
        rank's. A sealed header makes the slot sealed, a begun one leaves it being written, and
        without a valid header it is empty.
        """
        state = self.custody.slots(rank)[slot]
        if state.state is SlotState.SEALED:
            return
        reader = self._try_reader(rank, slot)
        if reader is None:
            if state.state is SlotState.WRITING:
                self.custody.abandon(rank, slot)
        elif reader.state is ImageState.SEALED:
            self.custody.seal(rank, slot, reader.identity.version)
            self._held[rank, slot] = held_of(reader)
        else:
            self.custody.writes(rank, slot, reader.identity.version)

    def claim_overwritten(self, rank: int) -> None:
        """Mark the rank's adopted slots as being written if their headers have changed since.

        The earlier manager may have granted such a slot ahead, and the rank may have overwritten it
        without reaching this manager. So the claim is made on the rank's behalf. It fails if the
        header still names the same snapshot. A slot has no header if the rank has erased the old
        one, but has not written its own.
        """
        for slot, state in enumerate(self.custody.slots(rank)):
            if state.state is SlotState.SEALED and (rank, slot) in self._adopted:
                reader = self._try_reader(rank, slot)
                self.claim(rank, slot, None if reader is None else reader.identity.version)

    def reload_rank(self, rank: int) -> None:
        """Set the state of each slot that a dead rank may have been writing from its header."""
        self.claim_overwritten(rank)
        for slot, state in enumerate(self.custody.slots(rank)):
            if state.state is SlotState.WRITING:
                self.reload(rank, slot)

    def reload_dead_ranks(self) -> None:
        """Find the dead ranks' images that survivors have sealed, but have not reported."""
        for rank in self.takeover.dead:
            self.reload_rank(rank)

    def give_up(self, rank: int, slot: int) -> None:
        """Take back a slot that its rank won't write any more. Only a sealed image stays in it."""
        self.reload(rank, slot)
        if self.custody.slots(rank)[slot].state is SlotState.WRITING:
            self.custody.abandon(rank, slot)

    def reader(self, rank: int, slot: int) -> ImageReader:
        """Return a reader for the slot's image, or raise CorruptionError or StateError."""
        return ImageReader(self.view(rank, slot), where=f"slot {slot} of rank {rank}")

    def share_keys(self, rank: int, slot: int) -> frozenset[str] | None:
        """Return the keys of the shares in a slot's image, or None if its header can't be read.

        A key names a set of ranks that hold identical bytes. A survivor can complete a dead rank's
        image only if its own image has all of that image's keys.
        """
        reader = self._try_reader(rank, slot)
        return None if reader is None else frozenset(share.key for share in reader.shares)

    # ------------------------------------------------------------ snapshots

    def inventory(self) -> tuple[Held, ...]:
        """Return the records of all images here: the whole ones, and then the small ones."""
        whole = [self._held[place] for place in sorted(self._held)]
        whole_keys = {(held.version, held.rank) for held in whole}
        small = [
            held
            for version in sorted(self._smalls)
            for rank, (held, _) in sorted(self._smalls[version].items())
            if (version, rank) not in whole_keys
        ]
        return (*whole, *small)

    def images(self, version: VersionId, ranks: Iterable[int] = ()) -> list[Image]:
        """Return this node's images of ``version`` in rank order; if given, only of ``ranks``.

        A rank's whole image takes precedence over its small one.
        """
        images = {
            rank: Image(rank, False, memoryview(data), None)
            for rank, (_, data) in self._smalls.get(version, {}).items()
        }
        for rank, slot in self.custody.sealed(version):
            images[rank] = Image(rank, True, self._image_view(rank, slot), (rank, slot))
        wanted = set(ranks)
        return [images[rank] for rank in sorted(images) if not wanted or rank in wanted]

    def announcement(self, version: VersionId, node: int, incarnation: int) -> Sealed:
        """Build the message that tells other nodes that all local ranks have sealed ``version``.

        It has each rank's record and small image. If the small images are too large together, they
        are left out, and the snapshot commits without other nodes having them.
        """
        places = [place for place in self.custody.sealed(version) if place in self._held]
        smalls = [self._small_image(*place) for place in places]
        self.smalls_too_large = sum(map(len, smalls)) > _SMALLS_BYTES_MAX
        if self.smalls_too_large:
            smalls = [b""] * len(smalls)
        return Sealed(
            version, node, incarnation, tuple(self._held[place] for place in places), tuple(smalls)
        )

    def records(self, version: VersionId) -> tuple[Held, ...]:
        """Return the records of the whole images of ``version`` that are sealed here."""
        return tuple(
            self._held[place] for place in self.custody.sealed(version) if place in self._held
        )

    def keep_smalls(self, sealed: Sealed) -> None:
        """Keep the small images in another node's announcement.

        Raises RemoteProtocolError if they are damaged or don't match their records.
        """
        if len(sealed.smalls) != len(sealed.held):
            raise RemoteProtocolError(
                f"node {sealed.node} announced snapshots without non-sharded state"
            )
        kept: dict[int, tuple[Held, bytes]] = {}
        for held, data in zip(sealed.held, sealed.smalls, strict=True):
            if data:
                kept[held.rank] = (self._check_small_image(held, data, sealed.version), data)
        if kept:
            self._smalls.setdefault(sealed.version, {}).update(kept)
        self._trim_smalls()

    # ------------------------------------------------------------ helpers

    def _mark_allocated(self, rank: int) -> None:
        """Tell the custody which of the rank's slots have memory, before it chooses one."""
        for number, slot in enumerate(self.custody.slots(rank)):
            slot.allocated = (rank, number) in self._regions

    def _image_view(self, rank: int, slot: int) -> memoryview:
        """Return a sealed image read-only, or the whole slot if damage hides where it ends."""
        view = self.view(rank, slot).toreadonly()
        try:
            header = sealed_header(view, f"slot {slot} of rank {rank}")
        except CorruptionError, StateError:
            return view
        return view[: header.layout.total_bytes]

    def _small_image(self, rank: int, slot: int) -> bytes:
        """Return the small image made from a sealed slot, or ``b""`` if the slot is damaged."""
        try:
            return small_image(self.reader(rank, slot))
        except CorruptionError, StateError:
            return b""

    def _record_from_header(self, rank: int, slot: int) -> Held | None:
        """Return a sealed image's record from its header alone, or None if the index is needed.

        This is the fast path of :meth:`seal`, because reading a large model's index costs more than
        everything else that a snapshot needs here. The record takes only the shares from the index,
        so the previous ones are reused while the index's digest is unchanged.
        """
        # The header has two records, and sealing writes the second.
        record = bytes(self.view(rank, slot)[RECORD_BYTES : 2 * RECORD_BYTES])
        header = read_record(record, f"slot {slot} of rank {rank}")
        index_digest, shares = self._last_shares.get(rank, (b"", ()))
        if header is None or header.state is not ImageState.SEALED:
            return None
        identity = header.identity
        is_this_ranks = (identity.run_id, identity.rank) == (self.run_id, rank)
        if header.index_digest != index_digest or not is_this_ranks:
            return None
        return Held(identity.version, rank, header.digest, shares, header.whole, header.collectives)

    def _check_small_image(self, held: Held, data: bytes, version: VersionId) -> Held:
        """Check another node's small image, and return its record; raises RemoteProtocolError.

        ``held`` is the record of the whole image that it was made from.
        """
        try:
            reader = ImageReader(data, where=f"non-sharded state of rank {held.rank}")
            reader.require(run_id=self.run_id, rank=held.rank, state=ImageState.SEALED)
        except (CorruptionError, StateError) as error:
            raise RemoteProtocolError(
                f"another node's non-sharded state is broken: {error}"
            ) from None
        if reader.identity.version != version or held.version != version or reader.whole:
            raise RemoteProtocolError(f"another node's non-sharded state is not of {version}")
        return replace(held, whole=False, digest=held_of(reader).digest)

    def _trim_smalls(self) -> None:
        """Drop the small images of snapshots that don't need them, except for the newest few."""
        unneeded = [v for v in sorted(self._smalls) if not self.custody.needs_smalls(v)]
        for version in unneeded[:-_SMALL_VERSIONS_KEPT]:
            del self._smalls[version]

    def _try_reader(self, rank: int, slot: int) -> ImageReader | None:
        """Return a reader if the slot has a sealed or begun image of this run and rank, or None."""
        try:
            reader = self.reader(rank, slot)
            reader.require(run_id=self.run_id, rank=rank)
        except CorruptionError, StateError, KeyError:
            return None
        return reader if reader.whole else None


def places_of(images: Sequence[Image]) -> list[Place]:
    """Return the slots that have to be pinned while these images are read."""
    return [image.place for image in images if image.place is not None]
