"""Loads a checkpoint into a Pipeline with other stages.

Tensors keep their names in the whole model, so the restore finds them in any rank's file.
This file builds the non-sharded state, such as the buffers and the data position, from that of the
saved ranks.  ``runtime/state/repartition/merge.py`` does most of that, as for custom stages.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

from ftrain.comms.errors import StateError
from ftrain.runtime.state.models.modules import plain_name
from ftrain.runtime.state.repartition.merge import merge_stages, union
from ftrain.runtime.state.stages import STAGE, saved_layout
from ftrain.runtime.state.training_state import TrainingState

Tree = dict[str, Any]


def repartition(
    state: TrainingState, stage: Any, saved: Sequence[Tree], tensors: Collection[str]
) -> Tree:
    """Return this rank's non-sharded state, made from that of all ``saved`` ranks.

    The restore calls this if the checkpoint has other stages or replicas.  ``stage`` is this rank's
    ``StageState``, and ``tensors`` are the names in the checkpoint.  Raises StateError if the
    checkpoint is of another model.
    """
    pipeline = stage.pipeline
    name = stage.name
    prefix = f"{name}/"
    saved_names = {tensor.removeprefix(prefix) for tensor in tensors if tensor.startswith(prefix)}
    if unmatched := saved_names ^ set(map(plain_name, pipeline.partition.stages_of)):
        side = "the saved run" if min(unmatched) in saved_names else "this script's model"
        raise StateError(f"{min(unmatched)} is only in {side}: use another run directory")

    # Order the saved ranks by replica, and within a replica by stage.  A run without a Pipeline has
    # no layout, and a fourth entry means that each stage's ranks were consecutive.
    saved_stages = (saved_layout(saved[0]) or [1])[0]
    if saved_layout(saved[0])[3:]:
        replicas = len(saved) // saved_stages
        saved = [tree for replica in range(replicas) for tree in saved[replica::replicas]]

    # This replica continues the saved one that begins at ``first``, whose values come first.
    first = pipeline.replica * saved_stages % len(saved)
    states = [tree["state"] for tree in (*saved[first:], *saved[:first])]
    own = saved[state.rank % len(saved)]
    merged, _ = merge_stages(state, own["state"], states, {})

    # The script's other models are not part of the pipeline, and stay as one rank saved them.
    for part in ("buffers", "extra", "state_dict"):
        others = {key: value for key, value in own["state"].get(part, {}).items() if key != name}
        merged[part] |= {key: value for key, value in others.items() if key in state.models}

    # A rebuilt block keeps its higher learning rate on whichever stage holds it now.
    scales = union(tree["objects"].get(STAGE, {}).get("lr_scales", {}) for tree in states)
    scales = {key: scale for key, scale in scales.items() if not pipeline.held_elsewhere(key)}
    merged["objects"][STAGE] = stage.state_dict() | {"lr_scales": scales}
    # DDP's saved buckets belong to the old layout, and are dropped.
    return {**own, "state": merged, "data": saved[first]["data"], "buckets": []}
