"""Finds the injected faults behind an incident or a verdict, so that a report can mark them."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from pathlib import Path

from ftrain.comms.monitoring.events import read_events
from ftrain.comms.protocol.messages import Formation
from ftrain.configs.schema import public_name
from ftrain.launch.common.run_files.events import (
    FaultRecord,
    IncidentEvent,
    VerdictEvent,
    read_records,
)
from ftrain.launch.reporting.pauses import detected_at
from ftrain.recovery.protocol.membership.roster import is_consequence, ranks_to_nodes

# These slow a job down, and end a generation only through a swap.
_SLOW = ("slow_rank", "slow_loader", "slow_link")
_LINKS = ("slow_link", "cut_link", "flapping_link")  # the rank at either end may notice
_HELPERS = ("smp", "worker_server", "coordinator", "fleet_coordinator")
_DISKS = ("full_disk", "failing_disk")


class InjectedFaults:
    """The faults of ``faults.jsonl``.  One explains what it hit, in its generation or while on."""

    def __init__(self, run_dir: Path) -> None:
        path = run_dir / "faults.jsonl"
        self.faults = list(read_records(path, FaultRecord))
        ends = (line for line in read_events(path) if line["kind"] == "fault_end")
        self._ends = {str(line.get("id")): line.get("wall_s") for line in ends}

    def of_incident(self, incident: IncidentEvent, formation: Formation | None) -> tuple[str, ...]:
        """The injected faults that explain ``incident``, which ended ``formation``."""
        ranks = {one.rank for one in incident.failures if not is_consequence(one)}
        where = ranks_to_nodes(formation.places if formation else ())
        nodes = {*dict(incident.nodes), *(where[rank] for rank in ranks if rank in where)}
        if not ranks:  # a lost or replaced node takes its ranks along
            ranks |= {rank for rank, node in where.items() if node in nodes}
        epochs = range(incident.epoch, incident.new_epoch)
        found = self._matching(epochs, detected_at(incident), ranks, nodes)
        swapped = any("replaced" in why for _, why in incident.nodes)
        return _texts(one for one in found if swapped or one.fault not in _SLOW)

    def of_verdict(self, verdict: VerdictEvent) -> tuple[str, ...]:
        """The injected faults that explain ``verdict``: slowdowns for a slow one, else the rest."""
        nodes = {*verdict.nodes, *(node for link in verdict.links for node in link)}
        found = self._matching((verdict.epoch,), verdict.wall_s, verdict.ranks, nodes)
        slow = verdict.syndrome.endswith("slow")
        began = (one for one in found if one.wall_s <= verdict.wall_s)
        return _texts(one for one in began if (one.fault in _SLOW) == slow)

    def _matching(
        self, epochs: Collection[int], at_s: float, ranks: Collection[int], nodes: Collection[int]
    ) -> Iterable[FaultRecord]:
        for fault in self.faults:
            helper = fault.fault.startswith("slow_") and fault.fault not in _SLOW
            if helper or fault.fault in (*_HELPERS, *_DISKS):
                continue
            end_s = self._ends.get(fault.id)
            lasts = isinstance(end_s, float) and fault.wall_s <= at_s <= end_s
            if fault.rank >= 0:
                hit = fault.rank in ranks
            else:
                hit = fault.node < 0 or fault.node in nodes or fault.fault in _LINKS
            if hit and (fault.epoch in epochs or lasts):
                yield fault


def fault_text(fault: FaultRecord) -> str:
    """``sigkill (rank 1)``."""
    where = f" (node {fault.node})" if fault.node >= 0 else ""
    return public_name(fault.fault) + (f" (rank {fault.rank})" if fault.rank >= 0 else where)


def _texts(faults: Iterable[FaultRecord]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(map(fault_text, faults)))
