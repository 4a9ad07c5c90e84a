"""An incident is logged once, with the check of all its nodes, whatever happens meanwhile."""

from dataclasses import replace

import pytest
from test_incidents import incident

from ftrain.comms.files.background import FileQueue
from ftrain.comms.protocol.messages import (
    CheckOutcome,
    NodeReport,
    NodeState,
    RestartCheck,
    RestorePlan,
    VersionId,
)
from ftrain.launch.coordinator.checked_incidents import CheckedIncidents
from ftrain.launch.reporting.incidents import make_record

RECORD = make_record(
    incident(RestorePlan("memory", VersionId(1, 411))), heard_ns=1, closed_ns=2, one_host=True
)


@pytest.fixture
def coordinator(tmp_path):
    files, published = FileQueue("test"), []

    def start(launch="a", logged=()):
        files.flush(60)
        return CheckedIncidents(tmp_path / "incident.json", launch, files, published.append, logged)

    yield start, published
    files.close(60)


def report(node, outcome, *, of_state=True, epoch=RECORD.new_epoch, same_data=True):
    check = RestartCheck(epoch, CheckOutcome(outcome), f"node {node}", "", same_data, of_state)
    return NodeReport(node, 1, 1, epoch, NodeState.RUNNING, 1, "", "", check=check)


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        (report(0, "exact"), report(1, "differs"), "differs"),
        (report(0, "exact"), report(1, "close"), "close"),
        (report(0, "exact"), report(1, "unchecked", of_state=False, same_data=None), "exact"),
        (report(0, "exact"), report(1, "differs", of_state=False), "exact"),
        (report(0, "close"), report(1, "differs", of_state=False, same_data=False), "differs"),
    ],
)
def test_it_waits_for_every_node(coordinator, first, second, expected):
    start, published = coordinator
    incidents = start()
    incidents.hear(first)
    incidents.hear(report(1, "differs", epoch=RECORD.new_epoch - 1))
    incidents.add(RECORD, [0, 1])
    assert published == []
    for _ in range(2):
        incidents.hear(second)
    (record,) = published
    assert record.check.outcome == expected
    assert ("0 samples lost" in record.line) == (expected == "exact" or second.check.same_data)


@pytest.mark.parametrize(
    ("earlier", "expected"),
    [
        ([], "unchecked"),  # its coordinator has died
        (["exact"], "unchecked"),
        (["exact", "exact"], "exact"),
        (["restored", "restored"], "restored"),
        (["changed"], "changed"),
        (["exact", "differs"], "differs"),
    ],
)
def test_a_restart_from_the_state_of_a_failed_restart_is_no_better_than_that_one(
    coordinator, earlier, expected
):
    start, published = coordinator
    record = replace(RECORD, epoch=1, new_epoch=3, restore=RestorePlan("memory", VersionId(2, 412)))
    incidents = start()
    for node, outcome in enumerate(earlier):
        incidents.hear(report(node, outcome, epoch=2))
    incidents.hear(report(0, "exact", epoch=3))
    incidents.add(record, [0, 1])
    incidents.hear(report(1, "exact", epoch=3))
    assert [one.check.outcome for one in published] == [expected]


def test_the_next_coordinator_logs_it_unless_that_was_done(coordinator):
    start, published = coordinator
    start().add(RECORD, [0])
    for other in (start(launch="b"), start(logged=[RECORD.new_epoch])):
        other.hear(report(0, "exact"))
    assert published == []
    start().hear(report(0, "exact"))
    start().hear(report(0, "exact"))
    assert [replace(one, check=None) for one in published] == [RECORD]


def test_without_a_result_it_is_unchecked_and_claims_nothing_about_samples(coordinator):
    start, published = coordinator
    incidents = start()
    incidents.add(RECORD, [0])
    incidents.flush("the job ended first")
    (record,) = published
    assert record.line.endswith("0 steps recomputed. Check: unchecked (the job ended first).")


@pytest.mark.parametrize(
    ("outcome", "reason"), [("unchecked", "another failure came first"), ("differs", "node 1")]
)
def test_an_interrupted_check_says_so_unless_a_node_has_compared(coordinator, outcome, reason):
    start, published = coordinator
    incidents = start()
    incidents.add(RECORD, [0, 1])
    incidents.hear(report(1, outcome, of_state=False, same_data=None))
    incidents.flush("another failure came first")
    (record,) = published
    assert (record.check.outcome, record.check.reason) == (outcome, reason)


@pytest.mark.parametrize(("reporting", "outcome"), [([0], "unchecked"), ([0, 1], "restored")])
def test_provisional_results_count_only_after_an_interruption(coordinator, reporting, outcome):
    start, published = coordinator
    incidents = start()
    incidents.add(RECORD, [0, 1])
    for node in reporting:
        one = report(node, "restored", of_state=False)
        incidents.hear(replace(one, check=replace(one.check, provisional=True)))
    assert published == []
    incidents.flush("another failure came first")
    assert [record.check.outcome for record in published] == [outcome]
