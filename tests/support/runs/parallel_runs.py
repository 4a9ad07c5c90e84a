"""Runs of the scripts that train parallel_model.py, and the digests that their ranks leave."""

import json
import subprocess
import sys


def results(folder, ranks):
    return [json.loads((folder / f"result{rank}.json").read_text()) for rank in range(ranks)]


def under_torchrun(folder, ranks, script, *arguments):
    """The ranks' results without ftrain."""
    folder.mkdir()
    command = [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={ranks}"]
    command += ["--standalone", "--local-addr=127.0.0.1", script, *arguments, "plain"]
    with (
        (folder / "output").open("w") as log,
        subprocess.Popen(command, cwd=folder, stdout=log, stderr=log) as torchrun,
    ):
        try:
            assert torchrun.wait(200) == 0, (folder / "output").read_text()
        finally:
            torchrun.terminate()  # SIGKILL would leave its ranks behind
    return results(folder, ranks)
