"""``ftrain launch --attach accelerate launch``: after a kill, the weights of Accelerate alone."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
import yaml
from launching import run_launch
from locations import GPU_SCRIPTS
from s3_server import free_port

JOB = str(GPU_SCRIPTS / "accelerate_launch_job.py")
ACCELERATE = str(Path(sys.executable).with_name("accelerate"))
FSDP = {
    "fsdp_auto_wrap_policy": "TRANSFORMER_BASED_WRAP",
    "fsdp_state_dict_type": "FULL_STATE_DICT",
}
FILES = {
    ("FSDP", 1): {"fsdp_config": {**FSDP, "fsdp_version": 1}},
    ("FSDP", 2): {"fsdp_config": {**FSDP, "fsdp_version": 2, "fsdp_reshard_after_forward": True}},
    ("DEEPSPEED", None): {"deepspeed_config": {"zero_stage": 2, "gradient_accumulation_steps": 1}},
}


def start_ranks_warm(monkeypatch, kind, folder):
    """For DeepSpeed, Accelerate appends its working directory to the ranks' PYTHONPATH."""
    if kind == "DEEPSPEED" and "WARM_START_PATH" in os.environ:
        monkeypatch.setenv("WARM_START_PATH", f"{os.environ['PYTHONPATH']}{os.pathsep}{folder}")


@pytest.mark.end_to_end
@pytest.mark.gpus(2, shared=False)  # Accelerate counts the GPUs
@pytest.mark.needs("accelerate", "deepspeed")
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("kind", "version"), FILES)
def test_a_config_file_gives_the_same_job(tmp_path, monkeypatch, warm_frameworks, kind, version):
    settings = {"distributed_type": kind, "mixed_precision": "bf16", "num_processes": 2}
    settings |= {"compute_environment": "LOCAL_MACHINE", "use_cpu": False, "num_machines": 1}
    settings |= {"main_process_port": free_port(), **FILES[kind, version]}
    file = tmp_path / "accelerate" / "default_config.yaml"
    file.parent.mkdir()
    file.write_text(yaml.safe_dump(settings))
    command = "launch", "--config_file", file, JOB
    plain = tmp_path / "plain"
    plain.mkdir()
    with warm_frameworks():
        start_ranks_warm(monkeypatch, kind, plain)
        subprocess.run([ACCELERATE, *command], cwd=plain, check=True, timeout=400)
        start_ranks_warm(monkeypatch, kind, tmp_path)
        kill = "faults=kill_rank", "faults.at_step=5"
        run_launch(
            tmp_path, *kill, "--attach", "accelerate", *command, script=None, checks=["exact"]
        )
    ours, theirs = (torch.load(f / "result.pt", weights_only=True) for f in (tmp_path, plain))
    assert ours["setup"] == theirs["setup"] == [kind, version, 2]
    torch.testing.assert_close(ours["weights"], theirs["weights"], rtol=0, atol=0)
