"""On a real cluster, the first pod is lost, alone or with all others."""

import re

import pytest

pytestmark = [pytest.mark.end_to_end, pytest.mark.timeout(1800)]


def test_the_first_pod_is_killed_and_evicted_and_the_job_is_suspended(job):
    job.apply()
    job.wait_until_first_pod_trains()

    first = job.pod(0)
    job.kill(first)
    successor = job.wait_for_successor(first)
    job.wait_until_whole()
    assert job.events("formation")[-1]["formation"]["restore"]["level"] in ("memory", "parity")
    if not job.etcd:  # with etcd, the spare has taken over before
        assert re.search(r"resumes at step \d+ from the other nodes' memory", successor.shown)
    assert "checkpoint of step" not in successor.shown
    assert "from the checkpoint" not in successor.shown

    job.evict(successor)
    assert job.wait_for_exit_codes(successor) == [75]
    job.wait_for_successor(successor)
    job.wait_until_whole()

    pods = [job.pod(index) for index in range(3)]
    job.set_suspended(True)
    assert job.wait_for_exit_codes(*pods) == [75, 75, 75]
    job.set_suspended(False)
    job.wait_until_whole()

    job.finish()
    assert job.counted_failures() == 1  # only the kill
    assert job.exit_codes() == ([75, 0] if job.etcd else [75, 75, 0])


@pytest.mark.parametrize("job", ["etcd"], indirect=True)  # otherwise the run needs the first pod
def test_the_first_pod_is_replaced_after_the_run_has_finished(job):
    job.apply()
    job.wait_until_first_pod_trains()
    first, *others = (job.pod(index) for index in range(3))
    job.set_hosts_free(False)
    job.evict(first)
    assert job.wait_for_exit_codes(first) == [75]
    job.hurry()
    assert job.wait_for_exit_codes(*others) == [0, 0]

    generations = len(job.events("formation"))
    job.set_hosts_free(True)
    assert job.wait_for_exit_codes(job.wait_for_successor(first)) == [0]
    job.finish()
    assert len(job.events("formation")) == generations
    assert job.exit_codes() == [0]

    job.run_again()
