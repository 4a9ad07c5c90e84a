"""Loads a checkpoint into a Pipeline with other stages.

Tensors keep their names in the whole model, so the restore finds them in any rank's file.  This
module does the same for the rest: buffers, parameter groups and the optimizers' layout.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.comms.errors import StateError
from ftrain.runtime.state.models.modules import plain_name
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
    merged = dict(own["state"])

    def local(trees: Iterable[Mapping[str, Any]]) -> Tree:
        return {k: v for k, v in _union(trees).items() if not pipeline.held_elsewhere(k)}

    for part in ("buffers", "extra", "state_dict"):
        of_model = local(one.get(part, {}).get(name, {}) for one in states)
        merged[part] = {**merged.get(part, {}), name: of_model}
    if "initial_shapes" in merged:
        shapes = [decode_tree(one["initial_shapes"]) for one in states]
        of_model = local(one.get(name, {}) for one in shapes)
        merged["initial_shapes"] = encode_tree({**shapes[0], name: of_model})
    scales = local(one["objects"].get(STAGE, {}).get("lr_scales", {}) for one in states)
    merged["objects"] = {**merged["objects"], STAGE: stage.state_dict() | {"lr_scales": scales}}
    if merged.get("trainable"):
        merged["trainable"] = encode_tree(_union(decode_tree(one["trainable"]) for one in states))
    merged["numbers"] = _union(one["numbers"] for one in states)
    merged["layout"], merged["groups"] = _optimizers(state, states)
    return {**own, "state": merged, "data": saved[first]["data"], "buckets": []}


def _optimizers(state: TrainingState, states: Sequence[Tree]) -> tuple[bytes, Tree]:
    """The layout and the hyperparameters of the optimizers, for this rank's parameters."""
    mine = decode_tree(state.layout().skeleton)
    layouts = [decode_tree(one["layout"]) for one in states]
    groups: Tree = {}
    for name, layout in mine.items():
        advice = "launch with the stages of the saved run, or export its weights for a new run"
        if any(name not in one or "own" in one[name] for one in layouts):
            raise StateError(f"{name} is missing or sharded in the saved run: {advice}")
        if any(one.get("state_dict", {}).get(name) for one in states):
            raise StateError(f"{name} has a state_dict that can't be split by stage: {advice}")
        options = [
            [{k: v for k, v in group.items() if k != "param_names"} for group in s["groups"][name]]
            for s in states
        ]
        if len(set(map(encode_tree, options))) > 1 or len(options[0]) != len(layout["groups"]):
            raise StateError(f"{name} has other parameter groups on some stages: {advice}")
        for number, members in enumerate(layout["groups"]):
            if new := set(members).difference(*(one[name]["groups"][number] for one in layouts)):
                raise StateError(f"{min(new)} was not in group {number} of {name}: {advice}")
        layout["state"] = _union(one[name]["state"] for one in layouts)
        layout.pop("per_rank", None)  # the saved ranks had other stages
        groups[name] = options[0]
    return encode_tree(mine), groups


def _union(trees: Iterable[Mapping[str, Any]]) -> Tree:
    """All entries; the first tree that has a key wins."""
    return {key: value for tree in reversed(list(trees)) for key, value in tree.items()}
