"""The range of the overhead budget, and when a new snapshot schedule begins."""

from collections import deque
from unittest.mock import Mock

import pytest

from ftrain.comms.errors import ConfigError
from ftrain.configs.parser.resolve import resolve
from ftrain.configs.schema import FtrainConfig
from ftrain.runtime.step.budget.pacer import Pacer
from ftrain.runtime.step.observers.budget import BudgetObserver
from ftrain.snapshot.protocol.schedule import NEVER, Schedule, ScheduleStatus


@pytest.mark.parametrize("budget", ["0", "-0.1", "1.01", "3", "3%"])
def test_a_budget_out_of_range_is_refused(budget):
    with pytest.raises(
        ConfigError, match=r"overhead_max must be (more than 0 and at most 1|a num).*0\.03"
    ):
        resolve([f"snapshot.overhead_max={budget}"])


@pytest.mark.parametrize("every", [6, NEVER])
def test_a_schedule_that_begins_within_an_update_is_reported_only_after_it(every):
    schedules = deque([Schedule(1, 1, 0, 24, 1), Schedule(1, 2, 31, every, 1)])
    client = Mock(schedules=schedules, schedule_status=ScheduleStatus(), lean=False)
    pacer = Pacer(FtrainConfig(), client, print)
    pacer.wait_for_parity = Mock()
    observer = Mock(_changed_step=31, _trial_over_step=60, _budget=Mock(every=every))
    reported = {}
    for step in range(30, 34):
        if step % 3 == 0:
            pacer.at_boundary(step, last=False, copied_step_s=0.0)
        observer._run.step = step
        if BudgetObserver._is_granted(observer, Mock(pacer=pacer)):
            reported[step] = pacer.every
    assert reported == {33: every}


@pytest.mark.parametrize("every", [450, 700])
def test_a_change_that_is_hundreds_of_steps_away_does_not_delay_the_report(every):
    schedules = deque([Schedule(1, 1, 20, 600, 1), Schedule(1, 2, 20 + min(600, every), every, 1)])
    client = Mock(schedules=schedules, schedule_status=ScheduleStatus(), lean=False)
    pacer = Pacer(FtrainConfig(), client, print)
    pacer.at_boundary(30, last=False, copied_step_s=0.0)
    observer = Mock(_changed_step=35, _trial_over_step=30, _budget=Mock(every=every))
    observer._run.step = 30
    assert BudgetObserver._is_granted(observer, Mock(pacer=pacer))
