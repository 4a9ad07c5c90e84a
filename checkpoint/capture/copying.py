"""The copies that make an image out of tensors, looked up once per plan.

A capture runs beside the training thread in the same interpreter: each Python operation here is
time that the training thread can't have.  So what is copied from where is worked out when the plan
is made, and a capture is one call per piece.

What lies on a GPU is copied in the calling thread's current stream there: into page-locked memory
(see device.py) behind the caller's back, into other memory before the call returns.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Collection, Iterable
from dataclasses import replace

import torch

from ftrain.checkpoint.capture.workers import Workers
from ftrain.checkpoint.device import gpus_of
from ftrain.checkpoint.formats.image import ImageWriter
from ftrain.checkpoint.formats.image_plan import ImagePlan, Piece
from ftrain.checkpoint.pinning import piece_ranges
from ftrain.checkpoint.tensors import Changes, StateTensor, storages_of
from ftrain.checkpoint.weak_tensor import WeakTensor

_SMALL_COPY_BYTES = 128 * 1024  # below this, giving up the GIL costs more than the copy
_TASK_BYTES_MIN = 4 * 1024 * 1024  # that a thread takes on at a time

# The same memmove twice: one gives up the GIL while it copies, the other does not.
_memmove_free = ctypes.memmove
_memmove_held = ctypes.PYFUNCTYPE(
    ctypes.c_void_p, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t
)(ctypes.cast(ctypes.memmove, ctypes.c_void_p).value or 0)


_Move = tuple[Callable[[int, int, int], object], int, int, int]  # function, offset, source, bytes


class CopyProgram:
    """Copies from ``tensors`` to images of ``plan``.

    The addresses are those of now: whoever moves a tensor's memory needs another program.  It keeps
    the memory alive only as far as ``tensors`` do, so a copy may raise TensorGoneError.

    ``guarded``: the script may write to an optimizer's tensors at any time. Those in host memory
    then count as :attr:`Changes.ANYTIME`, because watching them costs about as much as copying
    them. Those on a GPU are listed in :attr:`checked`, with their chunks.
    """

    def __init__(
        self, plan: ImagePlan, tensors: Iterable[StateTensor], *, guarded: bool = False
    ) -> None:
        self.guarded = guarded
        self.checked: list[tuple[int, Piece, WeakTensor]] = []
        self._tensors = {tensor.name: tensor for tensor in tensors}
        self.gpus = gpus_of(self._tensors.values())
        self._storages = storages_of(self._tensors.values())
        self._moves: dict[tuple[int, Changes], list[_Move]] = {}
        self._others: dict[tuple[int, Changes], list[Piece]] = {}
        self._from_gpus: dict[tuple[int, Changes], list[tuple[Piece, WeakTensor]]] = {}
        self._data_offset = plan.layout.data_offset
        self._tasks: dict[tuple[int, frozenset[Changes]], tuple[list[list[_Move]], int]] = {}
        for chunk in range(plan.layout.chunks):
            for piece in plan.pieces(chunk):
                self._add(chunk, piece)

    def hold(self) -> list[object]:
        """The tensors' GPU memory stays allocated for as long as the result is kept."""
        return [storage() for storage in self._storages]

    def has(self, kinds: Collection[Changes]) -> bool:
        """Whether there is anything of these kinds to copy."""
        return self.has_on_gpu(kinds) or any(
            kind in kinds for _, kind in (*self._moves, *self._others)
        )

    def has_on_gpu(self, kinds: Collection[Changes]) -> bool:
        """Whether anything of these kinds is to be copied from a GPU."""
        return any(kind in kinds for _, kind in self._from_gpus)

    def copy_all(self, writer: ImageWriter, kinds: Collection[Changes], workers: Workers) -> None:
        """:meth:`copy` for all chunks.  ``workers`` share the contiguous host tensors."""
        key = writer.chunks, frozenset(kinds)
        if self._from_gpus or self._others:
            for chunk in range(writer.chunks):
                self.copy(writer, chunk, kinds, contiguous=False)
        if key not in self._tasks:
            places = [(chunk, kind) for kind in kinds for chunk in range(writer.chunks)]
            moves = [move for place in places for move in self._moves.get(place, ())]
            nbytes = sum(move[3] for move in moves)
            threads = workers.threads_for(nbytes)
            self._tasks[key] = _tasks_of(moves, -(-nbytes // threads)), threads
        tasks, threads = self._tasks[key]
        if not tasks:
            return
        base = ctypes.addressof(ctypes.c_char.from_buffer(writer.data))

        def run(task: int) -> None:
            for move, offset, source, nbytes in tasks[task]:
                move(base + offset, source, nbytes)

        workers.run(len(tasks), run, threads)

    def copy(
        self, writer: ImageWriter, chunk: int, kinds: Iterable[Changes], *, contiguous: bool = True
    ) -> None:
        """Copy what lies in ``chunk`` and is of these kinds; from GPUs: launch the copies.

        Without ``contiguous``, the host's contiguous tensors are left out.
        """
        data = writer.data
        base = ctypes.addressof(ctypes.c_char.from_buffer(data))
        for kind in kinds:
            for piece, tensor in self._from_gpus.get((chunk, kind), ()):
                target = torch.frombuffer(
                    data, dtype=torch.uint8, count=piece.nbytes, offset=piece.offset
                )
                part = tensor.read(piece.start, piece.nbytes, in_background=True)
                target.copy_(part, non_blocking=True)
            for move, offset, source, nbytes in (
                self._moves.get((chunk, kind), ()) if contiguous else ()
            ):
                move(base + offset, source, nbytes)
            for piece in self._others.get((chunk, kind), ()):
                self._copy_piece(piece, base)

    def _add(self, chunk: int, piece: Piece) -> None:
        found = self._tensors[piece.segment.name]
        place = chunk, found.changes
        guarded = self.guarded and found.changes is Changes.IN_STEP
        if found.counter.is_cuda:  # one that is not contiguous is rearranged there for each copy
            weak = found.weak
            if guarded:
                self.checked.append((chunk, piece, weak))
            first = self._data_offset + piece.offset
            for start, stop in piece_ranges(first, first + piece.nbytes):  # as they are pinned
                skipped = start - first
                one = replace(
                    piece,
                    offset=piece.offset + skipped,
                    start=piece.start + skipped,
                    nbytes=stop - start,
                )
                self._from_gpus.setdefault(place, []).append((one, weak))
            return
        tensor, place = found.tensor, (chunk, Changes.ANYTIME) if guarded else place
        if not tensor.is_contiguous() or not tensor.is_cpu:
            self._others.setdefault(place, []).append(piece)
            return
        move = _memmove_held if piece.nbytes < _SMALL_COPY_BYTES else _memmove_free
        source = tensor.data_ptr() + piece.start
        self._moves.setdefault(place, []).append((move, piece.offset, source, piece.nbytes))

    def _copy_piece(self, piece: Piece, base: int) -> None:
        """A piece of a tensor that does not lie in memory as in the image."""
        tensor = self._tensors[piece.segment.name].tensor
        part = bytes_of(tensor)[piece.start : piece.start + piece.nbytes].cpu()
        _memmove_free(base + piece.offset, part.data_ptr(), piece.nbytes)


def _tasks_of(moves: Iterable[_Move], bytes_max: int) -> list[list[_Move]]:
    """Group ``moves`` into tasks, the largest first, so that threads end at about the same time.

    A tensor's pieces are joined again, up to ``bytes_max``: libc bypasses the caches only for a
    very large copy, which is faster.
    """
    joined: list[_Move] = []
    for move, offset, source, nbytes in moves:
        if joined:
            _, last_offset, last_source, size = joined[-1]
            follows = (last_offset + size, last_source + size) == (offset, source)
            if follows and size + nbytes <= bytes_max:
                size += nbytes
                move = _memmove_held if size < _SMALL_COPY_BYTES else _memmove_free
                joined[-1] = move, last_offset, last_source, size
                continue
        joined.append((move, offset, source, nbytes))
    tasks: list[list[_Move]] = []
    size = _TASK_BYTES_MIN
    for one in sorted(joined, key=lambda one: -one[3]):
        if size >= _TASK_BYTES_MIN:
            tasks.append([])
            size = 0
        tasks[-1].append(one)
        size += one[3]
    return tasks


def bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    """A tensor's elements as they follow each other in an image; in place, if it is contiguous."""
    return tensor.detach().contiguous().as_strided((tensor.numel(),), (1,)).view(torch.uint8)
