from __future__ import annotations

import dataclasses
from pathlib import Path
from unittest import mock

import pytest
from small_disk import small_disk

from ftrain.comms.errors import LeadershipLostError, RunDirectoryError
from ftrain.comms.protocol.messages import VersionId
from ftrain.launch.common.coordination.job_store import StoredJob, decode_job
from ftrain.launch.coordinator import state
from ftrain.launch.coordinator.job_election import JobTerm
from ftrain.launch.coordinator.state_store import StateStore
from ftrain.recovery.protocol.membership.records import MembershipHard

HARD = MembershipHard(launch="1", epoch=7, durable=VersionId(6, 40), failures_in_row=2)
FILES = [value for value in vars(state).values() if isinstance(value, state.StateFile)]


def opened(directory: Path) -> StateStore:
    store = StateStore(directory)
    store.open_generation_file()
    return store


def reopened(directory: Path) -> MembershipHard | None:
    store = opened(directory)
    hard = store.load_membership()
    store.close()
    return hard


def saved(directory: Path, *states: MembershipHard) -> None:
    store = opened(directory)
    for hard in states:
        store.save_membership(hard)
    store.close()


def test_state_survives_the_process(tmp_path: Path) -> None:
    assert reopened(tmp_path) is None
    saved(tmp_path, HARD, dataclasses.replace(HARD, failures_in_row=3))
    assert reopened(tmp_path) == dataclasses.replace(HARD, failures_in_row=3)


def test_epoch_survives_what_the_rest_does_not(tmp_path: Path) -> None:
    """Power is lost between the two files, or before the second reached the disk."""
    saved(tmp_path, HARD)
    before = (tmp_path / "coordinator.json").read_bytes()
    saved(tmp_path, dataclasses.replace(HARD, epoch=8))
    (tmp_path / "coordinator.json").write_bytes(before)
    assert reopened(tmp_path) == dataclasses.replace(HARD, epoch=8, formation=None)
    (tmp_path / "coordinator.json").unlink()
    assert reopened(tmp_path) == MembershipHard(epoch=8)


def test_a_full_disk_keeps_nothing_from_the_coordinator(tmp_path: Path) -> None:
    with small_disk(tmp_path / "disk", "64k") as fill:
        store = opened(tmp_path / "disk")
        assert store.save_membership(HARD) == ""
        fill(True)
        newer = dataclasses.replace(HARD, epoch=8, failures_in_row=3)
        assert "No space left" in store.save_membership(newer)
        assert "No space left" in store.retry()
        # the epoch is overwritten in place, so it is there whatever dies now
        assert reopened(tmp_path / "disk") == dataclasses.replace(HARD, epoch=8)
        fill(False)
        assert store.retry() == ""
        assert reopened(tmp_path / "disk") == newer
        store.close()


@pytest.mark.parametrize("torn", ["", '{"launch": "1", "ep', "no state at all"])
def test_what_was_not_synced_may_be_torn(tmp_path: Path, torn: str) -> None:
    saved(tmp_path, HARD)
    (tmp_path / "coordinator.json").write_text(torn)
    assert reopened(tmp_path) == MembershipHard(epoch=7)


def test_a_garbled_epoch_is_not_guessed_at(tmp_path: Path) -> None:
    saved(tmp_path, HARD)
    (tmp_path / "epoch").write_text("no state at all")
    with pytest.raises(RunDirectoryError, match="epoch can't be"):
        reopened(tmp_path)


@pytest.mark.parametrize("file", FILES, ids=lambda file: file.name)
def test_only_the_files_that_a_restore_needs_can_end_a_launch(tmp_path, file) -> None:
    store = StateStore(tmp_path)
    path = tmp_path / file.name
    assert store.read(file) is None
    path.write_text("no state at all")
    if file.name == "recovery.json":
        with pytest.raises(RunDirectoryError, match="can't be read"):
            store.read(file)
    else:
        assert store.read(file) is None
    # Not even root can read a directory as a file.
    path.unlink()
    path.mkdir()
    if file.name in ("recovery.json", "coordinator.json"):
        with pytest.raises(RunDirectoryError, match="can't be read"):
            store.read(file)
    else:
        assert store.read(file) is None


def test_a_new_leader_merges_etcds_state_and_saves_there_first(tmp_path: Path) -> None:
    saved(tmp_path, dataclasses.replace(HARD, launch="0", epoch=2))
    StateStore(tmp_path).record(withdrawn=[VersionId(1, 10)], published=(2, 20))
    withdrawn = frozenset({VersionId(6, 30)})
    in_etcd = StoredJob(launch="1", hard=HARD, withdrawn=withdrawn, published=(6, 40))
    job, etcd = mock.Mock(), mock.Mock()
    job.config.launch.node_rank = 0
    job.election.supervisor = ""
    store = StateStore(tmp_path, term=JobTerm(job, etcd, in_etcd, print))
    store.open_generation_file()
    assert store.load_membership() == HARD
    merged = state.RecoveryState(withdrawn | {VersionId(1, 10)}, (6, 40))
    assert StateStore(tmp_path).recovery == merged

    etcd.save.side_effect = LeadershipLostError("another host leads")
    with pytest.raises(LeadershipLostError):
        store.save_membership(HARD)
    assert decode_job(etcd.save.call_args.args[0]).withdrawn == merged.withdrawn
    assert store.retry() == ""
    assert reopened(tmp_path).epoch == 2
    store.close()
