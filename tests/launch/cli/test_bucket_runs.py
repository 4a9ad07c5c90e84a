"""The commands see the same runs in a bucket as in a run directory, without a right to write."""

import asyncio
import json
import os
import shutil
import time
from pathlib import Path

import pytest
import torch
from msgspec.structs import replace
from s3_server import gateway
from sending import send
from showing import Shown
from small_versions import flip, save

from ftrain.checkpoint.remote.place import Place
from ftrain.checkpoint.remote.protocol.ownership import LEASE_S, Holder, OwnerState
from ftrain.checkpoint.remote.store import RemoteStore
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.configs.schema import CheckpointConfig
from ftrain.launch.cli import main
from ftrain.launch.common.object_store.remote_copies import store_client
from ftrain.launch.common.output.formatting import size_text
from ftrain.launch.common.records.bucket import BucketRecords
from ftrain.runtime.extensions.experiment.records import (
    Identity,
    PastChange,
    Record,
    encode,
    write_trainers,
)

pytestmark = pytest.mark.slow

RELEASES = Path(__file__).parents[2] / "compat/releases"
FIRST = Record(identity=Identity(), launch="1")
FIRST_DONE = replace(FIRST, ended=True, last_step=60, checkpoint=(1, 60))
SECOND = Record(identity=Identity(), launch="2", number=2, offset=60, first_step=60)
SECOND_DONE = replace(SECOND, ended=True, last_step=110)


class Run:
    """A run directory, and the prefix that gets its checkpoints and records."""

    def __init__(self, path, folder):
        self.path = path
        self.folder = folder
        self.uri = folder.as_uri()
        self.local = DurableStore(path / "checkpoints")
        self.remote = RemoteStore(Place(self.uri))
        (path / "state").mkdir(parents=True)

    def save(self, step, *records, fence=1):
        send(self.remote, save(self.local, fence, step, rows=4, experiment=encode(records)))

    def record(self, *records):
        async def upload():
            client = store_client(CheckpointConfig(remote=self.uri), print, low_priority=False)
            try:
                await BucketRecords(client, self.path, self.local.directory, print).upload()
            finally:
                await client.close()

        write_trainers(self.local.directory, records)
        asyncio.run(upload())

    def save_two_runs(self):
        """The first has finished at step 60, and the second has reached its step 40."""
        self.save(50, FIRST)
        self.save(60, replace(FIRST, ended=True))
        self.save(100, FIRST_DONE, SECOND)
        for store in (self.local, self.remote):
            store.pin((1, 60))

    def own(self, state, age_s=0):
        holder = Holder(token="1", description="run train in /run on host0")
        ownership = RemoteStore(self.remote.place, "1").ownership
        ownership.hold(holder, OwnerState.RUNNING, lambda: None)
        ownership.hold(holder, state, lambda: None)
        os.utime(self.folder / "owner.json", (time.time() - age_s,) * 2)


@pytest.fixture
def run(tmp_path):
    return Run(tmp_path / "run", tmp_path / "prefix")


@pytest.fixture
def shown(capsys):
    return Shown(capsys)


@pytest.fixture
def status(capsys):
    def show(uri, code=1):
        """The lines, and the JSON object."""
        assert main(["status", uri]) == code
        lines = capsys.readouterr().out.splitlines()
        assert main(["status", "--json", uri]) == code
        return lines, json.loads(capsys.readouterr().out)

    return show


@pytest.fixture
def export(shown, tmp_path):
    def write(place, *options):
        """The step of the written weights, the lines before the last, and the last one's start."""
        out = tmp_path / "out.pt"
        told = shown.told("export", "--to", "torch", *options, place, out)
        step = torch.load(out, weights_only=True)["seen"].item()
        out.unlink()
        assert told["step"] == step
        return step, told["text"][:-1], told["text"][-1].partition(": ")[0]

    return write


def test_a_prefix_shows_a_runs_changes_and_frees_an_earlier_run(run, shown, export, status):
    changes = tuple(PastChange(step=step, kinds=("other data",)) for step in (10, 45))
    run.save_two_runs()
    run.save(105, FIRST_DONE, replace(SECOND, changes=changes[:1]))
    run.record(FIRST_DONE, replace(SECOND, changes=changes))  # no step follows the second one
    *_, newest, change, kept = status(run.uri)[0]
    assert (newest[:6], change) == ("run 2:", "  the first 10 steps had other data")
    assert export(run.uri)[1][1] == "in run 2, the first 10 steps had other data"
    assert kept.endswith(f"To free that: ftrain checkpoints prune {run.uri} --runs 1")
    size = status(run.uri)[1]["kept"]["sizes"]["1"]
    removed = shown.told("prune", run.uri, "--runs", "1")["removed"]
    assert [one["step"] for one in removed] == [60, 50]
    assert sum(one["bytes"] for one in removed) == size
    assert status(run.uri)[0][-1] == "no checkpoint is left of run 1"


def remarks(shown, place, code=0):
    """The last column of the list, by stored step."""
    found, text = shown("list", place)
    assert found == code
    rows = [line for line in text.splitlines() if line[0].isdigit()]
    return {int(row.split()[0]): row.partition(" yes")[2].strip() for row in rows}


@pytest.mark.parametrize("records", ["current", "never uploaded", "of the first run"])
def test_a_prefix_has_the_runs_of_its_directory(run, shown, export, status, records):
    run.save_two_runs()
    if records != "never uploaded":
        run.record(*((FIRST_DONE, SECOND) if records == "current" else (FIRST,)))
    for place in (run.path, run.uri):
        assert remarks(shown, place) == {
            100: "step 40 of run 2",
            60: "step 60 of run 1, pinned",
            50: "step 50 of run 1",
        }
        assert "\nstep 40 of run 2\n" in shown("show", place)[1]
        assert [one["trainer"] for one in shown.told("verify", place)["versions"]] == [2, 1, 1]
        assert export(place) == (
            100,
            ["also there: run 1, finished; --step 60 exports its step 60", "run 2 is unfinished"],
            "step 40 of run 2, stored as step 100",
        )
        other = "also there: run 2, unfinished; --step 100 exports its step 40"
        assert export(place, "--step", "60") == (60, [other], "step 60 of run 1")
        later = "run 1 has finished later, at step 60"
        assert export(place, "--step", "50") == (50, [other, later], "step 50 of run 1")
    lines, told = status(run.uri)
    assert lines[2].startswith("newest checkpoint: step 40 of run 2, stored as step 100, ")
    assert lines[3:] == [
        "run 1: finished, steps 0 to 60, checkpoint 60 is pinned",
        "run 2: unfinished, from step 0 (stored as 60)",
        f"kept: {size_text(told['kept']['sizes']['1'])} of checkpoints of run 1. "
        f"To free that: ftrain checkpoints prune {run.uri} --runs 1",
    ]
    assert (told["step"], told["finished"]) == (100, False)
    assert [one["step_offset"] for one in told["trainers"]] == [0, 60]


def test_an_export_tells_programs_its_run(run, shown, tmp_path):
    run.save_two_runs()
    told = shown.told("export", "--to", "torch", run.uri, tmp_path / "out.pt")
    assert (told["trainer"], told["step_offset"], told["finished"]) == (2, 60, False)
    assert told["others"] == [{"trainer": 1, "finished": True, "step": 60}]


def test_a_run_has_finished_only_if_its_end_is_in_a_checkpoint(run, export, status):
    run.save_two_runs()
    run.record(FIRST_DONE, SECOND_DONE)
    assert status(run.uri)[1]["finished"] is False
    for place in (run.path, run.uri):
        assert export(place)[1][-1] == "run 2 is unfinished"
    run.save(110, FIRST_DONE, SECOND)  # a loop without a limit ends after its last snapshot
    assert status(run.uri)[1]["finished"] is True
    for place in (run.path, run.uri):
        assert len(export(place)[1]) == 1


@pytest.mark.parametrize(("launch", "finished"), [("1", True), ("raised the limit", False)])
def test_a_checkpoint_knows_of_an_end_that_the_records_lack(run, export, status, launch, finished):
    run.save(60, replace(FIRST, ended=True))
    run.record(replace(FIRST, launch=launch))
    assert status(run.uri)[1]["finished"] is finished
    notes = [] if finished else ["run 1 is unfinished"]
    assert export(run.uri) == (60, notes, "step 60 of run 1")


def test_a_new_run_without_a_checkpoint_is_named(run, export, status):
    run.save(60, replace(FIRST, ended=True))
    run.record(FIRST_DONE, SECOND)
    note = "also there: run 2, unfinished; it has no checkpoint"
    assert export(run.uri) == (60, [note], "step 60 of run 1")
    lines, told = status(run.uri)
    assert "run 1: finished, steps 0 to 60" in lines  # its pin has not been uploaded
    assert told["finished"] is False


def test_an_export_names_the_run_that_it_falls_back_to(run, export):
    run.save_two_runs()
    run.record(FIRST_DONE, SECOND)
    flip(run.folder / "1/100/rank0.seg", 4096)
    step, notes, written = export(run.uri)
    assert (step, written) == (60, "step 60 of run 1")
    assert notes[0].startswith("not used: ")


def test_a_checkpoint_that_was_set_aside_keeps_its_run(run, shown, export, status):
    run.save_two_runs()
    run.record(FIRST_DONE, SECOND)
    shown("rollback", run.uri, "--step", "50")
    assert export(run.uri)[::2] == (50, "step 50 of run 1")
    assert export(run.uri, "--step", "100")[::2] == (100, "step 40 of run 2, stored as step 100")
    assert "\nstep 40 of run 2\n" in shown("show", run.uri, "--step", "100")[1]
    lines, told = status(run.uri)
    assert "run 1: unfinished, from step 0" in lines
    assert told["problems"][0].startswith("step 100 is set aside")


def test_damaged_records_are_reported_and_hide_no_run(run, shown, export, status):
    run.save_two_runs()
    (run.folder / "records").write_text("garbage")
    damage = f"{run.uri}/records is damaged"
    assert remarks(shown, run.uri, code=1)[100] == "step 40 of run 2"
    assert damage in shown("list", run.uri)[1]
    assert export(run.uri)[1][0].startswith(damage)
    assert status(run.uri)[0][-1].startswith(damage)


@pytest.mark.parametrize(
    ("said", "age_s", "owner", "state", "words"),
    [
        (OwnerState.RUNNING, 0, "running", "running", "a job owns the prefix"),
        (OwnerState.ENDING, 0, "ending", "running", "is saving for the last time"),
        (OwnerState.RELEASED, 0, "released", "not running", "released the prefix"),
        (OwnerState.RELEASED, 7200, "released", "not running", "released the prefix 2.0 h ago"),
        (OwnerState.RUNNING, LEASE_S + 1, "silent", "unknown", "has been silent for"),
        (OwnerState.ENDING, 7200, "silent", "unknown", "has been silent for 2.0 h"),
    ],
)
def test_status_tells_who_owns_the_prefix(run, status, said, age_s, owner, state, words):
    run.own(said, age_s)
    lines, told = status(run.uri, code=int(state != "running"))
    assert (told["owner"]["state"], told["state"], told["step"]) == (owner, state, -1)
    assert lines[0].endswith(state)
    assert words in lines[1]
    assert lines[1].endswith(": run train in /run on host0")
    assert lines[2:] == ["there is no checkpoint"]


def test_status_refuses_a_prefix_without_a_run(run, capsys):
    assert main(["status", run.uri]) == 2
    assert f"there is no run in {run.uri}" in capsys.readouterr().err
    assert not run.folder.exists()


def test_a_fleets_prefix_is_not_taken_for_an_empty_one(tmp_path, shown, status):
    for number in (10, 2):
        Run(tmp_path / str(number), tmp_path / f"fleet/group-{number}").save(number, FIRST)
    uri = (tmp_path / "fleet").as_uri()
    told = status(uri)[1]
    assert [(name, one["step"]) for name, one in told.items()] == [("group-2", 2), ("group-10", 10)]
    for command in ("list", "show", "verify", "prune --keep-last 1", "rollback --step 2"):
        assert f"each replica group: say {uri}/group-2" in shown.refused(*command.split(), uri)
    assert "/group-2" in shown.refused("export", "--to", "torch", uri, tmp_path / "out.pt")


def test_a_key_that_only_reads_is_enough(s3, tmp_path, shown, export, status):
    run = Run(tmp_path / "run", tmp_path / "prefix")
    run.save_two_runs()
    run.record(FIRST_DONE, SECOND)
    run.own(OwnerState.RUNNING)
    shutil.copytree(run.folder, s3.folder / "bucket/run", copy_function=shutil.copyfile)
    os.utime(s3.folder / "bucket/run/owner.json", (time.time() - 7200,) * 2)
    writes = []

    def refuse(method, path, headers):
        if method in ("GET", "HEAD"):
            return None
        writes.append(path)
        return 403, {}, "AccessDenied"

    with gateway(s3, "bucket/run", refuse) as uri:
        assert remarks(shown, uri)[100] == "step 40 of run 2"
        assert export(uri)[::2] == (100, "step 40 of run 2, stored as step 100")
        assert status(uri)[1]["owner"]["state"] == "silent"
    assert not writes


def test_the_bucket_of_a_release(shown, status, tmp_path):
    uri = (RELEASES / "b3a0ebf4/bucket/served/bucket/checkpoints").as_uri()
    told = status(uri)[1]
    assert (told["step"], told["finished"], told["owner"]["state"]) == (21, False, "released")
    text = shown("export", "--to", "torch", uri, tmp_path / "out.pt")[1]
    assert text.startswith("run 1 is unfinished\nstep 21 of run 1: ")


@pytest.mark.parametrize(
    ("folder", "finished"),
    [("b39c49d/session", None), ("dac3713/attach", None), ("6727c087/attach", False)],
)
def test_the_copies_of_releases_without_records_or_an_owner(status, folder, finished):
    """Such a prefix has the layout of a checkpoint directory."""
    directory = RELEASES / folder / "run/checkpoints"
    told = status(directory.as_uri())[1]
    assert (told["owner"], told["state"], told["finished"]) == (None, "unknown", finished)
    assert told["step"] == DurableStore(directory).find().step
