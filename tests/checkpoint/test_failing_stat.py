"""A manifest whose ``stat`` fails is not missing, so its checkpoint is not deleted."""

import errno
import os
from contextlib import contextmanager, suppress

import pytest
from durable_samples import data_of, save

from ftrain.checkpoint.file_io import read_errors
from ftrain.checkpoint.protocol.retention import Retention
from ftrain.checkpoint.storage import expendable
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.expendable import RoomMaker, mark_expendable
from ftrain.checkpoint.storage.sweep import remove_unpublished
from ftrain.comms.errors import RunDirectoryError

pytestmark = pytest.mark.parametrize("number", [errno.EIO, errno.ESTALE, errno.EACCES])


@pytest.fixture
def store(tmp_path, monkeypatch):
    """A checkpoint that another run has left, and one of this run, in the next generation."""
    monkeypatch.setattr(read_errors, "RETRY_S", 0.0)
    monkeypatch.setattr(read_errors, "_file_system_type", lambda path: "nfs4")
    monkeypatch.setattr(expendable, "_MARKING_S", 0.0)
    store = DurableStore(tmp_path / "checkpoints")
    save(store, 1, 10, world_size=1, run_id="another run")
    save(store, 2, 20, world_size=1)
    return store


@contextmanager
def nothing_deleted(store, manifest, number):
    """Make each ``stat`` of one manifest fail in the block, which must leave all files."""
    before = set(store.directory.rglob("*"))
    real = os.stat
    failures = []

    def stat(path, **options):
        if str(path).endswith(manifest):
            failures.append(path)
            raise OSError(number, os.strerror(number))
        return real(path, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "stat", stat)
        yield
    assert set(store.directory.rglob("*")) == before
    assert failures
    assert all(data_of(version, 0) for version in store.versions())


def test_the_sweep_leaves_the_checkpoint_of_another_run(store, number):
    with nothing_deleted(store, "/1/10.json", number), suppress(RunDirectoryError):
        store.sweep(Retention(1), "run")


def test_the_checkpoint_does_not_count_as_unpublished(store, number):
    with nothing_deleted(store, "/1/10.json", number), suppress(RunDirectoryError):
        remove_unpublished(store.directory, (2, 20))


def test_making_room_does_not_take_the_checkpoint_for_abandoned(store, number):
    with nothing_deleted(store, "/1/10.json", number):
        RoomMaker(store.directory, print).make_room(store.directory)


def test_making_room_leaves_the_newest_checkpoint_despite_a_marker(store, number):
    mark_expendable(store.directory, [(2, 20)])
    with nothing_deleted(store, "/2/20.json", number):
        RoomMaker(store.directory, print).make_room(store.directory)
