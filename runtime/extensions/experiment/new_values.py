"""Makes sure that a run which continues with a script's new values really has them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch

from ftrain.runtime.extensions.experiment.differences import Difference
from ftrain.runtime.state.training_state import TrainingState

_OPTIMIZER = "optimizer."


class NewValues:
    """The edited values that a restore overwrites."""

    def __init__(self, training: TrainingState) -> None:
        self._training = training
        self._remembered: list[tuple[dict[str, Any], str, Any]] = []
        self._restored: dict[str, list[Any]] = {}  # by the key in the parameter groups
        self._watched: set[str] = set()  # of those keys

    def remember(self, names: Iterable[str]) -> None:
        """Before the restore: note the registered objects' attributes, such as "ema.decay"."""
        self._remembered = []
        for name in names:
            owner, _, attribute = name.partition(".")
            held = getattr(self._training.objects.get(owner), "__dict__", {})
            if attribute in held:
                self._remembered.append((held, attribute, held[attribute]))

    def apply(self) -> None:
        """After the restore: put those values back."""
        while self._remembered:
            held, attribute, value = self._remembered.pop()
            held[attribute] = value
        self._restored = self._optimizer_values()

    def watch(self, edits: Iterable[Difference]) -> None:
        """The loop reads these edited values, and so may set the optimizer's itself."""
        names = (one.name for one in edits if one.in_both and one.name.startswith(_OPTIMIZER))
        self._watched = {name.removeprefix(_OPTIMIZER) for name in names}

    def are_ignored(self) -> bool:
        """At the first update: whether the optimizer still has one of the restored values."""
        now = self._optimizer_values() if self._watched else {}
        return any(now[key] == self._restored.get(key) for key in self._watched & now.keys())

    def _optimizer_values(self) -> dict[str, list[Any]]:
        """Each key's values in all parameter groups.  A tensor counts by its writes."""
        found: dict[str, list[Any]] = {}
        for groups in self._training.hyperparameters.live_groups():
            for key, value in (item for group in groups for item in group.items()):
                is_tensor = isinstance(value, torch.Tensor)
                found.setdefault(key, []).append(
                    (id(value), value._version) if is_tensor else value
                )
        return found
