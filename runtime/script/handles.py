"""Recognizes *handles*: futures, threads, queues, locks, files and the like.

A handle stands for something in its own process, so no snapshot holds it and no check compares it.
"""

from __future__ import annotations

from typing import Any

import torch

from ftrain.runtime.script.objects import attributes, defines, is_atom, items, packages_of

_PACKAGES = frozenset(
    {"threading", "_thread", "queue", "_queue", "concurrent", "asyncio", "_asyncio"}
    | {"multiprocessing", "subprocess", "socket", "_io", "mmap"}
)
_OF_TORCH = (torch._C.Future, torch.distributed.Work, torch.Stream, torch.Event)
_ITEMS_MAX = 64  # the first items of a container stand for all of it


def is_handle(value: Any) -> bool:
    """Whether ``value`` is a handle, or a container or dataclass that has nothing but handles."""
    if is_atom(value):
        return False
    if _is_handle_class(type(value)):
        return True
    if defines(type(value), "__dataclass_fields__"):
        parts = list(attributes(value, _ITEMS_MAX).values())
    else:
        parts = items(value, _ITEMS_MAX)[1]
    return bool(parts) and all(_is_handle_class(type(part)) for part in parts)


def is_future(value: Any) -> bool:
    """Whether ``value`` is the handle of some work in progress, such as an asynchronous save."""
    kind = type(value)
    return _is_handle_class(kind) and defines(kind, "add_done_callback")


def is_queue(value: Any) -> bool:
    """Whether ``value`` is a queue between threads or processes."""
    kind = type(value)
    return _is_handle_class(kind) and defines(kind, "put") and defines(kind, "get")


def _is_handle_class(kind: type) -> bool:
    if defines(kind, "state_dict"):  # its author has said how to save it
        return False
    return issubclass(kind, _OF_TORCH) or not _PACKAGES.isdisjoint(packages_of(kind))
