"""A job whose directory was deleted or taken over changes nothing in the run that is there now."""

import errno
import os
import shutil
import time
from pathlib import Path
from unittest import mock

import pytest
from durable_samples import save
from image_samples import make_identity, make_image

from ftrain.checkpoint.protocol.marks import Mark, Marks
from ftrain.checkpoint.protocol.retention import Retention
from ftrain.checkpoint.storage import claim as claim_module
from ftrain.checkpoint.storage import durable, ownership, sweep
from ftrain.checkpoint.storage.claim import Claim
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.checkpoint.storage.ownership import MISSING_S, Ownership
from ftrain.checkpoint.storage.publisher import Publisher
from ftrain.comms.errors import FtrainError, RunDirectoryError
from ftrain.comms.protocol.messages import VersionId


@pytest.fixture(autouse=True)
def no_wait_for_a_decision(monkeypatch):
    monkeypatch.setattr(claim_module, "DECISION_S_MAX", 0)


class Job:
    """All jobs have the same run id and generation, so that only the claims tell them apart."""

    def __init__(self, run, launch, folder=None, *, begun=False):
        self.run, self.folder = run, folder or run / "checkpoints"
        self.told, self.announced = [], []
        self.claim = Claim(self.folder, launch)
        self.claims = Ownership(
            Claim(run, launch), self.claim, begun=begun, on_emptied=self.told.append
        )
        self.now_s = time.monotonic()
        self.store = DurableStore(self.folder, claim=self.claim)
        self.publisher = Publisher(
            self.store,
            "run",
            Retention(1),
            on_published=lambda fence, version, path: self.announced.append(version.step),
            on_warning=self.told.append,
        )
        self.publisher.begin(1, None, defer=True)

    def write(self, step):
        image = make_image(make_identity(step, 0, 1, "run", epoch=1), seed=step)
        self.store.write_image(1, VersionId(1, step), 0, image)

    def save(self, *steps):
        self.claims.take_over()
        for step in steps:
            self.write(step)
            self.publisher.publish(1, VersionId(1, step), 1)
        return self

    def watch(self, seconds):
        for _ in range(int(seconds) + 1):
            self.claims.check(self.now_s)
            self.now_s += 1


def contents(folder):
    return {path: path.is_file() and path.read_bytes() for path in folder.rglob("*")}


def steps(folder):
    return [version.step for version in DurableStore(folder).versions()]


CHANGES = {
    "file": lambda job: job.write(30),
    "manifest": lambda job: job.publisher.publish(1, VersionId(1, 20), 1),
    "fence": lambda job: job.store.begin_fence(2, "run", None),
    "marks": lambda job: job.store.add_marks(Marks((Mark(1, 0, "bad"),))),
    "sweep": lambda job: job.store.sweep(Retention(1), "run", withdrawn=[VersionId(1, 10)]),
    "remove": lambda job: job.store.remove(job.store.versions()),
    "discard": lambda job: job.store.discard((1, 99)),
}


@pytest.mark.slow
@pytest.mark.parametrize("checked", [False, True], ids=["later", "right after the check"])
@pytest.mark.parametrize("how", ["deleted", "moved", "taken over"])
@pytest.mark.parametrize("change", CHANGES)
def test_no_change_reaches_the_new_run(tmp_path, change, how, checked):
    run = tmp_path / "run"
    old = Job(run, "old").save(10)
    if checked:
        old.store.follow_claim = lambda: old.claim.path
    if how == "deleted":
        shutil.rmtree(run)
    elif how == "moved":
        run.rename(tmp_path / "before")
    Job(run, "new").save(*[10] * (how != "taken over")).write(20)
    before = contents(run)
    with pytest.raises(FtrainError):
        CHANGES[change](old)
    assert contents(run) == before
    assert old.announced == [10]


@pytest.mark.parametrize(
    ("module", "call", "announced"),
    [
        (durable, "write_file", [10]),
        (durable, "put_once", [10]),
        (DurableStore, "require_resumable", [10]),
        (sweep, "_sync_records", [10, 20]),
    ],
)
def test_a_job_that_stalls_in_a_save_while_the_run_is_replaced(tmp_path, module, call, announced):
    run, before = tmp_path / "run", {}
    old, original = Job(run, "old").save(10), getattr(module, call)

    def stalled(*arguments):
        setattr(module, call, original)
        shutil.rmtree(run)
        Job(run, "new").save(10).write(20)
        before.update(contents(run))
        return original(*arguments)

    with mock.patch.object(module, call, stalled):
        try:
            old.save(20)
        except RunDirectoryError as error:
            old.told.append(str(error))
    assert contents(run) == before
    assert (old.announced, len(old.told)) == (announced, 1)


def test_a_checkpoint_that_a_newer_generation_hides_is_not_announced(tmp_path):
    old = Job(tmp_path, "old").save(10)
    DurableStore(old.folder).begin_fence(2, "run", VersionId(1, 10))
    with pytest.raises(RunDirectoryError, match="step 20 of generation 1 would not be resumed"):
        old.save(20)
    assert old.announced == steps(old.folder) == [10]


@pytest.mark.parametrize("separate", [False, True])
def test_a_deleted_directory_stays_deleted_and_the_state_goes_beside_it(tmp_path, separate):
    deleted = tmp_path / ("saved" if separate else "run")
    old = Job(tmp_path / "run", "old", deleted if separate else None).save(10)
    shutil.rmtree(deleted)
    old.watch(MISSING_S - 1)
    with pytest.raises(RunDirectoryError, match="this job may not write to"):
        old.write(20)
    assert not old.claims.lost
    old.watch(1)
    old.save(20)
    rescue = tmp_path / f"{deleted.name}.rescued-old"
    assert (old.claims.rescue, steps(rescue), old.store.rescued) == (rescue, [20], True)
    assert f"{deleted} was deleted, moved or emptied. Step 20 is in {rescue}" in (
        old.claims.end_text(20)
    )
    assert not deleted.exists()


@pytest.mark.parametrize("separate", [False, True])
def test_a_takeover_is_noticed_at_once(tmp_path, separate):
    folder = tmp_path / "saved" if separate else None
    old = Job(tmp_path / "run", "old", folder).save(10)
    new = Job(tmp_path / ("other" if separate else "run"), "new", folder).save(15)
    old.watch(0)
    assert old.claims.lost.endswith("was taken over by another job")
    old.save(20)
    new.watch(MISSING_S)
    assert (steps(old.claims.rescue), steps(new.folder), new.claims.lost) == ([20], [15], "")


def test_a_job_that_only_reads_takes_nothing_over(tmp_path):
    training = Job(tmp_path, "training").save(10)
    Job(tmp_path, "reading")
    training.watch(MISSING_S)
    assert (training.save(20).announced, training.claims.lost) == ([10, 20], "")


def test_a_separate_checkpoint_directory_outlives_the_run_directory(tmp_path):
    job = Job(tmp_path / "run", "old", tmp_path / "saved").save(10)
    shutil.rmtree(job.run)
    job.watch(MISSING_S)
    assert job.claims.lost.startswith(f"the run directory {job.run} was deleted")
    assert (steps(job.save(20).folder), job.claims.rescue) == ([20], None)


def test_checkpoints_that_were_deleted_from_the_run_directory_are_written_again(tmp_path):
    job = Job(tmp_path, "old").save(10)
    shutil.rmtree(job.folder)
    job.watch(2 * MISSING_S)
    assert (steps(job.save(20).folder), job.claims.lost, len(job.told)) == ([20], "", 1)


def test_a_slow_deletion_of_the_run_directory_is_not_undone(tmp_path):
    job = Job(tmp_path / "run", "old").save(10)
    shutil.rmtree(job.folder)
    job.watch(MISSING_S - 2)
    shutil.rmtree(job.run)
    job.watch(MISSING_S)
    assert (job.run.exists(), job.claims.rescue) == (False, tmp_path / "run.rescued-old")


def test_a_directory_that_is_away_briefly_is_not_lost(tmp_path):
    job = Job(tmp_path / "run", "old").save(10)
    for _ in range(3):
        job.run.rename(tmp_path / "away")
        job.watch(MISSING_S - 1)
        (tmp_path / "away").rename(job.run)
        job.watch(0)
    assert (job.save(20).announced, job.claims.lost, job.told) == ([10, 20], "", [])


@pytest.mark.parametrize("number", [errno.EIO, errno.ESTALE, errno.EACCES])
def test_errors_of_the_file_system_are_no_deletion(tmp_path, number):
    job = Job(tmp_path, "old").save(10)
    with mock.patch.object(Path, "stat", side_effect=OSError(number, os.strerror(number))):
        job.watch(100)
    assert (job.save(20).announced, job.claims.lost, job.told) == ([10, 20], "", [])


def on_another_device(*folders):
    """What ``stat`` shows of the parents of a mount point."""
    original = Path.stat

    def stat(path, **options):
        status = list(original(path, **options))
        status[2] += path in folders
        return os.stat_result(status)

    return mock.patch.object(Path, "stat", stat)


def test_an_unmounted_file_system_is_no_deletion(tmp_path, monkeypatch):
    mount = tmp_path / "mount"
    job = Job(mount / "run", "old").save(10)
    mount.rename(tmp_path / "server")
    with on_another_device(tmp_path):
        job.watch(100)
        monkeypatch.setattr(ownership, "MISSING_S", 0)
        job.claims.settle()
        assert "check that the directory is mounted" in job.claims.problem()
    (tmp_path / "server").rename(mount)
    assert (job.save(20).announced, job.claims.lost, job.told) == ([10, 20], "", [])


def test_the_state_stays_on_the_shared_file_system_if_the_directory_is_its_root(tmp_path):
    job = Job(tmp_path / "run", "old", tmp_path / "mount").save(10)
    shutil.rmtree(job.folder)
    job.folder.mkdir()
    with on_another_device(tmp_path):
        job.watch(MISSING_S)
    job.save(20)
    assert (steps(job.folder / "rescued-old"), steps(job.folder)) == ([20], [])


def test_a_later_process_of_the_old_launch_does_not_take_the_directory_back(tmp_path):
    folder = tmp_path / "saved"
    Job(tmp_path / "run", "old", folder).save(10)
    new = Job(tmp_path / "other", "new", folder).save(15)
    for _ in range(2):
        successor = Job(tmp_path / "run", "old", folder, begun=True)
        assert successor.claims.rescue == tmp_path / "saved.rescued-old"
    assert new.claim.others() == []


def test_a_later_process_does_not_recreate_a_deleted_directory(tmp_path):
    shutil.rmtree(Job(tmp_path / "run", "old", tmp_path / "saved").save(10).folder)
    successor = Job(tmp_path / "run", "old", tmp_path / "saved", begun=True)
    successor.watch(MISSING_S)
    assert successor.claims.rescue == tmp_path / "saved.rescued-old"
    assert not successor.folder.exists()


def test_a_copy_of_a_running_jobs_directory_is_a_run_of_its_own(tmp_path):
    job = Job(tmp_path / "run", "old").save(10)
    shutil.copytree(job.run, tmp_path / "copy")
    copy = Job(tmp_path / "copy", "new").save(15)
    job.watch(MISSING_S)
    assert (steps(job.save(20).folder), steps(copy.folder)) == ([20], [15])


def test_a_claim_that_a_full_disk_refused_is_added_later(tmp_path):
    save(DurableStore(tmp_path / "saved"), 1, 10)
    full = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    with mock.patch.object(Path, "mkdir", side_effect=full):
        job = Job(tmp_path, "old", tmp_path / "saved")
        job.watch(100)
        assert "No space left" in job.claims.problem()
    job.watch(0)
    assert (job.save(20).announced, job.claims.lost) == ([20], "")
