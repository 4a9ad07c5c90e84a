"""The folder in which a test runs cluster_job.py, and what the job leaves there."""

import functools
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from launch_checks import Expected, check_launch
from launching import INTERVAL, rows, wait_for, with_settings
from locations import ROOT, SCRIPTS

RECIPES = ROOT / "examples/clusters"
JOB = SCRIPTS / "clusters/cluster_job.py"
PATH = f"{Path(sys.executable).parent}:{os.environ['PATH']}"  # has the command `ftrain`
SETTINGS = with_settings(["detection.node_lease_s=10"])


def weights_in(folder):
    return [(Path(folder) / f"weights-{rank}").read_text() for rank in (0, 1)]


@functools.cache
def undisturbed_weights(script=JOB):
    """From plain PyTorch under torchrun."""
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2"]
    loopback = ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run([*torchrun, *loopback, script, "plain"], cwd=folder, check=True, timeout=240)
        return weights_in(folder)


class Run:
    """The job is slow until :meth:`hurry` is called."""

    def __init__(self, folder):
        self.folder, self.run_dir = folder, folder / "my-run"
        shutil.copy(JOB, folder / "train.py")
        (folder / "slow").touch()
        (folder / "steps").touch()

    def hurry(self):
        (self.folder / "slow").unlink()

    def events(self, kind):
        return [event for event in rows(self.run_dir / "events.jsonl") if event["kind"] == kind]

    def check(self, **expected):
        check_launch(self.run_dir, self.shown, Expected(**expected))

    def members(self):
        """The nodes that had ranks, in each generation of each launch."""
        return [[p["node"] for p in e["formation"]["places"]] for e in self.events("formation")]

    def exit_codes(self):
        return [event["data"]["exit_code"] for event in self.events("end")]

    def steps(self):
        """The slow steps, in the order in which they were taken."""
        return [int(line) for line in (self.folder / "steps").read_text().split()]

    def trains(self, generations):
        """Wait for that many generations, and then for steps that include a snapshot."""
        self.wait_for(lambda: len(self.members()) >= generations)
        before = len(self.steps())
        self.wait_for(lambda: len(self.steps()) >= before + INTERVAL + 2)

    def wait_for(self, question):
        return wait_for(lambda: question() or self.keep_running(), 120)

    def keep_running(self):
        """Called during every wait: do the scheduler's work, and fail if it has given up."""
