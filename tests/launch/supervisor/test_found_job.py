"""How ``--attach`` reads the job that a command would start, and what it refuses."""

import os
import shlex
import sys
from unittest import mock

import pytest

import ftrain
from ftrain.configs.parser.resolve import resolve
from ftrain.launch.common.processes.command_channel import FoundJob, with_hooks, without_hooks
from ftrain.launch.supervisor.found_job import (
    check_job,
    enter_job,
    misplaced_options,
    replaces_python,
)
from ftrain.launch.supervisor.options import parse_launch
from ftrain.launch.supervisor.programs import command_of, with_command
from ftrain.launch.supervisor.without_attach import without_attach


def parsed(*words):
    request = parse_launch(["--attach", *words])
    return request, resolve(request.overrides, None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "is_command"),
    [
        ("train.py", False),
        ("starts.py", True),
        ("trains_and_starts.py", False),
        ("starts_for_each_rank.py", False),
        ("missing.py", False),
        ("-m train", False),
        ("-m torch.distributed.run train.py", True),
        ("python train.py", True),
        ("train.sh", True),
        ("bin/train-sh", True),
        ("acme-train", True),
        ("bin/acme-train", False),
        ("--nproc-per-node=2 acme-train", False),
        ("launch.nproc_per_node=1 acme-train", False),
        ("--nproc-per-node=2 swift sft", True),
        ("trl sft", True),
        ("--nproc-per-node=2 trl sft", False),
        ("--nproc-per-node=2 trl sft --accelerate_config fsdp2", True),
        ("--nproc-per-node=2 torchrun train.py", True),
    ],
)
def test_what_runs_once_and_what_runs_in_every_rank(tmp_path, monkeypatch, words, is_command):
    (tmp_path / "bin").mkdir()
    for name, text in {
        "train.py": "import torch",
        "starts.py": "import subprocess, torch",
        "trains_and_starts.py": "import subprocess\nfrom transformers import Trainer",
        "starts_for_each_rank.py": "import os, subprocess; os.environ['RANK']",
        "train.sh": "",
        "bin/train-sh": "#!/usr/bin/env bash\n",
        **{f"bin/{name}": f"#!{sys.executable}\n" for name in ("acme-train", "swift")},
    }.items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755 if "/" in name else 0o644)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.chdir(tmp_path)
    assert bool(command_of(*parsed(*words.split()))) == is_command


def test_the_options_of_ftrain_win_with_a_note(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    options = ["--nproc-per-node=8", "--max-restarts=5", "--module"]
    variables = {"PET_MAX_RESTARTS": "9"}
    job = FoundJob(options=options, argv=["a"], directory="/", environment=variables)
    with mock.patch.dict(os.environ, variables, FTRAIN_RACK="r1", DROPPED="1"):
        request = enter_job(job, *parsed("--nproc-per-node=2", "--run-dir=my run", "a", "--nnodes"))
        assert dict(os.environ) == {**variables, "FTRAIN_RACK": "r1"}
    launch = resolve(request.overrides, None).launch
    assert (launch.nproc_per_node, launch.max_restarts) == (2, 5)
    assert launch.run_dir == str(tmp_path / "my run")
    assert request.notes == ("launch.nproc_per_node=2 applies, and not the command's 8",)


@pytest.mark.parametrize(
    ("typed", "command"),
    [
        ("--attach --nproc-per-node 2 a.py 'x y'", "--nproc-per-node 2 a.py 'x y'"),
        ("launch.attach=true -m tool.train --api-key 12", "-m tool.train --api-key ..."),
        ("--config-name site a.py", "--config-name site launch.attach=false a.py"),
    ],
)
def test_the_command_without_attach_keeps_the_other_words(typed, command):
    assert without_attach(parse_launch(shlex.split(typed))) == f"ftrain launch {command}"


def test_the_command_without_attach_names_the_script_of_an_installed_command():
    request = with_command(*parsed("--nproc-per-node=2", "pytest", "-q"))
    script = os.path.join(os.path.dirname(sys.executable), "pytest")
    assert without_attach(request) == f"ftrain launch --nproc-per-node=2 {script} -q"


def test_the_command_without_attach_is_the_job_that_a_launcher_would_start(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path.parent)
    variables = {**os.environ, "USE_FSDP": "a b", "HF_TOKEN": "hidden"}
    options = ["--nproc-per-node=8", "--max-restarts=5", "-m"]
    job = FoundJob(
        options=options, argv=["a", "-x"], environment=variables, directory=str(tmp_path)
    )
    with mock.patch.dict(os.environ), mock.patch.object(sys, "path", list(sys.path)):
        request = enter_job(job, *parsed("launch.nproc_per_node=2", "accelerate", "launch"))
    before, _, words = without_attach(request).partition(" ftrain launch ")
    assert before == f"cd {tmp_path} && env 'USE_FSDP=a b' HF_TOKEN=..."
    again = parse_launch(shlex.split(words))
    launch = resolve(again.overrides, None).launch
    assert (again.argv, again.module) == (("a", "-x"), True)
    assert (launch.nproc_per_node, launch.max_restarts, launch.attach) == (2, 5, False)


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("a.py", True),
        ("--attach --max-restarts 5 -m a", True),
        ("a.py --nproc-per-node 2", True),  # the script's own
        ("--nproc-per-node 1 a.py", False),
        ("launch.nproc_per_node=1 a.py", False),
        ("--nnodes 1 a.py", False),
        ("--local-nodes 1:2 a.py", False),
        ("--replica-groups 2 a.py", False),
        ("--join 127.0.0.1:1 fleet.group=1 a.py", False),
        ("preset=watch a.py", False),
        ("--config-name two.yaml a.py", False),
    ],
)
def test_a_launch_without_a_number_of_ranks_replaces_python(words, expected, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "two.yaml").write_text("launch:\n  nproc_per_node: 2\n")
    request = parse_launch(words.split())
    assert replaces_python(request, resolve(request.overrides, request.user_config)) == expected


@pytest.mark.parametrize(
    ("options", "variables", "expected"),
    [([], {}, True), (["--nproc-per-node=1"], {}, False), ([], {"PET_NNODES": "1"}, False)],
)
def test_a_commands_job_replaces_python_unless_it_has_ranks(options, variables, expected):
    job = FoundJob(options=options, argv=["a.py"], directory=os.getcwd(), environment=variables)
    with mock.patch.dict(os.environ), mock.patch.object(sys, "path", list(sys.path)):
        request = enter_job(job, *parsed("tool"))
    assert replaces_python(request, resolve(request.overrides, None)) == expected


def test_only_ftrains_own_options_are_misplaced_in_a_command():
    request, _ = parsed("torchrun", "--nproc-per-node=2", "a.py", "faults=kill_rank")
    assert [note.split()[0] for note in misplaced_options(request)] == ["faults"]


def test_a_job_that_ranks_would_run_differently_is_refused():
    job = FoundJob(argv=["a.py"], python=sys.executable, environment=dict(os.environ), gpus=2)
    check_job(job, *parsed("--nproc-per-node=1", "tool"), "tool")
    check_job(job, *parsed("a.py"), "a.py")
    with pytest.raises(ftrain.UsageError, match="one process that sees 2 GPUs"):
        check_job(job, *parsed("tool"), "tool")
    with pytest.raises(ftrain.UsageError, match="trains with /bin/sh, and this ftrain belongs to"):
        check_job(FoundJob(python="/bin/sh"), *parsed("tool"), "tool")


@pytest.mark.parametrize("variables", [{}, {"PYTHONPATH": "a::b", "A": ""}])
def test_the_job_gets_none_of_the_hooks(variables):
    assert without_hooks(with_hooks(variables, "socket")) == variables
