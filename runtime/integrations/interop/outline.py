"""What the tensors of a version are called elsewhere: torch's names for the state of a job.

A Session's version holds ``model/<parameter>`` and ``optimizer/model/<parameter>/<key>``; buffers,
parameter groups and step counts are in the small state.  Put together, they are what
``torch.distributed.checkpoint.state_dict.get_state_dict`` gives, all tensors whole.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, pairwise
from math import prod
from typing import Any

import torch

from ftrain.checkpoint.catalogue import SavedTensor
from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.checkpoint.formats.digest import digest_of
from ftrain.checkpoint.tensors import tensor_view
from ftrain.comms.errors import UsageError
from ftrain.runtime.integrations.interop.parts import Part, Source, assembled, whole_tensors
from ftrain.runtime.integrations.interop.whole import WholeVersion
from ftrain.runtime.state.imported import IMPORTED
from ftrain.runtime.state.models.modules import current_name
from ftrain.runtime.state.models.nested import exported
from ftrain.runtime.state.repartition.names import family
from ftrain.runtime.state.tensors.sharding import PartPlace, ranks_of
from ftrain.runtime.step.restore.released_names import renamed_state

DCP = "dcp"  # the key of the small state of a version that torch's DCP saved (runtime/dcp.py)

Path = tuple[str | int, ...]


@dataclass(frozen=True, slots=True)
class Item:
    """One value at its place in the tree: a tensor of the version, or one that is here already."""

    path: Path
    tensor: SavedTensor | None = None
    value: Any = None
    unflattened: tuple[int, ...] | None = None  # the shape of a tensor saved flat or in parts
    tied_to: str = ""  # the name of the model's item that this is another name for
    parts: tuple[Part, ...] = ()  # in place of ``tensor``: it is put together from these
    cast_to: torch.dtype | None = None  # of parts that are saved in another type

    @property
    def name(self) -> str:
        """The path as DCP and safetensors write it."""
        return ".".join(map(str, self.path))

    @property
    def is_tensor(self) -> bool:
        """Whether the value is a tensor."""
        return bool(self.tensor or self.parts) or isinstance(self.value, torch.Tensor)

    @property
    def dtype(self) -> str:
        """The tensor's element type, without the prefix ``torch.``."""
        source = self.parts[0].source if self.parts else self.tensor or self.value
        return str(self.cast_to or source.dtype).removeprefix("torch.")

    @property
    def shape(self) -> tuple[int, ...]:
        """The tensor's shape."""
        if self.unflattened is not None:
            return self.unflattened
        return self.tensor.shape if self.tensor else tuple(self.value.shape)

    @property
    def nbytes(self) -> int:
        """The tensor's size in bytes."""
        size: int = getattr(torch, self.dtype).itemsize
        return prod(self.shape) * size


def model_items(version: WholeVersion, model: str = "") -> list[Item]:
    """A model's parameters and buffers by ``state_dict`` name; aliases of tied tensors come last.

    ``model`` is its name in the Session; by default "model", or the only one.  Raises UsageError if
    it is missing or can't be exported.
    """
    small = version.small(0)
    if DCP in small:
        return _saved_by_dcp(version, tensors_only=True)
    return [item for part in _choose(version, model) for item in _items_of(version, part)]


def _items_of(version: WholeVersion, chosen: str) -> list[Item]:
    """The items of one registered model, or of one of a list of pipeline stages."""
    described = _description(version, [chosen])
    if refused := described.get("refused"):
        raise UsageError(
            f"{chosen} can't be exported, because {refused['reason']}: save it from the script, "
            "or use the trainer's own checkpoint"
        )
    if "parts" in described:
        found = whole_tensors(_model_parts(version, chosen))
        places = described["parts"]
        cast = {
            one[0]: dtype for n, dtype in described.get("cast", {}).items() for one in places[n]
        }
        return [
            Item((name,), unflattened=shape, parts=parts, cast_to=cast.get(name))
            for name, shape, parts in found
        ]
    items: dict[str, Item] = {}
    # Tensor-parallel ranks may each have a plain norm, and two pipeline stages a tied weight.
    tensors = list(_merge_equal(version, f"{chosen}/"))
    for tensor in tensors:
        name = current_name(tensor.label).removeprefix(f"{chosen}/")
        items[name] = Item((name,), tensor, unflattened=described["shapes"].get(name))
    buffers = _buffers(version, chosen, tensors)
    items |= {name: Item((name,), value=one) for name, one in buffers.items()}
    for name, first in described["tied"].items():
        if first in items and name not in items:
            items[name] = replace(items[first], path=(name,), tied_to=first)
    return list(items.values())


def description_of(version: WholeVersion, model: str = "") -> dict[str, Any]:
    """What the ranks recorded about a model (description.py); raises as :func:`model_items`."""
    return _description(version, [] if DCP in version.small(0) else _choose(version, model))


def _description(version: WholeVersion, parts: Sequence[str]) -> dict[str, Any]:
    merged: dict[str, Any] = {"tied": {}, "shapes": {}, "pretrained": {}}
    for part in parts:
        for encoded in dict.fromkeys(state.get("descriptions") for state in _states(version)):
            for key, values in (decode_tree(encoded).get(part, {}) if encoded else {}).items():
                merged[key] = values | merged.get(key, {})
    return merged


def all_items(version: WholeVersion) -> list[Item]:
    """Everything that has a place in a ``state_dict`` of torch: each model under its name, each
    optimizer with ``state`` and ``param_groups``."""
    small = version.small(0)
    if DCP in small:
        return _saved_by_dcp(version)
    models = _models(version)
    main = "model" if "model" in models else models[0]
    items: list[Item] = []
    for model in models:
        items += [replace(item, path=(model, *item.path)) for item in _items_of(version, model)]
    shapes = {"/".join(map(str, item.path)): item.shape for item in items}
    names = _Names(version, models, main)
    partitioned: set[str] = set()
    numbers: dict[str, dict[str, Any]] = {}
    optimizers: dict[str, list[dict[str, Any]]] = {}
    for state in _states(version):
        if scaled := state.get("partitioned", {}).get("scales"):
            raise UsageError(
                f"{min(scaled)} can't be exported, because its state in float16 or FP8 has a scale "
                "for each rank's slice: export the model alone, or use the trainer's own checkpoint"
            )
        layouts, values = _partitioned_optimizers(state)
        numbers = state["numbers"] | values | numbers
        partitioned.update(layouts)
        for optimizer, groups in state["groups"].items():
            members = (layouts.get(optimizer) or decode_tree(state["layout"])[optimizer])["groups"]
            merged = optimizers.setdefault(optimizer, [])
            _merge_groups(merged, groups, [names.whole(*group) for group in members])
    for optimizer, groups in optimizers.items():
        tensors = _merge_equal(version, f"{optimizer}/")
        own = (one for one in tensors if not _is_parameter(one.name, models))
        items += _tensors_of(optimizer, own, names, shapes if optimizer in partitioned else None)
        items += _values_of(optimizer, groups, numbers, names)
    return items


class _Names:
    """What saved parameters are called in torch's state of an optimizer."""

    def __init__(self, version: WholeVersion, models: Sequence[str], main: str) -> None:
        self.own = partial(_fqn, models=models, main=main)
        self.places: dict[str, list[PartPlace]] = {  # of those that were saved in parts
            f"{model}/{name}": [
                (self.own(f"{model}/{key}"), whole, origin, start, shape)
                for key, whole, origin, start, shape in parts
            ]
            for model in models
            for name, parts in _description(version, [model]).get("parts", {}).items()
        }

    def whole(self, *saved: str) -> list[str]:
        """The names of the whole tensors that the ``saved`` parameters are parts of."""
        found = (
            [one[0] for one in self.places.get(name, ())] or [self.own(name)] for name in saved
        )
        return list(dict.fromkeys(chain.from_iterable(found)))


def _tensors_of(
    optimizer: str,
    tensors: Iterable[SavedTensor],
    names: _Names,
    shapes: Mapping[str, tuple[int, ...]] | None,
) -> Iterator[Item]:
    """An optimizer's tensors.  ``shapes``: the parameters' shapes, if its state was saved flat."""
    in_parts: dict[str, list[tuple[SavedTensor, list[PartPlace]]]] = {}
    found: dict[Path, Item] = {}
    for tensor in tensors:
        inner, _, key = current_name(tensor.label).removeprefix(f"{optimizer}/").rpartition("/")
        places = names.places.get(inner, [])
        if tensor.shape and prod(tensor.shape) == sum(prod(one[-1]) for one in places) > 0:
            in_parts.setdefault(key.partition("@")[0], []).append((tensor, places))
            continue
        for fqn in [names.own(inner)] if tensor.shape else names.whole(inner):
            path = optimizer, "state", fqn, key
            found.setdefault(
                path, Item(path, tensor, unflattened=shapes[inner] if shapes else None)
            )
    yield from found.values()
    for key, saved in in_parts.items():
        for fqn, shape, parts in whole_tensors(saved):
            yield Item((optimizer, "state", fqn, key), unflattened=shape, parts=parts)


def _values_of(
    optimizer: str,
    groups: Sequence[Mapping[str, Any]],
    numbers: Mapping[str, Mapping[str, Any]],
    names: _Names,
) -> Iterator[Item]:
    """What an optimizer has besides its tensors."""
    own = (path for path in numbers if path.startswith(f"{optimizer}/"))
    by_name = {fqn: numbers[path] for path in own for fqn in names.whole(path.partition("/")[2])}
    for fqn, values in by_name.items():
        for key, value in values.items():
            if (rest := exported(value)) is not None or value is None:
                yield Item((optimizer, "state", fqn, key), value=rest)
    for number, group in enumerate(groups):
        for key, value in group.items():
            yield Item((optimizer, "param_groups", number, key), value=exported(value))


def _model_parts(version: WholeVersion, model: str) -> Iterator[tuple[Source, list[PartPlace]]]:
    """Each rank's parameters and buffers, with their places in the whole tensors.

    For a parameter that a restore casts from its master weights, only those are saved.
    """
    saved = {tensor.name: tensor for tensor in reversed(version.tensors)}
    for name, tensor in list(saved.items()):
        if name.endswith("/master"):  # as in "optimizer/model/layer.weight/master"
            saved.setdefault(name.partition("/")[2].removesuffix("/master"), tensor)
    seen: set[bytes] = set()
    for state in _states(version):
        if (encoded := state["descriptions"]) not in seen:  # replicas have the same
            seen.add(encoded)
            for name, places in decode_tree(encoded)[model]["parts"].items():
                if places:
                    yield saved.get(f"{model}/{name}") or state["buffers"][model][name], places


def _merge_equal(version: WholeVersion, prefix: str) -> Iterator[SavedTensor]:
    """The tensors under ``prefix``; of one that all ranks saved with equal values, one copy."""
    by_name: dict[str, list[SavedTensor]] = {}
    for tensor in version.tensors:
        if tensor.name.startswith(prefix):
            by_name.setdefault(tensor.name, []).append(tensor)
    for name, copies in by_name.items():
        comparable = len(copies) > 1 and len({(one.dtype, one.shape) for one in copies}) == 1
        if comparable and not any(one.missing_bytes for one in copies):
            digests = {digest_of(tensor_view(values)) for values in version.read(copies)}
            copies = [replace(copies[0], label=name)] if len(digests) == 1 else copies
        yield from copies


def tree_of(items: Iterable[Item], values: Mapping[Path, Any]) -> dict[str, Any]:
    """The nested dicts and lists that the items' paths tell; ``values`` by path."""
    tree: dict[str, Any] = {}
    for item in items:
        place: Any = tree
        for part, following in pairwise(item.path):
            fresh: Any = [] if isinstance(following, int) else {}
            if isinstance(part, int):
                _lengthen(place, part)
                place[part] = fresh if place[part] is None else place[part]
                place = place[part]
            else:
                place = place.setdefault(part, fresh)
        last = item.path[-1]
        if isinstance(last, int):
            _lengthen(place, last)
        place[last] = values[item.path]
    return tree


def _lengthen(place: list[Any], to: int) -> None:
    place += [None] * (to + 1 - len(place))


def each(version: WholeVersion, items: Sequence[Item]) -> Iterator[tuple[Item, torch.Tensor]]:
    """Yield each item's tensor in order, in an exact-size storage that is valid until the next."""
    sources = (one for item in items for one in (item.tensor, *(p.source for p in item.parts)))
    stored = version.read(one for one in sources if isinstance(one, SavedTensor))
    for item in items:
        if item.parts:
            yield item, assembled(item.shape, item.dtype, item.parts, stored)
        elif item.tensor is not None:
            yield item, next(stored).view(item.shape)
        elif item.is_tensor:
            yield item, item.value.contiguous().clone()


def _saved_by_dcp(version: WholeVersion, *, tensors_only: bool = False) -> list[Item]:
    """The items as they were given to ``torch.distributed.checkpoint.save``."""
    paths: dict[str, Path] = {}
    values: dict[str, Any] = {}
    for rank in range(len(version.files)):
        told = version.small(rank)[DCP]
        paths |= told["paths"]
        values |= told["values"]
    if tensors_only:
        return [Item((tensor.label,), tensor) for tensor in version.tensors]
    items = [Item(paths.get(t.label, (t.label,)), t) for t in version.tensors]
    return items + [Item(paths.get(k, (k,)), value=value) for k, value in values.items()]


def _states(version: WholeVersion) -> Iterator[dict[str, Any]]:
    """The small training state of each rank; an imported version has none."""
    for rank in range(len(version.files)):
        if (state := version.small(rank).get("state")) is not None:
            yield renamed_state(state)


def _partitioned_optimizers(state: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """The layout of each optimizer with master weights, and its step counts by parameter."""
    if not (found := state.get("deepspeed") or state.get("partitioned")):
        return {}, {}
    layouts = decode_tree(found["layout"])
    numbers = {
        f"{optimizer}/{name}": {
            key: one for key, one in values.items() if not getattr(one, "ndim", 0)
        }
        for optimizer, saved in found["values"].items()
        for partition, values in zip(layouts[optimizer]["partitions"], saved, strict=True)
        for name in partition["params"]
    }
    return layouts, numbers


def _models(version: WholeVersion) -> list[str]:
    if (imported := version.small(0).get(IMPORTED)) is not None:
        return [imported["model"]]
    return list(dict.fromkeys(name for state in _states(version) for name in state["buffers"]))


def _buffers(
    version: WholeVersion, model: str, tensors: Iterable[SavedTensor]
) -> dict[str, torch.Tensor]:
    """The model's buffers, each from the first rank that has one of this name.

    Where ranks have their own ``tensors`` under one name, that module's buffers get the same
    ``@ranks`` suffix.  An imported version has its buffers among the tensors.
    """
    suffixes = {
        (
            current_name(tensor.name).removeprefix(f"{model}/").rpartition(".")[0],
            rank,
        ): f"@{tensor.owner}"
        for tensor in tensors
        if tensor.owner and tensor.label != tensor.name
        for rank in ranks_of(tensor.owner)
    }
    found: dict[str, torch.Tensor] = {}
    for file, state in zip(version.files, _states(version), strict=False):
        rank = file.identity.rank
        for name, buffer in state["buffers"].get(model, {}).items():
            if isinstance(buffer, torch.Tensor):  # a sharded one is among the tensors
                found.setdefault(name + suffixes.get((name.rpartition(".")[0], rank), ""), buffer)
    return found


def _has_stages(version: WholeVersion) -> bool:
    """Whether the ranks held different parts of the model."""
    return len({file.identity.topology for file in version.files}) > 1


def _choose(version: WholeVersion, wanted: str) -> list[str]:
    """The saved model to export, or the list of pipeline stages that make it up."""
    models = _models(version)
    parts = [model for model in models if family(model) == (wanted or "model")]
    if len(parts) > 1 and _has_stages(version):
        names = {tensor.name for tensor in version.tensors}
        of_parts = [name.partition("/")[2] for name in names if name.partition("/")[0] in parts]
        # A list may also hold models of their own, such as a policy and its reference.
        if len(set(of_parts)) == len(of_parts):
            return parts
    if wanted and wanted not in models:
        raise UsageError(f"the checkpoint holds no model {wanted!r}: choose one of {models}")
    if wanted or "model" in models or len(models) == 1:
        return [wanted or ("model" if "model" in models else models[0])]
    raise UsageError(f"the checkpoint holds the models {models}: choose one with --model")


def _is_parameter(name: str, models: Iterable[str]) -> bool:
    return any(name.startswith(f"{model}/") for model in models)


def _fqn(inner: str, models: Iterable[str], main: str) -> str:
    """A parameter's name in torch's state of an optimizer; of other models with the model's."""
    for model in models:
        if inner.startswith(f"{model}/"):
            rest = inner.removeprefix(f"{model}/")
            return rest if model == main else f"{model}.{rest}"
    return inner


def _merge_groups(
    merged: list[dict[str, Any]], groups: Sequence[dict[str, Any]], names: Sequence[list[str]]
) -> None:
    """Add one rank's parameter groups.  Parameters that no earlier rank had join the group with
    the same number if its hyperparameters are equal, and form a new group otherwise."""
    first = not merged
    known = {name for group in merged for name in group["params"]}
    for number, (group, members) in enumerate(zip(groups, names, strict=True)):
        new = [name for name in members if name not in known]
        if number < len(merged) and _options(merged[number]) == _options(group):
            merged[number]["params"] += new
        elif new or first:
            merged.append({"params": new, **group})


def _options(group: Mapping[str, Any]) -> bytes:
    return encode_tree({key: value for key, value in group.items() if key != "params"})
