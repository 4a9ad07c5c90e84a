"""How long a replica group waits to be let in."""

from __future__ import annotations

import time
from dataclasses import replace

import pytest
from fleet_samples import Coordinator, until
from test_finishing import Group

from ftrain.runtime.extensions.replicas import connection


def give_up_after(group, timeout_s):
    link = group.member._connection
    link.place = replace(link.place, join_timeout_s=timeout_s)


@pytest.mark.slow
def test_the_first_group_waits_for_others_as_long_as_it_takes(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(connection, "_QUIET_S", 0.2)
    coordinator = Coordinator(members_min=2, gather_ticks=1)
    first = Group(coordinator, 0, 1.0)
    until(lambda: not first.member._fleet.absent_s, "its connection to the coordinator")
    give_up_after(first, 0.3)
    first.begin(first.come)
    time.sleep(2)
    second = Group(coordinator, 1, 1.0)
    second.come()
    first.wait()
    assert first.member.members == second.member.members == (0, 1)
    said = "within 0.2 s: it waits for more members (fleet.groups_min)"
    assert capsys.readouterr().out.count(said) == 1
    for group in (first, second):
        group.member.close()
    coordinator.stop()


@pytest.mark.slow
@pytest.mark.waits
def test_without_a_coordinator_it_gives_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "_QUIET_S", 0.2)
    coordinator = Coordinator()
    coordinator.stop()
    group = Group(coordinator, 0, 1.0)
    give_up_after(group, 0.5)
    with pytest.raises(TimeoutError, match=r"within 0\.5 s: .*can.t connect"):
        group.member.join(0, lambda _: ((), {}), print)
    group.member.close()
