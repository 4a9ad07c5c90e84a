"""``ftrain.attach`` under NCCL: after a SIGKILL, the bits of a run without ftrain."""

import pytest
from resume_runs import assert_same, killed, torchrun


@pytest.mark.end_to_end
@pytest.mark.gpus(2)
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("script", "case"),
    [
        pytest.param("resume_trainer_job.py", "lora", marks=pytest.mark.needs("peft")),
        pytest.param("resume_lightning_job.py", "lightning", marks=pytest.mark.needs("lightning")),
    ],
)
def test_a_killed_trainer_ends_as_without_ftrain(tmp_path, warm_frameworks, script, case):
    with warm_frameworks():
        plain = torchrun(tmp_path / "plain", script, [case])
        assert_same(killed(tmp_path, script, case, "memory"), plain[case])
