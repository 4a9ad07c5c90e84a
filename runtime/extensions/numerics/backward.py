"""Access to a script's backward passes, whichever framework starts them.

torch has no hook for the start of a backward pass, and hooks on the script's modules would be
copied, pickled and compiled with them.  So ``torch.autograd.backward`` is wrapped.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, cast

import torch
from torch._subclasses import fake_tensor
from torch.fx.experimental.proxy_tensor import get_proxy_mode

from ftrain.checkpoint.device import in_cuda_graph
from ftrain.runtime.base.patching.catalog import BACKWARD
from ftrain.runtime.base.patching.patches import Patches

Listener = Callable[[Sequence[torch.Tensor]], Sequence[torch.Tensor] | None]
"""Gets the tensors that a backward pass starts from, and may return others to use."""

_listeners: list[Listener] = []
_wrapped = False
# The numbers of active modes.  A torch without these functions is taken to have one of each.
_dispatch_modes: Callable[[], int] = getattr(torch._C, "_len_torch_dispatch_stack", lambda: 1)
_function_modes: Callable[[], int] = getattr(torch._C, "_len_torch_function_stack", lambda: 1)


def add_listener(listener: Listener) -> None:
    """Call it before each backward pass, ahead of the listeners that were added earlier."""
    global _wrapped
    _listeners.insert(0, listener)
    if not _wrapped:  # never undone: that would recompile its callers
        _wrapped, disable = True, cast("Any", torch.compiler.disable)
        notify = disable(_notify)

        def call(backward: Callable[..., None], tensors: Any, *args: Any, **kwargs: Any) -> None:
            backward(notify(tensors) if _listeners else tensors, *args, **kwargs)

        # In a compiled training step, neither the wrapper nor the listeners are compiled.
        Patches(BACKWARD).wrap(torch.autograd, "backward", disable(call, recursive=False))


def remove_listener(listener: Listener) -> None:
    """Undo :func:`add_listener`, if it was called."""
    if listener in _listeners:
        _listeners.remove(listener)


def _notify(tensors: Any) -> Any:
    if isinstance(tensors, torch.Tensor):
        roots: Any = (tensors,)
    elif isinstance(tensors, list | tuple) and all(map(torch.is_tensor, tensors)):
        roots = tensors
    else:
        return tensors
    if in_cuda_graph() or not all(map(has_values, roots)):
        return tensors
    for listener in tuple(_listeners):
        roots = listener(roots) or roots
    return roots


def has_values(tensor: torch.Tensor) -> bool:
    """False while the script only traces or measures, as in ``make_fx`` or a fake mode."""
    # Both need a tensor subclass or an active mode, and the general test is slow.
    if type(tensor) is torch.Tensor and not (_dispatch_modes() or _function_modes()):
        return not tensor.is_meta
    return not (tensor.is_meta or fake_tensor.is_fake(tensor)) and get_proxy_mode() is None


def parameters_behind(roots: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """The parameters that get a gradient, the farthest from ``roots`` last.

    Under FSDP2 these are the unsharded ones, so hooks on them see gradients before any averaging.
    """
    waiting: deque[Any] = deque(root.grad_fn for root in roots)
    seen, found = {None}, []
    while waiting:
        if (node := waiting.popleft()) in seen:
            continue
        seen.add(node)
        if isinstance(leaf := getattr(node, "variable", None), torch.nn.Parameter):
            found.append(leaf)
        waiting.extend(following for following, _ in node.next_functions)
    return list(found)
