"""On a real cluster, the script has a bug."""

import pytest

pytestmark = [pytest.mark.end_to_end, pytest.mark.timeout(1800)]


def test_a_bug_fails_the_job_in_its_first_round_and_a_new_job_resumes(job):
    (job.folder / "bug").touch()
    job.hurry()
    job.apply()
    job.wait_for(lambda: job.outcome() == "Failed")
    first_round = job.pods[:3]
    assert any("a mistake in the script" in pod.shown for pod in first_round)
    assert not any("a mistake in the script" in pod.shown for pod in job.pods[3:])
    assert job.exit_codes() == [1]

    (job.folder / "bug").unlink()
    job.apply()
    job.finish()
