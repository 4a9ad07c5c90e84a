"""Notices when a parameter or an optimizer's tensor was replaced or moved."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Reversible, Sequence
from itertools import chain, compress
from typing import Any

import torch

from ftrain.checkpoint.formats.codec import is_plain
from ftrain.runtime.state.models.modules import values_in
from ftrain.runtime.state.optimizers.optimizer_state import kept_by
from ftrain.runtime.state.tensors.sharding import is_dtensor
from ftrain.runtime.state.tensors.tensor_parts import is_wrapper, parts_of, shard_of

_PLAIN_TYPES = (torch.Tensor, torch.nn.Parameter)
_Parts = Callable[[torch.Tensor], Iterable[tuple[str, torch.Tensor]]]


class Places:
    """Which objects the training state was made of, and where their bytes lay.

    Compared at a boundary, when the step has driven all of it out of the caches: so that
    touches as little memory as can tell, by identity and not by equality.  Its loops run in C, and
    each type is tested once: ``isinstance`` on every value would take most of the time.

    It keeps no tensor alive.  A new tensor may get the ``id()`` and the address of one that was
    freed, so the caller also has to know that the old memory is still allocated.

    ``parts`` gives the plain tensors that a snapshot copies of a parameter of a tensor subclass.
    """

    def __init__(
        self,
        parameters: Sequence[torch.Tensor],
        optimizers: Sequence[torch.optim.Optimizer],
        parts: _Parts = lambda parameter: parts_of("a parameter", parameter),
    ) -> None:
        self._parts = parts
        self._optimizers = optimizers
        self._objects, tensors = self._found(parameters)
        self._plain = [not (is_dtensor(t) or is_wrapper(t)) and is_plain(t) for t in tensors]
        self._wrapped = [is_wrapper(t) for t in parameters]
        self._sharded = [is_dtensor(t) and not is_wrapper(t) for t in tensors]
        self._pointers = self._addresses(tensors)
        self._sample = self._take_sample(parameters)

    def seem_unmoved(self, parameters: Sequence[torch.Tensor]) -> bool:
        """:meth:`unmoved` for the numbers of tensors, and for the first and the last ones only.

        That finds what affects all of them, such as offloading, at a cost that does not grow.
        """
        return self._take_sample(parameters) == self._sample

    def _take_sample(self, parameters: Sequence[torch.Tensor]) -> list[int]:
        found = [len(parameters)]
        values = [*parameters[:1], *parameters[-1:]]
        for optimizer in self._optimizers:
            kept = kept_by(optimizer)
            found += [len(kept), *(len(group["params"]) for group in optimizer.param_groups)]
            ends = [next(iter(kept.values()), None)]
            if isinstance(kept.values(), Reversible):  # a wrapper's own mapping may not be
                ends.append(next(reversed(kept.values()), None))
            values += values_in(_instances(ends, Mapping))
        for tensor in _instances(values, torch.Tensor):
            found.append(id(tensor))
            if type(tensor) in _PLAIN_TYPES and tensor.layout is torch.strided:
                found.append(tensor.data_ptr())
        return found

    def unmoved(self, parameters: Sequence[torch.Tensor]) -> bool:
        """Whether all tensors are still the same objects at the same addresses."""
        objects, tensors = self._found(parameters)
        try:
            return objects == self._objects and self._addresses(tensors) == self._pointers
        except RuntimeError:  # a sparse tensor has the id() of a dense one
            return False

    def _found(self, parameters: Sequence[torch.Tensor]) -> tuple[list[object], list[torch.Tensor]]:
        """An unambiguous identity of all parameters and optimizer tensors, and those tensors."""
        states = [kept_by(optimizer) for optimizer in self._optimizers]
        owned = [group["params"] for o in self._optimizers for group in o.param_groups]
        values = _values(states)
        moments = _moments(values)
        sizes = map(len, chain((parameters,), owned, states, values, (moments,)))
        tensors = [*parameters, *moments]
        return [*sizes, *map(id, chain(tensors, *owned, *states)), *map(type, moments)], tensors

    def _addresses(self, tensors: list[torch.Tensor]) -> list[int]:
        wrapped = compress(tensors, self._wrapped)
        inner = [part.data_ptr() for one in wrapped for _, part in self._parts(one)]
        shards = map(shard_of, compress(tensors, self._sharded))
        plain = chain(compress(tensors, self._plain), shards)
        return [*map(torch.Tensor.data_ptr, plain), *inner]


def _moments(values: Iterable[Mapping[Any, Any]]) -> list[torch.Tensor]:
    """Every tensor in the optimizers' state."""
    return _instances(values_in(values), torch.Tensor)


def _values(states: Iterable[Mapping[Any, Any]]) -> list[Mapping[Any, Any]]:
    """The optimizers' per-parameter dicts; other entries are reported elsewhere."""
    return _instances(values_in(states), Mapping)


def _instances(values: list[Any], kind: type) -> list[Any]:
    present = set(map(type, values))
    wanted = {one for one in present if issubclass(one, kind)}
    return values if wanted == present else [one for one in values if type(one) in wanted]
