"""Restores a script's own pipeline with other stages, or with another number of replicas.

1. Each rank says whether its part of the model may have changed.  Usually none does.
2. The ranks find the job's stages, and each finds the saved ones (``repartition/stages.py``).
3. Each rank takes the non-sharded state of its *counterpart*, a saved rank of its stage.
4. If the model is cut in another way, each rank looks its parameters up by name and merges their
   state.  Rank 0 checks that every saved tensor is taken by some stage.
5. Each tensor is read under its saved name and owner.  If several owners may have it, the restore
   takes it only if all of them saved the same values.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from ftrain.checkpoint.formats.codec import decode_tree
from ftrain.checkpoint.tensors import StateTensor
from ftrain.comms.errors import StateError
from ftrain.runtime.state.loading.barrier import RestoreBarrier
from ftrain.runtime.state.loading.resume_notes import NOTES, Note, Severity
from ftrain.runtime.state.models.modules import buffers_of, current_name
from ftrain.runtime.state.repartition.merge import merge_stages, require_divisible_objects
from ftrain.runtime.state.repartition.names import (
    SavedNames,
    family,
    refuse_shared_names,
    require_distinct,
)
from ftrain.runtime.state.repartition.stages import (
    Holders,
    Stage,
    counterpart,
    gather_stages,
    has_same_parts,
    stages_of,
)
from ftrain.runtime.state.seeding import regrouping
from ftrain.runtime.state.training_state import TrainingState
from ftrain.runtime.step.restore.saved_ranks import SavedRanks, owned_by, segments_by_name

Tree = dict[str, Any]

_ANY_OWNER = "any"  # no saved tensor has this owner, so the restore compares all that there are
_OF_THE_RANK = ("world", "random", "epoch_random", regrouping.STATE_KEY)
_OF_THE_LAYERS = ("hooks", "compiled_shapes", "inventory")


@dataclass(slots=True)
class OtherLayout:
    """What one rank restores, and where its tensors are in the saved run."""

    small: Tree
    counterpart: int
    candidates: set[int]  # the saved ranks that may have this rank's tensors
    same_parts: bool  # the model is cut as it was
    owners: Mapping[str, set[str]]  # of each saved tensor
    saved_names: dict[str, str] = field(default_factory=dict)  # by live name

    def as_saved(self, tensor: StateTensor) -> StateTensor:
        """The live ``tensor`` under its saved name and owner."""
        name = self.saved_names.get(tensor.name, tensor.name)
        owners = owned_by(self.owners.get(name, ()), self.candidates)
        if ":" in name.partition("/")[0]:  # a registered object's, which is the counterpart's
            owners = owned_by(owners, {self.counterpart}) or owners
        owner = owners.pop() if len(owners) == 1 else _ANY_OWNER
        return replace(tensor, name=name, place=replace(tensor.place, owner=owner))


def other_layout(
    state: TrainingState,
    barrier: RestoreBarrier,
    own: Tree,
    survey: Callable[[], Sequence[SavedRanks]],
    read: Callable[[int], Tree],
) -> OtherLayout | None:
    """On all ranks: what to restore; None if neither the job nor the saved run has stages.

    Raises RestoreLimitError if the state can't be divided so, and StateError for another model.

    Args:
        own: the non-sharded state of the saved rank with this rank's number, modulo their number.
        survey: lists what the ranks have saved.
        read: reads a saved rank's non-sharded state.
    """
    stages, names_of = gather_stages(state, barrier, _live_names(state))
    saved = survey()
    families = {*map(family, state.models), *map(family, own["state"]["buffers"])}
    saved_stages = stages_of(_holders(one, families) for one in saved)
    if len(stages) == len(saved_stages) == 1:
        return None
    rank, candidates = counterpart(saved_stages, stages, state.rank)
    segments = segments_by_name(saved)
    owners = {name: {one.place.owner for one in found} for name, found in segments.items()}
    same_parts = has_same_parts(saved_stages, stages)
    # DDP's bucket layout is restored by a collective, which only some ranks might then run.
    small: Tree = read(rank) | {"buckets": []}
    layout = OtherLayout(small, rank, candidates, same_parts, owners)
    if same_parts:
        return layout
    states = {stage: read(stage.ranks[0])["state"] for stage in saved_stages}
    saved_names_of = {stage: _saved_names(stage, one, saved) for stage, one in states.items()}
    _merge(state, layout, list(states.values()), saved_names_of, names_of)
    small |= {key: own[key] for key in _OF_THE_RANK if key in own}
    for key in _OF_THE_LAYERS:
        small.pop(key, None)
    NOTES.append(Note(Severity.CHANGED, "the pipeline stages"))
    return layout


def _merge(
    state: TrainingState,
    layout: OtherLayout,
    states: Sequence[Tree],
    saved_names_of: Mapping[Stage, set[str]],
    names_of: Mapping[Stage, set[str]],
) -> None:
    """Put the state of this rank's parameters into ``layout``.  Only rank 0 has ``names_of``."""
    saved = SavedNames(set().union(*saved_names_of.values()), _tied(states))

    def refuse(problem: str) -> StateError:
        refusal = f"the run resumes only with its saved stages, because {problem}"
        refuse_shared_names(refusal, saved_names_of, "the saved run")
        refuse_shared_names(refusal, names_of, "this script")
        return StateError(f"{problem}: use another run directory for another model")

    if names_of and (untaken := saved.untaken(set().union(*names_of.values()))):
        raise refuse(f"no stage of this script takes the saved run's {untaken[0]}")
    own_names = {id(parameter): name for name, parameter in state.named_parameters().items()}
    parameters: dict[str, str] = {}
    for parameter, tensor in state.local_parameters():
        name = own_names[id(parameter)]
        if name.partition("/")[0] not in state.models:  # an optimizer's own
            continue
        found = saved.find(tensor.name)
        if not found:
            raise refuse(f"the saved run has no {tensor.name}")
        layout.saved_names[tensor.name] = found
        # A quantized parameter consists of inner tensors, whose keys follow its name.
        parameters[name] = found.removesuffix(tensor.name.removeprefix(name))
    require_distinct(layout.saved_names)
    base = layout.small["state"]
    require_divisible_objects(state, base, states)
    layout.small["state"], renamed = merge_stages(state, base, [base, *states], parameters)
    layout.saved_names |= renamed


def _live_names(state: TrainingState) -> list[str]:
    """The names of this rank's parameters and buffers."""
    names = [*state.aliases(), *(tensor.name for _, tensor in state.local_parameters())]
    for name, model in state.models.items():
        names += [f"{name}/{path}" for path, _ in buffers_of(model.named_modules())]
    return list(dict.fromkeys(names))


def _holders(saved: SavedRanks, families: Collection[str]) -> Holders:
    of_models = (one for one in saved.segments if family(one.name.partition("/")[0]) in families)
    return Holders(saved.topology, list(saved.ranks), {one.place.owner for one in of_models})


def _saved_names(stage: Stage, state: Tree, saved: Sequence[SavedRanks]) -> set[str]:
    """The names of a saved stage's parameters, and of the buffers that its set-up had made."""
    ranks = set(stage.ranks)
    segments = (s for one in saved if not ranks.isdisjoint(one.ranks) for s in one.segments)
    names = {current_name(s.name) for s in segments if s.name.partition("/")[0] in state["buffers"]}
    initial = (
        decode_tree(state["initial_shapes"]) if "initial_shapes" in state else state["buffers"]
    )
    return names | {f"{model}/{path}" for model, paths in initial.items() for path in paths}


def _tied(states: Iterable[Tree]) -> dict[str, str]:
    """The saved name of each further name of a tied parameter."""
    return {
        f"{model}/{alias}": f"{model}/{name}"
        for state in states
        if state.get("descriptions")
        for model, description in decode_tree(state["descriptions"]).items()
        for alias, name in description.get("tied", {}).items()
    }
