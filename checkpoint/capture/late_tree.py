"""Encodes a step boundary's non-sharded state without making the training thread wait.

That state is a *tree* of dicts, lists and values.  ``checkpoint/formats/codec.py`` encodes it in
two stages: it copies the values into a *structure*, and then *packs* that into bytes.  A
:class:`LateTree` is the state between the two.  Packing is put off for either of two reasons:

- The tree has GPU tensors, whose copies to the host are still on their way.  The capture thread
  then waits for them and packs.
- The boundary may never be saved, so packing may not be needed.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from copy import copy as shallow_copy
from typing import Any

import torch

from ftrain.checkpoint.device import StreamEvents, copy_to_host
from ftrain.checkpoint.formats import codec
from ftrain.checkpoint.formats.header import SMALL_BYTES_MAX
from ftrain.checkpoint.formats.value_types import DICTS

# Stands in for a number that is still on a GPU.  No float or int takes more bytes when packed.
_WIDEST_NUMBER = 2**63
_BYTE = torch.zeros(1, dtype=torch.uint8, device="cpu")


class LateTree:
    """A tree whose values are captured, but not packed into bytes yet.

    Create one with :meth:`encode` or :meth:`take`, in the training thread.  Its GPU tensors get the
    values that they have at that point of their current streams.  ``bytes()`` waits for the GPUs,
    and packs.  ``len()`` does not wait, and may be a few bytes too high.
    """

    def __init__(self) -> None:
        # The pinned host copies of the GPU tensors.  The structure points into their memory.
        self._copies: list[torch.Tensor] = []
        self._gpus: set[torch.device] = set()
        self._structure: object = None  # the codec's form of the tree, ready to be packed
        # The original tree, kept until the size check so that its error can name the largest parts.
        self._tree: object = None
        self._nbytes = 0  # an upper bound of the packed size; 0 before ``packed``
        # The functions that read deferred values, and by their ids the structures of those read.
        self._unread: list[Callable[[], object]] = []
        self._deferred_structures: dict[
            int, object
        ] = {}  # the structures of those that are read, by id
        self._arrived = StreamEvents(())  # events that follow the copies

    @classmethod
    def encode(cls, tree: object) -> bytes | LateTree:
        """Encode ``tree`` without waiting for a GPU.  Returns bytes if it has no GPU tensors."""
        return cls._of(tree).packed()

    @classmethod
    def take(cls, tree: object) -> LateTree:
        """Copy the values of ``tree`` but put off packing, which takes two more copies."""
        late = cls._of(tree)
        if late._gpus:
            late._tree = _without_gpus(tree)
        return late

    @classmethod
    def _of(cls, tree: object) -> LateTree:
        """Build the structure of ``tree``.  The codec calls :meth:`fetch` and :meth:`defer`."""
        late = cls()
        late._tree = tree
        late._structure = codec.structure_of(tree, "state", late)
        if late._gpus:
            late._arrived = StreamEvents(late._gpus)
        return late

    def packed(self) -> bytes | LateTree:
        """Check the size, and return the packed bytes, or this object if it has GPU tensors.

        It does not wait for a GPU.  Raises StateError if the tree is too large.
        """
        if self._nbytes and self._copies:
            return self
        encoded = self._pack(lambda tensor: _WIDEST_NUMBER)
        codec.check_size(self._tree, "state", len(encoded))
        self._tree = None
        self._nbytes = len(encoded)
        return self if self._copies else encoded

    @property
    def gpus(self) -> tuple[torch.device, ...]:
        """The GPUs that ``bytes()`` waits for."""
        return self._arrived.gpus

    def fetch(self, tensor: torch.Tensor) -> torch.Tensor:
        """Enqueue a copy of a GPU tensor to the host, and return the copy before it is filled."""
        copy = copy_to_host(tensor.resolve_conj().resolve_neg())
        self._copies.append(copy)
        self._gpus.add(tensor.device)
        return copy

    def defer(self, value: codec.Deferred) -> object:
        """Return a placeholder for a slow ``value``, which is read at the first packing."""
        self._unread.append(value.read)
        return value.read

    def without_unread(self) -> LateTree:
        """Return a copy of this tree that has None for each deferred value that is not read yet."""
        other = shallow_copy(self)
        other._unread = []
        return other

    def __len__(self) -> int:
        return self._nbytes or len(self.packed())

    def __bytes__(self) -> bytes:
        self._arrived.synchronize()
        return self._pack(torch.Tensor.item)

    def _pack(self, read_number: Callable[[torch.Tensor], object]) -> bytes:
        """Pack the structure, and fill in its placeholders.

        ``read_number`` returns the value of a number that was fetched from a GPU as a tensor.
        """
        if self._unread:
            structures = {id(read): codec.structure_of(read(), "state") for read in self._unread}
            self._deferred_structures = structures
            self._unread = []

        def value_of(placeholder: Any) -> object:
            if isinstance(placeholder, torch.Tensor):
                return read_number(placeholder)
            return self._deferred_structures.get(id(placeholder))

        return codec.pack(self._structure, value_of)


def _without_gpus(tree: object) -> object:
    """Return a tree of about the same sizes that keeps no GPU memory allocated.

    It serves only to word the error for a tree that is too large.
    """
    if isinstance(tree, torch.Tensor) and tree.is_cuda and tree.layout is torch.strided:
        return _BYTE.expand(tree.nbytes)
    if isinstance(tree, DICTS):
        return {key: _without_gpus(value) for key, value in tree.items()}
    if isinstance(tree, list | tuple) and tree and not isinstance(tree[0], int | float | str):
        return [_without_gpus(value) for value in tree]
    return tree


SmallState = bytes | LateTree
"""The encoded non-sharded state of a step boundary, which identifiers call *small*."""


def packed(small: SmallState) -> SmallState:
    """Apply :meth:`LateTree.packed` unless ``small`` is bytes.  Called when a boundary is saved."""
    return small.packed() if isinstance(small, LateTree) else small


def with_entry(
    small: SmallState,
    key: str,
    read: Callable[[], object],
    nbytes: int,
    gpus: Collection[torch.device],
) -> SmallState:
    """Return ``small`` with one more top-level item, or without it if it would not fit.

    Args:
        small: the encoded state, whose top level is a dict.
        key: the new item's key.
        read: returns the item's value.  If there are GPUs to wait for, it is called only when the
            result is turned into bytes.
        nbytes: an upper bound of the item's encoded size.
        gpus: the GPUs that ``read`` waits for.
    """
    small = packed(small)
    extended = _Extended(small, lambda: {key: read()}, nbytes, gpus)
    if len(extended) > SMALL_BYTES_MAX:
        return small
    return extended if extended.gpus else bytes(extended)


class _Extended(LateTree):
    """An encoded ``base`` and the further items that ``read`` returns, joined by ``bytes()``.

    It has no structure of its own, and supports only ``packed``, ``gpus``, ``len`` and ``bytes``.
    """

    def __init__(
        self,
        base: SmallState,
        read: Callable[[], object],
        nbytes: int,
        gpus: Collection[torch.device],
    ) -> None:
        self._base = base
        self._read = read
        self._nbytes = len(base) + nbytes
        self._gpus = {*gpus, *getattr(base, "gpus", ())}

    def packed(self) -> LateTree:
        return self

    @property
    def gpus(self) -> tuple[torch.device, ...]:
        return tuple(self._gpus)

    def __bytes__(self) -> bytes:
        return codec.joined(bytes(self._base), codec.encode_tree(self._read()))
