"""On a real cluster, the script has a bug."""

import pytest

pytestmark = [pytest.mark.end_to_end, pytest.mark.timeout(1800)]


def test_a_bug_fails_the_job_in_its_first_round_and_a_new_job_resumes(job):
    (job.folder / "bug").touch()
    job.hurry()
    job.apply()
    job.wait_for(lambda: job.outcome() == "Failed")
    assert len(job.pods) == 3
    assert 70 in [pod.exit_code for pod in job.pods]  # the Job may have ended the others first
    assert any("a mistake in the script" in pod.shown for pod in job.pods)
    assert len(job.exit_codes()) == 1

    (job.folder / "bug").unlink()
    job.apply()
    job.finish()
