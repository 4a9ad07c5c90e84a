"""Intervals in steps hold when the optimizer's updates miss their multiples."""

import random
from collections import deque
from dataclasses import replace
from unittest.mock import Mock

import pytest
import torch

import ftrain
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.configs.schema import CheckpointConfig, FtrainConfig, SnapshotConfig
from ftrain.runtime.extensions.diagnosis.digest_schedule import DigestSchedule
from ftrain.runtime.step.budget.pacer import Pacer
from ftrain.snapshot.protocol.schedule import Schedule, ScheduleStatus

UPDATES = [4, 8, 9, *range(13, 46, 4)]  # the epoch's last update is short


def pacer_with(every, checkpoint_every=0, lean=False):
    config = FtrainConfig(
        snapshot=SnapshotConfig(every_steps=every),
        checkpoint=CheckpointConfig(durable_every_steps=checkpoint_every),
    )
    client = Mock(schedules=deque(), lean=lean, wait_for_parity=Mock(return_value=None))
    client.schedule_status = ScheduleStatus()
    return Pacer(config, client, print)


@pytest.mark.parametrize("start", [0, 9, 13, 17])
@pytest.mark.parametrize("settings", [(10,), (1000, 10), (5, 0, True)])
def test_snapshots_fall_on_the_same_updates_wherever_a_rank_resumes(start, settings):
    pacer = pacer_with(*settings)
    pacer.start_at(start)
    later = [step for step in UPDATES if step > start]
    taken = [step for step in later if pacer.at_boundary(step, last=False, copied_step_s=0.0)]
    assert taken == [step for step in (13, 21, 33, 41) if step > start]


def test_a_fixed_schedule_may_wait_only_for_parity_that_is_behind():
    pacer = pacer_with(5)
    pacer.start_at(0)
    pacer.client.has_parity_for = lambda step: step <= 10
    assert [step for step in range(27) if pacer.may_wait_in(step)] == [25, 26]  # 3 intervals on
    pacer.client.lean = True
    assert pacer.may_wait_in(1)


@pytest.mark.parametrize(("every", "taken"), [(16, [32]), (500, [21, 25, 37])])
def test_a_checkpoint_does_not_wait_for_the_end_of_a_long_fixed_interval(every, taken):
    """Until a snapshot commits, the ranks try again after 4 and 16 steps."""
    pacer = pacer_with(every)
    pacer.start_at(17)
    pacer.client.schedule_status = ScheduleStatus(checkpoint_step=21)
    steps = range(18, 40)
    assert [n for n in steps if pacer.at_boundary(n, last=False, copied_step_s=0.0)] == taken


@pytest.mark.parametrize(("every", "interval"), [(1, 32), (3, 48), (100, 100)])
def test_a_replica_group_stretches_only_an_interval_of_less_than_a_second(every, interval):
    pacer, steps = pacer_with(every), range(1, 400)
    taken = [step for step in steps if pacer.at_boundary(step, last=False, copied_step_s=0.02)]
    assert taken == list(range(interval, 400, interval))


@pytest.mark.parametrize("seed", range(30))
def test_remembering_the_next_event_changes_no_decision(seed):
    rng = random.Random(seed)
    checkpoint_every = rng.choice([0, 0, 37])
    pacers = [pacer_with(None, checkpoint_every) for _ in range(2)]
    pacers[1]._next_event = lambda step: step + 1
    status, step, remembered = ScheduleStatus(), 0, 0
    for serial in range(400):
        step += rng.choice([1, 1, 4])
        news = []
        if not serial or rng.random() < 0.02:
            news = [Schedule(1, serial, step + rng.randrange(-3, 30), rng.randrange(1, 90), 1)]
            status = ScheduleStatus(news[0])
        elif rng.random() < 0.04:
            status = replace(status, checkpoint_step=rng.choice([-1, -1, step + 5]))
        requested, decisions = rng.random() < 0.02, []
        remembered += step in pacers[0]._quiet_steps
        for pacer in pacers:
            pacer.client.schedules.extend(news)
            pacer.client.schedule_status, pacer.requested = status, requested
            due = pacer.at_boundary(step, last=False, copied_step_s=0.0)
            decisions.append((due, pacer.schedule, pacer.every, due and pacer.next_is_due))
        assert decisions[0] == decisions[1]
    assert remembered


@pytest.mark.parametrize("seed", range(30))
def test_remembering_the_next_event_changes_no_decision_of_a_fixed_schedule(seed):
    rng = random.Random(seed)
    settings = rng.choice([5, 12, 50]), rng.choice([0, 37])
    copied_step_s = rng.choice([0.0, 0.02])
    pacers = [pacer_with(*settings) for _ in range(2)]
    pacers[1]._next_event = lambda step: step + 1
    status = ScheduleStatus()
    step = 0
    lean = False
    remembered = 0
    for _ in range(400):
        step += rng.choice([1, 1, 4])
        lean ^= rng.random() < 0.02
        if rng.random() < 0.04:
            status = replace(status, checkpoint_step=rng.choice([-1, -1, step + 5]))
        requested = rng.random() < 0.02
        remembered += step in pacers[0]._quiet_steps
        decisions = []
        for pacer in pacers:
            pacer.client.configure_mock(schedule_status=status, lean=lean)
            pacer.requested = requested
            due = pacer.at_boundary(step, last=False, copied_step_s=copied_step_s)
            waits = pacer.client.wait_for_parity.call_count
            decisions.append((due, waits, due and (pacer.every, pacer.next_is_due)))
        assert decisions[0] == decisions[1]
    assert remembered


def test_a_lean_rank_waits_for_its_slot_before_the_update_that_needs_it():
    pacer = pacer_with(5, lean=True)
    pacer.start_at(12)
    for step in (13, 17):
        pacer.at_boundary(step, last=False, copied_step_s=0.0)
    pacer.wait_for_parity(20)
    assert [call.args[0] for call in pacer.client.wait_for_parity.call_args_list] == [20]


@pytest.mark.parametrize("start", [0, 1000])
@pytest.mark.parametrize(("known_after", "first_wait"), [(0, 9), (5, 9), (20, 20)])
def test_the_lag_of_parity_counts_from_the_start(start, known_after, first_wait):
    """A rank learns that its state needs parity only when the first snapshot is committed."""
    pacer = pacer_with(3)
    pacer.start_at(start)
    waits = []
    for step in range(start, start + 30):
        pacer.client.needs_parity = step >= start + known_after
        if pacer.may_wait:
            pacer.wait_for_parity(step)
        waits.append(pacer.client.wait_for_parity.called)
        pacer.at_boundary(step + 1, last=False, copied_step_s=0.0)
    assert waits.index(True) == first_wait


@pytest.mark.parametrize(("cost_s", "interval"), [(0.001, 100), (0.1, 400)])
def test_replicas_are_compared(cost_s, interval):
    schedule = DigestSchedule(None, 0.03)
    schedule.taken(1, 0.1, cost_s)
    compared = [step for step in range(5, 1700, 4) if schedule.is_due(step, step / 10, 4)]
    assert compared == list(range(interval + 1, 1700, interval))


@pytest.mark.slow
def test_checkpoints_without_the_launcher(tmp_path):
    checkpoint = {"every_steps": 10, "keep_last": 9}
    config = {"launch": {"run_dir": str(tmp_path)}, "checkpoint": checkpoint}
    for total in (9, 45):
        model = torch.nn.Linear(1, 1)
        objects = {"model": model, "optimizer": torch.optim.SGD(model.parameters())}
        with ftrain.Session(**objects, total_steps=total, config=config) as session:
            for step, _ in session.steps():
                if step + 1 in UPDATES:
                    objects["optimizer"].step()
    saved = DurableStore(tmp_path / "checkpoints").versions()
    assert sorted(one.step for one in saved) == [9, 13, 21, 33, 41, 45]


@pytest.mark.parametrize(
    ("parity_every", "taken"),
    [(1, [5, 45, 85, 100, 125, 165, 200, 205]), (0, [5, 45, 100, 125, 165, 200])],
)
def test_a_lean_snapshot_is_left_out_beside_a_checkpoint(parity_every, taken):
    pacer = pacer_with(None, checkpoint_every=100)
    pacer.client.schedules.append(Schedule(1, 1, 5, 40, parity_every))
    pacer.start_at(4)
    steps = range(5, 240)
    assert [n for n in steps if pacer.at_boundary(n, last=False, copied_step_s=0.0)] == taken
