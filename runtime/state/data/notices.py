"""What to tell the user about data that a restart continues slowly, or not exactly."""

from __future__ import annotations

from ftrain.runtime.state.data import replay
from ftrain.runtime.state.data.parts import DataParts
from ftrain.runtime.state.data.workers import has_worker_processes


def library_notice(parts: DataParts) -> str:
    """The warning before the first step about a streaming library's objects; "" if none is due."""
    if not parts.libraries:
        return ""
    if reason := parts.reason("unrepeatable"):
        return f"a restart will not reproduce the order of the data, because {reason}"
    workers = any(map(has_worker_processes, parts.parts.values()))
    cursors = not workers and all(one.has_cursor for one in parts.libraries.values())
    if not (parts.stateful or parts.has_stateful_loader or cursors):
        return f"a restart will load the epoch again up to the position: {parts.reason('slow')}"
    if reason := parts.reason("inexact"):
        return (
            f"a restart more than {replay.RELOADED_MAX} batches into an epoch will repeat or leave "
            f"out samples, because {reason}"
        )
    return ""


def stream_notice(data: object) -> str:
    """The warning before the first step about a generator or another stream without a cursor."""
    return (
        f"warning: the data, a {type(data).__name__}, has no position that can be saved, so every "
        "restart reads the whole stream again up to its step, and takes longer as the run goes on. "
        'Pass an object with state_dict() and load_state_dict(): see "Generators" in '
        "docs/reference/data.md"
    )


def kept_in_workers_notice(parts: DataParts) -> str:
    """The warning about kept attributes of which a loader's workers have their own copies."""
    return (
        f"ftrain.keep() saves {', '.join(parts.kept.in_workers)} of this process, and DataLoader "
        "workers use the copy from their start. A restart may draw other batches if the workers "
        "are persistent, or the value is in shared memory or read by the sampler: then use "
        "num_workers=0, or keep the value in the sampler"
    )


def mismatch_remedy(parts: DataParts, count: int) -> str:
    """Why the last of ``count`` batches may not have been reproduced, and what to do."""
    if reason := parts.reason("unrepeatable"):
        return reason
    if count > replay.RELOADED_MAX and parts.has_stateful_loader and parts.libraries:
        return parts.reason("inexact") or (
            "the loader's state_dict() omits the random numbers of transforms and of the collate "
            "function: derive them from the sample, or draw them in the training step"
        )
    return (
        "give the sampler or stream a seeded generator of its own, or a state_dict() with all that "
        "decides its order"
    )
