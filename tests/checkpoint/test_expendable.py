"""What is deleted when a checkpoint does not fit, and what never is."""

import errno
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed.checkpoint as dcp
from durable_samples import data_of, save
from image_samples import make_identity, make_image

import ftrain
from ftrain.checkpoint.file_io import files, full_disk
from ftrain.checkpoint.protocol.marks import Mark, Marks
from ftrain.checkpoint.protocol.retention import Retention
from ftrain.checkpoint.storage import expendable
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.expendable import RoomMaker, marked_expendable
from ftrain.checkpoint.storage.publisher import Publisher
from ftrain.comms.environment import TypedCommand
from ftrain.comms.errors import RunDirectoryError
from ftrain.comms.protocol.messages import VersionId
from ftrain.configs.schema import CheckpointConfig, FtrainConfig
from ftrain.launch.coordinator.checkpoints import CheckpointAccess
from ftrain.recovery.protocol.bad_versions import BadVersions
from ftrain.runtime.dcp import FtrainReader, FtrainWriter

STEPS = (10, 20, 30, 40)


@pytest.fixture
def quota(tmp_path, monkeypatch):
    """Limits the number of segment files, with an error that ``statvfs`` does not show."""

    def limit(count, number=errno.EDQUOT):
        def reserve(fd, nbytes):
            found = (name for _, _, names in os.walk(tmp_path) for name in names)
            if sum(".seg" in name for name in found) > count:
                raise OSError(number, os.strerror(number))

        monkeypatch.setattr(files, "_reserve", reserve)

    monkeypatch.setattr(expendable, "_MARKING_S", 0.0)  # the markers are there before the write
    return limit


@pytest.fixture
def store(tmp_path):
    store = DurableStore(tmp_path / "checkpoints")
    for step in STEPS:
        save(store, 1, step, world_size=1)
    return store


def steps(store):
    return sorted(version.step for version in store.versions())


def write(store, told=None, rank=0):
    image = make_image(make_identity(50, rank, 4, epoch=1))
    attempt = partial(store.write_image, 1, VersionId(1, 50), rank, image)
    return store.with_room(attempt, ([] if told is None else told).append)


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT])
def test_the_oldest_checkpoints_go_until_the_new_one_fits(store, quota, number):
    Publisher(store, "run", Retention(4)).sweep()
    quota(3, number)
    write(store, told := [])
    assert steps(store) == [30, 40]
    assert [text.rpartition(" ")[2] for text in told] == ["10", "20"]


def test_another_error_deletes_nothing(store, quota):
    Publisher(store, "run", Retention(4)).sweep()
    quota(0, errno.EIO)
    with pytest.raises(RunDirectoryError):
        write(store)
    assert steps(store) == list(STEPS)


def test_the_newest_stays_and_the_error_says_what_was_deleted(store, quota):
    Publisher(store, "run", Retention(4)).sweep()
    quota(0)
    with pytest.raises(RunDirectoryError, match=r"quota.*make room.*deleted.*10.*20.*step 30, and"):
        write(store)
    (newest,) = store.versions()
    assert newest.step == 40
    assert data_of(newest, 0)


@pytest.mark.parametrize(
    ("policy", "options", "left"),
    [
        (Retention(4, every=25), {}, [10, 30, 40]),
        (Retention(4), {"pins": lambda: [25]}, [20, 40]),
        (Retention(4), {"in_use": lambda: [(1, 10)]}, [10, 40]),
        (Retention(4), {"withdrawn": lambda: [VersionId(1, 40)]}, [30, 40]),
        (None, {}, list(STEPS)),
    ],
    ids=["keep_every", "rewind", "upload", "withdrawn", "keeps all"],
)
def test_what_is_kept_for_another_reason_stays(store, quota, policy, options, left):
    Publisher(store, "run", policy, **options).mark_expendable()
    quota(0)
    with pytest.raises(RunDirectoryError):
        write(store)
    assert steps(store) == left


def test_another_runs_checkpoint_stays(store):
    save(store, 1, 5, world_size=1, run_id="imported")
    Publisher(store, "run", Retention(4)).sweep()
    assert marked_expendable(store.directory) == [(1, 10), (1, 20), (1, 30)]


@pytest.mark.parametrize("change", ["pinned", "unsound", "damaged"])
def test_a_marker_does_not_outweigh_what_has_happened_since(store, quota, change):
    Publisher(store, "run", Retention(4)).sweep()
    if change == "pinned":
        store.pin((1, 30))
    elif change == "unsound":
        store.add_marks(Marks((Mark(1, 35, "a spike"),)))
    else:
        os.truncate(store.directory / "1/40/rank0.seg", 10)
    quota(0)
    with pytest.raises(RunDirectoryError):
        write(store)
    assert steps(store)[0] == 30
    assert (store.directory / "1/40.json").exists()


def test_the_restored_checkpoint_stays_while_its_generation_has_no_record(store):
    """The newer ones have failed to restore, and only the record would hide them."""
    publisher = Publisher(store, "run", Retention(4))
    publisher.begin(2, VersionId(1, 20), defer=True)
    publisher.mark_expendable()
    assert (1, 20) not in marked_expendable(store.directory)


def test_a_checkpoint_becomes_expendable_when_its_upload_ends(store):
    uploading = {(1, 30)}
    publisher = Publisher(store, "run", Retention(2), in_use=lambda: uploading)
    publisher.sweep()
    assert marked_expendable(store.directory) == []
    uploading.clear()
    publisher.mark_expendable()
    assert marked_expendable(store.directory) == [(1, 30)]
    publisher.unmark_expendable()
    assert marked_expendable(store.directory) == []


def test_the_coordinator_marks_nothing_while_it_plans_a_restore(store):
    config = FtrainConfig(checkpoint=CheckpointConfig(keep_last=4))
    job = SimpleNamespace(config=config, run_id="run", election=None, run_dir="run")
    job.command = TypedCommand()
    access = CheckpointAccess(job, store, BadVersions(), None, published=None, copies=None)

    def poll():
        if access.has_stale_markers:
            access.mark_expendable()
        return [step for _, step in marked_expendable(store.directory)]

    access.sweep()
    assert poll() == [10, 20, 30]
    access.versions()
    access.pins["rewind"] = 10
    assert poll() == []
    access.begin(2, VersionId(1, 30))  # step 40 has failed to restore
    assert poll() == [20]
    access.pins["rewind"] = 20
    assert poll() == [10]


def test_writers_that_fail_together_delete_one_checkpoint(store):
    Publisher(store, "run", Retention(4)).sweep()
    together = threading.Barrier(4, timeout=60)

    def writer(rank):
        def attempt():
            if (store.directory / "1/10").exists():
                together.wait()
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

        store.with_room(attempt)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(writer, range(4)))
    assert steps(store) == [20, 30, 40]


def test_the_files_of_a_failed_attempt_of_an_earlier_generation_go_first(store, quota):
    write(store)
    publisher = Publisher(store, "run", Retention(4))
    publisher.begin(2, VersionId(1, 50))  # as for a handover
    publisher.mark_expendable()
    quota(5)
    image = make_image(make_identity(50, 0, 1, epoch=1))
    store.with_room(partial(store.write_image, 2, VersionId(1, 50), 0, image))
    assert steps(store) == list(STEPS)
    assert not (store.directory / "1/50").exists()


def test_nothing_is_deleted_for_another_file_system(store):
    Publisher(store, "run", Retention(4)).sweep()
    assert not RoomMaker(store.directory, print).make_room(Path("/proc/model.pt"))
    assert steps(store) == list(STEPS)


@pytest.mark.parametrize("keep_last", [1, 2])
def test_a_save_waits_for_the_checkpoint_that_takes_its_room(tmp_path, monkeypatch, keep_last):
    monkeypatch.setattr(expendable, "_MARKING_S", 60.0)
    save(store := DurableStore(tmp_path), 1, 40, world_size=1)
    publisher = Publisher(store, "run", Retention(keep_last))
    assert not RoomMaker(tmp_path, print).make_room(tmp_path, 600)
    store.write_image(1, VersionId(1, 50), 0, make_image(make_identity(50, 0, 1, epoch=1)))
    publishing = threading.Timer(0.2, publisher.publish, (1, VersionId(1, 50), 1))
    publishing.start()
    assert RoomMaker(tmp_path, print).make_room(tmp_path, 600)
    assert steps(store) == [50]
    publishing.join()


def test_the_oldest_checkpoint_is_marked_first(tmp_path, monkeypatch):
    touched = []
    monkeypatch.setattr(Path, "touch", lambda path: touched.append(path.stem))
    expendable.mark_expendable(tmp_path, {(1, 30), (1, 10), (1, 20)})
    assert touched == ["1-10", "1-20", "1-30"]


def test_a_checkpoint_waits_for_the_marker_of_the_one_before(store, quota, monkeypatch):
    """Ranks without snapshots publish by themselves, and the coordinator sweeps a moment later."""
    monkeypatch.setattr(expendable, "_MARKING_S", 60.0)
    quota(4)
    sweeping = threading.Timer(0.2, Publisher(store, "run", Retention(4)).sweep)
    sweeping.start()
    write(store)
    sweeping.join()
    assert steps(store) == [20, 30, 40]


@pytest.mark.slow
@pytest.mark.parametrize("snapshot_share", [0.5, 1e-12], ids=["copied", "streamed"])
def test_a_session_without_a_launcher_saves_its_end(tmp_path, quota, snapshot_share):
    def train(total):
        model = torch.nn.Linear(2, 2)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        config = [
            f"launch.run_dir={tmp_path}",
            "checkpoint.every_steps=2",
            f"snapshot.memory_share_max={snapshot_share}",
        ]
        session = ftrain.Session(model=model, optimizer=optimizer, total_steps=total, config=config)
        for _ in session.steps():
            model(torch.ones(2)).sum().backward()
            optimizer.step()
        session.close()
        return steps(DurableStore(tmp_path / "checkpoints"))

    quota(2)
    assert train(7) == [6, 7]
    assert marked_expendable(tmp_path / "checkpoints") == []
    assert train(8) == [7, 8]


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_dcps_writer_makes_room_but_keeps_what_was_loaded(tmp_path, quota):
    def save_step(step):
        writer = FtrainWriter(tmp_path, step, keep_last=3)
        dcp.save({"w": torch.full((2,), step)}, storage_writer=writer)

    quota(2)
    for step in (1, 2, 3):
        save_step(step)
    assert steps(DurableStore(tmp_path)) == [2, 3]
    dcp.load({"w": torch.full((2,), 0)}, storage_reader=FtrainReader(tmp_path, 2))
    with pytest.raises(dcp.CheckpointException) as raised:
        save_step(4)
    assert full_disk.named_errno(raised.value) == errno.EDQUOT
    assert steps(DurableStore(tmp_path)) == [2, 3]
