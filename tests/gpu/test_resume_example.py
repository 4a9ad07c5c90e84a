"""The README's first command with a CUDA build of torch, on two GPUs and without them."""

import os
import re
import shlex
import subprocess
import sys

import pytest
from launching import rows
from resume_runs import HERE

ROOT = HERE.parents[1]
# Reports where each rank trains, and leaves the example as it is.
WATCHED = """
import runpy, torch, torch.distributed as dist, ftrain
destroy = dist.destroy_process_group
def report():
    gpu = torch.cuda.current_device() if torch.cuda.is_initialized() else None
    print(f"rank {{dist.get_rank()}}: {{dist.get_backend()}}, GPU {{gpu}}.", flush=True)
    destroy()
dist.destroy_process_group = report
runpy.run_path({path!r}, run_name="__main__")
"""


def launch(folder, *more, **environment):
    """Run the README's command; its output, and the step that was restored from memory."""
    command = re.search(r"&& \.venv/bin/ftrain (launch .*)", (ROOT / "README.md").read_text())[1]
    script = next(word for word in shlex.split(command) if word.endswith(".py"))
    (folder / script).parent.mkdir(parents=True)
    (folder / script).write_text(WATCHED.format(path=str(ROOT / script)))
    done = subprocess.run(
        [sys.executable, "-m", "ftrain.launch.cli", *shlex.split(command), *more],
        cwd=folder,
        env=os.environ | environment,
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        timeout=550,
    )
    assert done.returncode == 0, done.stdout
    events = rows(folder / "ftrain-runs" / "train" / "events.jsonl")
    (incident,) = (event for event in events if event["kind"] == "incident")
    assert "SIGKILL" in incident["cause"], done.stdout
    assert incident["restore"]["level"] == "memory"
    assert incident["restore"]["version"]["step"] >= 45
    losses = [float(loss) for loss in re.findall(r"validation loss ([\d.]+)", done.stdout)]
    assert losses[-1] < losses[0] - 1
    return done.stdout


@pytest.mark.gpus(2)
@pytest.mark.timeout(600)
def test_the_readme_command_trains_through_a_sigkill_on_two_gpus(tmp_path):
    shown = launch(tmp_path, "--steps=70", "--seq=16")
    assert "rank 0: nccl, GPU 0." in shown
    assert "rank 1: nccl, GPU 1." in shown


@pytest.mark.timeout(600)
@pytest.mark.parametrize("gpus", ["", "0"], ids=["none", "one"])
def test_it_trains_on_the_cpu_without_a_gpu_for_each_rank(tmp_path, gpus):
    shown = launch(tmp_path, "--steps=70", "--seq=16", CUDA_VISIBLE_DEVICES=gpus)
    assert "rank 1: gloo," in shown
    assert ("training on the CPU" in shown) == bool(gpus)
