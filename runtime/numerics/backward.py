"""Access to a script's backward passes, whichever framework starts them.

torch has no hook for the start of a backward pass, and hooks on the script's modules would be
copied, pickled and compiled with them.  So ``torch.autograd.backward`` is wrapped.
"""

from __future__ import annotations

import functools
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import torch

from ftrain.checkpoint.device import in_cuda_graph

Listener = Callable[[Sequence[torch.Tensor]], Sequence[torch.Tensor]]
"""Gets the tensors that a backward pass starts from, and returns those to use."""

_listeners: list[Listener] = []
_wrapped = False


def add_listener(listener: Listener) -> None:
    """Call it before each backward pass, ahead of the listeners that were added earlier."""
    global _wrapped
    _listeners.insert(0, listener)
    if not _wrapped:  # never undone: another library may have wrapped the wrapper since
        _wrapped, torch.autograd.backward = True, _with_listeners(torch.autograd.backward)


def remove_listener(listener: Listener) -> None:
    """Undo :func:`add_listener`, if it was called."""
    if listener in _listeners:
        _listeners.remove(listener)


def _with_listeners(backward: Callable[..., None]) -> Any:
    """In a compiled training step, neither the wrapper nor the listeners are compiled."""
    disable: Any = torch.compiler.disable
    notify = disable(_notify)

    @functools.wraps(backward)
    def call(tensors: Any, *args: Any, **kwargs: Any) -> None:
        backward(notify(tensors) if _listeners else tensors, *args, **kwargs)

    return disable(call, recursive=False)


def _notify(tensors: Any) -> Any:
    roots: Any = (tensors,) if isinstance(tensors, torch.Tensor) else tensors
    plain = isinstance(roots, list | tuple) and all(map(torch.is_tensor, roots))
    if not plain or in_cuda_graph():
        return tensors
    for listener in tuple(_listeners):
        roots = listener(roots)
    return roots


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
