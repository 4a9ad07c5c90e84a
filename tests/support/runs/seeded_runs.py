"""Reads what the ranks of ``seeded_job.py`` have drawn."""

import json
from collections import defaultdict

from launching import rows
from locations import SCRIPTS

SOURCE = (SCRIPTS / "pytorch/seeded_job.py").read_text()


def steps_drawn(folder):
    """Each rank's row, for the steps that all ranks have logged in the run's final history."""
    logged = {int(path.stem[6:]): rows(path) for path in folder.glob("drawn-*.jsonl")}
    final = {row["step"]: row["world"] for row in logged[0]}
    steps = defaultdict(dict)
    for rank, found in logged.items():
        for row in found:
            if final.get(row["step"]) == row["world"]:
                steps[row["step"]][rank] = row
    return [steps[step] for step in sorted(steps) if len(steps[step]) == final[step]]


def layouts(folder):
    """The number of ranks and the tensor-parallel degree in each of those steps."""
    return [(ranks[0]["world"], ranks[0]["tensor_parallel"]) for ranks in steps_drawn(folder)]


def require_groups_as_seeded(folder):
    """A group's ranks have equal batches and masks in every step, and nothing else comes twice."""
    seen = []
    for ranks in steps_drawn(folder):
        size = ranks[0]["tensor_parallel"]
        for rank, row in ranks.items():
            assert row["by_group"] == ranks[rank - rank % size]["by_group"], (row["step"], rank)
            assert row["by_all"] == ranks[0]["by_all"], (row["step"], rank)
            seen.append(row["by_rank"])
            if rank % size == 0:
                seen += map(json.dumps, row["by_group"])
        seen.append(ranks[0]["by_all"])
    assert len(set(seen)) == len(seen)
