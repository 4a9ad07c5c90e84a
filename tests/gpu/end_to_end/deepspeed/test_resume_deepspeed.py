"""DeepSpeed ZeRO under NCCL: after a SIGKILL, the bits of a run without ftrain."""

import os
import signal

import gpu_controls
import pytest
import test_deepspeed_engine as on_cpu
import torch
from resume_runs import (
    FAULT_AT,
    STEPS_WITHOUT_DDP,
    TIMEOUT_S,
    assert_same,
    killed,
    launching,
    results,
    torchrun,
    until,
    waiting,
    with_nans,
    write_options,
)

SCRIPT = "resume_deepspeed_job.py"

pytestmark = [pytest.mark.gpus(2), pytest.mark.needs("deepspeed"), pytest.mark.timeout(600)]
group, engine = on_cpu.group, on_cpu.engine  # fixtures


@pytest.fixture
def warm(warm_frameworks):
    with warm_frameworks():
        yield


@pytest.fixture(scope="module")
def plain(tmp_path_factory, warm_frameworks):
    cases = ["zero1", "zero2", "zero3", "engine", "zero2_skipping"]
    with warm_frameworks():
        return torchrun(tmp_path_factory.mktemp("plain"), SCRIPT, cases, steps=STEPS_WITHOUT_DDP)


@pytest.mark.end_to_end
@pytest.mark.usefixtures("warm")
@pytest.mark.parametrize(
    ("case", "source"),
    [("zero1", "memory"), ("zero2", "parity"), ("zero3", "disk")],
)
def test_a_killed_job_ends_as_without_ftrain(tmp_path, plain, case, source):
    found = killed(tmp_path, SCRIPT, case, source, STEPS_WITHOUT_DDP)
    assert_same(found, plain[case])
    assert found[0]["state"]["skipped"] == (2 if case == "zero1" else 0)  # which is in float16


@pytest.mark.end_to_end
@pytest.mark.usefixtures("warm")
def test_nans_leave_no_trace_but_the_skipped_batch(tmp_path, plain):
    found = with_nans(tmp_path, SCRIPT, "zero2_skipping", STEPS_WITHOUT_DDP)
    assert_same(found, plain["zero2_skipping"])


@pytest.mark.end_to_end
def test_the_checkpoint_engine_resumes_a_killed_job(tmp_path, plain):
    """DeepSpeed is imported as in a real job here, and does not come from a warm image."""
    write_options(
        tmp_path, ftrain=True, cases=["engine"], steps=STEPS_WITHOUT_DDP, fault_at=FAULT_AT
    )
    with launching(tmp_path, SCRIPT, "--nproc-per-node=2") as launch:
        waiting(launch, 0)
        until(launch, (tmp_path / "checkpoints" / "latest").exists)
        os.kill(waiting(launch, 1)[0], signal.SIGKILL)
        assert launch.wait(TIMEOUT_S) == 0
    assert (tmp_path / "started-1").read_text().split() == ["0", "4"]
    assert_same(results(tmp_path, "engine", 2), plain["engine"])


def test_the_checkpoint_engine_copies_after_the_kernels_before_the_save(engine, tmp_path):
    live = torch.zeros(1 << 20, device="cuda")[1000:]
    gpu_controls.busy(0.5)
    live.add_(1)
    on_cpu.save(engine, tmp_path, "a", {"optimizer_state_dict": {"moments": live}})
    on_cpu.commit(engine)
    live.fill_(2.0)
    assert on_cpu.moments(engine, tmp_path, "a") == 1.0
