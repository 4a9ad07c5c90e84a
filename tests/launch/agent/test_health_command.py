"""The user's health command."""

from __future__ import annotations

import asyncio
import shlex
import sys
from pathlib import Path

import pytest

from ftrain.comms.errors import UsageError
from ftrain.configs.schema import DetectionConfig
from ftrain.launch.agent.health import HealthCheck
from ftrain.launch.agent.reaper import Reaper
from ftrain.launch.common.validation.health_command import require_runnable

pytestmark = pytest.mark.usefixtures("no_other_children")


def check(command, timeout_s=60.0):
    async def run():
        reaper, done = Reaper(), asyncio.get_running_loop().create_future()
        config = DetectionConfig(health_command=command, health_timeout_s=timeout_s)
        HealthCheck(config, 5, reaper, done.set_result)
        problem = await done
        while reaper._watched:
            await asyncio.sleep(0.01)
        return problem

    return asyncio.run(run())


def test_the_exit_code_decides():
    assert check("sh -c 'echo fine; test $FTRAIN_NODE = 5'") == ""
    said = check("sh -c 'echo GPU 0; echo Xid 79 >&2; exit 3'")
    assert said == "its health command failed with exit code 3: GPU 0 Xid 79"
    assert "could not be started: No such file" in check("./not-there")


def test_no_shell_expands_the_arguments(tmp_path: Path):
    assert check(f"touch {tmp_path}/$FTRAIN_NODE;*") == ""
    assert [path.name for path in tmp_path.iterdir()] == ["$FTRAIN_NODE;*"]


def test_output_is_short_plain_text():
    program = r"import os; os.write(1, b'x' * 60000 + b'\x1b[2J\xff\r\nend'); os._exit(1)"
    said = check(shlex.join([sys.executable, "-Sc", program]))
    assert said.endswith("xxx [2J\ufffd end")
    assert len(said) < 600


def test_a_command_that_hangs_is_killed():
    assert check("sleep 600", 0.1) == "its health command did not finish within 0.1 s"


@pytest.mark.parametrize(
    ("command", "said"),
    [
        ("true | grep ok", "runs without a shell"),
        ("sh -c 'true", "check its quotes"),
        ("no-such-check -r 1", "'no-such-check' is not an executable program"),
    ],
)
def test_a_command_that_cannot_work_is_refused(command, said):
    with pytest.raises(UsageError, match=said):
        require_runnable(command)
