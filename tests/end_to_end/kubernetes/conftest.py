"""Each test has a cluster of its own, and runs with and without etcd."""

import pytest
from kubernetes_cluster import Cluster
from kubernetes_job import Job


@pytest.fixture(params=["endpoint", "etcd"])
def job(request, tmp_path):
    """A Job that is not yet applied. The fourth node takes the place of a dead one."""
    with Cluster(tmp_path, nodes=4) as cluster:
        job = Job(cluster, etcd=request.param == "etcd")
        yield job
        for pod in job.pods:
            print(f"---- {pod.name}\n{pod.shown}")
