"""How a rank's inventory and its repeated steps make one result."""

import re
from types import SimpleNamespace

import msgspec
import pytest

from ftrain.comms.monitoring import fingerprints
from ftrain.comms.protocol.messages import CheckOutcome, RestartCheck
from ftrain.configs.parser.resolve import resolve
from ftrain.launch.agent import ranks
from ftrain.launch.reporting.incidents import ResumeRecord
from ftrain.recovery.protocol.restart_check import combined
from ftrain.runtime.extensions.checks.restart.results import UnsavedNote, ValuesResult
from ftrain.runtime.extensions.checks.unsaved.advice import Remedy
from ftrain.runtime.state.loading.resume_notes import Note, Severity


def result(severity, steps, incomplete=""):
    """``steps``: None if nothing was repeated."""
    notes = [Note(Severity[severity], "value", "keep it")] if severity else []
    check = RestartCheck(1, CheckOutcome(steps or "unchecked"), "step", state_compared=bool(steps))
    return ValuesResult(3, notes, 9, incomplete).with_steps(check, compared=bool(steps))


@pytest.mark.parametrize(
    ("severity", "outcomes"),
    [
        ("", "restored exact close unchecked differs"),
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


EFFECT = "optimizer/model/model.embed_tokens.weight/exp_avg of step 13 on rank 3"
DIFFERS = RestartCheck(1, CheckOutcome.DIFFERS, EFFECT, "look for hidden state")


def unsaved(count, name="counter", severity=Severity.LOST):
    """Notes about attributes that both ``ftrain.keep`` and ``recovery.keep`` can save."""
    names = [f"{name}{number}" for number in range(count)]
    where = "before training starts"
    remedies = [Remedy(f"model.{one}", where, "model", one, f"Model.{one}") for one in names]
    return [UnsavedNote(severity, one.subject, saving=one) for one in remedies]


def settings_in(text):
    """The entries of each ``recovery.keep`` in a text, as ftrain reads them."""
    found = re.findall(r"'(recovery.keep=.*?)(?:'|$)", text, re.M)
    return [list(resolve([one]).recovery.keep) for one in found]


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 4, 12, 150, 5000])
@pytest.mark.parametrize("name", ["n", "a_long_name" * 3, "ü" * 400])
def test_an_alarm_has_five_lines_and_a_whole_remedy(count, name):
    values = ValuesResult(1023, unsaved(count, name), entries=["Old.one"])
    check = values.with_steps(DIFFERS, compared=True)
    alarm = ResumeRecord(9, 1, check).warning
    assert len(alarm) <= 5 * 100
    assert alarm.count("ftrain.keep(") == alarm.count('")')
    for entries in settings_in(alarm):
        assert entries == ["Old.one", *(f"Model.{name}{n}" for n in range(len(entries) - 1))]
    is_whole = all(f"{name}{number}" in check.remedy for number in range(count))
    assert is_whole != ("that is not all" in alarm or "too long to show" in alarm)
    assert is_whole or "`ftrain report` lists all" in alarm
    assert len(msgspec.msgpack.encode(check)) < fingerprints._RESULT_BYTES - 8


def test_the_event_has_what_the_alarm_has_no_room_for():
    check = ValuesResult(3, unsaved(150)).with_steps(DIFFERS, compared=True)
    lines = ResumeRecord(9, 1, check).event("launch").check_details
    assert lines[:150] == tuple(f"differs: model.counter{number}" for number in range(150))
    assert lines[150] == f"differs in the repeated step: {EFFECT}"
    assert settings_in("\n".join(lines)) == [[f"Model.counter{n}" for n in range(150)]]


def test_a_short_alarm_has_no_details():
    check = ValuesResult(3, unsaved(2)).with_steps(DIFFERS, compared=True)
    assert check.reason == f"model.counter0, model.counter1 on rank 3, and {EFFECT}"
    assert check.details == ()


def test_many_doubts_make_a_short_line_too():
    values = ValuesResult(3, unsaved(150, severity=Severity.UNKNOWN))
    check = values.with_steps(RestartCheck(1, CheckOutcome.EXACT, "step"), compared=True)
    assert check.outcome == "unchecked"
    assert len(ResumeRecord(9, 1, check).line) <= 5 * 100
    assert "may differ: model.counter149" in check.details


@pytest.mark.parametrize("severity", [Severity.LOST, Severity.UNKNOWN, Severity.POSSIBLE])
def test_a_buffer_is_named_before_other_values_and_before_its_effect(severity):
    notes = [*unsaved(1, severity=severity), Note(severity, "the buffer rope.inv_freq", "fill it")]
    check = ValuesResult(3, notes).with_steps(DIFFERS, compared=True)
    assert check.reason.startswith("the buffer rope.inv_freq")
    assert check.reason.endswith(EFFECT)
    assert check.remedy.startswith("fill it")


def test_an_incomplete_inventory_alone_is_unchecked():
    assert result("", None, "too many").outcome == "unchecked"


@pytest.mark.parametrize(
    ("severity", "outcome"), [("POSSIBLE", "exact"), ("UNKNOWN", "unchecked"), ("LOST", "differs")]
)
def test_other_ranks_same_state_does_not_hide_a_new_nodes_loss(severity, outcome):
    assert combined([result("", "exact"), result(severity, None)]).outcome == outcome


@pytest.mark.parametrize(
    ("other", "outcome"),
    [
        (result("", None), "restored"),
        (result("", "exact"), "exact"),
        (RestartCheck(1, CheckOutcome.EXACT, "the loss"), "exact"),
        (result("", "close"), "close"),
        (result("", None, "too many"), "unchecked"),
    ],
)
def test_beside_a_new_node_only_another_ranks_repeated_step_is_exact(other, outcome):
    new = result("", None)
    assert combined([new, other]).outcome == combined([other, new]).outcome == outcome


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
