"""Notices that a CUDA graph has collectives, also if no hook is on them while it is captured.

Neither the hooks nor torch's flight recorder see a replay, so a GPU may then wait for other ranks
where it seems stuck.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch
import torch.distributed as dist

from ftrain.checkpoint.device import graph_classes
from ftrain.comms.environment import RankEnvironment
from ftrain.runtime.base.patching.catalog import DIAGNOSIS, FLIGHT_RECORDER, missing
from ftrain.runtime.base.patching.patches import Patches
from ftrain.runtime.base.patching.switches import guarded
from ftrain.runtime.base.process_group import backend_for


class GraphCaptures:
    """What this process has captured.  A graph may be older than the Session, and outlive it."""

    def __init__(self) -> None:
        self.has_collectives = False
        self._watches = False
        self._counts: dict[str, int] = {}  # when the newest capture began

    @guarded(DIAGNOSIS)
    def watch(self, environment: RankEnvironment) -> None:
        """From now on, compare the groups' counts of operations before and after each capture."""
        detection = environment.config.detection
        wanted = detection.enabled and detection.diagnosis and environment.world_size > 1
        if self._watches or not wanted or missing(FLIGHT_RECORDER):
            return
        self._watches = True
        patches = Patches(DIAGNOSIS)
        for graph_class in graph_classes():
            patches.wrap(graph_class, "capture_begin", self._begin)
            patches.wrap(graph_class, "capture_end", self._end)

    def _begin(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._counts = _gpu_counts()
        return original(*args, **kwargs)

    def _end(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        counts = _gpu_counts()
        if any(count > self._counts.get(name, 0) for name, count in counts.items()):
            self.has_collectives = True
        return original(*args, **kwargs)


def _gpu_counts() -> dict[str, int]:
    """By the name of each group with other ranks: its operations on GPUs, captured ones too."""
    counts: dict[str, int] = {}
    for group, name in list(dist.distributed_c10d._world.pg_names.items()):
        with suppress(RuntimeError):  # it has no backend for GPUs, or one that does not count
            if group.size() > 1:
                backend = backend_for(group, torch.device("cuda"))
                counts[name] = backend._get_sequence_number_for_group()
    return counts


CAPTURES = GraphCaptures()
