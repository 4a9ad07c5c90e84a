"""Reads the names under which release 0.1.0 saved tensors.

It kept the name of the activation checkpointing wrapper in them, of Fabric's, and of a wrapper
directly inside another one of its kind.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from ftrain.checkpoint.formats.codec import decode_tree, encode_tree
from ftrain.runtime.state.models.modules import current_name, plain_name, plain_path

_OLD = (b"_checkpoint_wrapped_module", b"_forward_module.", b"._orig_mod.", b".module.")


def released_names(saved: Iterable[str]) -> dict[str, str]:
    """The saved tensor names that have changed since, by their current name."""
    return {new: old for old in saved if (new := current_name(old)) != old}


def renamed_state(state: Mapping[str, Any]) -> dict[str, Any]:
    """A rank's small training state with today's names."""
    found = dict(state)
    found["numbers"] = {current_name(k): v for k, v in state.get("numbers", {}).items()}
    for part, rename in (
        ("buffers", plain_name),
        ("extra", plain_path),
        ("state_dict", plain_path),
    ):
        if part in state:
            found[part] = {
                name: {rename(k): v for k, v in values.items()}
                if name in state["buffers"]
                else values
                for name, values in state[part].items()
            }
    for key in ("layout", "initial_shapes", "descriptions"):
        if key in state:
            found[key] = _renamed_encoded(state[key])
    if "deepspeed" in state:
        layout = _renamed_encoded(state["deepspeed"]["layout"])
        found["deepspeed"] = {**state["deepspeed"], "layout": layout}
    return found


def _renamed_encoded(encoded: bytes) -> bytes:
    if not any(mark in encoded for mark in _OLD):
        return encoded
    return encode_tree({name: _renamed(one) for name, one in decode_tree(encoded).items()})


def _renamed(tree: Any) -> Any:
    if type(tree) is dict:
        return {_renamed(key): _renamed(value) for key, value in tree.items()}
    if type(tree) is list:
        return [_renamed(value) for value in tree]
    if type(tree) is not str or "\n" in tree:  # the latter is a configuration file
        return tree
    return current_name(tree) if "/" in tree else plain_name(tree)
