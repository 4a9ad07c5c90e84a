"""The check of budget_job.py, for the CPU and the GPU tier."""

import os
import subprocess
import sys

from launching import launched
from locations import SCRIPTS

JOB = SCRIPTS / "pytorch/budget_job.py"


def ends(folder):
    return [(folder / f"end-{rank}").read_text().split() for rank in range(2)]


def require_undisturbed_weights(folder):
    tokens = "--local-nodes=2", "snapshot.overhead_max=0.005"
    with launched(folder, JOB.read_text(), *tokens) as launch:
        assert launch.wait(280) == 0
        incidents = launch.events("incident")
        assert [one["restore"]["level"] for one in incidents] == ["memory", "parity"]
    (plain := folder / "plain").mkdir()
    command = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2"]
    command += ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
    environment = {**os.environ, "STEPS": ends(folder)[0][0]}
    subprocess.run([*command, JOB], cwd=plain, env=environment, check=True, timeout=280)
    assert ends(folder) == ends(plain)
