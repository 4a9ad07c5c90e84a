"""An encoded tree (codec.py) that is not packed yet, or whose GPU tensors are on their way."""

from __future__ import annotations

from collections.abc import Callable, Collection
from copy import copy as shallow_copy
from typing import Any

import torch

from ftrain.checkpoint.device import StreamEvents, copy_to_host
from ftrain.checkpoint.formats import codec
from ftrain.checkpoint.formats.header import SMALL_BYTES_MAX

_LONGEST_NUMBER = 2**63  # takes as many bytes as any float or int
_BYTE = torch.zeros(1, dtype=torch.uint8, device="cpu")


class LateTree:
    """Has the values that the tensors had in their current streams when it was made.

    ``bytes()`` waits for the GPUs.  ``len()`` does not, and may be a few bytes too high.
    """

    def __init__(self) -> None:
        self._copies: list[torch.Tensor] = []  # in pinned memory, which the structure points into
        self._gpus: set[torch.device] = set()
        self._structure: object = None
        self._tree: object = None  # until its size is checked
        self._nbytes = 0
        self._unread: list[Callable[[], object]] = []
        self._values: dict[int, object] = {}  # the structures of those that are read, by id
        self._arrived = StreamEvents(())

    @classmethod
    def encode(cls, tree: object) -> bytes | LateTree:
        """``encode_tree`` that never waits for a GPU; plain bytes if the tree has nothing there."""
        return cls._of(tree).packed()

    @classmethod
    def take(cls, tree: object) -> LateTree:
        """Copy the values without packing, which takes two more copies and may not be needed."""
        late = cls._of(tree)
        if late._gpus:
            late._tree = _without_gpus(tree)
        return late

    @classmethod
    def _of(cls, tree: object) -> LateTree:
        late = cls()
        late._tree, late._structure = tree, codec.structure_of(tree, "state", late)
        if late._gpus:
            late._arrived = StreamEvents(late._gpus)
        return late

    def packed(self) -> bytes | LateTree:
        """Plain bytes, or itself if it has tensors of a GPU.  StateError if it is too large."""
        if self._nbytes and self._copies:
            return self
        encoded = self._pack(lambda tensor: _LONGEST_NUMBER)
        codec.check_size(self._tree, "state", len(encoded))
        self._tree, self._nbytes = None, len(encoded)
        return self if self._copies else encoded

    @property
    def gpus(self) -> tuple[torch.device, ...]:
        """The GPUs that ``bytes()`` waits for."""
        return self._arrived.gpus

    def fetch(self, tensor: torch.Tensor) -> torch.Tensor:
        """Enqueue a copy of a GPU tensor to the host, and return it unfilled."""
        copy = copy_to_host(tensor.resolve_conj().resolve_neg())
        self._copies.append(copy)
        self._gpus.add(tensor.device)
        return copy

    def defer(self, value: codec.Deferred) -> object:
        """Read it when the tree is first packed; returns what stands for it in the structure."""
        self._unread.append(value.read)
        return value.read

    def without_unread(self) -> LateTree:
        """A tree with None for each deferred value that is not read yet."""
        other = shallow_copy(self)
        other._unread = []
        return other

    def __len__(self) -> int:
        return self._nbytes or len(self.packed())

    def __bytes__(self) -> bytes:
        self._arrived.synchronize()
        return self._pack(torch.Tensor.item)

    def _pack(self, number: Callable[[torch.Tensor], object]) -> bytes:
        if self._unread:
            read = {id(one): codec.structure_of(one(), "state") for one in self._unread}
            self._values, self._unread = read, []

        def value_of(one: Any) -> object:
            return number(one) if isinstance(one, torch.Tensor) else self._values.get(id(one))

        return codec.pack(self._structure, value_of)


def _without_gpus(tree: object) -> object:
    """A tree of about the same sizes, for an error message, that keeps no GPU memory allocated."""
    if isinstance(tree, torch.Tensor) and tree.is_cuda and tree.layout is torch.strided:
        return _BYTE.expand(tree.nbytes)
    if isinstance(tree, dict):
        return {key: _without_gpus(value) for key, value in tree.items()}
    if isinstance(tree, list | tuple) and tree and not isinstance(tree[0], int | float | str):
        return [_without_gpus(value) for value in tree]
    return tree


SmallState = bytes | LateTree
"""A boundary's encoded small state."""


def packed(small: SmallState) -> SmallState:
    """See :meth:`LateTree.packed`; for a boundary that is saved."""
    return small.packed() if isinstance(small, LateTree) else small


def with_entry(
    small: SmallState,
    key: str,
    read: Callable[[], object],
    nbytes: int,
    gpus: Collection[torch.device],
) -> SmallState:
    """``small`` with one more item, which takes ``nbytes`` at most.  ``read`` returns its value,
    and waits for ``gpus`` to do so."""
    extended = _Extended(small := packed(small), lambda: {key: read()}, nbytes, gpus)
    if len(extended) > SMALL_BYTES_MAX:
        return small
    return extended if extended.gpus else bytes(extended)


class _Extended(LateTree):
    def __init__(
        self,
        base: SmallState,
        read: Callable[[], object],
        nbytes: int,
        gpus: Collection[torch.device],
    ) -> None:
        self._base, self._read, self._nbytes = base, read, len(base) + nbytes
        self._gpus = {*gpus, *getattr(base, "gpus", ())}

    def packed(self) -> LateTree:
        return self

    @property
    def gpus(self) -> tuple[torch.device, ...]:
        return tuple(self._gpus)

    def __bytes__(self) -> bytes:
        return codec.joined(bytes(self._base), codec.encode_tree(self._read()))
