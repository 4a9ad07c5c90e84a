"""Typed events, and the run summary that is folded from them."""

import re
from dataclasses import asdict

import pytest
from locations import ROOT

from ftrain.comms.protocol.messages import VersionId
from ftrain.launch.common.run_files import events
from ftrain.launch.reporting.status import SavedStatus
from ftrain.launch.reporting.summary import RunSummary, SummarizingLog
from ftrain.snapshot.flush import Written
from ftrain.snapshot.parity.protector import Made
from ftrain.snapshot.parity.rebuilder import Rebuilt

VERSION = VersionId(1, 5)


def test_torn_unknown_and_malformed_lines_do_not_hide_the_others(tmp_path):
    path = tmp_path / "events.jsonl"
    path.write_bytes(
        b'{"kind":"launch","launch":"a","wall_s":10,"added_later":1}\n'
        b'{"kind":"incident","laun\xff\n'
        b'{"kind":"added_later","wall_s":11,"text":"hello","value":3}\n'
        b'{"kind":"published","wall_s":12,"version":"five"}\n'
        b'{"kind":[],"wall_s":"noon"}\n'
        b'{"kind":"end","wall_s":14,"data":{"exit_code":75,"added_later":1}}\n'
        b'{"kind":"launch","launch":"b"'
    )
    _, *unknown, _ = events.read_log(path)
    assert [type(event) for event in unknown] == [events.UnknownEvent] * 3
    assert (unknown[0].text, unknown[0].fields["value"]) == ("hello", 3)
    (launch,) = RunSummary.read(path).launches.values()
    assert (launch.exit_code, launch.elapsed_s, launch.published_steps) == (75, 4.0, [])


@pytest.mark.parametrize(
    ("kind", "data"),
    [
        ("written", {"node": 0, **asdict(Written(VERSION, 9, 0.5, 0.1))}),
        ("parity", {"node": 0, **asdict(Made(VERSION, 9, 18, 0.5))}),
        ("rebuilt", {"by": 0, **asdict(Rebuilt(VERSION, 1, 9, 0.5, ("chunk 3",)))}),
    ],
)
def test_records_hold_all_that_the_snapshot_manager_sends(kind, data):
    event = events.parse_event({"kind": kind, "data": data})
    assert type(event) is events.EVENT_TYPES[kind]
    assert events.event_fields(event)["data"] == data


def test_coordinator_restarts_do_not_move_the_start_or_repeat_an_incident():
    launch = RunSummary.of(
        [
            events.LaunchEvent(launch="a", wall_s=100),
            events.RunningEvent(launch="a", wall_s=103, first_step=0),
            events.UnrecoveredEvent(launch="a", wall_s=110, restart_s=2.0),
            events.LaunchEvent(launch="a", wall_s=111),
            events.UnrecoveredEvent(launch="a", wall_s=112, restart_s=0.0),
        ]
    ).latest
    assert (launch.coordinators, launch.account.began_s, launch.account.incidents) == (2, 100, 1)


def test_the_age_of_an_upload_counts_from_its_checkpoint():
    failed = events.CopyFailedEvent(reason="ObjectStoreError")
    copied = events.CopiedEvent(wall_s=14, fence=1, step=5, place="", bytes=9, took_s=1, behind_s=4)
    summary = RunSummary.of(
        [events.PublishedEvent(wall_s=10, fence=1, version=VERSION), failed, copied, failed]
    )
    assert SavedStatus.of(summary, 30) == SavedStatus(5, 20, 5, 20, copies_failed=1)


def test_the_live_summary_keeps_what_the_log_drops(tmp_path):
    log = SummarizingLog(tmp_path / "events.jsonl", 4096)
    for _ in range(100):
        events.write_event(log, events.IncidentEvent(launch="a", restart_s=0.5))
    log.close()
    assert log.summary.latest.account.restart_s == 50
    replayed = RunSummary.read(tmp_path / "events.jsonl")
    assert replayed.dropped_events == 100 - replayed.latest.account.incidents > 0


def test_every_kind_is_documented():
    manual = (ROOT / "docs/reference/run_directory.md").read_text()
    assert set(events.EVENT_TYPES) <= set(re.findall(r"`(\w+)`", manual))
