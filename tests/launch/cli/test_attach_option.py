"""Which programs ``--attach`` accepts, and how it finds their scripts."""

import sys
from types import SimpleNamespace

import pytest

import ftrain
from ftrain.configs.parser.resolve import resolve
from ftrain.launch.cli.verify import _compare
from ftrain.launch.common.validation.launchers import refuse_launcher
from ftrain.launch.supervisor.options import parse_launch
from ftrain.launch.supervisor.programs import with_command
from ftrain.recovery.protocol.divergence import TraceRecord


def test_verify_notices_a_program_that_resumes_from_an_earlier_runs_output():
    def launch(number, **_):
        return [TraceRecord(step, 0, 0, True, 0, 0, ()) for step in range(4 * (number - 1), 9)]

    runs = SimpleNamespace(launch=launch, began_ns=lambda _: 0, output_read=lambda _: "")
    result = _compare(runs)
    assert result.verdict == "inconclusive"
    assert "resumes by itself from its output directory" in result.remedy


def program(*words):
    request = parse_launch(["--attach", *words])
    request = with_command(request, resolve(request.overrides, None))
    return ["-m"] * request.module + list(request.argv)


def test_a_command_of_trl_runs_its_script():
    assert program("trl", "sft", "--max_steps=3") == ["-m", "trl.scripts.sft", "--max_steps=3"]


@pytest.mark.parametrize(
    ("name", "text"), [("ldd", "ldd is none"), ("acelerate", "and no command in PATH")]
)
def test_a_program_that_ranks_cannot_run_is_refused(name, text):
    with pytest.raises(ftrain.UsageError, match=text):
        program(name)


def test_a_command_that_pip_has_wrapped_in_sh_is_a_script(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    command = tmp_path / "acme-train"
    command.write_text(f"#!/bin/sh\n'''exec' {sys.executable} \"$0\" \"$@\"\n' '''\n")
    command.chmod(0o755)
    (tmp_path / "python").touch()
    assert program("acme-train", "-x") == [str(command), "-x"]


def test_other_commands_are_no_launchers():
    for command in ("", "accelerate env", "git log torchrun", "python train.py --deepspeed a.json"):
        assert refuse_launcher(command.split()) is None
