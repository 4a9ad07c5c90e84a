"""Inductor and CUDA graphs: after a SIGKILL, the bits of a run without ftrain."""

import pytest
from resume_runs import STEPS_WITHOUT_DDP, assert_same, killed, torchrun

SCRIPT = "resume_compiled_job.py"


@pytest.mark.end_to_end
@pytest.mark.gpus(2)
@pytest.mark.timeout(600)
@pytest.mark.parametrize("case", ["inductor", "reduce_overhead", "whole_step"])
def test_a_killed_job_ends_as_without_ftrain(tmp_path, case):
    plain = torchrun(tmp_path / "plain", SCRIPT, [case], steps=STEPS_WITHOUT_DDP)
    assert_same(killed(tmp_path, SCRIPT, case, "memory", STEPS_WITHOUT_DDP), plain[case])
