"""Warns at the start of an elastic job if a restore at another size would refuse its state.

State that each rank saves for itself can be resized only while it is equal on all ranks.  The ranks
compare it through the process group's store, and none of them waits for another.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

import msgspec
import torch.distributed as dist
import xxhash

from ftrain.checkpoint.formats.value_types import DICTS
from ftrain.checkpoint.tensors import Changes
from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.base.patching.catalog import RESIZE_WARNING
from ftrain.runtime.state.optimizers.replication import per_rank_entries
from ftrain.runtime.state.repartition.stages import owners_of
from ftrain.runtime.state.stages import stage_of
from ftrain.runtime.state.tensors.sharding import is_dtensor, ranks_of
from ftrain.runtime.state.training_state import TrainingState
from ftrain.runtime.state.values.digests import start_digest
from ftrain.runtime.step.generation import note
from ftrain.runtime.step.observers.base import Order, StepObserver, observer
from ftrain.runtime.step.observers.views import StepView

_UPDATES = 2  # before the comparison: the first one may have a learning rate of 0


class ResizeObserver(StepObserver):
    """Warns once in each generation if the state can't be resharded."""

    _updates = 0

    def ready(self) -> None:
        """Warn of an obstacle to resizing that is known before the first step."""
        if why := self._run.training.resize_obstacle():
            self._updates = _UPDATES
            self._lifecycle.warn(_warning(why))

    def before_snapshot(self) -> None:
        """Look at the state once the optimizers have made theirs."""
        lifecycle, training = self._lifecycle, self._run.training
        if self._updates >= _UPDATES or not (lifecycle.stepped and lifecycle.in_lockstep):
            return
        self._updates += 1
        if self._updates < _UPDATES:
            return
        self._mute("before_snapshot")
        with lifecycle.in_phase(Phase.UNTRACKED):
            tensors, small = training.describe(self._run.data.keeps_own)
            if why := training.resize_obstacle() or next(_partial_sums(small), ""):
                lifecycle.warn(_warning(why))
            elif dist.is_initialized() and training.world_size > 1 and not stage_of(training):
                compared = {one.name for one in training.layout().tensors}
                digests = {
                    f"{one.name}@{one.place.origin}": start_digest([one.tensor])
                    for one in tensors
                    if one.place.owner and (one.name in compared or one.changes is Changes.IN_STEP)
                }
                for arrived, _ in digests.values():
                    arrived.synchronize()
                own = {name: str(result()) for name, (_, result) in digests.items()}
                for path, entry in per_rank_entries(small):
                    own[f"{path}@"] = xxhash.xxh3_64_hexdigest(repr(entry).encode())
                self._compare(own)

    def _compare(self, own: Mapping[str, str]) -> None:
        """Compare digests with the stage's first rank to arrive; the first that differs warns."""
        group: Any = dist.group.WORLD
        stage = _stage_name(self._run.training)
        store, key = group.get_group_store(), f"ftrain/resize/{self._generation.backend.epoch}"
        with suppress(RuntimeError):  # the store is gone, which ends the generation
            first = msgspec.json.decode(
                store.compare_set(f"{key}/{stage}", "", msgspec.json.encode(own))
            )
            differing = next((name for name in own if first.get(name, own[name]) != own[name]), "")
            if differing and store.add(f"{key}/warned", 1) == 1:
                note(_warning(f"{differing.rpartition('@')[0] or differing} differs between ranks"))


def _stage_name(training: TrainingState) -> str:
    """Equal on the ranks that a resize takes for replicas of one of a script's own stages."""
    owners = owners_of(training)
    if "" in owners or not owners:
        return training.topology()
    widest = max(sorted(owners), key=lambda owner: len(ranks_of(owner)))
    # Ranks with plain parameters and no DDP may be replicas, so they have to be equal.
    is_sharded = any(map(is_dtensor, training.named_parameters().values()))
    is_stage = is_sharded or len(ranks_of(widest)) > 1
    return f"{training.topology()}/{widest if is_stage else ''}"


@observer(Order.STATE + 4, RESIZE_WARNING)
def _observe(lifecycle: StepView) -> StepObserver | None:
    launch = lifecycle.generation.environment.config.launch
    elastic = lifecycle.generation.environment.context is not None and len(launch.node_range) > 1
    return ResizeObserver(lifecycle) if elastic else None


def _partial_sums(tree: Any) -> Iterator[str]:
    """Yield a message for each DTensor of partial sums that the non-tensor state refers to."""
    if type(tree) is dict and "ftrain.nested" in tree:
        if any(kind == "Partial" for kind, _ in tree["like"].get("placements", ())):
            yield f"{tree['ftrain.nested']} is a DTensor of partial sums"
    elif type(tree) in (*DICTS, list, tuple):
        for child in tree.values() if type(tree) in DICTS else tree:
            yield from _partial_sums(child)


def _warning(why: str) -> str:
    return (
        "this job is elastic, but its state can't be redistributed to another number of ranks: "
        f"{why}. A refused resize loses no step, but the job then keeps its size and waits "
        "launch.join_timeout_s for lost nodes. Use --spares instead of --nnodes MIN:MAX"
    )
