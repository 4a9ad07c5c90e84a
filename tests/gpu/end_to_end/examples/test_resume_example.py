"""The README's first command with a CUDA build of torch, on GPUs and without them."""

import re
import shlex
import shutil

import pytest
from launching import PATIENT, run_launch
from locations import ROOT
from resume_runs import gpu_of

COMMAND = re.search(r"^ftrain launch (.*)", (ROOT / "README.md").read_text(), re.MULTILINE)[1]
SMALL = " --preset 0.5m --seq=8 --batch-size=4"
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
    """Run the example as train.py, on the default schedule."""
    shutil.copy(ROOT / "examples/starter/ftrain.yaml", folder)
    (folder / "train.py").write_text(WATCHED.format(path=str(ROOT / "examples" / example)))
    options = {"script": None, "settings": PATIENT, "env": environment, "timeout_s": 550}
    return run_launch(folder, *shlex.split(command), **options)


@pytest.mark.end_to_end
@pytest.mark.gpus(2)
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("example", "command"),
    [
        ("starter/train.py", COMMAND + " --steps=70"),
        ("llama/train.py", COMMAND.replace("at_step=50", "at_step=12") + SMALL + " --steps=30"),
    ],
    ids=["starter", "llama"],
)
def test_the_readme_command_trains_through_a_sigkill_on_gpus(tmp_path, example, command):
    done = launch(tmp_path, example, command)
    (incident,) = done.events("incident")
    assert "SIGKILL" in incident["cause"]
    assert incident["restore"]["level"] == "memory"
    assert incident["restore"]["version"]["step"] > 0
    losses = re.findall(r"validation loss ([\d.]+)", done.shown)
    losses = losses or re.findall(r"training loss ([\d.]+)", done.shown)
    assert float(losses[-1]) < float(losses[0]) - 1
    assert "rank 0: nccl, GPU 0." in done.shown
    assert f"rank 1: nccl, GPU {gpu_of(1)}." in done.shown


@pytest.mark.end_to_end
@pytest.mark.timeout(600)
def test_it_trains_on_the_cpu_without_a_gpu(tmp_path):
    done = launch(tmp_path, "starter/train.py", COMMAND + " --steps=70", CUDA_VISIBLE_DEVICES="")
    assert "Restarted from memory" in done.shown
    assert "rank 1: gloo," in done.shown


@pytest.mark.end_to_end
@pytest.mark.timeout(600)
def test_it_trains_on_the_cpu_with_too_few_gpus(tmp_path):
    command = "--nproc-per-node=2 train.py --steps=2" + SMALL
    shown = launch(tmp_path, "llama/train.py", command, CUDA_VISIBLE_DEVICES="0").shown
    assert "rank 1: gloo," in shown
    assert "training on the CPU" in shown
