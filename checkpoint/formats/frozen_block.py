"""The memory that holds a rank's frozen tensors once for all of its snapshots.

A block is ``[label page][data]``, and its data are the last chunks of an image. A slot holds the
rest of that image. The label is a hash of the chunks' digests, so an image's chunk table says which
block completes it. A labelled block is never written again. Nothing here imports torch.
"""

from __future__ import annotations

from dataclasses import replace

from ftrain.checkpoint.formats.digest import DIGEST_BYTES, digest_of
from ftrain.checkpoint.formats.header import PAGE_BYTES, RECORD_BYTES, SMALL_BYTES_MAX, read_record
from ftrain.checkpoint.formats.image_plan import ImagePlan
from ftrain.comms.errors import CorruptionError, StateError

# A slot and a block are mapped as one image, so they must meet at a page of the system.  This is
# the largest page of arm64, and all hosts use it, so that they lay out their images alike.
SYSTEM_PAGE_BYTES_MAX = 64 * 1024
LABEL_BYTES = SYSTEM_PAGE_BYTES_MAX


def aligned_for_block(plan: ImagePlan, first: int) -> ImagePlan:
    """The plan with so much more room for small state that a block can begin at ``first``.

    ``first`` is an offset in the data.  Files hold no such room, so they are not affected.
    """
    room = plan.small_bytes_max + -(plan.layout.data_offset + first) % SYSTEM_PAGE_BYTES_MAX
    return replace(plan, small_bytes_max=room) if room <= SMALL_BYTES_MAX else plan


def write_label(block: memoryview, digests: bytes) -> None:
    """Declare the block complete; ``digests`` are those of its chunks, joined."""
    block[:DIGEST_BYTES] = digest_of(digests)


def has_label(block: memoryview, digests: bytes) -> bool:
    """Whether the block was completed with chunks of these digests."""
    return bytes(block[:DIGEST_BYTES]) == digest_of(digests)


def block_offset(slot: memoryview, block: memoryview) -> int:
    """Where the block's data begin in the slot's image; 0 if they are not that image's."""
    try:
        sealed = read_record(bytes(slot[RECORD_BYTES:PAGE_BYTES]), "a slot")
        header = sealed or read_record(bytes(slot[:RECORD_BYTES]), "a slot")
    except CorruptionError, StateError:
        return 0
    if header is None:
        return 0
    layout = header.layout
    offset = layout.total_bytes - (len(block) - LABEL_BYTES)
    first, rest = divmod(offset - layout.data_offset, layout.chunk_bytes)
    if first < 0 or rest or offset > len(slot):
        return 0
    digests = slot[layout.table_offset :][first * DIGEST_BYTES : layout.chunks * DIGEST_BYTES]
    return offset if has_label(block, bytes(digests)) else 0
