"""A run that begins with weights from elsewhere: a version that holds a model and nothing else.

``ftrain checkpoints import`` makes it.  A Session takes parameters and buffers from it, in whatever
layout they are here; optimizer, scheduler, data and random numbers begin anew.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch

from ftrain.checkpoint.tensors import StateTensor
from ftrain.comms.errors import RestoreLimitError, StateError
from ftrain.runtime.state.loading.barrier import RestoreBarrier
from ftrain.runtime.state.models.modules import buffers_of, plain_name
from ftrain.runtime.state.repartition.names import KEEP_NAMES, family, refuse_shared_names
from ftrain.runtime.state.repartition.stages import gather_stages
from ftrain.runtime.state.tensors.sharding import (
    ModelPart,
    dtensor_holding,
    is_dtensor,
    key_of,
    local_part,
)
from ftrain.runtime.state.tensors.tensor_parts import shard_of
from ftrain.runtime.state.training_state import TrainingState

IMPORTED = "imported"  # the key of the small state that tells such a version


def imported_state(model: str, kind: str, source: str) -> dict[str, Any]:
    """The small state of a version that holds what was imported as ``model``."""
    return {IMPORTED: {"model": model, "kind": kind, "source": source}}


def take_model(
    state: TrainingState,
    fill: Callable[[Sequence[StateTensor]], None],
    saved: frozenset[str],
    told: Mapping[str, Any],
    barrier: RestoreBarrier | None = None,
) -> None:
    """Fill one model's parameters and buffers from an imported checkpoint.

    ``saved`` names its tensors, and ``told`` is its ``IMPORTED`` record.  A tied parameter is read
    under any of its names.  With a ``barrier`` of all ranks, each of a script's own pipeline stages
    takes its part.  Raises StateError if the script has no such model or other tensors, and passes
    on the errors of ``fill``.
    """
    name = told["model"]
    parts = _parts_of(state, name)
    state.layout()  # it looks for parameters that the script has replaced
    wanted: list[StateTensor] = []
    aliases: set[str] = set()
    for part, module in parts.items():
        if where := state.import_obstacle(part):
            raise RestoreLimitError(
                f"imported weights can't be loaded {where}: load them in the script, and use a new "
                "run directory"
            )
        wanted += _tensors_of(state, part, name, saved)
        every_name = module.named_parameters(remove_duplicate=False)
        aliases |= {f"{name}/{plain_name(inner)}" for inner, _ in every_name}
        if isinstance(module, ModelPart):
            others = {one for one in saved if module.held_elsewhere(one.removeprefix(f"{name}/"))}
            saved -= others - {tensor.name for tensor in wanted}
            barrier = None
    names = Counter(tensor.name for tensor in wanted)
    _refuse_rank_suffixes(names.keys() - saved, saved)
    taken = aliases.union(names)
    if barrier is not None and barrier.has_any_changed(not saved <= taken):
        taken = _taken_by_stages(state, barrier, taken, saved)
    if twins := [one for one, count in names.items() if count > 1]:
        raise RestoreLimitError(
            f"several of {sorted(parts)} have a {twins[0].partition('/')[2]}, so names can't tell "
            f"which part of the imported weights each takes: {KEEP_NAMES}. If they are separate "
            "models, import the weights again with --model"
        )
    _refuse_difference(set(names), taken, saved)
    with torch.no_grad():
        state.fill_parameters(wanted, fill)
    # What the set-up has derived from its own weights, such as a float8 scale, is outdated.
    for parameter in state.inner_tensors.parameters:
        if parameter.partition("/")[0] in parts:
            state.inner_tensors.assign(parameter, {})


def telling(told: Mapping[str, Any]) -> str:
    """The notice that the run starts from imported weights."""
    return (
        f"{told['model']} begins as imported from {told['source']} ({told['kind']}); optimizer, "
        "scheduler, data and random numbers start fresh"
    )


def _parts_of(state: TrainingState, name: str) -> dict[str, torch.nn.Module]:
    """The model called ``name``, or else the list of a rank's stages that has that name."""
    if name in state.models:
        return {name: state.models[name]}
    parts = {part: module for part, module in state.models.items() if family(part) == name}
    if not parts:
        raise StateError(
            f"the checkpoint was imported as {name!r}, this script registers "
            f"{sorted(state.models)}: import it again with --model"
        )
    return parts


def _tensors_of(
    state: TrainingState, part: str, imported: str, saved: frozenset[str]
) -> Iterator[StateTensor]:
    """This rank's shards of the model ``part``, under their names in the model ``imported``."""
    module = state.models[part]
    aliases: dict[int, list[str]] = {}
    for inner, tied in module.named_parameters(remove_duplicate=False):
        aliases.setdefault(id(tied), []).append(f"{imported}/{plain_name(inner)}")
    own_names = {id(parameter): name for name, parameter in state.named_parameters().items()}
    for parameter, tensor in state.local_parameters():
        if id(parameter) not in aliases:
            continue
        # A quantized parameter consists of inner tensors, whose keys follow its name.
        key = tensor.name.removeprefix(own_names[id(parameter)])
        names = [alias + key for alias in aliases[id(parameter)]]
        name = next((name for name in names if name in saved), names[0])
        if key and (name not in saved or shard_of(parameter).shape != parameter.shape):
            raise RestoreLimitError(
                f"imported weights can't be loaded into {own_names[id(parameter)]}, which is a "
                f"{type(shard_of(parameter)).__name__}: load them in the script before it converts "
                "the model, and use a new run directory"
            )
        # Each tensor of an imported checkpoint is whole, and belongs to all ranks.
        place = replace(tensor.place, owner="")
        yield StateTensor(name, local_part(tensor.tensor), tensor.share, place)
    everyone = key_of(range(state.world_size))
    for inner, buffer in buffers_of(module.named_modules(), local=False):
        whole = StateTensor.whole(f"{imported}/{inner}", local_part(buffer), everyone)
        if is_dtensor(buffer):
            place = dtensor_holding(buffer, state.world_size).place
            whole = replace(whole, place=replace(place, owner=""))
        yield whole


def _taken_by_stages(
    state: TrainingState, barrier: RestoreBarrier, taken: set[str], saved: frozenset[str]
) -> set[str]:
    """On all ranks: the names that any stage takes, given that this rank takes ``taken``."""
    stages, names_of = gather_stages(state, barrier, taken)
    if len(stages) == 1:
        return taken
    if not names_of:  # only rank 0 has all stages' names
        return set(saved)
    taken = taken.union(*names_of.values())
    if odd := saved - taken:
        problem = f"no stage takes {min(odd)} of the imported checkpoint"
        refuse_shared_names(problem, names_of, "this script")
    return taken


def _refuse_rank_suffixes(lacking: Collection[str], saved: frozenset[str]) -> None:
    """Raise RestoreLimitError if a lacking tensor is there as ``name@ranks``, as exports write."""
    for name in sorted(saved) if lacking else ():
        if name.partition("@")[0] in lacking:
            raise RestoreLimitError(
                f"the imported checkpoint has {name}, because several ranks of the exported run "
                f"had a tensor of that name. Names can't tell which rank takes it: {KEEP_NAMES}"
            )


def _refuse_difference(wanted: set[str], aliases: set[str], saved: frozenset[str]) -> None:
    lacking = sorted(wanted - saved)
    odd = sorted(saved - wanted - aliases)
    if lacking:
        raise StateError(
            f"the imported checkpoint lacks {lacking[0]}"
            + (f" and {len(lacking) - 1} more" if len(lacking) > 1 else "")
            + ": was it made from another model?"
        )
    if odd:
        raise StateError(
            f"the imported checkpoint holds {odd[0]}"
            + (f" and {len(odd) - 1} more" if len(odd) > 1 else "")
            + ", which this script's model does not have: was it made from another model?"
        )
