"""Loads a checkpoint into a Pipeline with other stages.

Tensors keep their names in the whole model, so the restore finds them in any rank's file.
``runtime/state/repartition/merge.py`` does the same for the rest, as for a script's own stages.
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
    """This rank's non-sharded state, made from that of all ``saved`` ranks.

    ``stage`` is its ``StageState``, and ``tensors`` are the names in the checkpoint.  Raises
    StateError for another model.
    """
    pipeline, name = stage.pipeline, stage.name
    there = {tensor.removeprefix(f"{name}/") for tensor in tensors if tensor.startswith(f"{name}/")}
    if odd := there ^ set(map(plain_name, pipeline.partition.stages_of)):
        side = "the saved run" if min(odd) in there else "this script's model"
        raise StateError(f"{min(odd)} is only in {side}: use another run directory")
    stages = (saved_layout(saved[0]) or [1])[0]
    if saved_layout(saved[0])[3:]:  # a stage's ranks were consecutive
        replicas = len(saved) // stages
        saved = [one for replica in range(replicas) for one in saved[replica::replicas]]
    first = pipeline.replica * stages % len(saved)
    states = [small["state"] for small in (*saved[first:], *saved[:first])]  # own replica first
    own = saved[state.rank % len(saved)]
    merged, _ = merge_stages(state, own["state"], states, {})
    # The script's other models are not part of the pipeline.
    for part in ("buffers", "extra", "state_dict"):
        others = {key: one for key, one in own["state"].get(part, {}).items() if key != name}
        merged[part] |= {key: one for key, one in others.items() if key in state.models}
    scales = union(one["objects"].get(STAGE, {}).get("lr_scales", {}) for one in states)
    scales = {key: scale for key, scale in scales.items() if not pipeline.held_elsewhere(key)}
    merged["objects"][STAGE] = stage.state_dict() | {"lr_scales": scales}
    return {**own, "state": merged, "data": saved[first]["data"], "buckets": []}
