"""How a rank's inventory and its repeated steps make one result."""

from types import SimpleNamespace

import pytest

from ftrain.comms.protocol.messages import CheckOutcome, RestartCheck
from ftrain.launch.agent import ranks
from ftrain.recovery.protocol.restart_check import combined
from ftrain.runtime.extensions.checks.restart.results import ValuesResult
from ftrain.runtime.state.resume_notes import Note, Severity


def result(severity, steps, incomplete=""):
    """``steps``: None if nothing was repeated."""
    notes = [Note(Severity[severity], "value", "keep it")] if severity else []
    check = RestartCheck(1, CheckOutcome(steps or "unchecked"), "step", state_compared=bool(steps))
    return ValuesResult(3, notes, 9, incomplete).with_steps(check, compared=bool(steps))


@pytest.mark.parametrize(
    ("severity", "outcomes"),
    [
        ("", "exact exact close unchecked differs"),
        ("POSSIBLE", "unchecked exact close unchecked differs"),
        ("UNKNOWN", "unchecked unchecked close unchecked differs"),
        ("CHANGED", "changed exact close changed differs"),
        ("LOST", "differs differs differs differs differs"),
    ],
)
def test_each_finding_with_each_result_of_the_steps(severity, outcomes):
    found = [result(severity, one) for one in (None, "exact", "close", "unchecked", "differs")]
    assert [one.outcome for one in found] == outcomes.split()
    if severity in ("UNKNOWN", "LOST"):
        assert all("value" in one.reason + one.remedy for one in found)


def test_what_the_inventory_has_left_out_is_named_and_never_makes_a_restart_exact():
    values = ValuesResult(3, count=9, left_out=["cache"])
    alone = values.with_steps(RestartCheck(1, CheckOutcome.UNCHECKED, "no step"), compared=False)
    repeated = values.with_steps(RestartCheck(1, CheckOutcome.EXACT, "step"), compared=True)
    assert (alone.outcome, repeated.outcome, repeated.reason) == ("unchecked", "exact", "step")
    assert "no room for all of cache on rank 3" in alone.reason
    assert repeated.remedy.startswith("Later steps may differ")
    assert "cache" in repeated.remedy


def test_an_incomplete_inventory_alone_is_not_exact():
    assert result("", None, "too many").outcome == "unchecked"


@pytest.mark.parametrize(
    ("severity", "outcome"), [("POSSIBLE", "exact"), ("UNKNOWN", "unchecked"), ("LOST", "differs")]
)
def test_other_ranks_same_state_does_not_hide_a_new_nodes_loss(severity, outcome):
    assert combined([result("", "exact"), result(severity, None)]).outcome == outcome


@pytest.mark.parametrize(
    ("outcomes", "expected"),
    [
        ((None, "differs"), "differs"),
        ((None, "exact"), None),
        (("exact", "exact"), "exact"),
        ((None, None), None),
    ],
)
def test_killed_ranks_report_a_difference_that_only_one_has_seen(monkeypatch, outcomes, expected):
    results = [one and RestartCheck(1, CheckOutcome(one), "") for one in outcomes]
    monkeypatch.setattr(ranks, "read_result", lambda fd, epoch: results[fd])
    killed = tuple(ranks.LocalRank(None, None, fd, pid=1, status=9) for fd in range(2))
    check = ranks.RankGroup(SimpleNamespace(epoch=1), killed).interrupted_check()
    assert (check and check.outcome) == expected
