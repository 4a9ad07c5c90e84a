"""What a step's global batch is when a replica group is lost in its middle."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import torch
from batch_job import RATE, samples
from locations import SCRIPTS
from test_replica_groups import Fleet

COUNT = 2048


class BatchFleet(Fleet):
    script = SCRIPTS / "fleets/batch_job.py"


def last_of_steps(fleet: Fleet, groups: int) -> dict[int, dict[str, Any]]:
    """The rows of bodies that ended a step; all groups have the same weights after each."""
    found: dict[int, dict[str, Any]] = {}
    for group in range(groups):
        for row in fleet.rows(group):
            if row["stepped"]:
                known = found.setdefault(row["step"], row)
                assert known["weights"] == row["weights"], (group, row["step"])
    return found


@pytest.mark.end_to_end
def test_others_take_over_what_a_lost_group_had_to_do(tmp_path: Path) -> None:
    """Every step is of the same samples as if one process alone had made it: 7 passes do not even
    divide by the groups."""
    passes, steps = 7, 30
    fleet = BatchFleet(
        tmp_path,
        3,
        *("--policy", "constant", "--accumulate", str(passes), "--steps", str(steps)),
        *("--die", "1:14", "--die", "2:40"),
    )
    shown = fleet.finish()
    assert fleet.process.returncode == 0, shown
    ends = last_of_steps(fleet, 3)
    assert sorted(ends) == list(range(steps))
    rows = fleet.rows(0)
    assert {len(row["members"]) for row in rows} >= {2, 3}
    assert len(rows) > steps * -(-passes // 3)  # a loss costs a round more
    torch.manual_seed(7)
    model = torch.nn.Linear(8, 1)
    inputs, targets = samples(COUNT)
    for step in range(steps):
        some = slice(step * passes * 4, (step + 1) * passes * 4)
        loss = (model(inputs[some]) - targets[some]).square().mean()
        gradients = torch.autograd.grad(loss, tuple(model.parameters()))
        with torch.no_grad():
            for parameter, gradient in zip(model.parameters(), gradients, strict=True):
                parameter -= RATE * gradient
        own = torch.cat([parameter.detach().flatten() for parameter in model.parameters()])
        torch.testing.assert_close(torch.tensor(ends[step]["weights"]), own, rtol=1e-4, atol=1e-5)


@pytest.mark.end_to_end
def test_a_step_with_a_loss_is_dropped_and_its_samples_come_again(tmp_path: Path) -> None:
    fleet = BatchFleet(
        tmp_path,
        3,
        *("--policy", "drop", "--accumulate", "2", "--steps", "40", "--die", "1:15"),
    )
    shown = fleet.finish()
    assert fleet.process.returncode == 0, shown
    ends = last_of_steps(fleet, 3)
    still = [step for step, row in ends.items() if not row["moved"]]
    assert len(still) == 1
    taken: Counter[int] = Counter()
    for group in range(3):
        for row in fleet.rows(group):
            end = ends[row["step"] + (not row["stepped"])]  # the body that ends its step
            if end["moved"] and group in end["members"]:
                taken.update(row["samples"])
    assert max(taken.values()) == 1
    assert set(taken) == set(range(len(taken)))
