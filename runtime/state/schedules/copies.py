"""Schedulers and optimizers whose state is saved as a part of something else.

A registered object's ``state_dict()`` may contain a scheduler's, in any form.  Loading that copy
brings back the saved settings, after a restore has replaced them with the script's new ones.  So
the new ones are put back wherever a live scheduler or optimizer is found with the saved ones.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from copy import deepcopy
from types import FunctionType, ModuleType
from typing import Any

from torch.nn import Module
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from ftrain.checkpoint.formats.codec import encode_tree
from ftrain.comms.errors import StateError
from ftrain.runtime.script.budget import Budget
from ftrain.runtime.script.objects import attributes, items
from ftrain.runtime.script.walk import Walk, id_of_value
from ftrain.runtime.state.schedules.curves import variables_of
from ftrain.runtime.state.values.digests import full_digest

_SEARCH = Budget(depth=4, width=64, level_width=1024)


def nested_in(
    objects: Mapping[str, Any], is_registered: Callable[[Any], bool]
) -> Iterator[tuple[str, Optimizer | LRScheduler]]:
    """The other optimizers and schedulers that ``objects`` hold, or that their ``state_dict``
    methods refer to, each with its path."""
    walk = Walk(objects.items(), _SEARCH, identify=id_of_value)
    for path, value in walk:
        kind = type(value)
        if issubclass(kind, Module | ModuleType | type) or is_registered(value):
            continue
        if issubclass(kind, Optimizer | LRScheduler):
            if walk.depth and _is_storable(value):
                yield path, value
        elif not str(kind.__module__).startswith("ftrain."):
            children: dict[Any, Any] = dict(enumerate(items(value, _SEARCH.width)[1]))
            children |= attributes(value, _SEARCH.width)
            method = getattr(kind, "state_dict", None) if not walk.depth else None
            if isinstance(method, FunctionType):
                children = variables_of(method) | children
            walk.add((f"{path}.{key}", child) for key, child in children.items())


def _is_storable(value: Optimizer | LRScheduler) -> bool:
    with suppress(StateError):
        if isinstance(value, LRScheduler):
            encode_tree(value.state_dict())
        else:
            encode_tree([{**group, "params": None} for group in value.param_groups])
        return True
    return False


class Edits:
    """What a restore has changed in the saved settings.

    ``saved`` and ``edited`` have the optimizers' ``"groups"`` and the schedulers' states
    (``"objects"``) by name, before and after the change.
    """

    def __init__(
        self,
        optimizers: Mapping[str, Optimizer],
        schedulers: Mapping[str, Any],
        saved: Mapping[str, Any],
        edited: Mapping[str, Any],
    ) -> None:
        self._groups = [
            (optimizers[name], before, deepcopy(edited["groups"][name]))
            for name, before in saved["groups"].items()
            if name in optimizers and not _equal(before, edited["groups"][name])
        ]
        self._states = [
            (schedulers[name], before, deepcopy(edited["objects"][name]))
            for name, before in saved["objects"].items()
            if isinstance(before, Mapping) and not _equal(before, edited["objects"][name])
        ]

    def put_back(self) -> None:
        """Replace the saved settings with the edited ones, wherever a copy has been loaded."""
        for scheduler, before, after in self._states:
            live = scheduler.state_dict()
            # Loading another class's state leaves the scheduler's further attributes in place.
            if all(_equal(value, live.get(key)) for key, value in before.items()):
                scheduler.load_state_dict(deepcopy(after))
        for optimizer, saved, edited in self._groups:
            for group, before, after in zip(optimizer.param_groups, saved, edited, strict=False):
                for key, value in after.items():
                    if _equal(group.get(key), before.get(key)):
                        group[key] = deepcopy(value)

    def rebase_others(self) -> None:
        """Give the new base rates to the other schedulers of the edited optimizers.

        The script may restore one in any way, as with ``ftrain.keep``.  Listing all objects is
        slow, and happens only after a base rate was edited.
        """
        for optimizer, *both in self._groups:
            before, after = ([group.get("initial_lr") for group in groups] for groups in both)
            for one in () if _equal(before, after) else gc.get_objects():
                held = vars(one) if issubclass(type(one), LRScheduler) else {}
                if held.get("optimizer") is optimizer and _equal(held.get("base_lrs"), before):
                    held["base_lrs"] = deepcopy(after)
                    held["_last_lr"] = [deepcopy(group["lr"]) for group in optimizer.param_groups]


def _equal(one: Any, other: Any) -> bool:
    return full_digest(one) == full_digest(other)
