"""Which run directory a launch gets while another one runs."""

import json
import os
import re
import shlex
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from functools import partial
from pathlib import Path

import pytest

from ftrain.checkpoint.storage.lock import hold
from ftrain.comms.environment import TypedCommand
from ftrain.comms.errors import RunDirectoryError
from ftrain.configs.parser.resolve import resolve
from ftrain.configs.schema import FtrainConfig
from ftrain.launch.cli import main
from ftrain.launch.common.run_files.run_directory import open_run_directory
from ftrain.launch.common.validation.script import check_script
from ftrain.launch.supervisor.options import parse_launch
from ftrain.launch.supervisor.own_directory import DirectoryChoice
from ftrain.runtime.extensions.experiment.records import Identity, Record, write_trainers
from ftrain.runtime.script.generated import command_digests

DEFAULT = Path("ftrain-runs/train")


class Jobs:
    """Launches that only open their directories."""

    def __init__(self):
        self.running = []

    def prepare(self, line):
        request = parse_launch(shlex.split(line))
        script = check_script("train.py", module=False)
        choice = DirectoryChoice(request, resolve(request.overrides, None), script)

        def start():
            with choice.explained():
                directory = choice.open(partial(open_run_directory, script=script, world_size=1))
            self.running.append(directory)
            return directory

        return start

    def start(self, line):
        return self.prepare(line)().path.name

    def refusal(self, line):
        with pytest.raises(RunDirectoryError, match="in use by another process") as caught:
            self.start(line)
        return str(caught.value).replace(f"{Path.cwd()}/", "")

    def end(self):
        while self.running:
            self.running.pop().close()


@pytest.fixture
def jobs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()
    jobs = Jobs()
    yield jobs
    jobs.end()


def test_other_arguments_get_a_directory_and_find_it_again(jobs, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "4711")
    assert jobs.start("train.py --lr 1") == "train"
    own = jobs.start("--local-nodes 2 train.py --token hush --out 4711/2026-01-01")
    assert re.fullmatch("train-[0-9a-f]{8}", own)
    (note,) = jobs.running[-1].notes
    assert "a launch with other arguments" in note
    assert note.endswith(f"--run-dir {Path.cwd()}/ftrain-runs/{own}")
    assert not [p for p in Path().rglob("*") if p.is_file() and "hush" in p.read_text()]
    assert own in jobs.refusal("train.py --token hush --out 4711/2026-01-01")
    jobs.end()
    monkeypatch.setenv("SLURM_JOB_ID", "4712")
    assert jobs.start("--continue train.py --token hush --out 4712/2026-01-02") == own
    assert "its own run directory" in jobs.running[-1].notes[0]
    assert jobs.start("train.py --lr 3") == "train"
    assert not jobs.running[-1].notes


def test_tasks_that_start_in_the_same_instant(jobs):
    jobs.start("train.py --seed 0")  # its arguments stay in the lock file
    jobs.end()
    starts = [jobs.prepare(f"train.py --seed {task % 5}") for task in range(10)]
    barrier = threading.Barrier(len(starts))

    def run(start):
        barrier.wait()
        try:
            return start().path.name
        except RunDirectoryError:
            return ""

    with ThreadPoolExecutor(len(starts)) as pool:
        names = list(pool.map(run, starts))
    assert all(bool(names[task]) != bool(names[task + 5]) for task in range(5))
    assert len(set(filter(None, names))) == 5
    assert "train" in names


@pytest.mark.parametrize(
    ("options", "printed"),
    [
        ("--continue", "--continue"),
        ("launch.run=2 --tee 0", "launch.run=2 --tee 0"),
        ("--nnodes 2", "--nnodes 2"),
        ("--run-dir ftrain-runs/train --new", "--new"),
        ("--run_dir=ftrain-runs/train/ --tee 0", "--tee 0"),
        ("launch.run_dir=ftrain-runs/train --", "--"),
    ],
)
def test_a_refusal_prints_the_command_with_a_free_directory(jobs, options, printed):
    jobs.start("train.py")
    Path("ftrain-runs/train-2").mkdir()
    assert jobs.refusal(f"{options} train.py --token hush").endswith(
        f": ftrain launch --run-dir ftrain-runs/train-3 {printed} train.py --token ..."
    )


def test_the_same_arguments_are_refused(jobs):
    jobs.start("train.py --lr 1")
    refusal = jobs.refusal("--new train.py --lr 1")
    assert "the same arguments" in refusal
    assert jobs.start(refusal.partition(": ftrain launch ")[2]) == "train-2"


def test_replica_groups_are_refused(jobs, capsys):
    (DEFAULT / "fleet").mkdir(parents=True)
    with os.fdopen(hold(DEFAULT / "fleet/launch.lock", "", "")):
        assert main(["launch", "--replica-groups", "1", "train.py"]) == 2
    assert "/train-2 --replica-groups 1 train.py" in capsys.readouterr().err


@pytest.mark.parametrize(
    "setting",
    [
        *("checkpoint.dir=saved", "checkpoint.remote=s3://bucket/run", "metrics.port=940"),
        *("--run-id=run", "--log-dir=logs", "--resume-args= --resume-from=out/*.pt"),
    ],
)
def test_jobs_share_nothing_else(jobs, setting):
    key = setting.split()[-1].partition("=")[0]
    jobs.start(f"{setting}1 train.py a")
    assert f"the same {key}: " in jobs.refusal(f"{setting}1 train.py b")
    assert jobs.start(f"{setting}2 train.py b") != "train"
    if key != "metrics.port":
        assert f"the same {key}: " in jobs.refusal(f"{setting}2 train.py c")


@pytest.mark.parametrize("has_records", [True, False])
@pytest.mark.parametrize(("ended", "exit_code"), [(False, 75), (True, 1), (True, 0)])
def test_an_unfinished_run_is_not_left_behind(jobs, has_records, ended, exit_code):
    jobs.start("train.py b")
    (DEFAULT / "checkpoints/1").mkdir(parents=True)
    if has_records:
        command = TypedCommand(digests=command_digests(["a"]))
        record = Record(identity=Identity(), launch="1", ended=ended, command=command)
        write_trainers(DEFAULT / "checkpoints", [record])
    else:
        (DEFAULT / "checkpoints/1/4.json").touch()
    version = {"epoch": 1, "step": 4}
    events = [
        {"kind": "launch", "launch": "1", "command": "train.py a"},
        {"kind": "published", "fence": 1, "version": version, "path": "/moved/1/4.json"},
        {"kind": "end", "launch": "1", "data": {"exit_code": exit_code}},
    ]
    (DEFAULT / "events.jsonl").write_text("".join(f"{json.dumps(one)}\n" for one in events))
    assert jobs.start("train.py c") != "train"
    if exit_code:
        assert "an unfinished run" in jobs.refusal("train.py a")
    assert jobs.start(f"{'--new' if exit_code else ''} train.py a") != "train"


def test_a_requeued_new_run_is_not_left_behind(jobs):
    jobs.start("train.py b")
    record = Record(identity=Identity(), token="t", begun_by=command_digests(["a"]))
    (DEFAULT / "checkpoints").mkdir()
    write_trainers(DEFAULT / "checkpoints", [record])
    assert "an unfinished run" in jobs.refusal("--new train.py a")


def test_a_running_launch_of_an_earlier_release(jobs, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "4712")
    jobs.start("train.py stale")
    jobs.end()
    job = DEFAULT / "job.json"
    job.write_text(json.dumps({"argv": ["train.py", "4711"], "config": asdict(FtrainConfig())}))
    os.utime(job, (0, 0))
    with os.fdopen(hold(DEFAULT / "lock", "", "")):
        assert "arguments are not known" in jobs.refusal("train.py other")
        job.touch()
        assert "the same arguments" in jobs.refusal("train.py 4712")
        assert jobs.start("train.py stale") != "train"
