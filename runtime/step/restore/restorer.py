"""Restores a rank's registered objects from a snapshot or checkpoint.

:func:`restore` reads the non-sharded state, adapts it if the layout has changed, and loads it.  A
``Restoration`` (``restoration.py``) then fills the tensors.
"""

from __future__ import annotations

import gc
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

from ftrain.checkpoint.boxes import Placement
from ftrain.checkpoint.formats.codec import decode_tree
from ftrain.checkpoint.tensors import StateTensor
from ftrain.comms.errors import CorruptionError, RestoreError, RestoreLimitError, StateError
from ftrain.runtime.state.data.resize import RESIZE, Resize, may_be_split
from ftrain.runtime.state.gradients.pending import KINDS
from ftrain.runtime.state.gradients.pending import STATE_KEY as GRADIENTS
from ftrain.runtime.state.imported import IMPORTED, take_model
from ftrain.runtime.state.loading.barrier import Point
from ftrain.runtime.state.loading.owner import NOT_ADMITTED
from ftrain.runtime.state.loading.source import RestoreSource
from ftrain.runtime.state.models.modules import current_name
from ftrain.runtime.state.optimizers.replication import require_same_state
from ftrain.runtime.state.repartition.stages import owners_of
from ftrain.runtime.state.seeding.regrouping import (
    REGROUPING,
    Regrouping,
    may_regroup,
    saved_rank,
    splits_columns,
)
from ftrain.runtime.state.stages import saved_layout, stage_of
from ftrain.runtime.state.tensors.fsdp1 import is_flattened
from ftrain.runtime.state.tensors.sharding import ranks_of
from ftrain.runtime.state.training_state import TrainingState
from ftrain.runtime.step.restore.merged_gradients import merge_gradients
from ftrain.runtime.step.restore.other_layout import OtherLayout, other_layout
from ftrain.runtime.step.restore.released_layouts import as_released
from ftrain.runtime.step.restore.released_names import released_names, renamed_state
from ftrain.runtime.step.restore.restoration import Restoration
from ftrain.runtime.step.restore.saved_ranks import segments_by_name

_READERS = 2  # of one file: while one thread waits for the disk, the other compares and copies
_READERS_MAX = 16  # each byte is hashed three times, so a thread restores under 2 GB/s


def restore(
    state: TrainingState, restoration: Restoration, rank: int, topology: str = "", lost: str = ""
) -> dict[str, Any]:
    """Put a version back: small state from the rank's own image, tensors from whoever has them.

    ``topology``: of the model as the script made it; "": any.  ``lost``: a share key whose tensors
    stay unfilled.  Raises as :meth:`Restoration.small` and :meth:`Restoration.fill`.
    """
    small = restoration.small(rank, state.device)
    if IMPORTED in small:
        barrier = restoration.progress.barrier
        by_stages = state.finds_stages_by_names and barrier.connects(state.world_size)
        told = small[IMPORTED]
        take_model(state, restoration.fill, restoration.names, told, barrier if by_stages else None)
        return small
    if "state" not in small:
        raise StateError(
            "this checkpoint was saved through torch's DCP, not by a Session: load it with "
            "ftrain.dcp.FtrainReader, or use another run directory"
        )
    if not state.owner.admits(small, restoration.progress.barrier, restoration.read):
        return {NOT_ADMITTED: True}

    try:
        small = _load(state, restoration, small, topology, lost)
    except StateError as error:
        # With the same model, it is the number of ranks that the saved state does not fit.
        resized = restoration.world_size != state.world_size
        if type(error) is StateError and restoration.same_model and resized:
            raise RestoreLimitError(str(error)) from error
        raise
    finally:
        state.restores_same_model = False
    connected = restoration.progress.barrier.connects(state.world_size)
    if connected and may_regroup(small, state.batch_group, state.world_size):
        resized = restoration.world_size != state.world_size
        _add_saved_ranks(restoration, small, state, resized=resized)
    return small


def restore_objects(state: TrainingState, restoration: Restoration) -> None:
    """Load another step of the same run into the registered objects, without the other ranks."""
    small = restoration.small(state.rank, state.device)
    try:
        with collector_paused():
            _load(state, restoration, small, state.topology(), "")
    finally:
        state.restores_same_model = False


def _load(
    state: TrainingState, restoration: Restoration, small: dict[str, Any], topology: str, lost: str
) -> dict[str, Any]:
    """Load the registered objects; returns the non-sharded state that this rank continues with."""
    saved_size = restoration.world_size
    resized = saved_size != state.world_size
    restoration.same_model = topology in restoration.topologies
    small = state.counterpart(small, partial(restoration.small, device=state.device), saved_size)
    small["state"] = renamed_state(small["state"])
    if resized and is_flattened(state.models.values()):
        raise RestoreLimitError(
            f"state under FSDP version 1 can't be redistributed: launch with {saved_size} ranks, "
            "or load the trainer's own checkpoint in the script"
        )
    read = partial(_read_other, restoration, state)
    is_per_rank = any("per_rank" in one for one in decode_tree(small["state"]["layout"]).values())
    stage = stage_of(state)
    layout = None if stage else _other_layout(state, restoration, small, topology)
    if layout is not None:
        small = layout.small
        restoration.candidates = layout.candidates
        restoration.same_model = layout.same_parts
    if is_per_rank and (resized or layout is not None):
        ranks = range(saved_size) if layout is None else sorted(layout.candidates)
        require_same_state([read(rank)["state"] for rank in ranks], saved_size)
    has_other_stages = layout is not None and not layout.same_parts
    if stage is not None and saved_layout(small) != stage.layout:
        has_other_stages = True
        saved = [read(rank) for rank in range(saved_size)]
        small = stage.repartition(state, saved, set(map(current_name, restoration.names)))
        topology = ""
    elif layout is not None:
        topology = ""
    elif len(restoration.topologies) > 1 and resized:
        raise RestoreLimitError(
            "the ranks of the saved run hold different parts of the model, which can't be "
            f"redistributed: launch with {saved_size} ranks, or export the weights with "
            "`ftrain checkpoints export` and import them"
        )
    restoration.progress.barrier.wait(Point.OPENED)
    state.restores_same_model = restoration.same_model
    has_gradients = any(map(small["state"].get(GRADIENTS, {}).get, KINDS))
    merges = has_other_stages or (has_gradients and (resized or layout is not None))
    # A stage that CheckFree rebuilds has other weights, and begins without gradients.
    if merges or lost:
        small["state"].pop(GRADIENTS, None)
    state.load_small(small["state"])
    filled = _fill(state, restoration, small["state"], topology, lost, layout)
    prepared = state.layout()
    if merges and not lost:
        merge_gradients(state, restoration, read, layout)
    restoration.progress.barrier.wait(Point.FILLED)
    state.finish_load()
    if restoration.reopen is not None:
        places = {name: (one.name, one.place) for name, (_, one) in filled.items()}
        like = restoration.candidates, restoration.overlapping
        fill = partial(_fill_again, restoration.reopen, *like, places)
        state.source = RestoreSource((one for one, _ in filled.values()), prepared.live, fill)
    return small


def _fill_again(
    reopen: Callable[[], AbstractContextManager[Restoration]],
    candidates: set[int] | None,
    overlapping: set[str],
    places: Mapping[str, tuple[str, Placement]],
    tensors: Sequence[StateTensor],
) -> None:
    """Fill some tensors as a restore has.  ``places`` has the saved name and place of each."""
    wanted = [
        StateTensor(name, one.tensor, one.share, place, one.changes)
        for one in tensors
        for name, place in [places[one.name]]
    ]
    with collector_paused(), reopen() as restoration:
        restoration.candidates, restoration.overlapping = candidates, overlapping
        restoration.fill(wanted)


def _read_other(restoration: Restoration, state: TrainingState, rank: int) -> dict[str, Any]:
    """The non-sharded state of any saved rank."""
    own = restoration.own
    small = restoration.small(rank, state.device)
    restoration.own = own
    return {**small, "state": renamed_state(small["state"])}


def _other_layout(
    state: TrainingState, restoration: Restoration, small: dict[str, Any], topology: str
) -> OtherLayout | None:
    """On all ranks: what to restore if a script's own pipeline has other stages or replicas."""
    barrier = restoration.progress.barrier
    resized = restoration.world_size != state.world_size
    if not (topology and state.finds_stages_by_names and barrier.connects(state.world_size)):
        return None
    if not (resized or restoration.is_checkpoint):
        return None
    assert restoration.own is not None
    saved_topology = restoration.own.identity.topology
    changed = topology != saved_topology
    if changed:
        changed = state.topology(released_names(restoration.names)) != saved_topology
    if resized:
        changed = changed or len(restoration.topologies) > 1 or "" not in owners_of(state)
    if not barrier.has_any_changed(changed):
        return None
    read = partial(_read_other, restoration, state)
    return other_layout(state, barrier, small, restoration.survey, read)


def _fill(
    state: TrainingState,
    restoration: Restoration,
    saved: Mapping[str, Any],
    topology: str,
    lost: str,
    layout: OtherLayout | None,
) -> dict[str, tuple[StateTensor, StateTensor]]:
    """Fill the tensors that ``load_small`` has prepared from the training state ``saved``.

    Returns each of them by name, together with itself under its saved name and owner.
    """
    topology = topology and (state.adopted_topology or topology)
    released: dict[str, str] = {}
    if restoration.own and restoration.own.identity.topology != topology:
        released = released_names(restoration.names)
        topology = state.topology(released) if topology and released else topology
    wanted = [one for one in state.unfilled() if not _is_lost(one, lost)]
    wanted, restoration.overlapping = as_released(
        state, saved, wanted, lambda: segments_by_name(restoration.survey(each_rank=True))
    )
    as_saved = wanted if layout is None else [layout.as_saved(one) for one in wanted]
    as_saved = [replace(one, name=released.get(one.name, one.name)) for one in as_saved]
    restoration.fill(as_saved, topology)
    return {one.name: (one, other) for one, other in zip(wanted, as_saved, strict=True)}


def _add_saved_ranks(
    restoration: Restoration, small: dict[str, Any], state: TrainingState, *, resized: bool
) -> None:
    """Add to ``small`` what the generators and the data position need of the other saved ranks.
    The new ranks share the reading of those."""
    own, progress = restoration.own, restoration.progress
    rank, world_size = state.rank, state.world_size
    generators = []
    positions: list[dict[str, Any] | None] = []
    for old in range(rank, restoration.world_size, world_size):
        try:
            other = restoration.small(old)
        except CorruptionError, RestoreError, StateError:  # the restore itself does not need it
            positions.append(None)
            continue
        assert restoration.own is not None
        generators.append(saved_rank(other, (one.place for one in restoration.own.plan.segments)))
        other = small if small["world"][0] == old else other
        positions.append({key: other[key] for key in ("data", "dataset", "world") if key in other})
    restoration.own = own
    splits = splits_columns(one.place for one in state.layout().tensors)
    distribute = partial(progress.barrier.distribute, rank)
    small[REGROUPING] = Regrouping.of(small, generators, splits, distribute)
    if resized:
        positions = positions if may_be_split(small) else []
        advance = partial(progress.advance, 1)
        small[RESIZE] = Resize(rank, world_size, positions, progress.barrier.exchange, advance)


def _is_lost(tensor: StateTensor, lost: str) -> bool:
    """Whether it belongs to the pipeline stage on the ranks ``lost``, which CheckFree rebuilds."""
    if not lost or ":" in tensor.name.partition("/")[0]:  # the latter is a registered object's
        return False
    return set(ranks_of(tensor.share)) <= set(ranks_of(lost))


@contextmanager
def collector_paused() -> Iterator[None]:
    """Pause Python's cycle collector, which takes half of a restore of thousands of tensors."""
    enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if enabled:
            gc.enable()


def file_readers(world_size: int) -> int:
    """Threads that restore one rank's state, when so many ranks on its node restore theirs."""
    cores = len(os.sched_getaffinity(0)) // world_size
    return max(_READERS if world_size == 1 else 1, min(cores, _READERS_MAX))
