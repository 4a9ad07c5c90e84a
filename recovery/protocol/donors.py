"""Restoring from a donor: a node that lost its ranks to a spare, but still has their snapshots."""

from __future__ import annotations

from dataclasses import replace

from ftrain.comms.protocol.messages import NodePlace, RestoreLevel, RestorePlan
from ftrain.recovery.protocol.membership.effects import Form
from ftrain.recovery.protocol.plan import choose_restore


def needed_donors(form: Form, plan: RestorePlan) -> tuple[RestorePlan, tuple[NodePlace, ...]]:
    """The donors that ranks must read from, and ``plan`` without the others among its sources.

    A donor was replaced for a reason, so a member's copy of the same snapshot is preferred.
    """
    donors = tuple(donor for donor in form.donors if donor.node in plan.sources)
    if not donors:
        return plan, ()
    members = form.members
    held = {
        node: [h for h in records if h.version == plan.version]
        for node, records in form.held.items()
        if node in members
    }
    world_size = sum(place.local_world for place in form.places)
    if (
        plan.level == RestoreLevel.PARITY
        or choose_restore(held, world_size, None).level == RestoreLevel.MEMORY
    ):
        return replace(plan, sources=tuple(n for n in plan.sources if n in members)), ()
    nodes = " and ".join(f"node {donor.node}" for donor in donors)
    return replace(plan, reason=f"{plan.reason}; read in part from replaced {nodes}"), donors
