"""Names ftrain's work in the training thread for ``torch.profiler``."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

from torch.autograd import profiler

_UNLABELLED = nullcontext()


def is_profiling() -> bool:
    """Whether ``torch.profiler``, ``emit_nvtx`` or ``emit_itt`` is running."""
    # Without this attribute there are simply no labels.
    return getattr(profiler, "_is_profiler_enabled", False)


def labelled(name: str) -> AbstractContextManager[object]:
    """A range called ``ftrain::<name>``, which calls no operator unless a profiler is running."""
    if is_profiling():
        return profiler.record_function(f"ftrain::{name}")
    return _UNLABELLED
