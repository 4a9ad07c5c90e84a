"""Folders that Transformers' ``from_pretrained`` and PEFT load as they are."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from ftrain.comms.errors import StateError
from ftrain.runtime.integrations.interop.outline import Item, description_of, model_items
from ftrain.runtime.integrations.interop.whole import WholeVersion

_NAMES_MAX = 4  # in a warning


@dataclass(frozen=True, slots=True)
class Folder:
    """The contents of a safetensors export; paths are relative to it.

    Args:
        weights: go into ``model.safetensors`` or its shards.
        adapters: the tensors of further files.
        texts: the configuration files.
        note: for the user, if configuration files or tensors are missing.
    """

    weights: Sequence[Item] = ()
    adapters: Mapping[str, Sequence[Item]] = field(default_factory=dict)
    texts: Mapping[str, str] = field(default_factory=dict)
    note: str = ""

    @property
    def items(self) -> list[Item]:
        """The tensors of all files."""
        return [*self.weights, *(item for items in self.adapters.values() for item in items)]


def pretrained_folder(version: WholeVersion, model: str = "") -> Folder:
    """What ``save_pretrained`` writes for the Transformers or PEFT model in a registered model.

    Raises UsageError for an unknown model, StateError unless it holds exactly one to export.
    """
    items, found = model_items(version, model), description_of(version, model)["pretrained"]
    if not found:
        raise StateError(
            "the checkpoint describes no Transformers or PEFT model: export --to safetensors"
        )
    if len(found) > 1:
        raise StateError(
            f"the model holds several Transformers models ({', '.join(found)}): export --to "
            "safetensors, or register each with the Session under its own name"
        )
    ((prefix, files),) = found.items()
    inside = {
        item.name.removeprefix(prefix): item for item in items if item.name.startswith(prefix)
    }
    problem = files.get("problem")
    if any(item.tensor and item.tensor.label != item.tensor.name for item in inside.values()):
        problem = "each rank has its own weights"
    if problem:
        raise StateError(f"from_pretrained can't load this model's export: {problem}")
    note = _left_out(items, prefix)
    if "adapters" in files:
        return replace(_adapters(files["adapters"], inside), note=note)
    retied = set(files["retied"])
    weights = [
        replace(item, path=(name,), tied_to="")
        for name, item in inside.items()
        if not (name in retied and item.tied_to and item.tied_to.removeprefix(prefix) in retied)
    ]
    texts = {f"{key}.json": files[key] for key in ("config", "generation_config") if files[key]}
    return Folder(weights, texts=texts, note=note)


def _left_out(items: Sequence[Item], prefix: str) -> str:
    """A warning that names the tensors which are not in the module at ``prefix``, or ""."""
    exported = {item.tied_to or item.name for item in items if item.name.startswith(prefix)}
    names = [
        item.name
        for item in items
        if item.is_tensor and (item.tied_to or item.name) not in exported
    ]
    if not names:
        return ""
    more = f" and {len(names) - _NAMES_MAX} more" if len(names) > _NAMES_MAX else ""
    return (
        f"warning: only the module {prefix.removesuffix('.')} is exported, without "
        f"{', '.join(names[:_NAMES_MAX])}{more}: --to safetensors exports all tensors"
    )


def safetensors_folder(version: WholeVersion, model: str = "") -> Folder:
    """All of a registered model's tensors, and its other files if it is a Transformers or PEFT
    model.  Raises as :func:`model_items`."""
    weights = [item for item in model_items(version, model) if not item.tied_to]
    found = description_of(version, model)["pretrained"]
    if "" not in found:
        note = (
            "export --to huggingface gives a folder for from_pretrained" if len(found) == 1 else ""
        )
        return Folder(weights, note=note)
    try:
        folder = pretrained_folder(version, model)
    except StateError as error:
        return Folder(weights, note=str(error))
    return replace(folder, weights=folder.weights or weights)


def _adapters(adapters: Mapping[str, Any], items: Mapping[str, Item]) -> Folder:
    """As in PEFT, an adapter that is not called "default" gets a folder of its own."""
    files, texts = {}, {}
    for name, adapter in adapters.items():
        if name in ("", "..") or Path(name).name != name:
            raise StateError(f"the adapter {name!r} can't have a folder of its name: rename it")
        if missing := [path for path in adapter["tensors"].values() if path not in items]:
            raise StateError(f"the checkpoint lacks {missing[0]} of the adapter {name!r}")
        folder = "" if name == "default" else f"{name}/"
        texts[f"{folder}adapter_config.json"] = adapter["config"]
        files[f"{folder}adapter_model.safetensors"] = [
            replace(items[path], path=(key,), tied_to="")
            for key, path in adapter["tensors"].items()
        ]
    return Folder(adapters=files, texts=texts)
