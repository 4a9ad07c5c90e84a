"""torch's Distributed Checkpoint on our store: verified when it is read, published by a manifest.

::

    from ftrain.dcp import FtrainReader, FtrainWriter

    writer = FtrainWriter("checkpoints")
    dcp.save({"model": model, "optimizer": optimizer}, storage_writer=writer, checkpoint_id="100")
    dcp.load({"model": model, "optimizer": optimizer}, storage_reader=FtrainReader("checkpoints"))

``checkpoint_id`` is the step.  Nothing is pickled: what is no tensor is kept as plain values
(checkpoint/formats/codec.py), and refused by name if it is anything else.  The reader reads
what a Session saved as well, under the names that ``torch.distributed.checkpoint.state_dict`` uses.

What DCP raises, ``CheckpointException``, is a BaseException: ``except Exception`` does not see it.
"""

from __future__ import annotations

import hashlib
import io
import logging
import os
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from math import prod
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.checkpoint.default_planner import DefaultLoadPlanner
from torch.distributed.checkpoint.metadata import (
    BytesStorageMetadata,
    ChunkStorageMetadata,
    Metadata,
    MetadataIndex,
    StorageMeta,
    TensorProperties,
    TensorStorageMetadata,
)
from torch.distributed.checkpoint.planner import (
    LoadItemType,
    LoadPlan,
    LoadPlanner,
    ReadItem,
    SavePlan,
    SavePlanner,
    WriteItem,
    WriteItemType,
)
from torch.distributed.checkpoint.storage import StorageReader, StorageWriter, WriteResult
from torch.futures import Future

from ftrain.checkpoint.boxes import Placement
from ftrain.checkpoint.catalogue import SavedTensor
from ftrain.checkpoint.formats.codec import encode_tree
from ftrain.checkpoint.formats.dtypes import item_bytes
from ftrain.checkpoint.formats.header import ImageIdentity
from ftrain.checkpoint.formats.image_plan import ImagePlan, Segment, lay_out
from ftrain.checkpoint.formats.manifest import DurableVersion, FileRecord
from ftrain.checkpoint.non_finite_scan import NonFinite, names_text, scan
from ftrain.checkpoint.protocol.marks import Mark, Marks
from ftrain.checkpoint.protocol.retention import Retention
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.expendable import marker_path
from ftrain.checkpoint.storage.lazy_files import LazyFiles
from ftrain.checkpoint.storage.publisher import Contents, Publisher
from ftrain.checkpoint.storage.versions import all_readable
from ftrain.checkpoint.tensors import StateTensor, tensor_view
from ftrain.comms.errors import CorruptionError, RestoreError, StateError, UsageError
from ftrain.comms.files.paths import require_local_path
from ftrain.comms.protocol.messages import Share, VersionId
from ftrain.configs.schema import SnapshotConfig
from ftrain.runtime.base.patching.catalog import DCP_READER, check
from ftrain.runtime.integrations.interop.outline import DCP, all_items
from ftrain.runtime.integrations.interop.whole import WholeVersion, fill_tied
from ftrain.runtime.step.restore.from_files import FileRestoration

_log = logging.getLogger("ftrain.dcp")
_READERS = 2

_LOCAL_ONLY = "only `ftrain launch` uses an object store, with checkpoint.remote=URI"
CheckpointId = str | os.PathLike[str] | int | None


@dataclass(frozen=True, slots=True)
class _Order:
    """What the coordinator tells each rank about the checkpoint that is being written."""

    fence: int
    step: int
    rank: int
    world_size: int
    topology: str


class FtrainWriter(StorageWriter):
    """Writes checkpoints for ``torch.distributed.checkpoint.save`` and ``async_save``.

    A checkpoint exists once every rank's file is on disk and its manifest is published.  Once
    a new writer has started in the directory, this one can no longer save, and anything that it
    publishes late is ignored.  A checkpoint in which a tensor has become NaN or infinite is marked
    unsound: it does not count for ``keep_last``, and is loaded only if its step is named.

    Args:
        directory: the checkpoint directory; all ranks have to see the same one.
        step: the checkpoint's step; ``checkpoint_id`` sets it too, for each save.
        run_id: the run that the checkpoints belong to.
        keep_last: how many to keep, or fewer if the disk is full; 0: all.
    """

    def __init__(
        self,
        directory: str | os.PathLike[str],
        step: int | None = None,
        *,
        run_id: str = DCP,
        keep_last: int = 0,
    ) -> None:
        require_local_path("FtrainWriter's directory", directory, _LOCAL_ONLY)
        self._store = DurableStore(directory)
        self._step = step
        self._run_id = run_id
        retention = Retention(keep_last) if keep_last > 0 else None
        self._publisher = Publisher(self._store, run_id, retention, on_warning=_warn)
        self._keeps_all = retention is None
        self._fence = 0  # of this writer, known where it coordinates
        self._order: _Order | None = None

    @property
    def checkpoint_id(self) -> str:
        """Where the checkpoint goes, for logs."""
        return f"{self._store.directory} step {self._step}"

    def reset(self, checkpoint_id: CheckpointId = None) -> None:
        """Begin another checkpoint: ``checkpoint_id`` is its step."""
        self._step = _step(checkpoint_id, self._step)

    def set_up_storage_writer(self, is_coordinator: bool, *args: Any, **kwargs: Any) -> None:
        """Raise UsageError if the step is unknown, or DCP saves without collectives."""
        if not kwargs.get("use_collectives", True):
            raise UsageError(
                "FtrainWriter publishes a checkpoint of all ranks: save with use_collectives=True"
            )
        if self._step is None:
            raise UsageError("say which step is saved: checkpoint_id=str(step)")

    def prepare_local_plan(self, plan: SavePlan) -> SavePlan:
        """Return the plan unchanged."""
        return plan

    def prepare_global_plan(self, plans: list[SavePlan]) -> list[SavePlan]:
        """Begin this writer's generation at its first checkpoint, and number the ranks."""
        assert self._step is not None
        if not all(getattr(plan, "usable", True) for plan in plans):
            raise UsageError(
                "FtrainWriter needs every save's whole plan: give dcp.save no planner, or a "
                "DefaultSavePlanner without enable_plan_caching"
            )
        if not self._fence:
            survey = self._store.survey()
            newest = survey.versions[0].version if survey.versions else None
            fence = survey.fence + 1
            self._publisher.begin(fence, newest)
            if self._keeps_all:
                self._publisher.unmark_expendable()  # an earlier writer's
            self._fence = fence
        self._require_newest()
        topology = _topology(plans)
        self._order = _Order(self._fence, self._step, 0, len(plans), topology)
        orders = [replace(self._order, rank=rank) for rank in range(len(plans))]
        return [
            replace(plan, storage_data=order) for plan, order in zip(plans, orders, strict=True)
        ]

    def write_data(self, plan: SavePlan, planner: SavePlanner) -> Future[list[WriteResult]]:
        """Write this rank's file; it is on the disk when this returns."""
        order = plan.storage_data
        assert isinstance(order, _Order)
        identity = ImageIdentity(
            self._run_id,
            order.topology,
            VersionId(order.fence, order.step),
            order.rank,
            order.world_size,
            0,
            os.getpid(),
        )
        tensors = [item for item in plan.items if item.type != WriteItemType.BYTE_IO]
        share = Share(str(order.rank), 0, 0, 1)
        segments = lay_out(_segment(item, share.key) for item in tensors)
        image = ImagePlan(segments, (share,), 0, SnapshotConfig().chunk_bytes)
        small = {DCP: {"values": _values(plan, planner), "paths": dict(plan.planner_data or {})}}
        values = NonFinite()

        def checked(item: WriteItem, segment: Segment) -> memoryview:
            data = _bytes(planner, item)
            values.add(segment.name, segment.dtype, data)
            return data

        def write() -> FileRecord:
            parts = map(checked, tensors, segments, strict=False)
            encoded = encode_tree(small, "the state")
            return self._store.write_tensors(order.fence, identity, image, parts, encoded)

        record = self._store.with_room(write, _warn)
        done: Future[list[WriteResult]] = Future()
        written = record, values.nan, values.infinite
        done.set_result([WriteResult(MetadataIndex(f"rank{record.rank}"), record.nbytes, written)])
        return done

    def finish(self, metadata: Metadata, results: list[list[WriteResult]]) -> None:
        """Publish the checkpoint: every rank's file is there."""
        order = self._order
        assert order is not None
        files, nan, infinite = zip(*(r.storage_data for of in results for r in of), strict=True)
        assert all(isinstance(record, FileRecord) for record in files)
        version = VersionId(order.fence, order.step)
        self._require_newest()  # still
        self._mark_if_unsound(version, NonFinite(set(), set().union(*nan), set().union(*infinite)))
        contents = Contents(order.topology, files)
        self._publisher.publish(order.fence, version, order.world_size, contents)

    def _mark_if_unsound(self, version: VersionId, values: NonFinite) -> None:
        """Mark a checkpoint with NaN or inf that the last sound one lacks, so not for masks."""
        for sound in self._store.versions() if values.names else ():
            try:
                with self._store.opened(sound) as files:
                    names = values.new_since(scan(all_readable(files), values.names))
            except CorruptionError:
                continue
            if names:
                reason = f"NaN or infinity in {names_text(names)}"
                epoch, step = version.epoch, version.step
                mark = Mark(epoch, step - 1, reason, first_epoch=epoch, until=step)
                self._store.add_marks(Marks((mark,)))
                _warn(f"the checkpoint of step {step} is {mark}; step {sound.step} is kept")
            return

    def _require_newest(self) -> None:
        """StateError if another writer has begun since: nobody would see what is saved here."""
        newest = max((file.fence for file in self._store.fence_files()), default=0)
        if newest > self._fence:
            raise StateError(
                f"another FtrainWriter has begun in {self._store.directory} since this one: what "
                "this one saves would not be seen; save with one writer, or make a new one"
            )

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: str | os.PathLike[str]) -> bool:
        """Whether ``checkpoint_id`` is a step number."""
        return os.fspath(checkpoint_id).isdecimal()

    def storage_meta(self) -> StorageMeta | None:
        """Which checkpoint it is, for logs."""
        return StorageMeta(checkpoint_id=self.checkpoint_id)


class FtrainReader(StorageReader):
    """Reads checkpoints for ``torch.distributed.checkpoint.load``, into any layout.

    A rank reads the files that hold its bytes, and one file for each set of tensor names.  Every
    byte that is used is compared with its digest, and repaired from another copy if there is one.

    Args:
        directory: the writer's directory, or ``<run directory>/checkpoints``.
        step: the checkpoint's step; None: the newest. ``checkpoint_id`` sets it too.
    """

    def __init__(self, directory: str | os.PathLike[str], step: int | None = None) -> None:
        check([DCP_READER])
        require_local_path("FtrainReader's directory", directory, _LOCAL_ONLY)
        self._store = DurableStore(directory)
        self._step = step
        self._version: DurableVersion | None = None
        self._tensors: dict[str, SavedTensor] = {}
        self._values: dict[str, Any] = {}
        self.repaired: list[str] = []  # what was damaged in the last load, in words

    @property
    def checkpoint_id(self) -> str:
        """Where the checkpoint is, for logs."""
        return f"{self._store.directory} step {'newest' if self._step is None else self._step}"

    def reset(self, checkpoint_id: CheckpointId = None) -> None:
        """Another load begins: ``checkpoint_id`` is the step."""
        self._step = _step(checkpoint_id, self._step)

    def read_metadata(self) -> Metadata:
        """What is in the checkpoint.

        Raises:
            RunDirectoryError, UsageError: there is no such checkpoint.
            CorruptionError: its files are damaged.
        """
        self._version = self._store.find(self._step)
        with suppress(OSError):  # the newer ones may be damaged, so a full disk must not cost it
            marker_path(self._store.directory, self._version.key).unlink()
        for marked in self._store.survey().passed_over if self._step is None else ():
            _warn(f"{marked}; step {self._version.step} is loaded")
        with closing(LazyFiles(self._version)) as files:
            items = all_items(_outline(files))
        self._tensors = {item.name: item.tensor for item in items if item.tensor is not None}
        self._values = {item.name: item.value for item in items if item.tensor is None}
        told: dict[str, Any] = {name: _told(t) for name, t in self._tensors.items()}
        for name, value in self._values.items():
            # What a Session keeps with its small state is a tensor to whoever loads it.
            told[name] = (
                _told_of(tuple(value.shape), value.dtype)
                if isinstance(value, torch.Tensor)
                else BytesStorageMetadata()
            )
        return Metadata(
            told,
            planner_data={item.name: item.path for item in items},
            storage_meta=StorageMeta(checkpoint_id=self.checkpoint_id),
        )

    def set_up_storage_reader(
        self, metadata: Metadata, is_coordinator: bool, *args: Any, **kwargs: Any
    ) -> None:
        """Nothing to do."""

    def prepare_local_plan(self, plan: LoadPlan) -> LoadPlan:
        """Say which checkpoint this rank sees."""
        assert self._version is not None
        return replace(plan, storage_data=self._version.key)

    def prepare_global_plan(self, plans: list[LoadPlan]) -> list[LoadPlan]:
        """Refuse ranks that do not see the same checkpoint: ``RestoreError``."""
        seen = {plan.storage_data for plan in plans}
        if len(seen) > 1:
            steps = sorted({step for _, step in seen})
            raise RestoreError(
                f"the ranks see different checkpoints in {self._store.directory} (steps {steps}): "
                "name the step, and give all of them the same directory"
            )
        return plans

    def read_data(self, plan: LoadPlan, planner: LoadPlanner) -> Future[None]:
        """Read, verify and put in place what this rank wants; raises as :meth:`read_metadata`."""
        assert self._version is not None
        stored: list[ReadItem] = []
        for item in plan.items:
            name = item.storage_index.fqn
            if item.type == LoadItemType.BYTE_IO:
                _give(planner, item, self._values[name])
            elif name in self._tensors:
                stored.append(item)
            else:
                _copy(planner, item, self._values[name])
        with closing(LazyFiles(self._version)) as files:
            rank = dist.get_rank() if dist.is_initialized() else 0
            restoration = FileRestoration(files, rank, readers=_READERS)
            for batch in _batches(stored):
                self._fill(restoration, batch, planner)
            self.repaired = restoration.damage
        done: Future[None] = Future()
        done.set_result(None)
        return done

    def _fill(self, source: FileRestoration, items: list[ReadItem], planner: LoadPlanner) -> None:
        live = [planner.resolve_tensor(item).detach() for item in items]
        targets = []
        for item, tensor in zip(items, live, strict=True):
            wanted = self._tensors[item.storage_index.fqn]
            # DCP copies with a conversion where the types differ.
            memory = tensor if _dtype(tensor) == wanted.dtype else _like(tensor, wanted.dtype)
            place = Placement(wanted.shape, tuple(item.storage_offsets), wanted.owner)
            targets.append(StateTensor(wanted.name, memory, "all", place))
        fill_tied(source, targets)
        for item, tensor, target in zip(items, live, targets, strict=True):
            if target.tensor is not tensor:
                tensor.copy_(target.tensor)
            planner.commit_tensor(item, tensor)

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: str | os.PathLike[str]) -> bool:
        """Whether ``checkpoint_id`` is a step number."""
        return os.fspath(checkpoint_id).isdecimal()


def _outline(files: LazyFiles) -> WholeVersion:
    """The fewest files that name every tensor and value; CorruptionError if one is unreadable."""

    def of(ranks: list[int]) -> WholeVersion:
        return WholeVersion(all_readable([files.get(rank) for rank in ranks]))

    found = of(files.representatives())
    # DCP gives each value that is no tensor to one of the ranks, whichever tensors that has.
    return of(files.representatives(small=True)) if DCP in found.small(0) else found


def _warn(text: str) -> None:
    _log.warning("ftrain: %s", text)


def _step(checkpoint_id: CheckpointId, before: int | None) -> int | None:
    if checkpoint_id is None:
        return before
    text = str(checkpoint_id) if isinstance(checkpoint_id, int) else os.fspath(checkpoint_id)
    if not (text.isascii() and text.isdecimal()):
        raise UsageError(
            f"checkpoint_id={text!r} has to be the step, such as '100': the directory is the "
            "writer's and reader's first argument"
        )
    return int(text)


def _topology(plans: list[SavePlan]) -> str:
    """Names, shapes and types of the tensors, as 32 hex characters."""
    tensors = {
        f"{item.index.fqn} {tuple(item.tensor_data.size)} {item.tensor_data.properties.dtype}"
        for plan in plans
        for item in plan.items
        if item.tensor_data is not None
    }
    return hashlib.blake2b("\n".join(sorted(tensors)).encode(), digest_size=16).hexdigest()


def _segment(item: WriteItem, share: str) -> Segment:
    told = item.tensor_data
    assert told is not None
    dtype = str(told.properties.dtype).removeprefix("torch.")
    shape = tuple(told.chunk.sizes)
    place = Placement(tuple(told.size), tuple(told.chunk.offsets))
    nbytes = prod(shape) * item_bytes(dtype)
    return Segment(item.index.fqn, dtype, shape, share, 0, nbytes, place)


def _bytes(planner: SavePlanner, item: WriteItem) -> memoryview:
    found = planner.resolve_data(item)
    assert isinstance(found, torch.Tensor)
    return tensor_view(found)


def _values(plan: SavePlan, planner: SavePlanner) -> dict[str, Any]:
    """The plan's non-tensor values, looked up directly because a planner would pickle them."""
    names = [item.index for item in plan.items if item.type == WriteItemType.BYTE_IO]
    look_up = getattr(planner, "lookup_object", None)
    if names and look_up is None:
        raise StateError(
            f"{names[0].fqn} is no tensor, and a {type(planner).__name__} does not tell its value: "
            "use a planner that is derived from DefaultSavePlanner"
        )
    values = {index.fqn: look_up(index) for index in names} if look_up else {}
    for name, value in values.items():
        encode_tree(value, name)  # refuses by this name
    return values


def _give(planner: LoadPlanner, item: ReadItem, value: Any) -> None:
    """Give the planner a non-tensor value.  Planners take pickles, so the default one is bypassed,
    and any other gets a pickle that is made here, never one that was read."""
    from torch.distributed.checkpoint._traverse import set_element

    usual = type(planner).load_bytes is DefaultLoadPlanner.load_bytes
    if isinstance(planner, DefaultLoadPlanner) and usual:
        name = item.dest_index.fqn
        if planner.flatten_state_dict:
            set_element(planner.original_state_dict, planner.mappings[name], value)
        else:
            planner.state_dict[name] = value
        return
    content = io.BytesIO()
    torch.save(value, content)
    content.seek(0)
    planner.load_bytes(item, content)


def _copy(planner: LoadPlanner, item: ReadItem, value: torch.Tensor) -> None:
    """Copy the requested slice of an in-memory tensor into the planner's tensor."""
    live = planner.resolve_tensor(item).detach()
    for dim, (start, length) in enumerate(zip(item.storage_offsets, item.lengths, strict=True)):
        value = value.narrow(dim, start, length)
    live.copy_(value)
    planner.commit_tensor(item, live)


def _batches(items: list[ReadItem]) -> Iterator[list[ReadItem]]:
    """Split the items into lists in which no tensor occurs twice."""
    while items:
        batch: dict[str, ReadItem] = {}
        rest = [i for i in items if batch.setdefault(i.storage_index.fqn, i) is not i]
        yield list(batch.values())
        items = rest


def _told(tensor: SavedTensor) -> TensorStorageMetadata:
    return _told_of(tensor.shape, getattr(torch, tensor.dtype))


def _told_of(shape: tuple[int, ...], dtype: torch.dtype) -> TensorStorageMetadata:
    """Describe a tensor to DCP as one chunk; the reader finds the stored shards itself."""
    whole = ChunkStorageMetadata(torch.Size([0] * len(shape)), torch.Size(shape))
    return TensorStorageMetadata(TensorProperties(dtype), torch.Size(shape), [whole])


def _dtype(tensor: torch.Tensor) -> str:
    return str(tensor.dtype).removeprefix("torch.")


def _like(tensor: torch.Tensor, dtype: str) -> torch.Tensor:
    return torch.empty(tensor.shape, dtype=getattr(torch, dtype), device=tensor.device)
