"""On a real cluster, pods other than the first are lost in each way."""

import pytest

pytestmark = [pytest.mark.end_to_end, pytest.mark.timeout(1800)]


def test_pods_are_evicted_deleted_killed_out_of_memory_and_replaced_too_late(job):
    job.apply()
    job.wait_until_whole()

    for disturb, exit_code in ((job.evict, 75), (job.delete, 75), (job.kill, 137)):
        pod = job.pod(max(job.members()))
        disturb(pod)
        assert job.wait_for_exit_codes(pod) == [exit_code]
        job.wait_for_successor(pod)
        job.wait_until_whole()
        assert pod.index not in job.members()  # the spare has taken over
    assert job.counted_failures() == 1  # only the kill

    # Under cgroup v1, the kernel kills only the largest process of the pod.
    before = len(job.events("incident"))
    (job.folder / "hog").touch()
    (incident,) = job.wait_for(lambda: job.events("incident")[before:])
    assert "oom" in [failure["kind"] for failure in incident["failures"]]
    job.wait_for_steps()

    job.set_hosts_free(False)
    pod = job.pod(max(job.members()))
    job.evict(pod)
    job.wait_for(lambda: job.pod(pod.index) is not pod)
    job.finish()
    assert job.pod(pod.index).node is None  # the Job has not waited for it
    assert job.exit_codes() == [0]

    job.set_hosts_free(True)
    job.run_again()
