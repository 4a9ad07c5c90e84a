"""From images and files back into live tensors.

Any image that holds a byte is as good as any other, because ranks under one share key hold the same
bytes.  So a damaged chunk is a gap like any other, filled from the next image that has those bytes.
Nothing here cares how the job was laid out over ranks when it was saved (placement.py).
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack
from dataclasses import replace
from functools import partial
from secrets import randbelow
from typing import Any, Protocol, TypeVar

import torch

from ftrain.checkpoint.boxes import Copy, Region, boxes_of, disjoint
from ftrain.checkpoint.device import gpus_of, thread_initializer
from ftrain.checkpoint.formats.codec import decode_tree
from ftrain.checkpoint.formats.header import ImageIdentity
from ftrain.checkpoint.formats.image import ImageReader
from ftrain.checkpoint.formats.image_plan import ImagePlan, Piece, Segment
from ftrain.checkpoint.formats.segment_reader import ReadsAhead, Scratch
from ftrain.checkpoint.scatter import Home
from ftrain.checkpoint.tensors import StateTensor, tensor_bytes
from ftrain.comms.errors import CorruptionError, RestoreError, RestoreLimitError, StateError
from ftrain.comms.protocol.messages import Share
from ftrain.runtime.state.loading.placement import Span, Staging, Target, targets_of
from ftrain.runtime.state.loading.progress import RestoreProgress
from ftrain.runtime.state.loading.readback import written_regions
from ftrain.runtime.state.repartition.names import KEEP_NAMES
from ftrain.runtime.step.restore.saved_ranks import SavedRanks, owned_by

_SAMPLED = 16

_Item = TypeVar("_Item")
_Result = TypeVar("_Result")
# Context managers that a restore enters with the live tensors that it is about to overwrite.
around_overwrite: list[Callable[[Iterable[torch.Tensor]], AbstractContextManager[None]]] = []


class Source(Protocol):
    """One rank's share of a version, in memory or in a file."""

    where: str

    @property
    def whole(self) -> bool: ...
    @property
    def packed(self) -> bool: ...
    @property
    def identity(self) -> ImageIdentity: ...
    @property
    def plan(self) -> ImagePlan: ...
    @property
    def shares(self) -> tuple[Share, ...]: ...
    @property
    def chunks(self) -> int: ...
    @property
    def small(self) -> bytes: ...
    def read_into(
        self, chunk: int, homes: Sequence[Home], scratch: Scratch, *, verify: bool = True
    ) -> memoryview: ...


Found = Sequence["Source | CorruptionError"]


_Wanted = tuple[Target, Piece, Span]
_Done = tuple[list[_Wanted], "CorruptionError | None"]


class Restoration:
    """Puts one version together from images, and passes over what is damaged in them.

    Args:
        images: the nearest ones; all of them are looked at. An error stands for one that is there
            and can't be read.
        more: asked for the next ones while something is missing; gives none when there are none.
        verify: which chunks are compared with their digests before their bytes are used, and are
            read back from the live tensors afterwards: "always", "sampled" (one in 16) or "off".
        readers: threads that read and copy.
        progress: counts the bytes, and has the barrier at which :func:`restore` waits.

    Attributes:
        same_model: the script's model is known to be the saved one, so a tensor that does not fit
            is no sign of another model.
        candidates: if set, a tensor that needs another owner is taken only from these saved ranks.
        overlapping: names of tensors whose saved boxes overlap.  Only an equal box is read.
        reopen: opens the same version again, after this object's images were closed; None if
            nothing keeps that version.
    """

    is_checkpoint = False  # an earlier launch may have saved it, with another layout

    def __init__(
        self,
        images: Found,
        more: Callable[[], Found] = tuple,
        *,
        verify: str = "always",
        readers: int = 1,
        progress: RestoreProgress | None = None,
    ) -> None:
        self.damage: list[str] = []  # each damaged image once, in words
        self.sources: list[str] = []  # images that something damaged was repaired from
        self._images: list[Source] = []
        self._more = more
        self._verify = verify
        self._first_sample = randbelow(_SAMPLED)  # not from the script's generator
        self._readers = readers
        self.progress = progress or RestoreProgress()
        self._gpus: tuple[torch.device, ...] = ()  # of the tensors being filled
        self._damaged: set[int] = set()  # images
        self._unreadable = False  # of what an image held nothing is known
        self._targets: dict[tuple[str, str], Target] = {}  # not filled yet, by name and owner
        self.same_model = False
        self.candidates: set[int] | None = None
        self.overlapping: set[str] = set()
        self.reopen: Callable[[], AbstractContextManager[Restoration]] | None = None
        self.own: Source | None = None  # where the small state came from
        self._nearest = {id(image) for image in self._take(images)}

    @property
    def world_size(self) -> int:
        """Number of ranks that the version is of; 0: nothing is known."""
        return max((image.identity.world_size for image in self._images), default=0)

    @property
    def topologies(self) -> frozenset[str]:
        """The model topology hashes in the images seen so far; pipeline stages have several."""
        return frozenset(image.identity.topology for image in self._images)

    @property
    def names(self) -> frozenset[str]:
        """The names of the tensors in the images seen so far."""
        return frozenset(s.name for image in self._images for s in image.plan.segments)

    def survey(self, *, each_rank: bool = False) -> list[SavedRanks]:
        """What all ranks have saved.  ``each_rank``: don't list ranks together that are alike."""
        return [
            SavedRanks(image.identity.topology, [image.identity.rank], image.plan.segments)
            for image in self._each()
        ]

    def small(self, rank: int, device: torch.device | None = None) -> dict[str, Any]:
        """The non-sharded state of ``rank`` modulo the saved world size, from the first good copy.

        ``device``: as for :func:`decode_tree`.  Raises CorruptionError if every copy is damaged,
        and RestoreError if there is none.
        """
        repaired = False
        for image in self._each():
            if image.identity.rank != rank % image.identity.world_size:
                continue
            try:
                tree = decode_tree(image.small, device)
                if not isinstance(tree, dict):
                    raise CorruptionError(f"{image.where} holds no training state")
            except CorruptionError as error:
                self._note_damage(image, error)
                repaired = True
                continue
            if repaired or self._stands_in(image):
                self._note_source(image)
            self.own = image
            return tree
        raise self._lack(f"no copy of rank {rank}'s own state is left for this step")

    def fill(self, tensors: Sequence[StateTensor], topology: str = "") -> None:
        """Fill ``tensors``; every byte of every one of them has to be somewhere.

        ``topology``: of this rank's model; "": any.  Ranks may hold different models, so it is
        compared with that of the rank whose :meth:`small` state was read.

        Raises:
            StateError: a tensor has another shape or type in the images, or is not in them.
            CorruptionError: some bytes are damaged in every image that has them.
            RestoreError: nobody has some part.
            RestoreCheckError: a tensor does not hold what was written to it.
        """
        own = self.own or next(iter(self._images), None)
        if topology and own is not None and own.identity.topology != topology:
            _refuse_model(own, {tensor.name: tensor for tensor in tensors})
        with ExitStack() as stack:
            for context in around_overwrite:
                stack.enter_context(context(tensor.tensor for tensor in tensors))
            self._fill(tensors)

    def forget_images(self) -> None:
        """Drop all references to the images, so that their memory can be unmapped."""
        self._images, self.own = [], None

    def read(self, copy: StateTensor) -> bool:
        """Fill a tensor that is not the script's; returns whether the images have it."""
        try:
            self.fill([copy])
        except StateError:
            return False
        return True

    def _fill(self, tensors: Sequence[StateTensor]) -> None:
        self._gpus = gpus_of(tensor.tensor for tensor in tensors)
        every = targets_of(tensors)
        self._targets = {
            (t.tensor.name, t.tensor.place.owner): t for t in every if tensor_bytes(t.live)
        }
        self.progress.expect(sum(tensor_bytes(one.live) for one in self._targets.values()))
        images: Sequence[Source] = self._images
        while self._targets:
            for image in images:
                self._fill_from(image)
            if not self._targets:
                break
            further = self._more()
            if not further and not self._adopt():
                self._refuse_foreign()
                share = next(iter(self._targets.values())).tensor.share
                raise self._lack(f"no node holds every part of what ranks {share} have in common")
            images = self._take(further) if further else self._images
        for target in every:
            target.finish()
        regions = written_regions(every)
        self._map(lambda region, _, staging: region.check(staging), regions, self._readers)

    def _each(self) -> Iterator[Source]:
        """Yield the known images, and then those that have to be fetched."""
        yield from tuple(self._images)
        while further := self._more():
            yield from self._take(further)

    def _take(self, found: Found) -> list[Source]:
        images = [image for image in found if not isinstance(image, CorruptionError)]
        errors = [str(error) for error in found if isinstance(error, CorruptionError)]
        self.damage += errors
        self._unreadable = self._unreadable or bool(errors)
        self._images += images
        return images

    # ---- one image

    def _fill_from(self, image: Source) -> None:
        if not image.whole or not self._targets:
            return
        chunks: set[int] = set()
        touched: dict[tuple[str, str], Target] = {}
        for segment in image.plan.segments:
            key = segment.name, segment.place.owner
            if (target := self._target_of(segment)) is not None:
                _check_shape(segment, target.tensor, self.world_size if self.same_model else 0)
                chunks.update(image.plan.chunks_of(segment))
                touched[key] = target
        if isinstance(image, ReadsAhead):
            image.announce([chunk for chunk in sorted(chunks) if self._needs(image, chunk)])
        for work, error in self._tried(image, sorted(chunks)):
            if error is not None:
                self._note_damage(image, error)
            for target, piece, span in work:
                self._account(image, target, piece.segment.box, span, error)
        for key, target in touched.items():
            if target.whole:
                del self._targets[key]

    def _target_of(self, segment: Segment) -> Target | None:
        """The unfilled tensor to which a segment may give bytes."""
        target = self._targets.get((segment.name, segment.place.owner))
        if target is not None and segment.name in self.overlapping and segment.box != target.box:
            return None
        return target

    def _needs(self, image: Source, chunk: int) -> bool:
        for piece in image.plan.pieces(chunk):
            target = self._target_of(piece.segment)
            if target is not None and target.lacks(piece):
                return True
        return False

    def _tried(self, image: Source, chunks: Sequence[int]) -> list[_Done]:
        """Read the missing bytes in ``chunks``; returns each chunk's claims and its error."""
        # A packed one takes two chunks of memory for each thread.
        threads = 1 if image.packed else self._readers
        # Claimed in order: which of two copies is read must not depend on the threads' timing.
        work = [(chunk, wanted) for chunk in chunks if (wanted := self._wanted(image, chunk))]
        return self._map(partial(self._do, image), work, threads)

    def _map(
        self,
        work: Callable[[_Item, Scratch, Staging], _Result],
        items: Sequence[_Item],
        threads: int,
    ) -> list[_Result]:
        """Run ``work`` on the items in ``threads`` threads, this one included, in any order."""
        remaining = iter(items)
        results: list[_Result] = []

        def run() -> None:
            scratch, staging = Scratch(), Staging()
            try:
                while (item := next(remaining, None)) is not None:  # whoever comes first
                    results.append(work(item, scratch, staging))
            finally:  # if it failed, nobody need go on
                deque(remaining, maxlen=0)

        helpers = min(threads, len(items)) - 1
        if helpers < 1:
            run()
            return results
        # In the script's streams, so after the kernels that initialize the same tensors.
        with ThreadPoolExecutor(helpers, "ftrain-restore", thread_initializer(self._gpus)) as pool:
            others = [pool.submit(run) for _ in range(helpers)]
            run()
            for other in others:
                other.result()
        return results

    def _wanted(self, image: Source, chunk: int) -> list[_Wanted]:
        """Claim the missing bytes that a chunk holds."""
        wanted = []
        for piece in image.plan.pieces(chunk):
            target = self._target_of(piece.segment)
            if target is not None:
                wanted += [(target, piece, span) for span in target.claim(piece)]
        return wanted

    def _do(
        self, image: Source, work: tuple[int, list[_Wanted]], scratch: Scratch, staging: Staging
    ) -> _Done:
        """Put what is missing and lies in a chunk where it belongs; runs in any thread.

        If the chunk is damaged, what was wanted of it may hold anything, and stays a gap.
        """
        chunk, wanted = work
        begins = chunk * image.plan.chunk_bytes
        copies: list[tuple[Target, int, Copy, Home | None]] = []
        for target, piece, span in wanted:
            first = piece.start - (piece.offset - begins)
            found = target.copies(piece.segment.box, span)
            copies += [(target, first, copy, target.home(copy, first)) for copy in found]
        homes = [home for *_, home in copies if home is not None]
        verify = self._verifies(chunk)
        try:
            data = image.read_into(chunk, homes, scratch, verify=verify)
        except CorruptionError as error:
            return wanted, error
        for target, first, copy, home in copies:
            if home is None:
                target.put(data, first, copy, staging)
            if verify:
                target.expect(copy, data, first, None if isinstance(image, ImageReader) else home)
        self.progress.advance(sum(math.prod(copy.shape) * to.item for to, _, copy, _ in copies))
        return wanted, None

    def _verifies(self, chunk: int) -> bool:
        sampled = self._verify == "sampled" and (chunk + self._first_sample) % _SAMPLED == 0
        return sampled or self._verify == "always"

    def _account(
        self, image: Source, target: Target, box: Region, span: Span, error: CorruptionError | None
    ) -> None:
        if error is not None:
            target.give_back(box, span)
        elif target.was_broken(box, span) or self._stands_in(image):
            self._note_source(image)

    def _stands_in(self, image: Source) -> bool:
        """Whether the image may be used only because another one can't be read."""
        return self._unreadable and id(image) not in self._nearest

    # ---- what is missing in the end

    def _adopt(self) -> bool:
        """Match missing tensors by name to another owner's, as after a resize; True if any matched.
        It needs every rank's image, since an unseen one may hold the right tensor."""
        if not self._has_all_ranks():
            return False
        owners: dict[str, set[str]] = defaultdict(set)
        for image in self._images:
            for segment in image.plan.segments:
                owners[segment.name].add(segment.place.owner)
        adopted: dict[tuple[str, str], Target] = {}
        for (name, owner), target in self._targets.items():
            found = owners[name]
            if self.candidates is not None:
                found = owned_by(found, self.candidates)
            if owner in found or not found:
                adopted[name, owner] = target
            elif len(found) == 1 or self._all_equal(target, found):
                adopted[name, min(found)] = target
            else:
                stages = f". Names can't tell which of them is this rank's: {KEEP_NAMES}"
                raise RestoreLimitError(
                    f"{name} is each rank's own in the saved run, and the ranks' may differ: "
                    f"launch with {self.world_size} ranks and the layout of the saved run"
                    f"{stages if self.candidates and name.count('/') == 1 else ''}"
                )
        changed = adopted.keys() != self._targets.keys()
        self._targets = adopted
        return changed

    def _all_equal(self, target: Target, owners: Collection[str]) -> bool:
        """Whether all owners saved the same bits, as tensor-parallel ranks do if unsharded."""
        first: bytes | None = None
        for owner in owners:
            tensor = target.tensor
            place = replace(tensor.place, owner=owner)
            trial = replace(
                tensor, tensor=torch.empty_like(tensor.tensor, device="cpu"), place=place
            )
            Restoration(self._images, verify=self._verify).fill([trial])
            found = bytes(trial.tensor.reshape(-1).view(torch.uint8).numpy())
            if first is not None and found != first:
                return False
            first = found
        return True

    def _refuse_foreign(self) -> None:
        """Raise StateError if a tensor is incomplete although its share's images are intact."""
        if self.damage:  # under another layout that may be where the rest of it is
            return
        for target in self._targets.values():
            if self._has_all_parts(target.tensor.share):
                raise self._incomplete(target)

    def _incomplete(self, target: Target) -> StateError:
        name = target.tensor.name
        if name in self.overlapping or not disjoint(boxes_of(target.gaps)):
            return RestoreLimitError(
                f"{name} was saved in shards that overlap, so it loads only with the saved layout "
                f"on {self.world_size} ranks. If it is a packed weight that ftrain 0.6.0 or "
                "earlier has saved, resume there once: the next checkpoint has its true shards"
            )
        size = tensor_bytes(target.live)
        problem = f"{name} has {size - target.missing_bytes} of its {size} bytes in the saved state"
        if self.same_model:
            return RestoreLimitError(f"{problem}: {_limit_advice(self.world_size)}")
        return StateError(f"{problem}: was the run made by another model?")

    def _has_all_parts(self, key: str) -> bool:
        parts: dict[tuple[int, int], set[int]] = defaultdict(set)
        sound = [image for image in self._images if image.whole and id(image) not in self._damaged]
        if self._has_all_ranks() and len(sound) == len(self._images):
            return True
        for image in sound:
            for share in image.shares:
                if share.key == key:
                    parts[share.node, share.parts].add(share.part)
        return any(len(found) == count for (_, count), found in parts.items())

    def _has_all_ranks(self) -> bool:
        ranks = {image.identity.rank for image in self._images if image.whole}
        return ranks == set(range(self.world_size))

    def _note_damage(self, image: Source, error: CorruptionError) -> None:
        if id(image) not in self._damaged:
            self._damaged.add(id(image))
            self.damage.append(str(error))

    def _note_source(self, image: Source) -> None:
        if image.where not in self.sources:
            self.sources.append(image.where)

    def _lack(self, what: str) -> CorruptionError | RestoreError:
        if self.damage:
            return CorruptionError(f"{self.damage[0]} (there is no other)")
        return RestoreError(what)


def _refuse_model(image: Source, known: dict[str, StateTensor]) -> None:
    """StateError for a version of another model, which names the first difference."""
    segments = {segment.name: segment for segment in image.plan.segments}
    for name, segment in segments.items():
        if name in known:
            _check_shape(segment, known[name])
    odd = next((name for name in segments if name not in known), None)
    raise StateError(
        f"the saved run holds {odd or 'another model'}, which this script does not have; use "
        "another run directory for another model"
    )


def _check_shape(segment: Segment, tensor: StateTensor, same_model_on: int = 0) -> None:
    """Raise StateError if the tensor was saved with another shape or dtype.

    ``same_model_on``: the saved run's number of ranks, if its model is known to be the script's.
    """
    if segment.place.shape == tensor.place.shape and segment.dtype == tensor.dtype:
        return
    problem = (
        f"{segment.name} is {list(segment.place.shape)} {segment.dtype} in the saved run and "
        f"{list(tensor.place.shape)} {tensor.dtype} here"
    )
    if same_model_on:
        raise RestoreLimitError(f"{problem}: {_limit_advice(same_model_on)}")
    raise StateError(f"{problem}; use another run directory for another model")


def _limit_advice(saved_ranks: int) -> str:
    return (
        "the model is the same, but ftrain can't restore this tensor into it. If the tensor "
        f"depends on the sharding, launch with the saved layout on {saved_ranks} ranks. If the "
        "script converts or replaces it after creating the Session, do that before"
    )
