"""The end of a run: replica groups that were lost get the state that the others end with."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import pytest
import torch
from fleet_samples import SECRET, Coordinator, until

from ftrain.checkpoint.tensors import StateTensor
from ftrain.comms.errors import RunEndedError
from ftrain.comms.fleet.settings import FleetSettings
from ftrain.runtime.extensions.replicas import member as members_of_a_fleet
from ftrain.runtime.extensions.replicas.connection import FleetPlace
from ftrain.runtime.extensions.replicas.member import FleetMember


class Group:
    """A replica group with a single parameter, in a thread of its own where it has to wait."""

    def __init__(self, coordinator: Coordinator, group: int, value: float) -> None:
        self.weight = torch.full((1000,), value, requires_grad=True)
        place = FleetPlace(coordinator.address, "run", SECRET, group, join_timeout_s=20)
        self.member = FleetMember(place, [self.weight])
        self.fetched = False
        self.step = 0
        self.lease: tuple[int, int, int] | None = None
        self._thread: threading.Thread | None = None

    def state(self) -> tuple[tuple[StateTensor, ...], bytes]:
        small = json.dumps([self.step, self.member.round_state]).encode()
        return (StateTensor.whole("weight", self.weight.detach(), "all"),), small

    def come(self) -> None:
        def load(small: bytes) -> tuple[tuple[StateTensor, ...], dict[str, object]]:
            self.step, round_state = json.loads(small)
            return self.state()[0], round_state

        self.fetched = self.member.join(self.step, load, print)
        self.lease = self.member.begin(self.step, self.state)

    def finish(self) -> None:
        self.member.finish(self.step, self.state)
        self.member.close()

    def begin(self, what: Callable[[], None]) -> None:
        self._thread = threading.Thread(target=what, daemon=True)
        self._thread.start()

    def wait(self) -> None:
        assert self._thread is not None
        self._thread.join(20)
        assert not self._thread.is_alive()


@contextmanager
def groups(count: int, **options: int) -> Iterator[tuple[Coordinator, list[Group]]]:
    coordinator = Coordinator(members_expected=count, **options)
    made = [Group(coordinator, number, float(number)) for number in range(count)]
    for group in made:
        group.begin(group.come)
    for group in made:
        group.wait()
    try:
        yield coordinator, made
    finally:
        for group in made:
            group.member.close()
        coordinator.stop()


def test_who_was_lost_gets_the_state_that_the_others_end_with() -> None:
    with groups(2) as (coordinator, (stays, dies)):
        stays.begin(stays.finish)
        dies.member._fleet.close()  # without a word
        until(lambda: stays.member._fleet.members == (0,), "the loss")
        again = Group(coordinator, 1, 5.0)
        again.come()
        assert again.fetched
        assert torch.equal(again.weight, stays.weight)
        again.finish()
        stays.wait()


def test_who_does_not_come_back_is_not_waited_for_for_long(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(members_of_a_fleet, "_FINAL_WAITS", 3)
    with groups(2) as (_, (stays, dies)):
        assert stays.member.averaged == (0, 1)
        stays.begin(stays.finish)
        dies.member._fleet.close()
        stays.wait()
        assert stays.member.averaged == (0,)  # so it knows that it has to save the model


def test_who_comes_after_the_end_is_told_so_and_trains_nothing_alone() -> None:
    with groups(2) as (coordinator, made):
        for group in made:
            group.begin(group.finish)
        for group in made:
            group.wait()
        late = Group(coordinator, 1, 5.0)
        with pytest.raises(RunEndedError, match="the run's last step"):
            late.come()
        late.member.close()


def test_a_group_that_makes_one_average_fewer_takes_nothing_from_the_others() -> None:
    """Its last batch was empty, say, and it went to the end of its loop without backward."""
    with groups(3) as (_, made):

        def train(group: Group) -> None:
            (group.weight.sum() * (1 + group.member._place.group)).backward()
            group.member.end_loop_body()
            group.finish()

        for group in made[:2]:
            group.begin(lambda group=group: train(group))  # type: ignore[misc]
        made[2].member.end_loop_body()
        made[2].finish()
        for group in made[:2]:
            group.wait()
            assert group.weight.grad is not None
            assert torch.equal(group.weight.grad, torch.full((1000,), 1.5))


@pytest.mark.slow
def test_the_last_one_says_that_the_run_has_ended_though_too_few_are_there_to_go_on(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(members_of_a_fleet, "_FINAL_WAITS", 3)
    with groups(2, members_min=2) as (coordinator, (stays, dies)):
        stays.begin(stays.finish)
        dies.member._fleet.close()
        stays.wait()
        late = Group(coordinator, 1, 5.0)
        with pytest.raises(RunEndedError, match="the run's last step"):
            late.come()
        late.member.close()


@pytest.mark.slow
def test_nobody_waits_for_ever_behind_the_last_step_for_a_coordinator_that_is_gone(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(members_of_a_fleet, "_FINAL_WAITS", 3)
    monkeypatch.setattr(members_of_a_fleet, "FleetSettings", partial(FleetSettings, alone_s=1))
    with groups(2) as (coordinator, (stays, dies)):
        coordinator.stop()
        dies.member._fleet.close()  # it was on the same host
        stays.begin(stays.finish)
        stays.wait()
        coordinator.start()
