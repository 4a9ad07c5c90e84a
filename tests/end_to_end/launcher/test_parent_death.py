"""A process dies with its parent even while it is still starting up."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from launching import launched, wait_for

# Python imports this first, so the module never reaches its main(): an endlessly slow start.
SLOW_START = """
import pathlib, sys, time
if {module!r} in sys.orig_argv:
    pathlib.Path({marker!r}).touch()
    time.sleep(600)
"""
# A rank that first runs after the agent and the process that forked it have both died.
ADOPTED_BY_ANOTHER = """
import os, select
from ftrain.launch.worker.fork_server import _bind_to_agent

if (dead := os.fork()) == 0:
    os._exit(0)
os.waitpid(dead, 0)
select.select = lambda *_: os._exit(1)  # there is no process to wait for
_bind_to_agent(dead, dead)
"""


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    ("module", "options"),
    [
        ("snapshot.manager", ""),
        ("launch.agent", ""),
        ("launch.worker.fork_server", ""),
        ("checkpoint.remote.worker", "checkpoint.remote=file://{}/remote"),
        ("launch.coordinator.fleet_coordinator", "--replica-groups=1"),
    ],
)
def test_a_starting_process_dies_with_the_supervisor(tmp_path, monkeypatch, module, options):
    marker = tmp_path / "starting"
    source = SLOW_START.format(module=f"ftrain.{module}", marker=str(marker))
    (tmp_path / "sitecustomize.py").write_text(source)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    with launched(tmp_path, "x = 1\n", *options.format(tmp_path).split()) as launch:
        wait_for(marker.exists, 60)
        launch.popen.kill()
        assert launch.gone_after(10), launch.processes()


def test_a_rank_whose_agent_died_does_not_wait_for_its_new_parent():
    done = subprocess.run([sys.executable, "-c", ADOPTED_BY_ANOTHER], timeout=60, check=False)
    assert done.returncode == -9
