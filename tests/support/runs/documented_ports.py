"""The two scripts in each diff of docs/reference/frameworks.md: before the port, and after it."""

import os
import re
import subprocess
import sys

from framework_runs import _RUN_SCRIPT, JOBS, _prepare, _results, as_a_user, preempted
from locations import ROOT
from s3_server import free_port

from ftrain.launch.agent.rank_environment import server_environment

_PAGE = ROOT / "docs/reference/frameworks.md"


def scripts(folder, heading, framework, counter):
    """Writes port_job.py around the diff under ``heading``; returns (unported, ported)."""
    section = _PAGE.read_text().split(f"\n## {heading}\n")[1]
    diff = re.search(r"```diff\n(.*?)```", section, re.DOTALL)[1].splitlines(keepends=True)
    paths = folder / "unported.py", folder / "ported.py"
    for path, dropped, imports in zip(paths, "+-", ("", "import ftrain\n"), strict=True):
        loop = "".join(line[1:] or "\n" for line in diff if line[0] != dropped)
        setup = (JOBS / "port_job.py").read_text()
        path.write_text(f"{imports}{framework}\n{setup}\n{loop}\nfinish({counter})\n")
    assert "ftrain" not in paths[0].read_text()
    return paths


def under_torchrun(folder, script, **options):
    """The results of two ranks.  They start as a fork server does, to share its warm image."""
    _prepare(folder, script, options)
    (folder / "run_script.py").write_text(_RUN_SCRIPT)
    python = [sys.executable, "-P"]
    place = ["--nproc-per-node=2", "--master-addr=127.0.0.1", f"--master-port={free_port()}"]
    command = [*python, "-m", "torch.distributed.run", *place, "--no-python"]
    done = subprocess.run(
        [*command, *python, "run_script.py", "plain"],
        cwd=folder,
        env=server_environment(dict(os.environ), 1),
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return _results(folder)


def with_kills(folder, script, kills, *tokens):
    """The results after kills, a stop within an update and a new launch, with no warning."""
    options = {"snapshots": ["snapshot.every_steps=9"], "saves_all": True}
    preempted(folder, script, kills, ["batch", 27], **options)
    return as_a_user(folder, script, [], *tokens, saves_all=True)
