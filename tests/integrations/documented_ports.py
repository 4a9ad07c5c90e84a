"""The two scripts in each diff of docs/frameworks.md: before the port, and after it."""

import os
import re
import subprocess
import sys

from framework_runs import _RUN_SCRIPT, HERE, _prepare, _results, launched, rows
from s3_server import free_port

from ftrain.launch.agent.rank_environment import server_environment

_PAGE = HERE.parents[1] / "docs" / "frameworks.md"


def scripts(folder, heading, framework, counter):
    """Writes port_job.py around the diff under ``heading``; returns (unported, ported)."""
    section = _PAGE.read_text().split(f"\n## {heading}\n")[1]
    diff = re.search(r"```diff\n(.*?)```", section, re.DOTALL)[1].splitlines(keepends=True)
    paths = folder / "unported.py", folder / "ported.py"
    for path, dropped, imports in zip(paths, "+-", ("", "import ftrain\n"), strict=True):
        loop = "".join(line[1:] or "\n" for line in diff if line[0] != dropped)
        setup = (HERE / "port_job.py").read_text()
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
    """The results of two ranks under ``ftrain launch``, which must have nothing to warn of."""
    _prepare(folder, script, {"kills": kills})
    tokens = ("--nproc-per-node=2", "--max-restarts=9", "launch.threads_per_rank=1", *tokens)
    with launched(folder, script.read_text(), *tokens) as launch:
        assert launch.wait(280) == 0
        assert len(list(folder.glob("reached-*"))) == len(kills)
        events = rows(launch.run_dir / "events.jsonl")
        plans = [one["formation"]["restore"] for one in events if one["kind"] == "formation"]
        assert [plan["level"] for plan in plans[1:]] == ["memory"] * len(kills)
        for complaint in ("could not reproduce", "may differ", "not saved", "in no snapshot"):
            assert complaint not in launch.shown
    return _results(folder)
