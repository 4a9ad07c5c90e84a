"""Access to the gradient norm that a script computes for clipping."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch

from ftrain.checkpoint.device import in_cuda_graph

_listener: Callable[[torch.Tensor], None] | None = None
_wrapped = False


def set_listener(listener: Callable[[torch.Tensor], None] | None) -> None:
    """Call it with the total norm whenever torch clips gradients by their norm."""
    global _listener, _wrapped
    _listener = listener
    if listener is not None and not _wrapped:
        _wrapped, utils = True, torch.nn.utils
        # clip_grad_norm_ looks up the first at each call, however the script has imported it.
        places = (utils.clip_grad, "_clip_grads_with_norm_"), (utils, "clip_grads_with_norm_")
        for module, name in places:
            setattr(module, name, _with_listener(getattr(module, name)))


def _with_listener(clip: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(clip)
    def call(parameters: Any, max_norm: Any, total_norm: Any, *args: Any, **kwargs: Any) -> None:
        if not torch.compiler.is_compiling() and _listener is not None and not in_cuda_graph():
            _listener(total_norm)
        clip(parameters, max_norm, total_norm, *args, **kwargs)

    return call
