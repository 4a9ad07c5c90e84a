"""In most steps of a healthy job, no ftrain function runs for a collective."""

import json

import pytest
from launching import launched
from locations import SCRIPTS

from ftrain.runtime.extensions.diagnosis.sampling import FIRST_STEPS, SAMPLE_EVERY

JOB = SCRIPTS / "pytorch/counted_job.py"
KERNEL = "ftrain.runtime.extensions.diagnosis.hooks:begin"


def calls_of_each_step(folder, *tokens):
    """Of both ranks.  A busy machine is no slowdown here."""
    tokens += "--nproc-per-node=2", "detection.slow_ratio=1000"
    with launched(folder, JOB.read_text(), *tokens) as launch:
        assert launch.wait(280) == 0
    return [json.loads((folder / f"calls-{rank}.json").read_text()) for rank in (0, 1)]


def untimed(steps):
    """The steps outside the sample, once the count has shown the kernels in exactly the others."""
    timed = [number for number, calls in enumerate(steps) if KERNEL in calls]
    assert timed == [*range(FIRST_STEPS), SAMPLE_EVERY]
    assert steps[SAMPLE_EVERY][KERNEL] >= 23  # DDP, FSDP2 and the script
    # Some features act once in a forward or backward pass, but none for each collective.
    with_few = [calls for number, calls in enumerate(steps) if number % 2 == 0]
    with_many = [calls for number, calls in enumerate(steps) if number % 2]
    assert max(with_few, key=with_few.count) == max(with_many, key=with_many.count)
    return [calls for number, calls in enumerate(steps) if number not in timed]


def of_collectives(calls):
    """The calls into the modules that deal with collectives."""
    modules = ".diagnosis.", ".collective_kernels:", ".heartbeat:", ".hook_cost:"
    return {name: count for name, count in calls.items() if any(m in name for m in modules)}


@pytest.mark.end_to_end
def test_most_steps_of_ddp_and_fsdp2_call_no_ftrain_function_for_a_collective(tmp_path):
    for steps in calls_of_each_step(tmp_path):
        assert not any(map(of_collectives, untimed(steps)))


@pytest.mark.end_to_end
def test_one_setting_records_every_step(tmp_path):
    for steps in calls_of_each_step(tmp_path, "detection.record_collectives=always"):
        assert all(KERNEL in calls for calls in steps)
