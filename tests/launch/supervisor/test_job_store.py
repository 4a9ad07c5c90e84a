"""The job's state in a real etcd, and how hosts enter a job through it."""

import contextlib
import os
import random
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import grpc
import pytest
from etcd_server import EtcdCluster

from ftrain.comms.errors import UsageError
from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.messages import Formation, NodePlace, RankFailure, RestorePlan, VersionId
from ftrain.comms.store.etcd.messages import RANGE
from ftrain.configs.schema import FtrainConfig, LaunchConfig, StoreConfig
from ftrain.launch.common.coordination.job_store import StoredJob, decode_job, open_job_store
from ftrain.launch.supervisor.etcd_rendezvous import EtcdRendezvous
from ftrain.recovery.protocol.membership.records import MembershipHard, OpenIncident

NODES, RANKS = 1024, 8
SECRET = "ab" * 16


@pytest.fixture(scope="module")
def etcd(tmp_path_factory):
    cluster = EtcdCluster(tmp_path_factory.mktemp("etcd"), 1)
    try:
        cluster.start()
        yield StoreConfig(endpoints=cluster.endpoints[0], lease_s=2)
    finally:
        cluster.kill()


@pytest.mark.parametrize("traceback_bytes", [0, 200])
def test_the_state_of_the_largest_job_fits_while_every_rank_has_failed(etcd, traceback_bytes):
    rng, nodes = random.Random(0), tuple(range(NODES))
    hosts = [f"gpu-{rng.randbytes(8).hex()}.cluster.example.org" for _ in nodes]
    places = tuple(
        NodePlace(n, rng.getrandbits(62), n * RANKS, RANKS, hosts[n], f"{hosts[n]}:{40000 + n}")
        for n in nodes
    )
    failures = tuple(
        RankFailure(r, "exception", "timeout", r, rng.randbytes(traceback_bytes).hex())
        for r in range(NODES * RANKS)
    )
    plan = RestorePlan("memory", VersionId(3, 9), sources=nodes)
    hard = MembershipHard(
        formation=Formation(4, places, hosts[0], 1, plan, 3),
        seats=nodes,
        incident=OpenIncident(3, 9, "every rank timed out", failures),
    )
    state = StoredJob(launch="1", hard=hard, withdrawn=frozenset({VersionId(2, 5)}))
    patient = replace(etcd, lease_s=120)  # the lease must outlast a pause of this process
    with contextlib.closing(open_job_store(patient, f"large-{traceback_bytes}")) as store:
        term = store.campaign("here:1", 30)
        term.save(state.encode())
        loaded = decode_job(term.load())
    kept = replace(hard.incident, failures=() if traceback_bytes else failures)
    assert loaded == replace(state, hard=replace(hard, incident=kept))


def test_a_foreign_value_is_refused():
    with pytest.raises(UsageError, match="something other than a job's state"):
        decode_job(b'{"view": 3}')


def test_a_call_is_repeated_when_etcd_says_too_many_requests():
    """A real etcd says so only under a load that a test can't make, so a gRPC server stands in."""
    calls = []

    def answer(request, context):
        calls.append(request)
        if len(calls) < 3:
            context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "etcdserver: too many requests")
        return RANGE.response().SerializeToString()

    _, service, method = RANGE.path.split("/")
    methods = {method: grpc.unary_unary_rpc_method_handler(answer)}
    with ThreadPoolExecutor(1) as pool:
        server = grpc.server(pool, [grpc.method_handlers_generic_handler(service, methods)])
        config = StoreConfig(endpoints=f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}")
        server.start()
        try:
            with contextlib.closing(open_job_store(config, "busy")) as store:
                assert store.leader(30) is None
        finally:
            server.stop(None).wait()
    assert len(calls) == 3


@pytest.mark.slow
def test_a_new_host_leaves_a_launch_without_a_leader_one_lease_to_elect_one(etcd):
    config = FtrainConfig(launch=LaunchConfig(nnodes=3, rdzv_id="7"), store=etcd)
    job = JobSpec(
        run_id="r",
        secret=SECRET,
        run_dir="/r",
        config=config,
        argv=("train.py",),
        module=False,
        script_digest="0",
        coordinator="",
        front_pid=os.getpid(),
    )
    for wanted, node, wait_s in [(2, 2, 0), (-1, 0, etcd.lease_s)]:
        began_s = time.monotonic()
        with contextlib.closing(EtcdRendezvous(config, SECRET, print)) as host:
            place = host.find_place(wanted, fixed=False)
            assert (place.node_rank, place.first) == (node, True)
            assert time.monotonic() - began_s >= wait_s
            host.begin(job)


def test_hosts_need_a_name_to_meet_under(etcd):
    with pytest.raises(UsageError, match="needs --run-id or --rdzv-id"):
        EtcdRendezvous(FtrainConfig(launch=LaunchConfig(nnodes=2), store=etcd), SECRET, print)
