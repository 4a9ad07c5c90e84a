"""Works out once which bytes of which tensor go where in an image, and then makes those copies.

An *image* is one rank's snapshot, and its *plan* is its layout.  A *piece* is the range of one
tensor's bytes that lies in one chunk of the image.

A capture shares the interpreter with the training thread, so each Python operation here takes time
from training.  Sources and targets are therefore computed with the plan, and a capture makes one
call for each piece.

A GPU tensor is copied in the calling thread's current stream.  That copy is asynchronous if the
target is pinned (``checkpoint/device.py``), and otherwise complete when the call returns.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import replace

import torch

from ftrain.checkpoint.capture.workers import Workers
from ftrain.checkpoint.device import gpus_of
from ftrain.checkpoint.formats.image import ImageWriter
from ftrain.checkpoint.formats.image_plan import ImagePlan, Piece
from ftrain.checkpoint.pinning import piece_ranges
from ftrain.checkpoint.tensors import Changes, StateTensor, storages_of
from ftrain.checkpoint.weak_tensor import WeakTensor

# Below this size, releasing the GIL costs more than the copy.
_SMALL_COPY_BYTES = 128 * 1024
# A thread takes on at least this much at a time.
_TASK_BYTES_MIN = 4 * 1024 * 1024
# A copy that the script makes from a GPU waits for this much of a snapshot (``gpu_streams.py``),
# which takes 0.15 ms at 55 GB/s.
GPU_COPY_BYTES_MAX = 8 * 1024 * 1024

# Two bindings of libc's memmove: the first releases the GIL while it copies, the second keeps it.
_memmove_without_gil = ctypes.memmove
_memmove_with_gil = ctypes.PYFUNCTYPE(
    ctypes.c_void_p, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t
)(ctypes.cast(ctypes.memmove, ctypes.c_void_p).value or 0)


# One copy in host memory: (memmove function, offset in the image's data, source address, bytes).
_Move = tuple[Callable[[int, int, int], object], int, int, int]
# Is told the tensor and the size of the next copy, and may change its GPU's current stream.
BeforeCopy = Callable[[WeakTensor, int], None]


class CopyProgram:
    """The list of copies from ``tensors`` into any image with the layout ``plan``.

    It stores the tensors' present addresses, so a tensor that moves needs a new program.  It keeps
    their memory alive only as far as ``tensors`` do, so a copy may raise TensorGoneError.

    ``guarded`` means that the script may write to an optimizer's tensors at any time.  Those in
    host memory then count as :attr:`Changes.ANYTIME`, because watching them costs about as much as
    copying them.  Those on a GPU are listed in :attr:`checked`.
    """

    def __init__(
        self, plan: ImagePlan, tensors: Iterable[StateTensor], *, guarded: bool = False
    ) -> None:
        self.guarded = guarded
        # The chunk, piece and tensor of each lazy GPU copy that needs a checksum.
        self.checked: list[tuple[int, Piece, WeakTensor]] = []
        self._tensors = {tensor.name: tensor for tensor in tensors}
        self.gpus = gpus_of(self._tensors.values())
        self._storages = storages_of(self._tensors.values())

        # The copies, by chunk and kind of tensor.  Contiguous host tensors need only a memmove.
        # Irregular ones are not contiguous, or are on a device that is neither CPU nor CUDA.
        self._moves: dict[tuple[int, Changes], list[_Move]] = {}
        self._irregular: dict[tuple[int, Changes], list[Piece]] = {}
        self._from_gpus: dict[tuple[int, Changes], list[tuple[Piece, WeakTensor]]] = {}

        self._data_offset = plan.layout.data_offset
        # The tasks and the thread count of ``copy_all``, by number of chunks and kinds of tensors.
        self._tasks: dict[tuple[int, frozenset[Changes]], tuple[list[list[_Move]], int]] = {}

        for chunk in range(plan.layout.chunks):
            for piece in plan.pieces(chunk):
                self._add(chunk, piece)

    def hold(self) -> list[object]:
        """Return strong references that keep the tensors' GPU memory allocated."""
        return [storage() for storage in self._storages]

    def has(self, kinds: Collection[Changes]) -> bool:
        """Whether there is anything of these kinds to copy."""
        return self.has_on_gpu(kinds) or any(
            kind in kinds for _, kind in (*self._moves, *self._irregular)
        )

    def has_on_gpu(self, kinds: Collection[Changes]) -> bool:
        """Whether anything of these kinds is to be copied from a GPU."""
        return any(kind in kinds for _, kind in self._from_gpus)

    def copy_all(self, writer: ImageWriter, kinds: Collection[Changes], workers: Workers) -> None:
        """Do :meth:`copy` for all chunks.  ``workers`` share the contiguous host tensors."""
        cache_key = writer.chunks, frozenset(kinds)
        if self._from_gpus or self._irregular:
            for chunk in range(writer.chunks):
                self.copy(writer, chunk, kinds, contiguous=False)

        if cache_key not in self._tasks:
            keys = [(chunk, kind) for kind in kinds for chunk in range(writer.chunks)]
            moves = [move for key in keys for move in self._moves.get(key, ())]
            nbytes = sum(move[3] for move in moves)
            threads = workers.threads_for(nbytes)
            bytes_per_thread = -(-nbytes // threads)
            self._tasks[cache_key] = _group_into_tasks(moves, bytes_per_thread), threads
        tasks, threads = self._tasks[cache_key]
        if not tasks:
            return
        base = ctypes.addressof(ctypes.c_char.from_buffer(writer.data))

        def run(task: int) -> None:
            for move, offset, source, nbytes in tasks[task]:
                move(base + offset, source, nbytes)

        workers.run(len(tasks), run, threads)

    def copy(
        self,
        writer: ImageWriter,
        chunk: int,
        kinds: Iterable[Changes],
        *,
        contiguous: bool = True,
        before_copy: BeforeCopy | None = None,
    ) -> None:
        """Copy the pieces of these ``kinds`` that lie in ``chunk``.  GPU copies are only enqueued.

        ``contiguous=False`` leaves out the contiguous host tensors.
        """
        data = writer.data
        base = ctypes.addressof(ctypes.c_char.from_buffer(data))
        for kind in kinds:
            for piece, tensor in self._from_gpus.get((chunk, kind), ()):
                if before_copy is not None:
                    before_copy(tensor, piece.nbytes)
                target = torch.frombuffer(
                    data, dtype=torch.uint8, count=piece.nbytes, offset=piece.offset
                )
                part = tensor.read(piece.start, piece.nbytes, in_background=True)
                target.copy_(part, non_blocking=True)

            moves = self._moves.get((chunk, kind), ()) if contiguous else ()
            for move, offset, source, nbytes in moves:
                move(base + offset, source, nbytes)

            for piece in self._irregular.get((chunk, kind), ()):
                self._copy_irregular(piece, base)

    def _add(self, chunk: int, piece: Piece) -> None:
        """Record how to copy ``piece``, according to its tensor's device and memory layout."""
        state_tensor = self._tensors[piece.segment.name]
        key = chunk, state_tensor.changes
        guarded = self.guarded and state_tensor.changes is Changes.IN_STEP

        # A GPU tensor that is not contiguous is rearranged on the GPU for each copy.
        if state_tensor.counter.is_cuda:
            weak = state_tensor.weak
            if guarded:
                self.checked.append((chunk, piece, weak))
            slot_offset = self._data_offset + piece.offset
            # A tensor that is not contiguous would be rearranged for each of the short copies.
            split = _short_ranges if weak.is_contiguous else piece_ranges
            for start, stop in split(slot_offset, slot_offset + piece.nbytes):
                skipped = start - slot_offset
                sub_piece = replace(
                    piece,
                    offset=piece.offset + skipped,
                    start=piece.start + skipped,
                    nbytes=stop - start,
                )
                self._from_gpus.setdefault(key, []).append((sub_piece, weak))
            return

        tensor = state_tensor.tensor
        if guarded:
            key = chunk, Changes.ANYTIME
        if not tensor.is_contiguous() or not tensor.is_cpu:
            self._irregular.setdefault(key, []).append(piece)
            return
        move = _memmove_with_gil if piece.nbytes < _SMALL_COPY_BYTES else _memmove_without_gil
        source = tensor.data_ptr() + piece.start
        self._moves.setdefault(key, []).append((move, piece.offset, source, piece.nbytes))

    def _copy_irregular(self, piece: Piece, base: int) -> None:
        """Copy a piece through a contiguous host copy.  ``base`` is the image data's address."""
        tensor = self._tensors[piece.segment.name].tensor
        part = bytes_of(tensor)[piece.start : piece.start + piece.nbytes].cpu()
        _memmove_without_gil(base + piece.offset, part.data_ptr(), piece.nbytes)


def _short_ranges(start: int, stop: int) -> Iterator[tuple[int, int]]:
    """Split a range of a slot into short copies, none of which leaves one of its pinned ranges."""
    for first, end in piece_ranges(start, stop):
        for offset in range(first, end, GPU_COPY_BYTES_MAX):
            yield offset, min(end, offset + GPU_COPY_BYTES_MAX)


def _group_into_tasks(moves: Iterable[_Move], bytes_max: int) -> list[list[_Move]]:
    """Group ``moves`` into tasks, the largest first, so that threads end at about the same time.

    Adjacent moves, such as the pieces of one tensor, are first joined up to ``bytes_max``.  That is
    faster, because libc bypasses the CPU's caches only for a very large copy.
    """
    joined: list[_Move] = []
    for move, offset, source, nbytes in moves:
        if joined:
            _, last_offset, last_source, size = joined[-1]
            is_adjacent = (last_offset + size, last_source + size) == (offset, source)
            if is_adjacent and size + nbytes <= bytes_max:
                size += nbytes
                move = _memmove_with_gil if size < _SMALL_COPY_BYTES else _memmove_without_gil
                joined[-1] = move, last_offset, last_source, size
                continue
        joined.append((move, offset, source, nbytes))

    tasks: list[list[_Move]] = []
    task_bytes = _TASK_BYTES_MIN  # so that the first move opens a task
    for joined_move in sorted(joined, key=lambda candidate: -candidate[3]):
        if task_bytes >= _TASK_BYTES_MIN:
            tasks.append([])
            task_bytes = 0
        tasks[-1].append(joined_move)
        task_bytes += joined_move[3]
    return tasks


def bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor's bytes in row-major order, as a flat uint8 tensor on the same device.

    The result is a view if the tensor is contiguous, and otherwise a copy.
    """
    return tensor.detach().contiguous().as_strided((tensor.numel(),), (1,)).view(torch.uint8)
