"""FSDP version 1 under Trainer and Accelerate: a killed job ends as one without ftrain."""

import pytest
from resume_runs import STEPS_WITHOUT_DDP, assert_same, killed, torchrun

SCRIPT = "resume_fsdp1_job.py"


def soak(*values):
    return pytest.param(*values, marks=pytest.mark.soak)


def weights_in(folder):
    paths = folder.glob("*/checkpoint-*/*.safetensors")
    return {path.relative_to(folder): path.read_bytes() for path in paths}


@pytest.mark.end_to_end
@pytest.mark.gpus(2)
@pytest.mark.needs("peft")
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("case", "source"),
    [
        ("accelerate_zero2_fp16", "memory"),  # Trainer is in test_gpu_accelerate_launch.py
        soak("trainer_bf16_upcast_recompute", "memory"),
        soak("trainer_flat_lora", "memory"),
        soak("trainer_lora_bf16", "disk"),
        soak("accelerate_unsharded_bf16", "memory"),
        soak("accelerate_offload", "disk"),
    ],
)
def test_a_killed_job_ends_as_without_ftrain(tmp_path, warm_frameworks, case, source):
    with warm_frameworks():
        plain = torchrun(tmp_path / "plain", SCRIPT, [case], steps=STEPS_WITHOUT_DDP)
        assert_same(killed(tmp_path, SCRIPT, case, source, STEPS_WITHOUT_DDP), plain[case])
    if case.startswith("trainer"):  # its own checkpoints
        assert weights_in(tmp_path) == weights_in(tmp_path / "plain") != {}
