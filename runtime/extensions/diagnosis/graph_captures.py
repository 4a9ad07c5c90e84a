"""Notices that a CUDA graph contains collectives, even if no hook is installed during its capture.

Neither the hooks nor torch's flight recorder see a graph's replay.  A GPU that waits for other
ranks in one would look stuck.  So after such a capture, ``gpu_progress.py`` tells the rules that
this rank's GPU may be waiting unseen, and they don't blame it.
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
    """Remembers whether this process has captured a collective in a CUDA graph.

    ``CAPTURES`` is the only instance, because a graph may be older than the Session, and outlive
    it.
    """

    def __init__(self) -> None:
        self.has_collectives = False  # the hooks set this too, and nothing resets it
        self._is_watching = False
        self._counts: dict[str, int] = {}  # `_gpu_counts()` when the newest capture began

    @guarded(DIAGNOSIS)
    def watch(self, environment: RankEnvironment) -> None:
        """Start comparing the groups' counts of operations before and after each capture.

        The patches stay for the life of the process, and a second call does nothing.
        """
        detection = environment.config.detection
        wanted = detection.enabled and detection.diagnosis and environment.world_size > 1
        if self._is_watching or not wanted or missing(FLIGHT_RECORDER):
            return
        self._is_watching = True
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
    """Return each group's number of operations on GPUs, captured ones too, by the group's name."""
    counts: dict[str, int] = {}
    for group, name in list(dist.distributed_c10d._world.pg_names.items()):
        with suppress(RuntimeError):  # it has no backend for GPUs, or one that does not count
            if group.size() > 1:
                backend = backend_for(group, torch.device("cuda"))
                counts[name] = backend._get_sequence_number_for_group()
    return counts


CAPTURES = GraphCaptures()
