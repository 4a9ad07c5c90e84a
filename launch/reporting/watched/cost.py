"""What watching has cost, from the nodes' newest records of each generation."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from ftrain.launch.common.run_files.events import WatchCostEvent
from ftrain.launch.reporting.watched.launch_log import LaunchLog
from ftrain.recovery.protocol.would_have import WatchCost


@dataclass(frozen=True, slots=True)
class Cost:
    """The ranks wait for each other, so each generation counts with its highest figures."""

    start_s: float  # of the longest start
    step_s: float | None  # None: no step was counted
    share: float  # of the time, for starts and steps together
    agent_cores: float  # the mean of a node


def watch_cost(logs: Iterable[LaunchLog]) -> Cost | None:
    """The cost over all launches; None if no node has recorded it."""
    newest: dict[tuple[int, int], dict[int, WatchCost]] = {}
    for log in logs:
        for event in log.events:
            if isinstance(event, WatchCostEvent) and event.data.watched_s > 0:
                newest.setdefault((log.number, event.data.epoch), {})[event.data.node] = event.data
    if not newest:
        return None
    generations = [list(nodes.values()) for nodes in newest.values()]
    records = [one for nodes in generations for one in nodes]
    spent_s = sum(max(one.start_s + one.hooks_s for one in nodes) for nodes in generations)
    watched_s = sum(max(one.watched_s for one in nodes) for nodes in generations)
    # The nodes' records may be of different times, so the steps are those of the same record.
    stepped = [
        max(counted, key=lambda one: one.hooks_s / one.steps)
        for nodes in generations
        if (counted := [one for one in nodes if one.steps > 0])
    ]
    steps = sum(one.steps for one in stepped)
    return Cost(
        start_s=max(one.start_s for one in records),
        step_s=sum(one.hooks_s for one in stepped) / steps if steps else None,
        share=spent_s / watched_s,
        agent_cores=sum(one.agent_cpu_s for one in records) / sum(one.watched_s for one in records),
    )
