"""An event log that each release wrote, with the report that the release printed for it."""

import re
import time

import pytest
from store_run import RELEASES

from ftrain.comms.monitoring.events import EventLog, read_events
from ftrain.comms.protocol.messages import VersionId
from ftrain.launch.common.run_files.events import UnknownEvent, read_log, write_event
from ftrain.launch.reporting.report import show_report
from ftrain.launch.reporting.status import SavedStatus
from ftrain.launch.reporting.summary import RunSummary

each_log = pytest.mark.parametrize(
    "run", sorted(RELEASES.glob("*/log")), ids=lambda run: run.parent.name
)


@each_log
def test_typed_events_write_the_fields_that_the_release_wrote(run, tmp_path):
    def check(old, new):
        if isinstance(old, list):
            for pair in zip(old, new, strict=True):
                check(*pair)
            return
        if not isinstance(old, dict):
            assert new == old
            return
        for name in old.keys() - {"wall_s", "monotonic_ns"}:
            check(old[name], new[name])

    released, rewritten = run / "events.jsonl", tmp_path / "events.jsonl"
    log = EventLog(rewritten, 1 << 20)
    for event in read_log(released):
        assert not isinstance(event, UnknownEvent)
        write_event(log, event)
    log.close()
    for old, new in zip(read_events(released), read_events(rewritten), strict=True):
        check(old, new)


@each_log
def test_the_report_has_the_figures_that_the_release_printed(run, capsys):
    def figures(text):
        return re.findall(r"\d+(?:\.\d+)?", re.sub(r"\d{4}-\d\d-\d\d [\d:]+", "", text))

    assert show_report(str(run)) == 0
    report = capsys.readouterr().out
    released = (run / "report.txt").read_text()
    if "┏" not in released:
        assert figures(report) == figures(released)
        return
    text, _, table = report.partition("seconds that each phase took:\n")
    released_text, _, released_table = released.partition("┏")
    assert figures(text) == figures(released_text)
    # Up to 0.4.0 the table had the end of each phase after the detection, and not its duration.
    (row,) = table.splitlines()[2:]
    step, *seconds, recomputed = map(float, figures(row))
    released_step, *ends, released_recomputed = map(float, figures(released_table))
    assert (step, recomputed) == (released_step, released_recomputed)
    phases = seconds[1:] if "detection" in table else seconds
    assert sum(phases) == pytest.approx(ends[-1], abs=0.005 * len(phases) + 0.001)


def test_the_summary_of_the_first_release_has_its_checkpoints_and_incident():
    summary = RunSummary.read(RELEASES / "b39c49d/log/events.jsonl")
    (launch,) = summary.launches.values()
    assert (list(launch.published_steps), launch.exit_code) == ([4, 30], 0)
    assert summary.dropped_events == 0
    assert launch.incidents[0].restore.level == "memory"
    saved = SavedStatus.of(summary, time.time())
    assert (saved.durable_step, saved.copied_step) == (30, 30)
    assert summary.withdrawn == {VersionId(1, 20)}
