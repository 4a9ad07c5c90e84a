"""A full disk costs the logs and the older checkpoints, not the job."""

from __future__ import annotations

import errno
import os
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from launching import launched
from small_disk import small_disk

from ftrain.checkpoint.storage.durable import DurableStore

pytestmark = pytest.mark.end_to_end

TALKING = """
import os
for number in range(500):
    print("line", number, "of rank", os.environ["RANK"])
"""


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of a few pages."""
    place = tmp_path / "logs"
    place.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=16k", "none", str(place)]
    done = subprocess.run(mount, capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.skip(f"no file system can be mounted here: {done.stderr.strip()}")
    yield place
    subprocess.run(["umount", str(place)], check=True)


def fill(disk: Path) -> None:
    """Leave room for names and for no bytes."""
    with (disk / "ballast").open("wb", buffering=0) as file:
        while os.statvfs(disk).f_bavail:
            file.write(bytes(4096))


@pytest.mark.parametrize("redirects", ["0", "3"])
def test_what_ranks_print_is_shown_although_no_log_can_be_written(
    tmp_path: Path, disk: Path, redirects: str
) -> None:
    fill(disk)
    options = ("--nproc-per-node", "2", "--log-dir", str(disk), "--redirects", redirects)
    with launched(tmp_path, TALKING, *options, "--tee", "0" if redirects == "3" else "3") as launch:
        assert launch.wait() == 0, launch.shown
        assert launch.gone_after(0)
    for rank in range(2):
        assert launch.shown.count(f"of rank {rank}\n") == 500
    assert launch.shown.count("what ranks print is not kept") == 1
    assert os.strerror(errno.ENOSPC) in launch.shown


def test_a_directory_that_is_read_only_is_refused_at_start(tmp_path: Path, disk: Path) -> None:
    subprocess.run(["mount", "-o", "remount,ro", str(disk)], check=True)
    with launched(tmp_path, TALKING, "--log-dir", str(disk / "logs")) as launch:
        assert launch.wait() == 2, launch.shown
    assert "choose another with --log-dir" in launch.shown
    with launched(tmp_path, TALKING, f"checkpoint.dir={disk}/versions") as launch:
        assert launch.wait() == 2, launch.shown
    assert f"({disk}: Read-only file system): choose another directory with" in launch.shown


TRAINING = """
import os, time, torch, ftrain
from pathlib import Path
import torch.distributed as dist

def await_checkpoint(step):
    while not list(Path("disk").glob(f"*/{step}.json")):
        time.sleep(0.05)

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1024, 512))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)  # 4 MiB in all
for step, _ in ftrain.Session(model=model, optimizer=optimizer, total_steps=20).steps():
    optimizer.zero_grad()
    model(torch.ones(2, 1024)).square().mean().backward()
    optimizer.step()
    if step in (6, 12, 18):  # before a newer snapshot replaces this step's
        await_checkpoint(step)
    if step == 14 and dist.get_rank() == 0:
        torch.save(torch.ones(2**20), "disk/own.pt")
        assert torch.load("disk/own.pt", weights_only=True).sum() == 2**20
        os.unlink("disk/own.pt")
"""


@pytest.mark.parametrize("snapshot", ["snapshot.slots=3", "snapshot=off"])
def test_older_checkpoints_make_room_for_the_scripts_save_and_the_last_step(
    tmp_path: Path, snapshot: str
) -> None:
    options = ("--nproc-per-node=2", f"checkpoint.dir={tmp_path}/disk", "checkpoint.every_steps=6")
    with small_disk(tmp_path / "disk", "10m"):  # two checkpoints, but not three
        with launched(tmp_path, TRAINING, *options, snapshot) as launch:
            assert launch.wait() == 0, launch.shown
        store = DurableStore(tmp_path / "disk")
        assert [version.step for version in store.versions()] == [20, 18]
        for rank in range(2):
            with closing(store.versions()[0].open(rank)) as file:
                file.verify()
        assert not list(store.directory.glob("*.expendable"))
    assert not launch.events("incident")
    assert "no checkpoint could be written" not in launch.shown
    for step in (6, 12):
        assert f"ftrain has deleted the older checkpoint of step {step}" in launch.shown


def test_the_handover_of_a_job_that_is_given_up_makes_room(tmp_path: Path) -> None:
    failing = TRAINING + "    if step == 19:\n        raise ValueError('boom')\n"
    options = ("--nproc-per-node=2", f"checkpoint.dir={tmp_path}/disk", "checkpoint.every_steps=6")
    with small_disk(tmp_path / "disk", "10m"):
        tokens = (*options, "--max-restarts=0", "snapshot.every_steps=1")
        with launched(tmp_path, failing, *tokens) as launch:
            assert launch.wait() == 1, launch.shown
        newest, before = DurableStore(tmp_path / "disk").versions()
    assert newest.step > before.step == 18
    assert "ftrain has deleted the older checkpoint of step 12" in launch.shown
