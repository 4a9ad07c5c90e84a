"""The batch of an update that the framework has dropped by itself is skipped by default."""

from dataclasses import replace

import pytest
import test_replays as replays
from sim_checkers import Violation

from ftrain.comms.protocol.messages import FailedUpdate, RankFailure, Skip

pytestmark = pytest.mark.slow

CASES = {
    "skipped by default": ({"batch": {6, 19}}, 0, (0, [6, 19], [])),
    "over a budget that was set": ({"batch": {3, 9}}, 1, (1, [3], [])),
    "all dropped": ({"batch": set(range(6, 20))}, 0, (1, [], [])),
}


def check(monkeypatch, case, *, dropped):
    def failure(*arguments, **named):
        plain = RankFailure(*arguments, **named)
        return replace(plain, update=FailedUpdate(Skip(plain.step), 1, dropped=dropped))

    monkeypatch.setattr(replays, "RankFailure", failure)
    monkeypatch.setattr(replays, "CASES", CASES)
    for seed in range(3):
        replays.check(case, seed)


@pytest.mark.parametrize("case", CASES)
def test_kills_change_no_decision(monkeypatch, case):
    check(monkeypatch, case, dropped=True)


def test_a_rank_that_does_not_say_so_is_caught(monkeypatch):
    with pytest.raises(Violation):
        check(monkeypatch, "skipped by default", dropped=False)
