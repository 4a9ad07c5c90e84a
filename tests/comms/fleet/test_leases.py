"""Who has which samples in a step, where a membership changes while groups are in the middle."""

from __future__ import annotations

import json
import time
from collections import defaultdict

import pytest
from fleet_samples import Coordinator
from test_finishing import Group

from ftrain.comms.errors import FleetLeftError

STEPS = 12


class Slow(Coordinator):
    """Its disk is busy when the third group comes: the others go on before they hear of it."""

    def _save(self, state: bytes) -> None:
        if len(json.loads(state)["view"]["members"]) == 3 and not self.waited:
            self.waited = True
            time.sleep(0.8)
        super()._save(state)

    waited = False


@pytest.mark.slow
def test_all_mean_the_same_by_a_lease_while_a_group_comes() -> None:
    coordinator = Slow(members_expected=2)
    groups = [Group(coordinator, number, float(number)) for number in range(2)]
    leases: dict[int, list[tuple[int, int]]] = defaultdict(list)
    counted: dict[int, set[tuple[int, ...]]] = defaultdict(set)

    def train(group: Group) -> None:
        group.come()
        while group.step < STEPS:
            if lease := group.lease:
                leases[group.step].append(lease[:2])
            time.sleep(0.3)  # forward
            group.weight.sum().backward()
            group.member.end_loop_body()
            counted[group.step].add(group.member.averaged)
            group.weight.grad = None
            group.step += 1
            group.lease = group.member.begin(group.step, group.state)
        group.finish()

    for group in groups:
        group.begin(lambda group=group: train(group))  # type: ignore[misc]
    time.sleep(0.6)
    while True:
        late = Group(coordinator, 2, 2.0)
        try:
            train(late)
            break
        except FleetLeftError:  # they had gone too far without it: its next life is luckier
            late.member.close()
    for group in groups:
        group.wait()
    coordinator.stop()
    assert coordinator.waited
    assert [len({count for count, _ in leases[step]}) for step in range(STEPS)] == [1] * STEPS
    assert all(len(found) == 1 for found in counted.values())
    assert counted[STEPS - 1] == {(0, 1, 2)}
    last = leases[STEPS - 1]
    assert sorted(place for _, place in last) == [0, 1, 2]
