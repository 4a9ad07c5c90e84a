"""Names ftrain's work in the training thread for ``torch.profiler``."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

from torch.autograd import profiler

_UNLABELLED = nullcontext()


def labelled(name: str) -> AbstractContextManager[object]:
    """A range called ``ftrain::<name>``, which calls no operator unless a profiler is running."""
    # Set by torch.profiler, emit_nvtx and emit_itt.  Without it there are simply no labels.
    if getattr(profiler, "_is_profiler_enabled", False):
        return profiler.record_function(f"ftrain::{name}")
    return _UNLABELLED
