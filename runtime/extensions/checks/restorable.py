"""Finds out at the first snapshot whether a restore could load it, and tells the user if not.

A restore meets the model as the script's set-up leaves it.  So each rank records the name, dtype
and region of each model tensor then, and gives them to the restore's own checks together with what
a snapshot holds.  It does so after the first update, and whenever the list of tensors changes.

One rank can't see that its shard overlaps another's.  For that, each puts its regions into the
process group's store once, and the last to arrive compares them.  No rank waits for another.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import msgspec
import torch.distributed as dist

from ftrain.checkpoint.boxes import Placement, Region, boxes_of, covers, disjoint
from ftrain.comms.protocol.messages import RestoreLevel
from ftrain.runtime.base import rank_process
from ftrain.runtime.base.patching.catalog import RESTART_CHECK
from ftrain.runtime.state.models.modules import buffers_of, has_extra_state, plain_path
from ftrain.runtime.state.training_state import TrainingState
from ftrain.runtime.step.observers.base import Order, StepObserver, observer

_BEFORE_SESSION = "do that before creating the Session"
_offers: Counter[int] = (
    Counter()
)  # this process's by generation; a script may have several Sessions
_Row = tuple[str, Placement, tuple[int, ...]]  # a tensor's name, and its shard's place and shape


@dataclass(frozen=True, slots=True)
class Part:
    """A plain tensor in a parameter, without its values."""

    dtype: str
    place: Placement
    shape: tuple[int, ...]
    is_trained: bool  # a registered optimizer has the parameter

    @property
    def region(self) -> Region:
        """The part of the global tensor that the rank holds."""
        return self.place.region(self.shape)


def parts_of_models(training: TrainingState) -> dict[str, Part]:
    """What a snapshot would hold of the parameters now, by name."""
    trained = set(map(id, training.optimizer_parameters()))
    return {
        one.name: Part(one.dtype, one.place, one.shape, id(parameter) in trained)
        for parameter, one in training.local_parameters()
    }


def obstacle(set_up: Mapping[str, Part], saved: Mapping[str, Part]) -> str:
    """Why the ``saved`` parts could not be restored into those of the ``set_up``; "" if they can.

    The text has no sizes of a shard, so that all ranks report it in the same words.
    """
    for name, target in set_up.items():
        source = saved.get(name)
        if source is None:
            others = [one for one in saved if one.startswith(f"{name}.") and one not in set_up]
            if others:
                return (
                    f"{name} is one tensor after the script's set-up, but training has made it "
                    f"{' and '.join(others)}: if the script converts it, {_BEFORE_SESSION}"
                )
            return f"the script has removed or converted {name}: {_BEFORE_SESSION}"
        if source.dtype != target.dtype:
            return (
                f"the script has converted {name} from {target.dtype} to {source.dtype}: "
                f"{_BEFORE_SESSION}"
            )
        if source.place.shape != target.place.shape or source.shape != target.shape:
            return f"the script has resized or sharded {name}: {_BEFORE_SESSION}"
        if not covers([source.region], target.region):
            return f"the script has sharded {name} in another way: {_BEFORE_SESSION}"
    for name, source in saved.items():
        if source.is_trained and name not in set_up:
            return f"the script has created {name}, which an optimizer trains: {_BEFORE_SESSION}"
    return ""


def modules_of(training: TrainingState) -> dict[str, bool]:
    """The models' modules by name, and whether a restore has to find each: for its buffers or its
    extra state."""
    found: dict[str, bool] = defaultdict(bool)
    for name, model in training.models.items():
        for path, module in model.named_modules():
            has_state = has_extra_state(module) or any(buffers_of([(path, module)]))
            found[f"{name}/{plain_path(path)}"] |= has_state
    return dict(found)


def added_module(set_up: Mapping[str, bool], saved: Mapping[str, bool]) -> str:
    """Why the ``saved`` modules' state could not be restored; "" if it can."""
    for name, has_state in saved.items():
        if has_state and name not in set_up:
            return f"the script has added {name}, which has state of its own: {_BEFORE_SESSION}"
    return ""


def distinct_rows(parts: Mapping[str, Part]) -> list[_Row]:
    """The first tensor of each place and shape.  A model has thousands of tensors, but few such."""
    first: dict[tuple[Placement, tuple[int, ...]], str] = {}
    for name, part in parts.items():
        first.setdefault((part.place, part.shape), name)
    return [(name, place, shape) for (place, shape), name in first.items()]


def overlap(rows: Iterable[_Row]) -> str:
    """Why the shards of all ranks, as ``rows`` has them, could not be restored; "" if they can."""
    regions: dict[tuple[str, str], set[Region]] = defaultdict(set)
    for name, place, shape in rows:
        regions[name, place.owner].add(place.region(shape))
    for (name, _), shards in sorted(regions.items(), key=lambda entry: entry[0]):
        if not disjoint(boxes_of(shards)):
            return (
                f"the ranks' shards of {name} overlap, going by its placements: give each rank the "
                "shard that torch's distribute_tensor would"
            )
    return ""


@observer(Order.CHECKS - 1, RESTART_CHECK)
class RestorableObserver(StepObserver):
    """Reports once in each generation that its snapshots can't be restored."""

    _set_up: Mapping[str, Part] = {}
    _modules: Mapping[str, bool] = {}
    _updates: int | None = None  # the run's, when the generation began
    _checked: int | None = None  # ``layout_changes`` at the last check

    def restored(self) -> None:
        """Record the parameters and modules as a restore meets them."""
        self._set_up = parts_of_models(self._run.training)
        self._modules = modules_of(self._run.training)
        self._updates = self._run.updates

    def state_described(self) -> None:
        """Check the state, unless no update has happened yet or the tensors are as last time."""
        training = self._run.training
        is_updated = self._run.updates != self._updates or self._lifecycle.stepped
        if not is_updated or training.layout_changes == self._checked:
            return
        is_first = self._checked is None
        self._checked = training.layout_changes
        saved = parts_of_models(training)
        why = obstacle(self._set_up, saved) or added_module(self._modules, modules_of(training))
        if is_first and self._may_have_new_shards():
            why = self._compare_shards(saved) or why
        if why:
            self._mute("state_described")
            rank_process.report_cannot_restart(
                f"this job can't restart after a failure or a stop, because {why}"
            )

    def _may_have_new_shards(self) -> bool:
        """Whether there are shards to compare that no earlier generation has compared."""
        if not dist.is_initialized() or dist.get_world_size() == 1:
            return False
        context = self._generation.environment.context
        levels = RestoreLevel.FRESH, RestoreLevel.DURABLE
        return context is None or context.formation.restore.level in levels

    def _compare_shards(self, parts: Mapping[str, Part]) -> str:
        """Offer this rank's regions.  The last rank to do so gets :func:`overlap` of them all."""
        world: Any = dist.group.WORLD
        ranks = dist.get_world_size()
        epoch = self._generation.backend.epoch
        _offers[epoch] += 1
        prefix = f"ftrain/shards/{epoch}/{ranks}/{_offers[epoch]}"
        with suppress(RuntimeError):  # the store is gone, which ends the generation
            store = world.get_group_store()
            store.set(f"{prefix}/{dist.get_rank()}", msgspec.msgpack.encode(distinct_rows(parts)))
            if store.add(f"{prefix}/offered", 1) == ranks:
                offers = store.multi_get([f"{prefix}/{rank}" for rank in range(ranks)])
                decoded = (msgspec.msgpack.decode(one, type=list[_Row]) for one in offers)
                return overlap(row for rows in decoded for row in rows)
        return ""
