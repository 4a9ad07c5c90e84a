"""How many steps each restart of a campaign has lost, and how many its cause may lose."""

import itertools
from dataclasses import dataclass

from launching import rows


@dataclass(frozen=True)
class Loss:
    """A generation has reached boundary ``reached``, and the next one began at ``resumed``."""

    epoch: int
    kind: str  # planned, rank, node or job
    reached: int
    resumed: int
    oldest: int  # the oldest boundary at which it may begin

    def __str__(self):
        return f"generation {self.epoch} ({self.kind}): from {self.reached} to {self.resumed}"


def losses(campaign):
    """One for each generation that has trained, except the last; from rank 0's step records."""
    generations = {}
    for record in rows(campaign.run_dir / "steps" / "rank0.jsonl"):
        if record["kind"] == "step":
            generations.setdefault(record["epoch"], []).append(record)
    in_order = [generations[epoch] for epoch in sorted(generations)]
    return [_loss(campaign, old, new[0]) for old, new in itertools.pairwise(in_order)]


def _loss(campaign, records, next_record):
    first, update = records[0], campaign.features.update_steps
    began_s, ended_s = first["wall_s"] - first["step_s"], next_record["wall_s"]
    reached = max(record["step"] for record in records) + 1

    def during(events):
        return [one for one in events if began_s < one["wall_s"] < ended_s]

    def newest(steps):
        return max((step for step in steps if first["step"] < step <= reached), default=0)

    samples = during(rows(campaign.run_dir / "protection.jsonl"))
    samples = [one for one in samples if one["wall_s"] < records[-1]["wall_s"]]
    published = newest(one["version"]["step"] for one in during(campaign.events("published")))
    kind = _kind(campaign, range(first["epoch"], next_record["epoch"]), began_s, ended_s)
    oldest = {
        "planned": reached - update,
        # The restart check may go back by one more update.
        "rank": newest(one["snapshot_step"] for one in samples) - update,
        "node": max(published, newest(one["protected_step"] for one in samples)),
        "job": published,
    }[kind]
    return Loss(first["epoch"], kind, reached, next_record["step"], oldest)


def _kind(campaign, epochs, began_s, ended_s):
    """The worst that has happened: nothing unplanned, or the loss of ranks, a node or more."""
    features = campaign.features
    injections = [i for i in campaign.injections if i.ended_s > began_s and i.began_s < ended_s]
    faults = [(one.target, one.action) for one in injections]
    incidents = [one for one in campaign.events("incident") if one["epoch"] in epochs]
    nodes_lost = faults.count(("agent", "KILL"))
    if not features.patient:  # a lease may expire, also because the machine is busy
        lost = {node for one in incidents for node, why in one["nodes"] if "lost" in why}
        nodes_lost = max(nodes_lost + faults.count(("agent", "STOP")), len(lost))
    # Without room on the disk, a stop or a resize can't write its checkpoint.
    writes = features.elastic or any(action == "TERM" for _, action in faults)
    if nodes_lost > 1 or ("launcher", "KILL") in faults or (writes and ("disk", "FULL") in faults):
        return "job"
    if nodes_lost:
        return "node"
    # A killed coordinator may not have written the incident.
    failed = any(one["failures"] for one in incidents) or ("rank", "KILL") in faults
    failed |= any(one["data"]["epoch"] in epochs for one in campaign.events("numerics"))
    failed |= not features.patient and any(action == "STOP" for _, action in faults)
    return "rank" if failed else "planned"
