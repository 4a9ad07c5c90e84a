"""What an export needs to know about a live model besides its tensors; snapshots carry it."""

from __future__ import annotations

import copy
import json
import sys
from typing import Any

import torch

from ftrain.runtime.state.models.modules import plain_name
from ftrain.runtime.state.optimizers.overrides import tensors_of
from ftrain.runtime.state.tensors.fsdp1 import is_flattened
from ftrain.runtime.state.tensors.sharding import ModelPart


class _NotExportableError(Exception):
    """Why a Hugging Face model can't be exported as one."""


def describe(model: torch.nn.Module, *, pretrained: bool) -> dict[str, Any]:
    """Plain values about a model, whose tensors go by their plain names.

    ``tied``: the first name of each tensor that has further ones, by those.  ``shapes``: of the
    parameters that ZeRO-3 stores flattened.  ``pretrained``, if asked for: each Transformers or
    PEFT model in it, by the prefix of its tensors' names.  ``refused``: why it can't be exported.
    ``parts``, from a :class:`ModelPart`: where the saved tensors lie in whole ones of other names.
    """
    if is_flattened([model]):
        return {"refused": {"reason": "it was trained with FSDP version 1"}}
    first: dict[int, str] = {}
    tied, shapes = {}, {}
    for path, tensor in tensors_of(model).items():
        name = plain_name(path)
        if first.setdefault(id(tensor), name) != name:
            tied[name] = first[id(tensor)]
        elif hasattr(tensor, "ds_shape"):
            shapes[name] = tuple(tensor.ds_shape)
    whole, further = model, {}
    if isinstance(model, ModelPart):
        whole, further = model.whole_model(), model.description()
    files = _pretrained(whole) if pretrained else {}
    return {"tied": tied, "shapes": shapes, "pretrained": files, **further}


def _pretrained(model: torch.nn.Module) -> dict[str, Any]:
    kinds = tuple(
        kind
        for module, name in (
            ("transformers.modeling_utils", "PreTrainedModel"),
            ("peft", "PeftModel"),
        )
        if (kind := getattr(sys.modules.get(module), name, None)) is not None
    )
    found: dict[str, Any] = {}
    for path, module in model.named_modules():
        if not isinstance(module, kinds):
            continue
        prefix = plain_name(f"{path}.") if path else ""
        if not prefix.startswith(tuple(found)):
            try:
                found[prefix] = _files(module)
            except _NotExportableError as error:
                found[prefix] = {"problem": str(error)}
            except Exception as error:  # a config may hold anything; training does not need it
                found[prefix] = {"problem": f"{type(error).__name__}: {error}"}
    return found


def _files(model: Any) -> dict[str, Any]:
    if getattr(model, "peft_config", None):
        return {"adapters": {name: _adapter(model, name) for name in model.peft_config}}
    if getattr(model, "hf_quantizer", None) is not None:
        raise _NotExportableError("it is quantized")
    config = copy.deepcopy(model.config)
    config.dtype = str(model.dtype).removeprefix("torch.")
    config.architectures = [type(model).__name__.removeprefix("FSDP")]
    generation = ""
    if model.can_generate():
        generation = model.generation_config.to_json_string(keys_to_pop=["compile_config"])
    retied = getattr(model, "all_tied_weights_keys", None) or {}
    return {
        "config": config.to_json_string(),
        "generation_config": generation,
        "retied": [*retied, *retied.values()],  # by from_pretrained
    }


def _adapter(model: Any, name: str) -> dict[str, Any]:
    """An adapter's configuration, and the model's name for each key of its file."""
    peft = sys.modules["peft"]
    config, wrapped = model.peft_config[name], isinstance(model, peft.PeftModel)
    if config.is_prompt_learning:
        raise _NotExportableError("PEFT computes a prompt's embeddings when it saves them")
    if any(hasattr(module, "_tp_info") for module in model.modules()):
        raise _NotExportableError("PEFT gathers its tensor-parallel adapters when it saves them")
    base = model.get_base_model() if wrapped else model
    # PEFT selects and renames stand-ins, so that no weight is read or gathered.
    live = {plain_name(path): tensor for path, tensor in tensors_of(model).items()}
    stand_ins = {path: torch.empty(1, 1, device="meta") for path in live}
    paths = {id(stand_in): path for path, stand_in in stand_ins.items()}
    state = dict(stand_ins)
    chosen = peft.get_peft_model_state_dict(
        model, state, name, save_embedding_layers=_was_resized(base)
    )
    paths |= {id(tensor): path for path, tensor in live.items()}
    if computed := [key for key, value in chosen.items() if id(value) not in paths]:
        raise _NotExportableError(f"PEFT computes {computed[0]} when it saves it")
    tensors = {key: paths[id(value)] for key, value in chosen.items()}
    if len(model.peft_config) == 1:  # PEFT leaves out what the script unfroze, but loads it
        saved = {id(live[path]) for path in tensors.values()}
        extra = [path for path, t in live.items() if t.requires_grad and id(t) not in saved]
        tensors |= {path: path for path in extra}
    prefix = "" if wrapped else "base_model.model."
    return {
        "config": _adapter_config(config, base),
        "tensors": {prefix + key: path for key, path in tensors.items()},
    }


def _adapter_config(config: Any, base: Any) -> str:
    values = config.to_dict() | {"inference_mode": True}
    if not values.get("base_model_name_or_path"):
        values["base_model_name_or_path"] = getattr(base, "name_or_path", None) or None
    if values.get("task_type") is None:
        kind = type(base)
        name = kind.__name__.removeprefix("FSDP")
        values["auto_mapping"] = {"base_model_class": name, "parent_library": kind.__module__}
    return json.dumps(values, indent=2, sort_keys=True, default=sorted)  # it holds sets


def _was_resized(base: Any) -> bool:
    """Whether the vocabulary differs from that of the files that the model was loaded from."""
    if not getattr(base, "name_or_path", ""):
        return False
    try:
        original = type(base.config).from_pretrained(base.name_or_path, local_files_only=True)
    except OSError:
        return False
    return bool(getattr(original, "vocab_size", 0) != getattr(base.config, "vocab_size", 0))
