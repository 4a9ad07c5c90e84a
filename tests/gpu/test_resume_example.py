"""The README's first command with a CUDA build of torch, on two GPUs and without them."""

import os
import re
import shlex
import shutil
import subprocess
import sys

import pytest
from launching import rows
from resume_runs import HERE

ROOT = HERE.parents[1]
COMMAND = re.search(r"^ftrain (launch .*)", (ROOT / "README.md").read_text(), re.MULTILINE)[1]
SMALL = " --preset 0.5m --seq=16 --batch-size=2"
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


def launch(folder, example, command, **environment):
    """Run the example as train.py, through a SIGKILL at step 50; returns the output."""
    shutil.copy(ROOT / "examples/starter/ftrain.yaml", folder)
    (folder / "train.py").write_text(WATCHED.format(path=str(ROOT / "examples" / example)))
    done = subprocess.run(
        [sys.executable, "-m", "ftrain.launch.cli", *shlex.split(command), "--steps=70"],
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
    assert incident["restore"]["version"]["step"] > 0
    losses = [float(loss) for loss in re.findall(r"validation loss ([\d.]+)", done.stdout)]
    losses = losses or [float(loss) for loss in re.findall(r"training loss ([\d.]+)", done.stdout)]
    assert losses[-1] < losses[0] - 1
    return done.stdout


@pytest.mark.gpus(2)
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("example", "more"), [("starter/train.py", ""), ("llama/train.py", SMALL)])
def test_the_readme_command_trains_through_a_sigkill_on_two_gpus(tmp_path, example, more):
    shown = launch(tmp_path, example, COMMAND + more)
    assert "rank 0: nccl, GPU 0." in shown
    assert "rank 1: nccl, GPU 1." in shown


@pytest.mark.timeout(600)
def test_it_trains_on_the_cpu_without_a_gpu(tmp_path):
    shown = launch(tmp_path, "starter/train.py", COMMAND, CUDA_VISIBLE_DEVICES="")
    assert "rank 1: gloo," in shown


@pytest.mark.timeout(600)
def test_it_trains_on_the_cpu_with_too_few_gpus(tmp_path):
    command = COMMAND + SMALL
    shown = launch(tmp_path, "llama/train.py", command, CUDA_VISIBLE_DEVICES="0")
    assert "rank 1: gloo," in shown
    assert "training on the CPU" in shown
