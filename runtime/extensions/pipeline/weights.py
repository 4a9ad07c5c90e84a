"""Allocates a stage's modules, and loads their weights from safetensors files, one at a time."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from ftrain.comms.errors import SessionError
from ftrain.comms.files import strict_path
from ftrain.runtime.extensions.pipeline.partition import Partition

_FILE = "model.safetensors"
_INDEX = f"{_FILE}.index.json"


def materialize(module: nn.Module, device: torch.device, made: dict[Tensor, Tensor]) -> None:
    """Replace the module's tensors on the meta device by uninitialised ones on ``device``.

    ``made`` maps each meta tensor to its replacement.  The caller passes the same dict for all
    modules, so that tied tensors stay tied.
    """
    for submodule in module.modules():
        tensors: Any
        for tensors in (submodule._parameters, submodule._buffers):
            for name, tensor in tensors.items():
                if tensor is None or not tensor.is_meta:
                    continue
                if tensor not in made:
                    empty = torch.empty_like(tensor, device=device)
                    made[tensor] = empty
                    if isinstance(tensor, nn.Parameter):
                        made[tensor] = nn.Parameter(empty, tensor.requires_grad)
                tensors[name] = made[tensor]


class Weights:
    """The safetensors files of a folder or of a Hugging Face Hub repository.

    A file is downloaded and read only if a tensor in it is needed.  Raises SessionError if the
    files lack a tensor of the model.
    """

    def __init__(
        self, source: str | os.PathLike[str], model: nn.Module, partition: Partition
    ) -> None:
        self._source = os.fspath(source)
        # The file of each stored tensor, by its key.  A single file has no index.
        if index := self._find(_INDEX):
            self._files: dict[str, str] = self._read(
                index, lambda: dict(json.loads(index.read_text())["weight_map"])
            )
        else:
            self._files = dict.fromkeys(self._with_file(_FILE, lambda file: file.keys()), _FILE)

        # Find the key of each of the model's tensors.  A tied tensor may be stored under any of its
        # names, and some files, such as GPT-2's, leave out the base model's prefix.
        prefix = f"{getattr(model, 'base_model_prefix', '')}."
        names = [
            name
            for unit in partition.units
            for name in model.get_submodule(unit).state_dict(prefix=f"{unit}.")
        ]
        first = {name: partition.first_name.get(name, name) for name in names}
        keys: dict[str, str] = {}
        for name in names:
            for key in filter(self._files.__contains__, (name, name.removeprefix(prefix))):
                keys.setdefault(first[name], key)
        if missing := [name for name in names if first[name] not in keys]:
            raise SessionError(
                f"Pipeline(weights={self._source!r}) has no tensor {missing[0]}: choose this "
                "model's files. If they are, Transformers converts their names while loading: use "
                "from_pretrained, and leave out weights"
            )
        self._keys = {name: keys[first[name]] for name in names}

    @torch.no_grad()
    def load(self, module: nn.Module, path: str) -> None:
        """Fill the parameters and persistent buffers of the module at ``path``."""
        for name, tensor in module.state_dict(prefix=f"{path}.").items():
            key = self._keys[name]
            stored = self._with_file(self._files[key], lambda file: file.get_tensor(key))  # noqa: B023
            if stored.shape != tensor.shape:
                raise SessionError(
                    f"{name} is {list(tensor.shape)} in the model and {list(stored.shape)} in "
                    f"{self._source}: build the model from that checkpoint's config"
                )
            tensor.copy_(stored)

    def _with_file(self, name: str, use: Callable[[Any], Any]) -> Any:
        """Open the safetensors file ``name``, and return what ``use`` reads from it."""

        def read() -> Any:
            from safetensors import safe_open

            with safe_open(path, "pt") as file:
                return use(file)

        if (path := self._find(name)) is None:
            raise SessionError(
                f"Pipeline(weights={self._source!r}) has no {name}: name a folder or a Hugging "
                "Face Hub repository with safetensors files"
            )
        return self._read(path, read)

    def _find(self, name: str) -> Path | None:
        """Return a file's local path, after a download if necessary; None if it does not exist."""
        if strict_path.is_dir(Path(self._source)) or self._source.startswith(("/", ".")):
            path = Path(self._source, name)
            return path if strict_path.is_file(path) else None

        def download() -> Path | None:
            from huggingface_hub import errors, hf_hub_download

            try:
                return Path(hf_hub_download(self._source, name))
            except errors.EntryNotFoundError:
                return None

        found: Path | None = self._read(f"{name} from the Hugging Face Hub", download)
        return found

    def _read(self, what: object, read: Callable[[], Any]) -> Any:
        """Return ``read()``, and turn any error into a SessionError that names ``what``."""
        try:
            return read()
        except Exception as error:  # the libraries' errors have no common base
            raise SessionError(
                f"Pipeline(weights={self._source!r}) can't read {what}: {error}"
            ) from error
