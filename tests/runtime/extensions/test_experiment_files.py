"""A finished trainer's output, each experiment's history, and the files that a launch puts back."""

import builtins
import logging
import os
import random
import shutil
import time
from dataclasses import replace
from pathlib import Path

import pytest

from ftrain.comms.protocol.messages import FailureKind, RankFailure, StartRequest
from ftrain.recovery.protocol.membership.records import MembershipHard, grant_new_start
from ftrain.recovery.protocol.membership.roster import Trouble
from ftrain.runtime.extensions.experiment import records
from ftrain.runtime.extensions.experiment.outputs import (
    Outputs,
    forget_output,
    has_results,
    record_output,
)
from ftrain.runtime.extensions.trackers.earlier_files import EarlierFiles
from ftrain.runtime.extensions.trackers.experiments import Experiments, decode


@pytest.fixture
def output(tmp_path):
    folder = tmp_path / "project" / "out"
    for name in ("checkpoint-4/model.safetensors", "model.safetensors", "train.log", ".lock"):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(name)
    record_output(tmp_path, 1, str(folder), time.time(), script_ended=True)
    return folder


def missing(output, now=None):
    recorded = Outputs.read(output.parents[1]).trainers[1]
    return recorded.missing(recorded.located(str(output), str(now or output)))


def test_output_is_missing_if_a_result_is_deleted_or_a_checkpoint_is_another_trainers(output):
    for name in ("train.log", ".lock"):
        (output / name).unlink()
    (output / "model.safetensors").write_text("the script saves it again")
    assert missing(output) == ""
    (output / "model.safetensors").unlink()
    assert missing(output) == f"its output {output}/model.safetensors is gone"
    (output / "checkpoint-4/model.safetensors").write_text("other weights")
    assert missing(output) == f"its output {output}/checkpoint-4 was replaced"


def test_moved_output_and_what_the_script_itself_deletes_are_not_missing(output, tmp_path):
    shutil.rmtree(output / "checkpoint-4")
    record_output(tmp_path, 1, str(output), time.time() + 60, script_ended=True)
    assert list(Outputs.read(tmp_path).trainers[1].entries) == ["model.safetensors"]
    moved = shutil.move(output.parent, tmp_path / "moved")
    assert missing(output, Path(moved, "out")) == ""
    assert "is gone" in missing(output)


def test_only_checkpoints_count_in_the_working_directory(output, tmp_path, monkeypatch):
    monkeypatch.chdir(output)
    record_output(tmp_path, 2, str(output), 0, script_ended=True)
    assert list(Outputs.read(tmp_path).trainers[2].entries) == ["checkpoint-4"]


def test_a_script_has_not_ended_while_its_newest_trainer_is_unfinished(output, tmp_path):
    assert Outputs.read(tmp_path).script_ended
    forget_output(tmp_path, 2)
    record_output(tmp_path, 1, str(output), 0, script_ended=True)
    assert not Outputs.read(tmp_path).script_ended


@pytest.mark.parametrize(
    ("name", "in_own_folder", "in_working_directory"),
    [
        ("model.pt", True, True),
        ("metrics.json", True, False),
        ("checkpoint-4/model.safetensors", True, False),
        ("checkpoint-4/config.json", False, False),
        ("lightning_logs/version_0/checkpoints/last.ckpt", False, False),
        ("train.log", False, False),
        (".lock", False, False),
    ],
)
def test_which_files_a_new_run_might_overwrite(
    tmp_path, monkeypatch, name, in_own_folder, in_working_directory
):
    path = tmp_path / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()
    os.utime(path, (100, 100))
    assert has_results(str(tmp_path), 90, 110) == in_own_folder
    assert not has_results(str(tmp_path), 110, 120)  # from before the run
    assert not has_results(str(tmp_path), 80, 90)  # from this launch's set-up
    monkeypatch.chdir(tmp_path)
    assert has_results(str(tmp_path), 90, 110) == in_working_directory


def test_a_sessions_output_may_be_one_file(tmp_path):
    path = str(tmp_path / "scores.csv")
    assert not has_results(path, 0, time.time() + 9)
    Path(path).touch()
    assert has_results(path, 0, time.time() + 9)


def test_the_records_of_a_long_sweep_stay_small():
    settings = {f"setting_{number}": str(number) for number in range(300)}
    identities = (records.Identity(configuration=settings | {"lr": str(n)}) for n in range(200))
    sweep = [records.Record(identity=one, withholds=True) for one in identities]
    assert len(encoded := records.encode(sweep)) < 16384
    assert records.decode(encoded) == sweep


# ---- histories


def begin(known, launch, number, saved, passed=(), replaced=()):
    return known.with_trainer(number, launch, saved=saved, passed=passed, replaced=replaced)


def test_each_experiment_gets_its_own_history_back():
    first = Experiments()
    assert begin(first, "b", 1, {1}) == begin(first, "b", 2, {1}, {1}) == first  # a next stage
    second = begin(first, "b", 2, {1}, replaced={1})
    assert begin(second, "b", 2, {1}, replaced={1}).current == second.current == 1
    back = begin(second, "c", 1, {1, 2})
    assert (back.current, begin(back, "d", 2, {1, 2}).current) == (0, 1)
    # A sweep keeps its first job and changes its second one.
    assert begin(back, "d", 3, {1, 2}, {1}, {1, 2}).trainers[2] == {1, 3}
    # A trainer that was replaced in another history is no reason to leave this one.
    assert begin(second, "c", 3, {1, 2}, {2}, {1}).current == 1


@pytest.mark.parametrize("seed", range(20))
def test_a_launch_changes_its_history_twice_at_most(seed):
    draw, known, saved = random.Random(seed), Experiments(), {1}
    for launch in "abcdefgh":
        changes = 0
        for _ in range(8):
            number = draw.randint(1, max(saved) + 1)
            passed, replaced = (draw.sample(sorted(saved), draw.randint(0, 1)) for _ in "12")
            after = begin(known, launch, number, saved, passed, replaced)
            changes += after.current != known.current
            known, saved = after, saved | {number}
            assert not known.trainers or number in known.trainers[known.current]
        assert changes <= 2


@pytest.mark.parametrize("stored", [b"", b"{", b'{"current": 3}'])
def test_a_damaged_list_of_histories_is_that_of_one_experiment(stored):
    assert decode(stored) == Experiments()


def test_a_new_start_is_no_failure_and_no_restart_but_only_three_times():
    asks = RankFailure(rank=0, kind=FailureKind.NEW_START, cause="another experiment", noticed_ns=0)
    crash = RankFailure(rank=1, kind=FailureKind.SIGNAL, cause="SIGKILL", noticed_ns=0)
    hard = MembershipHard(epoch=1, formations=1)
    assert grant_new_start(hard, None, Trouble((asks, crash))) == (hard, "")
    after, why = grant_new_start(hard, None, Trouble((asks,)))
    assert (why, after.restarts, after.failures_in_row) == ("another experiment", 0, 0)
    request = StartRequest(run=2, reason="it has --new")
    again, _ = grant_new_start(after, None, Trouble((replace(asks, request=request),)))
    again, _ = grant_new_start(again, None, Trouble((asks,)))
    assert again.start_request == request  # it holds for the rest of the launch
    assert grant_new_start(again, None, Trouble((asks,))) == (again, "")


# ---- putting files back


@pytest.mark.parametrize("accepted", [False, True])
def test_the_earlier_experiments_files_are_put_back_as_the_first_rank_found_them(
    tmp_path, accepted
):
    def contents():
        return {path.name: path.read_text() for path in folder.iterdir()}

    folder, original = tmp_path / "12-00-00", builtins.open
    folder.mkdir()
    for name in ("config.yaml", "train.log"):
        (folder / name).write_text("first\n")
    before = contents()
    ranks = [EarlierFiles(tmp_path / "history", "launch") for _ in range(2)]
    for rank in ranks:
        rank.watch("12-00-00")
        (folder / "config.yaml").write_text("second\n")
        handler = logging.FileHandler(folder / "train.log")
        handler.emit(logging.makeLogRecord({"msg": "second"}))
        handler.close()
        for path in (folder / "new.txt", bytes(folder / "events"), tmp_path / "elsewhere"):
            with open(file=path, mode="w") as file:
                file.write("second\n")
    written = contents()
    for rank in ranks:
        if accepted:
            rank.accept()
        rank.put_back()
    assert contents() == (written if accepted else before)
    assert (tmp_path / "elsewhere").exists()
    for rank in ranks:
        rank.accept()
    assert builtins.open is original
