"""Bad input: one clear sentence on standard error, the right exit code, nothing left running."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from ftrain.comms.environment import SECRET_VARIABLE
from ftrain.launch.cli import main
from ftrain.launch.common.run_files.run_directory import open_run_directory
from ftrain.launch.common.validation.script import check_script


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A working directory with one good script in it."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv(SECRET_VARIABLE, raising=False)
    (tmp_path / "train.py").write_text("print('trained')\n")
    return tmp_path


@pytest.fixture
def refused(folder: Path, capsys: pytest.CaptureFixture[str]) -> Iterator[Refused]:
    """Runs a command line that must be refused; returns the sentence."""
    yield Refused(capsys)
    assert not (folder / "ftrain-runs" / "train" / "job.json").exists()


class Refused:
    """``refused("launch …")`` asserts exit code 2 and one line, and returns that line."""

    def __init__(self, capsys: pytest.CaptureFixture[str]) -> None:
        self._capsys = capsys

    def __call__(self, *tokens: str) -> str:
        assert main(tokens) == 2
        shown = self._capsys.readouterr()
        assert shown.out == ""
        assert shown.err.startswith("ftrain: ")
        assert shown.err.count("\n") == 1, shown.err
        return shown.err


def test_no_script(refused: Refused) -> None:
    assert "no script" in refused("launch")


def test_missing_script(refused: Refused) -> None:
    assert "there is no script gone.py" in refused("launch", "gone.py")


def test_an_interpreter_before_the_script(refused: Refused) -> None:
    assert "leave out 'python3'" in refused("launch", "python3", "train.py")


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("launch checkpoint.dir=s3://key:hidden@bucket/run train.py", "set checkpoint.remote=URI"),
        ("launch --run-dir gs://bucket/run train.py", "set checkpoint.remote=URI"),
        ("launch --log-dir s3:/bucket/run train.py", "not a s3:// URI"),
        ("launch --run-dir $SCRATCH/run train.py", "contains $SCRATCH"),
        ("launch --nnodes 2 --rdzv-endpoint tcp://localhost:1 train.py", "write host:port"),
        ("explore --out s3://bucket/search -- train.py", "--out must be a local path"),
        ("report run --parquet s3://bucket/tables", "--parquet must be a local path"),
        ("checkpoints import --from torch train.py $RUNS/new", "contains $RUNS"),
        ("init s3://bucket/project", "DIR must be a local path"),
        ("init train.py", "a file is in the way"),
        ("status", "there is no run in ./ftrain-runs"),
        ("status --watch s3://key:hidden@bucket/run", "--watch needs a run directory"),
        ("status http://key:hidden@bucket/run", "write a URI such as s3://"),
        ("report s3://key:hidden@bucket/run", "`ftrain status URI`"),
        ("report --anonymous s3://key:hidden@bucket/run", "`ftrain status URI`"),
        ("diagnose gs://bucket/run", "name the run directory on one of the job's hosts"),
        ("save s3://key:hidden@bucket/run", "name the run directory on one of the job's hosts"),
        ("stop az://container/run", "name the run directory on one of the job's hosts"),
        ("clear-host s3://bucket/run host", "name the run directory on one of the job's hosts"),
        ("inject s3://bucket/run kind=sigkill", "name the run directory on one of the job's hosts"),
    ],
)
def test_a_place_that_is_no_local_directory(refused, folder, line, message):
    before = set(folder.iterdir())
    said = refused(*line.split())
    assert message in said
    assert "hidden" not in said
    assert set(folder.iterdir()) == before


@pytest.mark.parametrize("command", ["status", "report"])
def test_without_a_run_directory_the_newest_is_meant(command, folder, capsys):
    for launched_s, name in enumerate(["a", "newest", "z/group-0"]):
        job = folder / "ftrain-runs" / name / "job.json"
        job.parent.mkdir(parents=True)
        job.touch()
        os.utime(job, (0, launched_s % 2))
    assert main([command]) == 2
    told, error = capsys.readouterr().err.splitlines()
    assert told == "ftrain: showing ftrain-runs/newest"
    assert "ftrain-runs/newest is not a run directory" in error


def test_init_overwrites_nothing(folder, capsys):
    mine = (folder / "train.py").read_text()
    (folder / "train.sbatch").symlink_to("elsewhere")
    assert main(["init", ".", "--slurm"]) == 0
    assert capsys.readouterr().out.splitlines() == [
        "wrote ftrain.yaml",
        "kept train.py, which exists",
        "kept train.sbatch, which exists",
    ]
    assert (folder / "train.py").read_text() == mine
    assert not (folder / "elsewhere").exists()


def test_directory(refused: Refused, folder: Path) -> None:
    (folder / "src").mkdir()
    assert "is a directory" in refused("launch", "src")


def test_syntax_error(refused: Refused, folder: Path) -> None:
    (folder / "bad.py").write_text("x = 1\nfor for\n")
    sentence = refused("launch", "bad.py")
    assert f"syntax error in {folder / 'bad.py'}, line 2" in sentence


@pytest.mark.parametrize(
    "content", [b"#!/bin/sh\necho hello | cat\n", b"\x7fELF\x00\x01", b"\xff\xfe\x00", b"a: b: c"]
)
def test_not_python(refused: Refused, folder: Path, content: bytes) -> None:
    (folder / "tool").write_bytes(content)
    assert "tool is not a Python script" in refused("launch", "tool")


@pytest.mark.parametrize("name", ["gone", "package.gone", "package", "train.gone"])
def test_missing_module(refused: Refused, folder: Path, name: str) -> None:
    (folder / "package").mkdir()
    (folder / "package" / "__init__.py").write_text("raise SystemError('never imported')\n")
    assert f"-m {name}" in refused("launch", "-m", name)


def test_bad_override(refused: Refused) -> None:
    assert "did you mean 'launch.nnodes'" in refused("launch", "launch.nodes=2", "train.py")


def test_bad_option(refused: Refused) -> None:
    assert "--nproc-per-node" in refused("launch", "--nproc-per-node", "0", "train.py")


def test_bad_fault(refused: Refused) -> None:
    assert "sigkil" in refused("launch", "faults.kind=sigkil", "train.py")
    assert "rank=5" in refused("launch", "faults=kill_rank", "faults.rank=5", "train.py")


def test_port_in_use(refused: Refused) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        sentence = refused("launch", "--rdzv-endpoint", f"127.0.0.1:{port}", "train.py")
    assert f"127.0.0.1:{port}" in sentence
    assert "in use" in sentence


def test_more_nodes_than_there_is_memory_for(refused: Refused) -> None:
    for options in (["--local-nodes", "4", "--spares", "100000"], ["--local-nodes", "100000"]):
        text = refused("launch", *options, "train.py")
        assert "nodes on this machine" in text
        assert "are free: ask for fewer" in text


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("snapshot.chunk_bytes=134217728", "from 4096 to 67108864"),
        ("--nproc-per-node 10000000", "ask for fewer"),
        ("--replica-groups 2 --local-nodes 2 --spares 100000", "ask for fewer"),
        ("faults=kill_rank faults.rank=1", "has ranks 0 to 0"),
        ("snapshot=off faults.kind=snapshot_manager", "no snapshot manager"),
        ("--local-nodes 2 --spares 1 faults.kind=sigkill faults.node=2", "is a spare"),
    ],
)
def test_settings_that_would_fail_late(refused, options, message):
    assert message in refused("launch", *options.split(), "train.py")


def test_endpoint_that_is_no_address(refused: Refused) -> None:
    sentence = refused("launch", "--rdzv-endpoint", "no.such.invalid", "train.py")
    assert "there is no host 'no.such.invalid'" in sentence
    assert "write host:port" in sentence


def test_wide_bind_without_secret(refused: Refused) -> None:
    assert SECRET_VARIABLE in refused("launch", "launch.bind=0.0.0.0", "train.py")


def test_several_nodes_need_an_endpoint_and_a_fleet_its_secret(refused: Refused) -> None:
    line = ["launch", "--nnodes", "2"]
    assert "--rdzv-endpoint" in refused(*line, "train.py")
    line += ["--rdzv-endpoint", "127.0.0.1:29411"]
    line += ["--join", "127.0.0.1:29412", "fleet.group=1"]
    assert SECRET_VARIABLE in refused(*line, "train.py")


def test_a_name_for_loopback_is_no_endpoint(
    refused: Refused, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(SECRET_VARIABLE, "correct horse battery staple")
    line = ["launch", "--nnodes", "2", "--run-id", "x", "--rdzv-endpoint"]
    sentence = refused(*line, "127.1:29411", "train.py")
    assert "--rdzv-endpoint 127.1:29411: on this host that is the loopback address 127.0.0.1" in (
        sentence
    )
    for address in ("127.0.0.2", "localhost"):
        options = ["192.0.2.1:29411", "--local-addr", address]
        assert f"--local-addr {address}: on this host" in refused(*line, *options, "train.py")


def test_read_only_run_directory(refused: Refused, folder: Path) -> None:
    if os.geteuid() == 0:
        where = Path("/proc/ftrain-run")  # root may write everywhere else
    else:
        where = folder / "locked"
        where.mkdir(mode=0o500)
    sentence = refused("launch", "--run-dir", str(where), "train.py")
    assert f"the run directory {where} can't be written" in sentence
    assert "--run-dir" in sentence


def test_log_directory_that_can_not_be_made(refused: Refused) -> None:
    sentence = refused("launch", "--log-dir", "train.py/x", "train.py")
    assert "train.py/x can't be written (Not a directory): choose another with --log-dir" in (
        sentence
    )


def test_run_directory_is_a_file(refused: Refused) -> None:
    assert "can't be written" in refused("launch", "--run-dir", "train.py/x", "train.py")


def test_no_versions_can_be_put_into_a_file(refused: Refused, folder: Path) -> None:
    sentence = refused("launch", "checkpoint.dir=train.py/x", "train.py")
    assert f"can be written to {folder / 'train.py/x'} ({folder / 'train.py'} is no dir" in sentence
    sentence = refused("launch", "checkpoint.dir=/proc/x", "train.py")  # where not even root may
    assert "no checkpoint can be written to /proc/x (/proc: No such file" in sentence
    assert "checkpoint.dir" in sentence


def test_foreign_run_directory(refused: Refused, folder: Path) -> None:
    run = folder / "run"
    open_run_directory(run, check_script("train.py", module=False), world_size=1).close()
    (folder / "other.py").write_text("print('another')\n")
    assert "another script" in refused("launch", "--run-dir", "run", "other.py")
    assert "belongs to run" in refused("launch", "--run-dir", "run", "--run-id", "x", "train.py")
    (run / "run.json").write_text("{torn")
    assert "run.json is not readable" in refused("launch", "--run-dir", "run", "train.py")


def test_a_run_directory_with_and_without_replica_groups(refused: Refused, folder: Path) -> None:
    """Else it would begin at step 0 beside what is there."""
    script = check_script("train.py", module=False)
    open_run_directory(folder / "one", script, world_size=1).close()
    text = refused("launch", "--replica-groups=2", "--run-dir=one", "train.py")
    assert f"or move what is in it to {folder}/one/group-0" in text
    for number in range(2):
        place = folder / "many" / f"group-{number}"
        open_run_directory(place, script, world_size=1).close()
    text = refused("launch", "--run-dir=many", "train.py")
    assert "a run of 2 replica groups" in text
    assert "launch it with --replica-groups" in text
    assert "say many/group-0" in refused("checkpoints", "list", "many")


def test_run_directory_in_use(refused: Refused, folder: Path) -> None:
    run = folder / "run"
    script = check_script("train.py", module=False)
    held = open_run_directory(run, script, world_size=1)
    sentence = refused("launch", "--run-dir", "run", "train.py")
    assert f"in use by another process (pid {os.getpid()})" in sentence
    held.close()
    open_run_directory(run, script, world_size=1).close()


def test_bad_run_id(refused: Refused) -> None:
    assert "run id" in refused("launch", "--run-id", "a/b", "train.py")


def test_unknown_command(refused: Refused) -> None:
    assert "one of launch, status" in refused("lunch")
    assert "ftrain launch train.py" in refused("train.py")


def test_status_of_nothing(refused: Refused, folder: Path) -> None:
    for command in (["status"], ["report"], ["inject", "kind=sigkill"]):
        said = [refused(command[0], place, *command[1:]) for place in ("gone", str(folder))]
        assert said[0] == "ftrain: there is no run directory gone\n"
        assert said[1] == f"ftrain: {folder} is not a run directory: it has no run.json\n"


def test_configuration_is_printed_without_a_script(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["launch", "--cfg", "job", "snapshot=off"]) == 0
    assert "snapshot:\n  enabled: false\n" in capsys.readouterr().out
