"""On a real cluster, the first pod's host dies. The manifests' delays add up to five minutes."""

import pytest

pytestmark = [pytest.mark.end_to_end, pytest.mark.waits, pytest.mark.timeout(1800)]


def test_the_first_pods_host_dies(job):
    job.apply()
    job.wait_until_first_pod_trains()
    first, *others = (job.pod(index) for index in range(3))
    job.cluster.cut_power(first.node)
    if job.etcd:
        job.wait_for(lambda: 0 not in job.members())
        job.wait_for_steps()
    else:
        assert job.wait_for_exit_codes(*others) == [75, 75]  # also the spare

    # Only dead_hosts.yaml can end that pod, which lets the Job replace it.
    job.wait_for_successor(first, timeout_s=900)
    assert first.phase == "Failed"
    job.wait_until_whole()
    assert [pod.phase for pod in others] == ["Running" if job.etcd else "Failed"] * 2
    job.finish()
    assert job.counted_failures() == 0
