"""Parameters of a tensor subclass, whose inner tensors may change while it trains.

torchao's float8 weight, for example, begins with one inner tensor, and gains a scale after each
update.  A restore meets the parameter as the script's set-up leaves it, so the names in a snapshot
must follow the set-up, and not the moment of the snapshot.  Inner tensors are of two kinds:

- *Fixed* ones exist after the set-up, and belong to the model's ``state_dict``.  They are copied
  like parameters.  If there is only one, with the parameter's shape and dtype, it holds the
  parameter's *values*, and has the parameter's name and place.  Otherwise each is ``name.key``.
- *Further* ones are all others, and fixed ones that training has given another shape or dtype.
  They are saved with the small tree, like a module's extra state, and a restore assigns them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import xxhash

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.comms.errors import RestoreLimitError
from ftrain.runtime.state.tensors.sharding import is_dtensor
from ftrain.runtime.state.tensors.tensor_parts import (
    describe_tensor,
    empty_tensor,
    flatten,
    has_inner_tensors,
    parts_of,
    shard_of,
    storage_of,
)


@dataclass(slots=True)
class _Form:
    """A parameter as the set-up has left it."""

    kind: type
    fixed: dict[str, dict[str, Any]]  # the description of each fixed inner tensor, by key
    values: str  # the key of the one that holds the parameter's values; "" if none does
    sharding: str  # equal on all ranks of its mesh; "" if each rank has all of it
    # The keys of the further inner tensors, and the types of all attributes when they were listed.
    further_keys: Sequence[str] = ()
    attribute_types: tuple[type, ...] = ()


class InnerTensors:
    """Saves and restores the inner tensors of a rank's parameters.

    ``parameters`` has those that are of such a subclass, by their names in a snapshot.
    ``shardings`` has a digest of how each is sharded, encoded.
    """

    def __init__(self) -> None:
        self.shardings = encode_tree({})
        self.parameters: dict[str, torch.Tensor] = {}
        self._forms: dict[str, _Form] = {}

    def follow(self, parameters: Mapping[str, torch.Tensor]) -> None:
        """Take the rank's current parameters.  One that replaces another keeps that one's form."""
        self.parameters = {name: one for name, one in parameters.items() if has_inner_tensors(one)}
        forms = {name: self._form(name, parameter) for name, parameter in self.parameters.items()}
        self.shardings = encode_tree({name: form.sharding for name, form in forms.items()})

    def parts(self, name: str, parameter: torch.Tensor) -> Iterator[tuple[str, torch.Tensor]]:
        """The plain tensors in a parameter's fixed inner tensors, by their names in a snapshot."""
        if not has_inner_tensors(parameter):
            yield from parts_of(name, parameter)
            return
        form = self._form(name, parameter)
        for key, inner in _fixed(form, shard_of(parameter)).items():
            yield from parts_of(name if key == form.values else f"{name}.{key}", inner)

    def values_key(self, name: str) -> str:
        """The key of the inner tensor that holds a parameter's values, or ""."""
        return self._forms[name].values

    def state(self, *, quick: bool = False) -> dict[str, Any]:
        """The further inner tensors by parameter and key, with None for a fixed one that is gone.

        ``quick``: ask a subclass for its inner tensors only if its attributes have other types
        than last time.  torchao's float8 weight waits for the GPU to answer.
        """
        found = {}
        for name, parameter in self.parameters.items():
            form = self._forms[name]
            shard = shard_of(parameter)
            if type(shard) is not form.kind:  # the script has swapped the parameter's contents
                continue
            attribute_types = tuple(map(type, vars(shard).values()))
            if not quick or attribute_types != form.attribute_types:
                form.further_keys = _further_keys(name, form, shard)
                form.attribute_types = attribute_types
            if form.further_keys:
                found[name] = {key: getattr(shard, key, None) for key in form.further_keys}
        return found

    def load(
        self, saved: Mapping[str, Any], shardings: bytes, insert: Callable[[Any], Any]
    ) -> list[str]:
        """Give each parameter the inner tensors that it had in ``saved``, a :meth:`state`.

        ``shardings`` was saved with it, and ``insert`` turns a saved value into a tensor.  The
        fixed inner tensors are not filled.  Further ones belong to a shard, so they are left out if
        the sharding has changed: the result has their names.  Raises RestoreLimitError if that is
        true of fixed ones too.
        """
        left_out = []
        saved_shardings = decode_tree(shardings)
        for name in self.parameters:
            form = self._forms[name]
            further = saved.get(name, {})
            if saved_shardings.get(name, form.sharding) != form.sharding:
                if not form.values:
                    raise RestoreLimitError(
                        f"{name} is a sharded {form.kind.__name__}, whose inner tensors can't be "
                        "redistributed: launch with the ranks and the sharding of the saved run"
                    )
                left_out += [f"{name}.{key}" for key in further]
                further = {}
            self.assign(name, {key: insert(value) for key, value in further.items()})
        return left_out

    def assign(self, name: str, further: Mapping[str, torch.Tensor | None]) -> None:
        """Make ``further`` the further inner tensors of the parameter ``name``."""
        shard = shard_of(self.parameters[name])
        form = self._forms[name]
        assigned: dict[str, torch.Tensor | None] = {}
        # A rollback in place meets what later steps have made of the parameter.
        for key in set(_further_keys(name, form, shard)) - further.keys():
            fixed = form.fixed.get(key)
            assigned[key] = None if fixed is None else empty_tensor(name, fixed, shard.device, ())
        for key, tensor in (assigned | dict(further)).items():
            try:
                setattr(shard, key, tensor)
            except AttributeError as error:
                raise RestoreLimitError(
                    f"training has changed the inner tensor {key} of {name}, which a restore has "
                    f"to assign ({error}): give {form.kind.__name__} a setter for it"
                ) from None
        form.attribute_types = ()

    def _form(self, name: str, parameter: torch.Tensor) -> _Form:
        form = self._forms.get(name)
        if form is None or form.kind is not type(shard_of(parameter)):
            form = self._forms[name] = _form_of(name, parameter)
        return form


def _form_of(name: str, parameter: torch.Tensor) -> _Form:
    shard = shard_of(parameter)
    inner, _ = flatten(name, shard)
    if len(inner) > 1:
        # A ``state_dict`` has the detached parameter.  What that lacks is only derived.
        detached = shard.detach()
        if type(detached) is type(shard):
            kept, _ = flatten(name, detached)
            inner = {key: tensor for key, tensor in inner.items() if key in kept}
    values = ""
    if len(inner) == 1:
        ((key, only),) = inner.items()
        if (only.shape, only.dtype) == (shard.shape, shard.dtype):
            values = key
    fixed = {key: describe_tensor(name, tensor) for key, tensor in inner.items()}
    return _Form(type(shard), fixed, values, _sharding(parameter))


def _sharding(parameter: torch.Tensor) -> str:
    """A digest of a sharded parameter's mesh and placements.

    All ranks of the mesh must agree on whether it has changed.  A float8 weight without its scale
    runs a collective that one with a scale does not.
    """
    if not is_dtensor(parameter):
        return ""
    mesh = parameter.device_mesh
    sizes = zip(parameter.placements, mesh.shape, strict=True)
    if all(placement.is_replicate() or size == 1 for placement, size in sizes):
        return ""
    cuts = [
        (getattr(one, "dim", -1), getattr(one, "split_factor", 1)) for one in parameter.placements
    ]
    digest = xxhash.xxh3_64(repr((cuts, tuple(mesh.shape))).encode())
    digest.update(mesh.mesh.long().numpy().tobytes())
    return digest.hexdigest()


def _fixed(form: _Form, shard: torch.Tensor) -> dict[str, torch.Tensor]:
    """The fixed inner tensors that are still as the set-up has made them, by key."""
    found = {}
    for key, described in form.fixed.items():
        inner = getattr(shard, key, None)
        if isinstance(inner, torch.Tensor):
            is_same = (inner.shape, inner.dtype) == (described["shape"], described["dtype"])
            if is_same or key == form.values:
                found[key] = inner
    return found


def _further_keys(name: str, form: _Form, shard: torch.Tensor) -> list[str]:
    """The keys of the further inner tensors, and of the fixed ones that are gone."""
    fixed = _fixed(form, shard)
    # A view of a fixed tensor follows that by itself, which a restored copy would not.
    storages = set(map(storage_of, fixed.values())) - {0}
    inner, _ = flatten(name, shard)
    keys = {key for key, tensor in inner.items() if storage_of(tensor) not in storages}
    return sorted((keys | form.fixed.keys()) - fixed.keys())
