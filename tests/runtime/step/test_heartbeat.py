"""What a rank shows of itself."""

from __future__ import annotations

import math

import pytest

from ftrain.comms.environment import RankEnvironment
from ftrain.comms.monitoring.telemetry import Word
from ftrain.runtime.step.monitor.heartbeat import telemetry_page


@pytest.mark.parametrize(("given", "told"), [(1e3, 1000), (math.inf, 0)])
def test_a_number_of_steps_may_be_a_float(given: float, told: int) -> None:
    page = telemetry_page(RankEnvironment(), given)
    assert page[Word.TOTAL_STEPS] == told
    page.close()
