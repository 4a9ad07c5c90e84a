"""Reads tensor subclasses and packed shards as releases up to 0.6.0 saved them.

Those did not record where either lies in the global tensor, so the layout has to be the saved one.

- A subclass with several inner tensors was saved as ``name.key`` for each, as the shard's own.
- A packed shard was saved as one box that begins at its first element.  Such boxes overlap, which
  tells them from those of an ordinary sharding.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch

from ftrain.checkpoint.boxes import Placement, boxes_of, disjoint
from ftrain.checkpoint.formats.image_plan import Segment
from ftrain.checkpoint.tensors import StateTensor
from ftrain.runtime.state.tensors.sharding import dtensor_holding, is_dtensor, one_box_place
from ftrain.runtime.state.tensors.strided import is_strided
from ftrain.runtime.state.training_state import TrainingState

_Segments = Mapping[str, Sequence[Segment]]


def as_released(
    state: TrainingState,
    small: Mapping[str, Any],
    wanted: list[StateTensor],
    read_segments: Callable[[], _Segments],
) -> tuple[list[StateTensor], set[str]]:
    """The tensors to fill in place of ``wanted``, and the names of those whose boxes overlap.

    ``small`` is the saved training state.  ``read_segments`` opens all files.
    """
    if "inner" in small:  # a later release has saved it
        return wanted, set()
    packed = _packed_places(state)
    if not (packed or state.inner_tensors.parameters):
        return wanted, set()
    segments = read_segments()
    tensors = {one.name: one for one in wanted}
    for name in state.inner_tensors.parameters:
        _follow_inner_tensors(state, name, tensors, segments)
    overlapping = set()
    for name, one in tensors.items():
        origin = packed.get((replace(one.place, owner=""), one.shape))
        if origin is not None and _overlap(segments.get(one.name, ()), one.place.owner):
            tensors[name] = replace(one, place=Placement(one.place.shape, origin, one.place.owner))
            overlapping.add(one.name)
    return list(tensors.values()), overlapping


def _packed_places(
    state: TrainingState,
) -> dict[tuple[Placement, tuple[int, ...]], tuple[int, ...]]:
    """The origin under which each packed shard was saved, by its true place and its shape."""
    found = {}
    for parameter, shard in state.local_parameters():
        if is_dtensor(parameter) and any(map(is_strided, parameter.placements)):
            place = replace(dtensor_holding(parameter, state.world_size).place, owner="")
            found[place, shard.shape] = one_box_place(parameter).origin
    return found


def _overlap(segments: Sequence[Segment], owner: str) -> bool:
    return not disjoint(boxes_of({one.box for one in segments if one.place.owner == owner}))


def _follow_inner_tensors(
    state: TrainingState, name: str, tensors: dict[str, StateTensor], segments: _Segments
) -> None:
    """Give the parameter ``name`` its saved inner tensors, and list them in ``tensors``."""
    parameter = state.inner_tensors.parameters[name]
    prefix = f"{name}."
    first = tensors.get(name) or next((t for n, t in tensors.items() if n.startswith(prefix)), None)
    if first is None:  # CheckFree rebuilds it
        return
    is_shard = is_dtensor(parameter) and first.name == name
    owner = first.share if is_shard else first.place.owner
    further = {}
    for path in [path for path in segments if path.startswith(prefix) and path not in tensors]:
        key = path.removeprefix(prefix)
        if key == state.inner_tensors.values_key(name):
            tensors[name] = replace(first, name=path, place=Placement.whole(first.shape, owner))
            continue
        # After a resize, the restore takes another owner's only if all owners have the same.
        saved = min(segments[path], key=lambda segment: segment.place.owner != owner)
        dtype = getattr(torch, saved.dtype)
        further[key] = torch.empty(saved.shape, dtype=dtype, device=first.device)
        place = Placement.whole(saved.shape, owner)
        tensors[path] = StateTensor(path, further[key], first.share, place)
    state.inner_tensors.assign(name, further)
