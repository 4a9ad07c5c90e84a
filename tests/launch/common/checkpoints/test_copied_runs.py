"""A copy of a run never changes the original's checkpoints, and a moved run keeps working."""

import os
import re
import shutil
import subprocess
from contextlib import closing
from pathlib import Path

import pytest
import torch
from sending import send
from showing import Shown
from small_versions import save

from ftrain.checkpoint.remote.place import Place
from ftrain.checkpoint.remote.store import RemoteStore
from ftrain.checkpoint.storage.claim import Claim
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import RunDirectoryError
from ftrain.comms.job import JobSpec, write_job
from ftrain.configs.schema import CheckpointConfig, FtrainConfig
from ftrain.launch.common.checkpoints import copied_runs
from ftrain.launch.common.run_files.run_directory import open_run_directory
from ftrain.launch.common.validation.script import check_script
from ftrain.launch.supervisor.start import _open_checkpoints

CHANGES = ("prune --pin 10", "prune --unpin 20", "rollback --step 10", "prune --keep-last 1")
TRAINING = """
import argparse, torch, ftrain
parser = argparse.ArgumentParser()
parser.add_argument("--anneal-from", type=int, default=600)
parser.add_argument("--plain", action="store_true")
options = parser.parse_args()
torch.manual_seed(0)
data = list(torch.randn(600, 4, 8))
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
factor = lambda step: 1.0 if step <= options.anneal_from else (600 - step) / 200
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, factor)
steps = enumerate(data)
if not options.plain:
    session = ftrain.Session(
        model=model, optimizer=optimizer, scheduler=scheduler, data=data, total_steps=600
    )
    print("starts at step", session.step)
    steps = session.steps()
for _, x in steps:
    (model(x) - x).square().mean().backward()
    optimizer.step()
    scheduler.step()
    optimizer.zero_grad()
print("weights", model.weight.detach().numpy().tobytes().hex())
"""


@pytest.fixture
def shown(capsys):
    return Shown(capsys)


@pytest.fixture(autouse=True)
def in_project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(TRAINING)


def sh(command):
    subprocess.run(command, shell=True, check=True)


def start(run, folder="", remote="", *, enabled=True):
    """What a launch does to both directories before it trains."""
    folder = Path(folder or f"{run}/checkpoints").absolute()
    config = FtrainConfig(
        checkpoint=CheckpointConfig(dir=str(folder), remote=remote, enabled=enabled)
    )
    script = check_script("train.py", module=False)
    directory = open_run_directory(Path(run), script, world_size=1, run_id="run")
    try:
        token = _open_checkpoints(config, directory, "secret")
    finally:
        directory.close()
    if remote:  # as at the launch's end
        with closing(Place(remote)) as place:
            RemoteStore(place, token).ownership.release()
    launch = os.urandom(8).hex()
    write_job(
        JobSpec(
            run_id="run",
            secret=launch,
            run_dir=str(directory.path),
            config=config,
            argv=("train.py",),
            module=False,
            script_digest="",
            coordinator="127.0.0.1:1",
            front_pid=0,
        )
    )
    os.utime(directory.path / "job.json", (0, 0))  # older than any copy, on a coarse clock too
    for claimed in (directory.path, folder) if enabled else (directory.path,):
        Claim(claimed, launch).add()
        Claim(claimed, launch).take_over()
    return DurableStore(folder)


def train(run, folder="", remote=""):
    store = start(run, folder, remote)
    for step in (10, 20):
        save(store, 1, step, rows=4)
    store.pin((1, 20))
    return store


def contents(folder):
    return {path: path.is_file() and path.read_bytes() for path in Path(folder).rglob("*")}


def steps(folder):
    return [version.step for version in DurableStore(folder).versions()]


def assert_refused(shown, copy, folder, why):
    before = contents(folder)
    for command in CHANGES:
        text = shown.refused(*command.split(), copy)
        assert why in text
        assert str(Path(folder).resolve()) in text
    with pytest.raises(RunDirectoryError, match=re.escape(why)):
        start(copy, folder)
    assert contents(folder) == before


def assert_owns(shown, run, folder):
    assert shown.told("rollback", run, "--step", 10)["places"] == [str(Path(folder).resolve())]
    assert steps(folder) == [10]
    start(run, folder)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("commands", "original", "copy"),
    [
        ("cp -r main branch", "main", "branch"),
        ("cp -a main branch", "main", "branch"),
        ("cp -r main branch; cp -r store store2", "main", "branch"),
        ("mkdir -p far/away; cp -r main far/away", "main", "far/away/main"),
        ("cp -r main first; cp -r first branch", "main", "branch"),
        ("cp -r main branch; mv main renamed", "renamed", "branch"),
        ("mkdir far; mv main far; cp -r far/main far/branch", "far/main", "far/branch"),
    ],
)
def test_a_copy_is_refused_and_the_original_is_not(shown, tmp_path, commands, original, copy):
    train("main", "store")
    sh(commands)
    assert_refused(shown, copy, "store", f"belong to the run in {tmp_path / original}")
    assert len(shown.told("list", copy)["versions"]) == 2
    assert shown.told("prune", copy, "--keep-last", 1, "--dry-run")["kept"] == [20]
    assert_owns(shown, original, "store")
    assert_refused(shown, copy, "store", f"belong to the run in {tmp_path / original}")


def test_a_copy_does_not_import_into_the_originals_empty_directory(shown):
    start("main", "store")
    sh("cp -r main branch")
    torch.save({"weight": torch.ones(2)}, "model.pt")
    assert "branch is a copy" in shown.refused("import", "--from", "torch", "model.pt", "branch")
    assert steps("store") == []


def test_a_copied_link_leads_to_the_originals_checkpoints(shown):
    sh("mkdir main store; ln -s ../store main/checkpoints")
    train("main")
    sh("cp -r main branch")
    assert_refused(shown, "branch", "branch/checkpoints", "branch is a copy")
    assert_owns(shown, "main", "store")


def test_a_copy_uses_the_checkpoints_inside_it(shown):
    train("main", "main/saved")
    sh("cp -r main branch")
    with pytest.raises(RunDirectoryError, match="branch is a copy"):
        start("branch", "main/saved")
    assert_owns(shown, "branch", "branch/saved")
    assert steps("main/saved") == [20, 10]


def test_a_copy_of_both_directories_uses_its_own(shown):
    train("project/main", "project/store")
    sh("cp -r project second")
    with pytest.raises(RunDirectoryError, match="is a copy"):
        start("second/main", "project/store")
    assert_owns(shown, "second/main", "second/store")
    assert steps("project/store") == [20, 10]


def test_the_printed_remedy_works_and_the_two_runs_stay_apart(shown):
    train("main", "my store")
    sh("mkdir far; cp -r main far/branch; cp -r main far/second")
    sh(shown.refused("rollback", "far/branch", "--step", 10).split("`")[1])
    assert shown("rollback", "NEW", "--step", 10)[0] == 0
    start("far/branch", "NEW")
    start("far/branch", "NEW")
    assert_owns(shown, "far/branch", "NEW")
    assert steps("my store") == [20, 10]
    for run, folder in (("far/branch", "my store"), ("far/second", "NEW")):
        with pytest.raises(RunDirectoryError, match=f"{run} is a copy"):
            start(run, folder)


def test_a_launch_without_checkpoints_does_not_make_them_the_copys(shown):
    train("main", "store")
    sh("cp -r main branch")
    start("branch", "store", enabled=False)
    assert_refused(shown, "branch", "store", "branch is a copy")


def test_a_copy_does_not_keep_the_original_from_returning_to_its_checkpoints(shown):
    train("main", "store")
    sh("cp -r main backup")
    start("main")
    start("main", "store")
    assert_owns(shown, "main", "store")


def test_a_copy_is_recognized_once_an_original_out_of_sight_was_launched(shown):
    train("main", "store")
    sh("cp -r main branch; mkdir far; mv main far")
    start("far/main", "store")
    assert_refused(shown, "branch", "store", "another launch has used")


def test_a_copy_without_its_job_file_replaces_the_original(shown):
    train("main", "store")
    sh("cp -r main branch")
    with pytest.raises(RunDirectoryError) as refusal:
        start("branch", "store")
    Path(str(refusal.value).split("delete ")[1]).unlink()
    start("branch", "store")
    assert_owns(shown, "branch", "store")


@pytest.mark.parametrize(
    ("commands", "run", "folder"),
    [
        ("mv project/main project/renamed", "project/renamed", "project/store"),
        ("mv project/main .", "main", "project/store"),
        ("cp -r project/main .; rm -r project/main", "main", "project/store"),
        ("mv project/main .; ln -s ../main project/main", "main", "project/store"),
        ("mv project mounted", "mounted/main", "mounted/store"),
        ("ln -s project mounted", "mounted/main", "mounted/store"),
    ],
)
def test_a_moved_run_keeps_its_checkpoints(shown, commands, run, folder):
    train("project/main", "project/store")
    sh(commands)
    assert_owns(shown, run, folder)


def test_a_second_mount_is_no_copy(shown, monkeypatch):
    train("project/main", "project/store")
    sh("ln -s project mounted")
    # Its directories have another device number.
    monkeypatch.setattr(
        copied_runs, "is_same_path", lambda one, other: Path(one).absolute() == Path(other)
    )
    start("mounted/main", "project/store")
    assert_owns(shown, "mounted/main", "project/store")


def test_moved_checkpoints_are_named_at_the_next_launch(shown):
    train("main", "store")
    sh("mv store archive")
    assert "if they were moved, name their directory" in shown.refused("list", "main")
    start("main", "archive")
    assert_owns(shown, "main", "archive")


def test_another_runs_checkpoints_at_the_same_relative_path_are_not_used(shown):
    train("project/main", "project/store")
    DurableStore("store").begin_fence(1, "another", None)
    sh("mv project/main .; rm -r project/store")
    assert "project/store" in shown.refused("rollback", "main", "--step", 10)


def test_the_run_directories_of_several_hosts_take_turns(shown):
    train("host0", "store")
    for run in ("host1", "host0", "host1"):
        start(run, "store")
    sh("mv store archive")
    start("host1", "archive")
    start("host0", "archive")
    assert_owns(shown, "host0", "archive")


def test_a_copied_fleet_is_refused_after_the_original_is_renamed(shown):
    train("fleet/group-0", "store/group-0")
    sh("cp -r fleet branch; mv fleet renamed")
    assert_refused(shown, "branch/group-0", "store/group-0", "renamed/group-0")
    assert_owns(shown, "renamed/group-0", "store/group-0")


def test_commands_name_the_directory_that_they_change(shown, tmp_path):
    train("main", "store")
    for command in CHANGES:
        assert str(tmp_path / "store") in shown(*command.split(), "main")[1].splitlines()[0]
    assert shown.told("prune", "main", "--marked")["places"] == [str(tmp_path / "store")]


@pytest.mark.slow
def test_a_copy_leaves_the_originals_object_store_alone(shown, tmp_path):
    uri = (tmp_path / "bucket").as_uri()
    place = Place(uri)
    for version in train("main", remote=uri).versions():
        send(RemoteStore(place), version)
    place.close()
    sh("cp -r main branch")
    before = contents("bucket")
    assert "they are left as they are" in shown("rollback", "branch", "--step", 10)[1]
    assert steps("branch/checkpoints") == [10]
    for _ in range(2):  # also once it has been launched with a store of its own
        with pytest.raises(RunDirectoryError, match=r"another checkpoint\.remote"):
            start("branch", remote=f"{uri}/")
        start("branch", remote=f"{uri}-2")
    assert contents("bucket") == before
    shutil.move("main", "moved")
    places = shown.told("rollback", "moved", "--step", 10)["places"]
    assert places == [str(tmp_path / "moved/checkpoints"), uri]
