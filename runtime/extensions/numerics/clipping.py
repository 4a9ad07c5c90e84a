"""Access to the gradient norm that a script computes for clipping."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from ftrain.checkpoint.device import in_cuda_graph
from ftrain.runtime.base.patching.catalog import SPIKES
from ftrain.runtime.base.patching.patches import Patches

_listener: Callable[[torch.Tensor], None] | None = None
_wrapped = False


def set_listener(listener: Callable[[torch.Tensor], None] | None) -> None:
    """Call it with the total norm whenever torch clips gradients by their norm."""
    global _listener, _wrapped
    _listener = listener
    if listener is not None and not _wrapped:  # never undone: that would recompile its callers
        _wrapped, utils, patches = True, torch.nn.utils, Patches(SPIKES)
        # clip_grad_norm_ looks up the first at each call, however the script has imported it.
        wrapper = patches.wrap(utils.clip_grad, "_clip_grads_with_norm_", _clip)
        patches.replace(utils, "clip_grads_with_norm_", wrapper)


def _clip(clip: Any, parameters: Any, max_norm: Any, total_norm: Any, *args: Any, **kw: Any) -> Any:
    if not torch.compiler.is_compiling() and _listener is not None and not in_cuda_graph():
        _listener(total_norm)
    return clip(parameters, max_norm, total_norm, *args, **kw)
