"""A Session without the launcher finds the rank's GPU, and lets the host run ahead of it."""

import pytest
from launching import rows
from resume_runs import torchrun

SCRIPT, CASE = "standalone_job.py", "standalone"


@pytest.mark.end_to_end
@pytest.mark.gpus(2)
@pytest.mark.timeout(600)
def test_without_set_device_or_a_named_backend(tmp_path):
    plain = torchrun(tmp_path / "plain", SCRIPT, [CASE], session=False, steps=26)[CASE]
    torchrun(tmp_path, SCRIPT, [CASE], session=True, steps=9)
    run_dir = tmp_path / "ftrain-runs" / "standalone_job"
    requested, last = sorted(int(path.stem) for path in run_dir.glob("checkpoints/1/[0-9]*.json"))
    assert (3 <= requested <= 6, last) == (True, 9)
    resumed = torchrun(tmp_path, SCRIPT, [CASE], session=True, steps=26)[CASE]
    for found, expected in zip(resumed, plain, strict=True):
        assert found["state"] == expected["state"] | {"ahead": [True] * 4}
        assert found["contexts"] == expected["contexts"]
    records = [row for row in rows(run_dir / "steps" / "rank1.jsonl") if row["kind"] == "step"]
    assert [row["step"] for row in records] == list(range(26))
    assert all(row["norm"] == 2 * row["loss"] for row in records)
