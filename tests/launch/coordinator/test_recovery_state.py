"""What a restore depends on survives an event log that drops its oldest events."""

import pytest
from small_disk import small_disk

from ftrain.comms.errors import RunDirectoryError
from ftrain.comms.monitoring.events import EventLog
from ftrain.comms.protocol.messages import VersionId
from ftrain.launch.coordinator.state import RecoveryState
from ftrain.launch.coordinator.state_store import StateStore
from ftrain.launch.reporting.summary import RunSummary

BAD = VersionId(1, 20)


def released_log(folder):
    """A log in which step 20 was published and then withdrawn."""
    log = EventLog(folder / "events.jsonl", 4096)
    log.write("published", fence=1, version=BAD, path="checkpoints/1/20.json")
    log.write("withdrawn", text="", data=BAD, launch="1")
    return log


def reopened(folder):
    store = StateStore(folder)
    store.import_log(RunSummary.read(folder / "events.jsonl"))
    return store


def test_the_state_in_a_released_log_survives_its_overflow(tmp_path):
    log = released_log(tmp_path)
    reopened(tmp_path).record(withdrawn=[VersionId(2, 30)])
    for _ in range(100):
        log.write("info", text="filler")
    log.close()
    assert not RunSummary.read(tmp_path / "events.jsonl").withdrawn
    assert reopened(tmp_path).recovery == RecoveryState(frozenset({BAD, VersionId(2, 30)}), (1, 20))


def test_a_log_that_lost_events_does_not_override_the_state(tmp_path):
    released_log(tmp_path).close()
    reopened(tmp_path).record(published=(1, 19))
    assert reopened(tmp_path).recovery.published == (1, 19)


def test_a_full_disk_only_delays_the_write(tmp_path):
    with small_disk(tmp_path / "disk", "64k") as fill:
        store = StateStore(tmp_path / "disk")
        store.record(published=(1, 20))
        fill(True)
        store.record(withdrawn=[BAD])
        assert "No space left" in store.retry()
        assert StateStore(tmp_path / "disk").recovery == RecoveryState(published=(1, 20))
        fill(False)
        assert store.retry() == ""
        assert StateStore(tmp_path / "disk").recovery == RecoveryState(frozenset({BAD}), (1, 20))


def test_a_damaged_file_is_not_taken_for_an_empty_one(tmp_path):
    (tmp_path / "recovery.json").write_text('{"withdrawn": [{"ep')
    with pytest.raises(RunDirectoryError, match=r"recovery\.json can't be read"):
        StateStore(tmp_path).import_log(RunSummary())
