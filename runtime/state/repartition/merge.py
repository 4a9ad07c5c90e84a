"""Makes a stage's non-sharded training state from that of saved stages with other layers.

The restore finds each tensor in any rank's file.  This module does the same for the rest: buffers,
extra state, parameter groups, step counts and the list of the optimizers' tensors.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.checkpoint.formats.value_types import DICTS
from ftrain.comms.errors import RestoreLimitError, StateError
from ftrain.runtime.state.models.modules import buffers_of, has_extra_state, plain_path
from ftrain.runtime.state.repartition.names import family
from ftrain.runtime.state.tensors.sharding import ModelPart
from ftrain.runtime.state.training_state import TrainingState

Tree = dict[str, Any]

SAME_STAGES = "launch with the stages of the saved run, or export its weights and import them"


@dataclass(frozen=True, slots=True)
class _Member:
    """A parameter in a saved rank's optimizer."""

    optimizer: str
    group: int
    state: Tree  # that rank's training state
    layout: Tree  # that optimizer's entry in the state's layout


def merge_stages(
    state: TrainingState, base: Tree, saved: Sequence[Tree], saved_names: Mapping[str, str]
) -> tuple[Tree, dict[str, str]]:
    """This rank's training state, and the saved name of each optimizer tensor that has another.

    Raises RestoreLimitError for an optimizer whose state can't be divided by parameter.

    Args:
        base: the training state of the saved rank whose registered objects this rank takes.
        saved: that of a rank of each saved stage.  The first one that has an entry wins.
        saved_names: the saved name of each parameter that has another one now.
    """
    merged = dict(base)
    for part in ("buffers", "extra", "state_dict"):
        merged[part] = {name: _entries(state, name, part, saved) for name in state.models}
    if "initial_shapes" in base:
        # Training may have resized a buffer only if the saved run began with this script's shape.
        shapes = [{"buffers": decode_tree(one["initial_shapes"])} for one in saved]
        of_models = {name: _entries(state, name, "buffers", shapes) for name in state.models}
        merged["initial_shapes"] = encode_tree(of_models)
    names = {name: saved_names.get(name, name) for name in state.named_parameters()}
    if base.get("trainable"):
        flags = (decode_tree(one["trainable"]) for one in saved if one.get("trainable"))
        merged["trainable"] = encode_tree(_by_live_name(union(flags), names))
    if "inner" in base:
        merged["inner"] = _by_live_name(union(one["inner"] for one in saved), names)
        shardings = union(decode_tree(one["shardings"]) for one in saved)
        merged["shardings"] = encode_tree(_by_live_name(shardings, names))
    tensor_names = _merge_optimizers(state, merged, saved, names)
    return merged, tensor_names


def _by_live_name(values: Mapping[str, Any], names: Mapping[str, str]) -> Tree:
    return {name: values[saved] for name, saved in names.items() if saved in values}


def _entries(state: TrainingState, name: str, part: str, saved: Sequence[Tree]) -> Tree:
    """The saved buffers, extra state or ``state_dict`` entries of this rank's model ``name``."""
    model = state.models[name]
    # A list may also hold models of their own, such as a policy and its reference.
    trees = [one.get(part, {}).get(name, {}) for one in saved]
    for one in saved:
        trees += [tree for key, tree in one.get(part, {}).items() if family(key) == family(name)]
    found = union(trees)
    if isinstance(model, ModelPart):
        return {path: value for path, value in found.items() if not model.held_elsewhere(path)}
    modules = {plain_path(path): module for path, module in model.named_modules()}
    if part == "extra":
        here = {path for path, module in modules.items() if has_extra_state(module)}
    elif part == "state_dict":
        here = {path for path in found if path.partition("#")[0] in modules}
    else:
        # Training may have added a buffer to a module.  All stages have the root module, though.
        here = {path for path, _ in buffers_of(model.named_modules())}
        here |= {path for path in found if path.rpartition(".")[0] in modules.keys() - {""}}
    return {path: value for path, value in found.items() if path in here}


def _merge_optimizers(
    state: TrainingState, merged: Tree, saved: Sequence[Tree], names: Mapping[str, str]
) -> dict[str, str]:
    """Put the optimizers' entries for this rank's parameters into ``merged``, a copy of the base.

    Returns the saved name of each of their tensors that has another one now.
    """
    layouts = decode_tree(state.layout().skeleton)
    members = _members(saved)
    base_groups = merged["groups"]
    if unused := {*map(family, base_groups)} - {*map(family, layouts)}:
        raise StateError(f"the saved run has {min(unused)}, which this script does not register")
    merged["groups"] = {}
    merged["numbers"] = {}
    sources: dict[str, str] = {}
    tensor_names: dict[str, str] = {}
    for name, layout in layouts.items():
        found = {
            parameter: _member(name, number, parameter, members[names[parameter]])
            for number, parameters in enumerate(layout["groups"])
            for parameter in parameters
        }
        candidates = [*(one.optimizer for one in found.values()), name, *base_groups]
        source = next((c for c in candidates if c in base_groups and family(c) == family(name)), "")
        options = _options(base_groups.get(source, []))
        stages = {(id(one.state), one.optimizer): one for one in found.values()}.values()
        others = [_options(one.state["groups"][one.optimizer]) for one in stages]
        if len({*map(encode_tree, [options, *others])}) > 1 or len(options) != len(
            layout["groups"]
        ):
            raise RestoreLimitError(
                f"{name} has other parameter groups on some stages: {SAME_STAGES}"
            )
        sources[name] = source
        merged["groups"][name] = options
        layout.pop("per_rank", None)  # the saved ranks had other stages
        for parameter, member in found.items():
            path = f"{name}/{parameter}"
            saved_path = f"{member.optimizer}/{names[parameter]}"
            layout["state"][parameter] = member.layout["state"].get(names[parameter], {})
            if saved_path in member.state["numbers"]:
                merged["numbers"][path] = member.state["numbers"][saved_path]
            if saved_path != path:
                keys = layout["state"][parameter]
                tensor_names |= {f"{path}/{key}": f"{saved_path}/{key}" for key in keys}
    merged["layout"] = encode_tree(layouts)
    _follow_optimizers(state, merged, sources)
    return tensor_names


def _members(saved: Sequence[Tree]) -> dict[str, list[_Member]]:
    """Each saved parameter's places in the saved optimizers."""
    members: dict[str, list[_Member]] = defaultdict(list)
    for one in saved:
        for optimizer, layout in decode_tree(one["layout"]).items():
            for number, parameters in enumerate(layout["groups"]):
                for parameter in parameters:
                    members[parameter].append(_Member(optimizer, number, one, layout))
    return members


def _member(optimizer: str, group: int, parameter: str, members: Sequence[_Member]) -> _Member:
    """The saved place of a parameter that is in this ``group`` of this ``optimizer`` now."""
    related = [one for one in members if family(one.optimizer) == family(optimizer)]
    found = min(related, key=lambda one: one.optimizer != optimizer, default=None)
    if found is None or found.group != group:
        raise RestoreLimitError(
            f"{parameter} was not in group {group} of {optimizer}: {SAME_STAGES}"
        )
    if "own" in found.layout:
        raise RestoreLimitError(f"{optimizer} is sharded in the saved run: {SAME_STAGES}")
    if found.state.get("state_dict", {}).get(found.optimizer):
        raise RestoreLimitError(
            f"{optimizer} has a state_dict that can't be split by stage: {SAME_STAGES}"
        )
    return found


def _options(groups: Iterable[Mapping[str, Any]]) -> list[Tree]:
    return [{key: one for key, one in group.items() if key != "param_names"} for group in groups]


def _follow_optimizers(state: TrainingState, merged: Tree, sources: Mapping[str, str]) -> None:
    """Give each scheduler of a list the state of the one that has its optimizer's saved number.

    ``sources`` has the name of the base's optimizer that each live one continues.
    """
    numbers = {_number(name): _number(source) for name, source in sources.items()}
    objects = {}
    for name in state.objects:
        source = family(name) + numbers.get(_number(name), _number(name))
        is_numbered = state.hyperparameters.is_scheduler(state.objects[name])
        objects[name] = source if is_numbered and source in merged["objects"] else name
    merged["objects"] = _by_live_name(merged["objects"], objects)
    if merged.get("hyperparameters"):
        recorded = decode_tree(merged["hyperparameters"])
        recorded["groups"] = _by_live_name(recorded["groups"], sources)
        recorded["groups"] = {name: _options(one) for name, one in recorded["groups"].items()}
        for key in ("objects", "classes", "functions", "curves"):
            recorded[key] = _by_live_name(recorded.get(key, {}), objects)
        merged["hyperparameters"] = encode_tree(recorded)


def _number(name: str) -> str:
    return name.removeprefix(family(name))


def require_divisible_objects(state: TrainingState, base: Tree, saved: Sequence[Tree]) -> None:
    """Raise RestoreLimitError for a registered object that may hold values of a stage's layers.

    That is one with floating-point arrays, such as an EMA, unless the ``saved`` stages' are equal.
    """
    for name in state.objects.keys() & base["objects"].keys():
        if any(_arrays_in(base["objects"][name])):
            states = {encode_tree(one["objects"].get(name)) for one in saved}
            if len(saved) == 1 or len(states) > 1:
                raise RestoreLimitError(
                    f"{name} holds tensors that can't be split by stage: {SAME_STAGES}"
                )


def _arrays_in(tree: Any) -> Iterator[bool]:
    """For each tensor in a saved value, whether it has dimensions and a floating-point type."""
    if isinstance(tree, torch.Tensor):
        yield tree.dim() > 0 and tree.is_floating_point()
    elif isinstance(tree, dict) and "ftrain.nested" in tree:
        yield bool(tree["like"]["shape"]) and tree["like"]["dtype"].is_floating_point
    elif isinstance(tree, (*DICTS, list, tuple)):
        for child in tree.values() if isinstance(tree, DICTS) else tree:
            yield from _arrays_in(child)


def union(trees: Iterable[Mapping[str, Any]]) -> Tree:
    """All entries; the first tree that has a key wins."""
    return {key: value for tree in reversed(list(trees)) for key, value in tree.items()}
