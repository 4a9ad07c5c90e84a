"""Replica groups of other launches join and leave a fleet, again and again."""

from __future__ import annotations

import os
import random
import signal
import time
from pathlib import Path

import pytest
from launching import wait_for
from test_replica_groups import Fleet, joined

CHANGES = 20
STEPS = ["--small", "--steps", "100000", "--pause", "0.03", "--samples", "400000", "--in-order"]


class Guest:
    """One ``ftrain launch --join``."""

    def __init__(self, fleet: Fleet, number: int) -> None:
        self.number, self.launch = number, joined(fleet, number, *STEPS)

    def leave(self) -> None:
        """In order, as a launcher does when the machine is wanted back."""
        with self.launch:
            self.launch.popen.terminate()
            assert self.launch.wait() in (0, 75)


def kill_until_back(fleet: Fleet, group: int) -> None:
    pid = fleet.rows(group)[-1]["pid"]
    os.kill(pid, signal.SIGKILL)
    wait_for(lambda: fleet.rows(group)[-1]["pid"] != pid, 60)


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_twenty_joins_and_leaves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fresh_seed: int
) -> None:
    """All that take part in a step have the same state after it, and no sample is averaged twice
    or left out; some are killed at any moment and come back, too."""
    monkeypatch.setenv("FTRAIN_SECRET", "a secret of all launches, and a long one")
    rng = random.Random(fresh_seed)
    fleet = Fleet(tmp_path, 2, *STEPS)
    fleet.wait_for_step(0, 5)
    guests: list[Guest] = []
    changes, number = 0, 10
    while changes < CHANGES:
        if len(guests) < 2 or (len(guests) < 3 and rng.random() < 0.5):
            guests.append(Guest(fleet, number))
            fleet.wait_for_step(number, 0, timeout_s=120)
            number += 1
        else:
            guests.pop(rng.randrange(len(guests))).leave()
        changes += 1
        time.sleep(rng.uniform(0, 1))
        if changes % 4 == 0:
            kill_until_back(fleet, rng.choice([0, 1, *(guest.number for guest in guests)]))
    for guest in guests:
        guest.leave()
    fleet.wait_for_step(0, fleet.rows(0)[-1]["step"] + 10)  # their batches are sharded anew
    fleet.process.send_signal(signal.SIGTERM)
    shown = fleet.finish()
    assert fleet.process.returncode in (0, 75), shown
    groups = [0, 1, *range(10, number)]
    states: dict[int, tuple[object, ...]] = {}
    for group in groups:
        for row in fleet.rows(group):
            state = (row["weights"], row["moments"], row["rate"], row["members"])
            assert states.setdefault(row["step"], state) == state, (group, row["step"])
    steps = len(states)
    assert sorted(states) == list(range(steps))
    taken = fleet.averaged(groups, steps)
    assert set(taken.values()) == {1}
    assert not {*range(max(taken))} - {*taken}, "these were left out"
    sizes_seen = {len(members) for *_, members in states.values()}
    print(f"{steps} steps, {len(taken)} samples, memberships of {sorted(sizes_seen)} groups")
    assert max(sizes_seen) >= 4
