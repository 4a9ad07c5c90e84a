"""Divides the pause that an incident caused into parts that add up to all of it."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

from ftrain.launch.common.run_files.events import IncidentEvent, PhaseEvent
from ftrain.launch.reporting.incidents import PHASE_NAMES, RECOVERY_PHASES

PART_NAMES = {
    "detection": "detection",
    "stopped": PHASE_NAMES["stopped"],
    "saved": "save before restart",
    "waited": "wait for nodes",
    "retried": "failed starts",
    **PHASE_NAMES,
    "restart": "restart",  # what no record divides further
}
_AFTER_FORK = RECOVERY_PHASES[RECOVERY_PHASES.index("forked") + 1 :]


def detected_at(incident: IncidentEvent) -> float:
    """The Unix time of the detection.  The event is written later, after the restart check."""
    ago_s = (incident.monotonic_ns - incident.noticed_ns) / 1e9 if incident.noticed_ns else 0.0
    return incident.wall_s - max(ago_s, incident.restart_s)


def pause_parts(incident: IncidentEvent, phases: Sequence[PhaseEvent]) -> dict[str, float]:
    """Seconds by the keys of ``PART_NAMES``, from the last step before to the first one after.

    The coordinator's ``phases`` divide the time until the ranks are forked, and the nodes' own
    records the rest.
    """
    began_s, ends = detected_at(incident), incident.phases_s
    parts = dict.fromkeys(PART_NAMES, 0.0) | {"detection": incident.detection_s}
    done_s = min(ends.get("forked", incident.restart_s), incident.restart_s)
    changes = [(0.0, "stopped")]
    changes += [
        (one.wall_s - began_s, _part(one, incident.new_epoch, forked="forked" in ends))
        for one in phases
        if 0 <= one.wall_s - began_s < done_s
    ]
    if len(changes) == 1:  # the log has lost them
        stopped_s = min(ends.get("stopped", 0.0), done_s)
        changes.append((stopped_s, "forked" if "forked" in ends else "restart"))
    for (at_s, part), (until_s, _) in pairwise([*changes, (done_s, "")]):
        parts[part] += until_s - at_s
    for part in (*_AFTER_FORK, "restart"):
        end_s = incident.restart_s if part == "restart" else ends.get(part, 0.0)
        seconds = max(0.0, min(end_s, incident.restart_s) - done_s)
        parts[part] += seconds
        done_s += seconds
    return {part: seconds for part, seconds in parts.items() if seconds > 1e-9}


def _part(event: PhaseEvent, new_epoch: int, *, forked: bool) -> str:
    phase = event.data.phase
    if phase in ("forming", "starting", "running"):
        if event.data.epoch < new_epoch:
            return "retried"
        return "forked" if forked else "restart"
    return {"gathering": "waited", "saving": "saved"}.get(phase, "stopped")
