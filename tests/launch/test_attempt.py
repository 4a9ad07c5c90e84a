"""``ftrain.attempt()``; test_plain_scripts.py has it under the launcher."""

from dataclasses import astuple, replace

import ftrain
from ftrain.launch.reporting.incidents import FailedStarts
from ftrain.recovery.protocol.membership.records import MembershipHard, OpenIncident
from ftrain.recovery.protocol.membership.transitions import Phase


def test_without_the_launcher_torchruns_count_is_used(monkeypatch):
    assert astuple(ftrain.attempt()) == (1, 0, "")
    monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", "2")
    assert astuple(ftrain.attempt()) == (3, 2, "unknown")


def test_the_reason_is_the_newest_failure():
    starts = FailedStarts(max_restarts=3)
    killed = MembershipHard(epoch=2, counted_epoch=1, incident=OpenIncident(1, 5, "SIGKILL"))
    assert starts.newest_cause(killed) == "SIGKILL"
    starts.begin(killed, Phase.STARTING)
    failed = replace(killed, counted_epoch=2, last_cause="out of memory")
    starts.end(failed, Phase.GATHERING)
    assert starts.newest_cause(failed) == "out of memory"
    assert starts.newest_cause(replace(failed, incident=None)) == ""
    later = replace(failed, incident=OpenIncident(3, 9, "x" * 10_000))
    assert starts.newest_cause(later) == "x" * 500


def test_an_errors_full_stop_is_left_out_before_the_next_try():
    starts = FailedStarts(max_restarts=3)
    starts.begin(MembershipHard(epoch=1), Phase.STARTING)
    failed = MembershipHard(epoch=1, counted_epoch=1, failures_in_row=1, last_cause="Use clone().")
    line = starts.end(failed, Phase.GATHERING)
    assert line == "the start failed: Use clone(); trying again (restart 1 of 3)"
