"""Tensors and plain objects inside a ``state_dict`` or an optimizer's state.

DTensors, tensor subclasses and large tensors are taken out of the small state and captured like
parameters.  A reference stays in their place.  A plain object is saved as its class's name and its
attributes; as with a dataclass, nothing is imported for it and none of its code runs.
"""

from __future__ import annotations

import sys
from argparse import Namespace
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from copy import copy
from dataclasses import dataclass, is_dataclass, replace
from functools import lru_cache
from types import SimpleNamespace
from typing import Any

import torch

from ftrain.checkpoint.formats.codec import DEPTH_MAX, Deferred, Named, is_plain
from ftrain.checkpoint.formats.value_types import (
    DICTS,
    FrozenDict,
    attributes_of,
    defined_class,
    set_attributes,
)
from ftrain.checkpoint.tensors import Changes, StateTensor, weakened
from ftrain.comms.errors import RestoreLimitError, StateError
from ftrain.runtime.state.optimizers.replication import own_holding
from ftrain.runtime.state.tensors.sharding import Holding, dtensor_holding, is_dtensor
from ftrain.runtime.state.tensors.tensor_parts import (
    can_hold,
    describe_tensor,
    empty_tensor,
    is_wrapper,
    parts_of,
    shard_of,
    state_tensors,
)

# Small state has copies on other nodes and costs no new layout, so a few tensors stay in it.
INLINE_BYTES_MAX = 4 * 1024 * 1024  # of one object's or optimizer's tensors
_TENSOR_BYTES_MIN = 4096
_TENSOR, _OBJECT = "ftrain.nested", "ftrain.object"  # keys of the dicts that stand for them
_PARAMETER = "ftrain.parameter"
_ATOMS = frozenset({type(None), bool, int, float, str, bytes})
_DICTS = (*DICTS, OrderedDict, defaultdict)
_LIBRARIES = (sys.stdlib_module_names - {"__main__"}) | {"torch", "numpy", "ftrain"}
_PICKLING = ("__new__", "__reduce__", "__reduce_ex__", "__getstate__")


@dataclass(frozen=True, slots=True)
class Root:
    """A value to save, whose tensors' names start with ``name``.  For optimizer state,
    ``parameter`` is its parameter's holding, and ``per_rank`` says that replicas may differ."""

    name: str
    value: Any
    parameter: Holding | None = None
    per_rank: bool = False


@dataclass(frozen=True, slots=True)
class Captured:
    """Marks a tensor to take out whatever its size, unless it is in a ``Named``.

    ``frozen``: it changes so rarely that snapshots can share it.  ``shared``: equal on all ranks.
    """

    tensor: torch.Tensor
    frozen: bool = False
    shared: bool = False


class Extraction:
    """Takes the tensors out of one boundary's values.

    ``names`` are the parameters', by ``id()``.
    ``previous`` is that of the boundary before: what has not moved since keeps its identity.
    """

    def __init__(
        self,
        rank: int,
        world_size: int,
        names: Mapping[int, str] | None = None,
        previous: Extraction | None = None,
    ) -> None:
        self._names = names or {}
        self._in_objects = 0  # how many plain objects enclose the value being walked
        self._rank, self._world_size = rank, world_size
        self._known = previous._found if previous else {}
        self._found: dict[str, _Found] = {}
        self._by_id: dict[int, _Found] = {}
        self._held: dict[str, torch.Tensor] = {}  # by name, until release()
        self._objects: dict[int, tuple[Any, str]] = {}  # each with its first name
        self._large = False  # plain tensors are taken out too
        self._inline_bytes = 0

    @property
    def tensors(self) -> list[StateTensor]:
        """What was taken out, in an order that all ranks share."""
        return [part for name in sorted(self._found) for part in self._found[name].parts]

    def take(self, roots: list[Root], inline_bytes_max: float = INLINE_BYTES_MAX) -> list[Any]:
        """The values of one object or optimizer, with references in place of their tensors."""
        self._large, self._inline_bytes = False, 0
        values = [self._walk(root.value, root.name, root, 0) for root in roots]
        if self._inline_bytes <= inline_bytes_max:
            return values
        self._large = True
        return [self._walk(root.value, root.name, root, 0) for root in roots]

    @property
    def held(self) -> dict[str, torch.Tensor]:
        """The live tensors that were taken out, by name."""
        return dict(self._held)

    def keep(self) -> Callable[[], dict[str, torch.Tensor]]:
        """Copy the registered objects' tensors.  The result writes them back, and returns them."""
        kept = [one for one in self.tensors if one.changes is not Changes.IN_STEP]
        copies = [one.tensor.to("cpu", copy=True) for one in kept]
        held = self.held

        def write_back() -> dict[str, torch.Tensor]:
            for one, saved in zip(kept, copies, strict=True):
                one.tensor.copy_(saved)
            return held

        return write_back

    def release(self, *, everything: bool) -> None:
        """Keep no GPU memory of the script's allocated; :meth:`keep` can't follow.

        A tensor that the boundary before did not have may be a copy that ``state_dict()`` has made
        and nothing else holds.  It is released only with ``everything``.
        """
        new = (
            ()
            if everything
            else (n for n in self._held if self._found[n] is not self._known.get(n))
        )
        self._held = {name: self._held[name] for name in new}
        self._known, self._by_id, self._objects = {}, {}, {}

    def _walk(self, value: Any, name: str, root: Root, depth: int) -> Any:
        if type(value) in _ATOMS or type(value) in (Named, Deferred):
            return value
        if type(value) is Captured:
            return self._tensor(value.tensor, name, root, value)
        if isinstance(value, torch.Tensor):
            return self._tensor(value, name, root)
        if depth >= DEPTH_MAX:
            raise StateError(
                f"{name[:200]} is nested deeper than {DEPTH_MAX} levels, or contains itself"
            )

        def walk(number: int, key: Any, child: Any) -> Any:
            step = str(key).replace("/", "|") if type(key) in (str, int) else number
            return self._walk(child, f"{name}.{step}", root, depth + 1)

        kind: type = type(value)
        if not is_plain_class(kind):
            return mapped(value, walk)
        _, first = self._objects.setdefault(id(value), (value, name))
        label = kind.__module__, kind.__qualname__, first
        self._in_objects += 1
        attributes = mapped(attributes_of(value), walk)
        self._in_objects -= 1
        return {_OBJECT: label, **attributes}

    def _tensor(
        self, tensor: torch.Tensor, name: str, root: Root, captured: Captured | None = None
    ) -> Any:
        if id(tensor) in self._names and (self._in_objects or root.parameter is not None):
            return {_PARAMETER: self._names[id(tensor)]}  # no load_state_dict would link a copy
        if (found := self._by_id.get(id(tensor))) is not None:
            return found.reference
        if not (captured or is_dtensor(tensor) or is_wrapper(tensor)):
            if not is_plain(tensor) or tensor.is_conj() or tensor.nbytes < _TENSOR_BYTES_MIN:
                return tensor
            if not self._large:
                self._inline_bytes += tensor.nbytes
                return tensor
        while name in self._found:  # the keys 0 and "0"
            name += "'"
        places = [(part.data_ptr(), part.shape) for _, part in parts_of(name, tensor)]
        like = describe_tensor(name, tensor)
        found = self._known.get(name)
        frozen, shared = (captured.frozen, captured.shared) if captured else (False, False)
        signature = places, root.parameter, root.per_rank, frozen, shared
        if (
            found is None
            or found.signature != signature
            or any(part.gone for part in found.parts)
            or not _equal(found.reference["like"], like)
        ):
            found = self._new(tensor, name, root, like, signature)
        self._held[name] = tensor
        self._found[name] = self._by_id[id(tensor)] = found
        return found.reference

    def _new(
        self, tensor: torch.Tensor, name: str, root: Root, like: Any, signature: Any
    ) -> _Found:
        rank, world_size, shared = self._rank, self._world_size, root.parameter
        *_, frozen, on_all_ranks = signature
        if is_dtensor(tensor) and not root.per_rank:
            holding = dtensor_holding(tensor, world_size)
        elif on_all_ranks:
            holding = Holding.of_plain(tensor, range(world_size), world_size)
        elif shared is None or root.per_rank:
            holding = own_holding(tensor, rank, world_size)
        else:
            place = Holding.of_plain(tensor, [rank], world_size).place
            holding = Holding(shared.key, replace(place, owner=shared.place.owner))
        changes = Changes.ANYTIME if shared is None else Changes.IN_STEP
        reference = {_TENSOR: name, "like": like, "ranks": world_size, "per_rank": root.per_rank}
        reference |= {"key": holding.key, "owner": holding.place.owner, "in_step": bool(shared)}
        parts = weakened(state_tensors(name, tensor, holding, Changes.NEVER if frozen else changes))
        return _Found(reference, parts, signature)


@dataclass(slots=True)
class _Found:
    reference: dict[str, Any]
    parts: list[StateTensor]
    signature: Any  # equal while ``parts`` are valid


def _equal(one: Any, other: Any) -> bool:
    try:
        return bool(one == other)
    except RuntimeError, ValueError:  # a subclass's context holds an array
        return False


class Insertion:
    """Puts tensors and objects back into saved values.  The caller then fills :attr:`tensors`.

    The memory of ``parameters`` is never reused.  ``ready`` tensors have their values already.
    """

    def __init__(
        self,
        rank: int,
        world_size: int,
        device: torch.device,
        parameters: Mapping[str, torch.Tensor],
        ready: Mapping[str, torch.Tensor] | None = None,
    ) -> None:
        self._rank, self._world_size, self._device = rank, world_size, device
        self._parameters = parameters
        self._parameter: torch.Tensor | None = None  # whose optimizer state is being inserted
        self._taken: set[int] | None = None  # storages
        self._made = dict(ready or {})
        self._objects: dict[str, Any] = {}
        self._reused: set[int] = set()  # live objects
        self._parts: dict[str, list[StateTensor]] = {}

    @property
    def tensors(self) -> list[StateTensor]:
        """The tensors that are still to be filled, in the order of :attr:`Extraction.tensors`."""
        return [part for name in sorted(self._parts) for part in self._parts[name]]

    def insert_state(self, saved: Any, live: Any, parameter: torch.Tensor) -> Any:
        """:meth:`insert` for a parameter's optimizer state, whose DTensors follow its sharding."""
        self._parameter = parameter
        try:
            return self.insert(saved, live)
        finally:
            self._parameter = None

    def insert(self, saved: Any, live: Any = None) -> Any:
        """``saved`` as it was.  Tensors and objects at the same places in ``live`` are reused."""
        if type(saved) is dict and _TENSOR in saved:
            name = saved[_TENSOR]
            if name not in self._made:
                self._made[name] = self._tensor(name, saved, live)
            return self._made[name]
        if type(saved) is dict and _PARAMETER in saved:
            if saved[_PARAMETER] not in self._parameters:
                raise StateError(f"the saved run has {saved[_PARAMETER]}, and this script has not")
            return self._parameters[saved[_PARAMETER]]
        there = {} if live is None else dict(_children(live))
        if type(saved) is not dict or _OBJECT not in saved:
            return mapped(saved, lambda _, key, child: self.insert(child, there.get(key)))
        module, qualname, name = saved[_OBJECT]
        if name not in self._objects:
            kind = defined_class(module, qualname)
            if kind is None or not is_plain_class(kind):
                raise StateError(
                    f"{name} was saved as a {module[:200]}.{qualname[:200]}, which is no plain "
                    "class here: define or import it before creating the Session"
                )
            reuse = type(live) is kind and id(live) not in self._reused
            made = self._objects[name] = live if reuse else object.__new__(kind)
            self._reused.add(id(made))
            values = {k: self.insert(v, there.get(k)) for k, v in saved.items() if k != _OBJECT}
            for key in attributes_of(made).keys() - values.keys():
                object.__delattr__(made, key)
            set_attributes(made, values)
        return self._objects[name]

    def _tensor(self, name: str, saved: Mapping[str, Any], live: Any) -> torch.Tensor:
        like, resized = saved["like"], saved["ranks"] != self._world_size
        if resized and any(kind == "Partial" for kind, _ in like.get("placements", ())):
            raise RestoreLimitError(
                f"{name} is a DTensor of partial sums, which can't be redistributed: launch with "
                f"{saved['ranks']} ranks, as it was saved"
            )
        if can_hold(live, like) and self._claim(live):
            tensor: torch.Tensor = live
        else:
            others = [live] if isinstance(live, torch.Tensor) else []
            meshes = [*others, *self._parameters.values()] if "mesh" in like else []
            tensor = empty_tensor(name, like, self._device, meshes, self._parameter)
        # With no owner, the restore takes the ranks' optimizer state only if it is all equal.
        owner = "" if resized and saved["in_step"] else saved["owner"]
        if not is_dtensor(tensor):
            holding = Holding(saved["key"], Holding.of_plain(tensor, [0], 1).place)
        elif saved["per_rank"] and not resized:
            holding = own_holding(tensor, self._rank, self._world_size)
        else:
            holding = dtensor_holding(tensor, self._world_size)
        if not (is_dtensor(tensor) and "mesh" in like):
            holding = replace(holding, place=replace(holding.place, owner=owner))
        changes = Changes.IN_STEP if saved["in_step"] else Changes.ANYTIME
        self._parts[name] = list(state_tensors(name, tensor, holding, changes))
        return tensor

    def _claim(self, live: torch.Tensor) -> bool:
        """Claim a tensor's memory for reuse; False if it aliases a parameter or a claimed one."""
        if self._taken is None:
            self._taken = {
                _storage(one) for one in self._parameters.values() if not is_wrapper(one)
            }
        free = _storage(live) not in self._taken
        self._taken.add(_storage(live))
        return free


def _storage(tensor: torch.Tensor) -> int:
    return int(shard_of(tensor).untyped_storage()._cdata)


def references_in(saved: Any) -> Iterator[str]:
    """The names of the tensors that were taken out of a saved value."""
    if type(saved) is dict and _TENSOR in saved:
        yield saved[_TENSOR]
    else:
        for _, child in _children(saved):
            yield from references_in(child)


def is_changed(saved: Any) -> bool:
    """Whether a tensor or object was taken out of a saved value."""
    if type(saved) is dict and (_TENSOR in saved or _OBJECT in saved or _PARAMETER in saved):
        return True
    return any(is_changed(child) for _, child in _children(saved))


def exported(saved: Any) -> Any:
    """A saved value for other programs: objects as dicts, and None for what was taken out."""
    if type(saved) in DICTS:  # torch.load() refuses a frozendict
        if _TENSOR in saved:
            return None
        saved = {key: value for key, value in saved.items() if key != _OBJECT}
    return mapped(saved, lambda _, key, child: exported(child))


@lru_cache(maxsize=1024)
def is_plain_class(kind: Any) -> bool:
    """Whether its instances are no more than their attributes.  Dataclasses are the codec's."""
    if is_dataclass(kind) or any(hasattr(kind, name) for name in ("__del__", "__setstate__")):
        return False
    bases = [base for base in kind.__mro__[:-1] if base.__module__ not in ("abc", "typing")]
    if not bases or any(base.__module__.partition(".")[0] in _LIBRARIES for base in bases):
        return False
    return all(getattr(kind, name) is getattr(object, name) for name in _PICKLING)


def _children(value: Any) -> Iterable[tuple[Any, Any]]:
    """What a container or object holds, by key; nothing of a long list of numbers."""
    kind: type = type(value)
    if kind in _ATOMS:
        return ()
    if kind in _DICTS:
        return () if set(map(type, value.values())) <= _ATOMS else value.items()
    if kind in (list, tuple, deque) or (isinstance(value, tuple) and hasattr(kind, "_fields")):
        return () if set(map(type, value)) <= _ATOMS else enumerate(value)
    if kind in (SimpleNamespace, Namespace) or is_dataclass(kind) or is_plain_class(kind):
        return attributes_of(value).items()
    return ()


def mapped(value: Any, function: Callable[[int, Any, Any], Any]) -> Any:
    """``value``, or a copy if ``function(position, key, child)`` replaces one of its children."""
    changed = {
        key: new
        for number, (key, child) in enumerate(_children(value))
        if type(child) not in _ATOMS and (new := function(number, key, child)) is not child
    }
    if not changed:
        return value
    if isinstance(value, tuple):
        return tuple.__new__(type(value), [changed.get(*one) for one in enumerate(value)])
    if type(value) is FrozenDict:
        return FrozenDict(value | changed)
    if isinstance(value, dict | list | deque):
        made: Any = copy(value)
        for key, new in changed.items():
            made[key] = new
        return made
    made = (
        copy(value) if type(value) in (SimpleNamespace, Namespace) else object.__new__(type(value))
    )
    set_attributes(made, attributes_of(value) | changed)
    return made
