"""Fingerprints of the weights that a script has set up, and whether it has loaded them."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from types import ModuleType
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import torch
import xxhash

from ftrain.checkpoint.tensors import StateTensor
from ftrain.runtime.base.patching.catalog import FINGERPRINTS
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.base.patching.switches import guarded, is_on
from ftrain.runtime.extensions.experiment.facts import Origin, OtherWeights
from ftrain.runtime.extensions.experiment.reads import READS
from ftrain.runtime.state.loading.owner import ReadSaved
from ftrain.runtime.state.training_state import TrainingState
from ftrain.runtime.state.values.samples import Sample

# Snapshots hold these rows.  `box` identifies the shard that `spread` is of.  `head` is of the
# tensor's first elements, which rank 0 has however it is sharded.  A digest of 0 is not known.
_ROW = np.dtype(
    [(field, "<u4") for field in ("name", "box", "spread", "head")]
    + [(field, "u1") for field in ("frozen", "loaded", "random", "writes")]
)
_SPREAD_ELEMENTS, _HEAD_ELEMENTS = 64, 8
_ROWS_KEPT = 32  # of each kind, for a trainer that another one has followed
_HF_LOADED = "_is_hf_initialized"  # from_pretrained() sets it on the parameters that it has found

# Wrapping or sharding a model replaces its parameters, and keeps its modules.
_loaded: WeakKeyDictionary[torch.nn.Module, set[str]] = WeakKeyDictionary()
_patches = Patches(FINGERPRINTS)


@guarded(FINGERPRINTS)
def watch_loads() -> None:
    """Before the script: note the parameters that it loads in one of the two usual ways."""

    def load_state_dict(load: Callable[..., Any], model: Any, /, *args: Any, **kwargs: Any) -> Any:
        result = load(model, *args, **kwargs)
        if not torch.compiler.is_compiling():
            missing = set(result.missing_keys)
            _note_loaded(model, lambda name, _: name not in missing)
        return result

    def from_pretrained(load: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        result = load(*args, **kwargs)
        model = result[0] if isinstance(result, tuple) else result
        _note_loaded(model, lambda _, parameter: getattr(parameter, _HF_LOADED, False))
        return result

    def load_file(load: Callable[..., Any], filename: Any, *args: Any, **kwargs: Any) -> Any:
        READS.note_checkpoint(filename)  # native code opens it
        return load(filename, *args, **kwargs)

    def watch_safetensors(module: ModuleType) -> None:
        _patches.wrap(module, "load_file", load_file)

    def watch_transformers(module: ModuleType) -> None:
        _patches.wrap(module.PreTrainedModel, "from_pretrained", from_pretrained)

    _patches.close()  # a warm spare runs the script again
    _patches.wrap(torch.nn.Module, "load_state_dict", load_state_dict)
    _patches.when_imported("transformers.modeling_utils", watch_transformers)
    _patches.when_imported("safetensors.torch", watch_safetensors)


def were_loaded(parameters: Collection[torch.Tensor]) -> bool:
    """Whether the script has loaded all of ``parameters`` in one of those ways.

    True if the loads are not watched: a script that has resumed must not be stopped for starting
    over.
    """
    if not is_on(FINGERPRINTS):
        return True
    loaded = {id(one._parameters.get(name)) for one, names in _loaded.items() for name in names}
    return all(id(one) in loaded for one in parameters)


def _note_loaded(model: torch.nn.Module, is_loaded: Callable[[str, Any], bool]) -> None:
    for path, module in model.named_modules():
        prefix = path and f"{path}."
        if names := {n for n, one in module._parameters.items() if is_loaded(prefix + n, one)}:
            _loaded.setdefault(module, set()).update(names)


@dataclass(frozen=True, slots=True)
class Weights:
    """The fingerprints of this rank's ``tensors``, one row for each."""

    tensors: list[StateTensor]
    rows: Any

    @staticmethod
    def of(training: TrainingState) -> Weights:
        """Fingerprint the current weights, from a few elements of each.  Waits for a GPU once."""
        # A job without fingerprints and skip_init does not import this.
        from ftrain.runtime.extensions.fast_restart.initial_weights import skipping

        loaded = {
            id(module._parameters.get(name))
            for model in training.models.values()
            for module in model.modules()
            for name in _loaded.get(module, ())
        }
        tensors, flags = [], []
        for parameter, tensor in training.local_parameters():
            is_random = skipping.holds_initial_values(tensor.tensor)
            is_loaded = id(parameter) in loaded or getattr(parameter, _HF_LOADED, False)
            writes = 0 if parameter.is_inference() else min(parameter._version, 255)
            tensors.append(tensor)
            flags.append(
                (not parameter.requires_grad, is_loaded and not is_random, is_random, writes)
            )
        digests = _digests(tensors, {index for index, one in enumerate(flags) if one[2]})
        rows = [(*first, *second) for first, second in zip(digests, flags, strict=True)]
        return Weights(tensors, np.array(rows, _ROW))

    @property
    def digest(self) -> str:
        """One digest of all tensors' sampled values."""
        return xxhash.xxh3_64_hexdigest(self.rows["spread"].tobytes())

    def compare(self, saved: bytes, read: ReadSaved | None) -> tuple[OtherWeights, OtherWeights]:
        """The frozen and the trainable parameters that differ from the ``saved`` initial ones.

        ``read`` lets it see that the script has loaded the run's own newest weights, or that
        training writes to a frozen model, such as an EMA copy.
        """
        before = {int(row["name"]): row for row in np.frombuffer(saved, _ROW)}
        found: dict[tuple[bool, str], list[tuple[int, Any]]] = {}
        for index, row in enumerate(self.rows):
            if (old := before.get(int(row["name"]))) is not None and _differs(old, row):
                frozen = bool(old["frozen"] and row["frozen"])
                part = self.tensors[index].name.partition("." if frozen else "/")[0]
                found.setdefault((frozen, part), []).append((index, old))
        kinds: dict[bool, list[tuple[int, Any]]] = {True: [], False: []}
        for (frozen, _), pairs in found.items():
            index, old = min(pairs, key=lambda pair: self.tensors[pair[0]].tensor.numel())
            newest = self._saved_row(index, read) if read is not None else None
            if newest is None or _differs(newest, self.rows[index]):
                kinds[frozen and not (newest is not None and _differs(old, newest))] += pairs
        return self._named(kinds[True]), self._named(kinds[False])

    def _saved_row(self, index: int, read: ReadSaved) -> Any:
        one = self.tensors[index]
        copy = replace(one, tensor=torch.empty(one.shape, dtype=one.tensor.dtype, device="cpu"))
        return np.array((*_digests([copy], ())[0], 0, 0, 0, 0), _ROW) if read(copy) else None

    def _named(self, pairs: list[tuple[int, Any]]) -> OtherWeights:
        by_origin: dict[Origin, list[str]] = {}
        for index, old in sorted(pairs, key=lambda pair: pair[0]):
            origin = _origin(old, self.rows[index])
            by_origin.setdefault(origin, []).append(self.tensors[index].name)
        for origin in (Origin.LOADED, Origin.UNKNOWN, Origin.RANDOM):
            if origin in by_origin:
                return OtherWeights(tuple(by_origin[origin]), origin)
        return OtherWeights()


def thinned(encoded: bytes) -> bytes:
    """Some of the rows, so that the records of a long sweep stay small."""
    rows = np.sort(np.frombuffer(encoded, _ROW), order="name")
    return b"".join(rows[rows["frozen"] == kind][:_ROWS_KEPT].tobytes() for kind in (0, 1))


def _digests(tensors: list[StateTensor], unread: Collection[int]) -> list[tuple[int, ...]]:
    """Hash each tensor, without reading ``unread``: that would compute a skipped initialization."""
    nothing = torch.empty(0, device="cpu")
    with torch._C.DisableTorchFunction():
        whole = [nothing if n in unread else one.tensor for n, one in enumerate(tensors)]
        heads = [_head(one, local) for one, local in zip(tensors, whole, strict=True)]
    sample, count = Sample([*whole, *heads], _SPREAD_ELEMENTS), len(tensors)
    return [
        (
            _hash(f"{one.name} {one.place.shape}".encode()),
            _hash(f"{one.place.origin} {one.shape}{one.place.skips or ''}".encode()),
            _hash(sample.of(slice(index, index + 1))),
            _hash(sample.of(slice(count + index, count + index + 1))),
        )
        for index, one in enumerate(tensors)
    ]


def _head(one: StateTensor, local: torch.Tensor) -> torch.Tensor:
    count = min((_HEAD_ELEMENTS, *one.place.shape[-1:]))
    if any(one.place.origin) or not (local.dim() and local.numel()) or local.shape[-1] < count:
        return torch.empty(0, device="cpu")
    if any(dim == local.dim() - 1 and index < count for dim, index, _ in one.place.skips):
        return torch.empty(0, device="cpu")
    return local.as_strided((count,), local.stride()[-1:])


def _hash(data: bytes) -> int:
    return xxhash.xxh32_intdigest(data) | 1 if data else 0


def _differs(old: Any, new: Any) -> bool:
    if old["random"] != new["random"]:  # the values of one of them were not read
        return bool(old["loaded"] or new["loaded"])
    field = "spread" if old["box"] == new["box"] else "head"
    return bool(old[field] and new[field] and old[field] != new[field])


def _origin(old: Any, new: Any) -> Origin:
    if new["loaded"]:
        return Origin.LOADED
    left_out = old["loaded"] or new["writes"] < old["writes"]
    return Origin.RANDOM if left_out else Origin.UNKNOWN
