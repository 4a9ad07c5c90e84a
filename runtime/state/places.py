"""Notices when a parameter or an optimizer's tensor was replaced or moved."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from typing import Any

import torch

from ftrain.checkpoint.formats.codec import is_plain
from ftrain.runtime.state.modules import same, values_in
from ftrain.runtime.state.optimizer_state import kept_by
from ftrain.runtime.state.sharding import is_dtensor
from ftrain.runtime.state.tensor_parts import is_wrapper, parts_of, shard_of


class Places:
    """Which objects the training state was made of, and where their bytes lay.

    Compared at every boundary, when the step has driven all of it out of the caches: so that
    touches as little memory as can tell, by identity and not by equality.  Its loops run in C, and
    each type is tested once: ``isinstance`` on every value would take most of the time.
    """

    def __init__(
        self, parameters: Sequence[torch.Tensor], optimizers: Sequence[torch.optim.Optimizer]
    ) -> None:
        self._optimizers = optimizers
        self._counts, self._objects = self._found(parameters)
        tensors = [*parameters, *_moments(_values(map(kept_by, optimizers)))]
        self._plain = [t for t in tensors if not (is_dtensor(t) or is_wrapper(t)) and is_plain(t)]
        self._wrapped = [t for t in parameters if is_wrapper(t)]
        self._sharded = [t for t in parameters if is_dtensor(t) and not is_wrapper(t)]
        self._pointers = self._addresses()

    def unmoved(self, parameters: Sequence[torch.Tensor]) -> bool:
        """Whether all is as it was."""
        counts, objects = self._found(parameters)
        return (
            counts == self._counts  # first: only then the addresses are those of what is there
            and same(objects, self._objects)
            and self._addresses() == self._pointers
        )

    def _found(self, parameters: Sequence[torch.Tensor]) -> tuple[list[int], list[object]]:
        """All tensors in an order that their numbers, which come first, make unambiguous."""
        states = [kept_by(optimizer) for optimizer in self._optimizers]
        owned = [group["params"] for o in self._optimizers for group in o.param_groups]
        values = _values(states)
        moments = _moments(values)
        sizes = map(len, chain((parameters,), owned, states, values, (moments,)))
        return [*sizes], [*parameters, *chain(*owned), *chain(*states), *moments]

    def _addresses(self) -> list[int]:
        inner = [
            part.data_ptr() for one in self._wrapped for _, part in parts_of("a parameter", one)
        ]
        plain = chain(self._plain, map(shard_of, self._sharded))
        return [*map(torch.Tensor.data_ptr, plain), *inner]


def _moments(values: Iterable[Mapping[Any, Any]]) -> list[torch.Tensor]:
    """Every tensor in the optimizers' state."""
    return _instances(values_in(values), torch.Tensor)


def _values(states: Iterable[Mapping[Any, Any]]) -> list[Mapping[Any, Any]]:
    """What optimizers keep for one parameter each; what is none of that is told elsewhere."""
    return _instances(values_in(states), Mapping)


def _instances(values: list[Any], kind: type) -> list[Any]:
    present = set(map(type, values))
    wanted = {one for one in present if issubclass(one, kind)}
    return values if wanted == present else [one for one in values if type(one) in wanted]
