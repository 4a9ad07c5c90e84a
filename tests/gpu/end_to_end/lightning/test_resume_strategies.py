"""FSDPStrategy and DeepSpeedStrategy: a killed job ends as one without ftrain."""

import pytest
from resume_runs import (
    STEPS,
    TIMEOUT_S,
    assert_same,
    killed,
    launching,
    results,
    torchrun,
    write_options,
)

SCRIPT = "resume_strategies_job.py"

pytestmark = [pytest.mark.gpus(2), pytest.mark.needs("deepspeed"), pytest.mark.timeout(900)]


@pytest.fixture(autouse=True)
def _warm(warm_frameworks):
    with warm_frameworks():
        yield


def check(folder, case, source, plain):
    saves = case.startswith("lightning")
    # Its save gets a snapshot. With DeepSpeed, Lightning's seventh step is the run's eighth.
    options = {"snapshots": [8 if "zero" in case else 7]} if saves else {}
    found = killed(folder / case, SCRIPT, case, source, **options)
    assert_same(found, plain[case])
    if saves:  # a restart from the disk has undone one of its checkpoints
        ours, theirs = (folder / run / case for run in (case, "plain"))
        assert files_in(ours) == files_in(theirs) != set()


def files_in(folder):
    return {path.relative_to(folder) for path in folder.rglob("*")}


@pytest.mark.end_to_end
def test_lightning_and_fabric_with_fsdp_and_with_deepspeed(tmp_path):
    cases = ["lightning_bf16_recompute", "fabric_hybrid_flat_fp16", "fabric_zero2_bf16"]
    cases += ["lightning_zero3_bf16"]  # last, because ZeRO-3 patches torch for good
    plain = torchrun(tmp_path / "plain", SCRIPT, cases)
    for case in cases:
        check(tmp_path, case, "memory", plain)


@pytest.mark.soak
@pytest.mark.parametrize(
    ("case", "source"),
    [
        ("lightning_flat_offload_folders", "disk"),
        ("lightning_zero1_fp16", "memory"),
        ("lightning_zero2_bf16", "disk"),
    ],
)
def test_other_settings(tmp_path, case, source):
    plain = torchrun(tmp_path / "plain", SCRIPT, [case])
    check(tmp_path, case, source, plain)


@pytest.mark.soak
def test_a_run_continues_although_deepspeed_has_counted_beyond_max_steps(tmp_path):
    case, more = "lightning_zero2_bf16", STEPS + 2
    plain = torchrun(tmp_path / "plain", SCRIPT, [case], steps=more)[case]
    for steps in (STEPS, more):
        write_options(tmp_path, ftrain=True, cases=[case], steps=steps)
        with launching(tmp_path, SCRIPT, "--nproc-per-node=2") as launch:
            assert launch.wait(TIMEOUT_S) == 0
            restored = launch.events("formation")[-1]["formation"]["restore"]["version"]
    assert restored["step"] > more
    assert [one["state"] for one in results(tmp_path, case, 2)] == [one["state"] for one in plain]
