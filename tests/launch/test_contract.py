from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

import pytest

from ftrain.comms.environment import rank_environment
from ftrain.comms.host.process import usable_cores
from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.messages import Formation, NodePlace, RestorePlan
from ftrain.configs.schema import FaultConfig, FaultsConfig, FtrainConfig, LaunchConfig
from ftrain.launch.agent.rank_environment import (
    own_environment,
    place_of,
    rank_placements,
    server_environment,
    shared_environment,
    threads_per_rank,
)

FORMATION = Formation(
    epoch=7,
    places=(
        NodePlace(0, 4, 0, 2, "10.0.0.1", "10.0.0.1:5"),
        NodePlace(1, 9, 2, 2, "10.0.0.2", "10.0.0.2:5"),
    ),
    store_host="10.0.0.1",
    store_port=4321,
    restore=RestorePlan("fresh"),
    restarts=3,
)


def make_job(tmp_path: Path, **launch: object) -> JobSpec:
    return JobSpec(
        run_id="run",
        secret="00" * 16,
        run_dir=str(tmp_path),
        config=FtrainConfig(launch=LaunchConfig(nnodes=2, nproc_per_node=2, **launch)),
        argv=("train.py",),
        module=False,
        script_digest="0" * 32,
        coordinator="127.0.0.1:1",
        front_pid=os.getpid(),
    )


def test_ranks_know_the_numerical_faults_that_they_wait_for(tmp_path: Path) -> None:
    awaited = (
        FaultConfig(kind="nan_once", at_step=1, rank=0),
        FaultConfig(kind="nan_on_node", at_step=3, node=1),
    )
    others = (FaultConfig(kind="sigkill", at_step=1, rank=0), FaultConfig(kind="nan_once", at_s=1))
    job = make_job(tmp_path)
    job = replace(job, config=replace(job.config, faults=FaultsConfig(schedule=others + awaited)))
    shared = shared_environment(job, FORMATION, place_of(FORMATION, 1), smp_socket="", threads=1)
    assert rank_environment(shared).config.faults.schedule == awaited


def test_ranks_that_share_a_gpu_each_seem_alone_on_a_host(tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "5, 6")
    monkeypatch.setenv("NCCL_MAX_CTAS", "8")
    monkeypatch.setenv("NCCL_HOSTID", "pod")
    monkeypatch.delenv("NCCL_SOCKET_IFNAME", raising=False)

    def environments(formation, **settings):
        job = make_job(tmp_path)
        launch = replace(job.config.launch, share_gpu=True, nproc_per_node=2, **settings)
        job = replace(job, config=replace(job.config, launch=launch))
        return [
            shared_environment(job, formation, place, smp_socket="", threads=1)
            | own_environment(seat)
            for place in formation.places
            for seat in rank_placements(job, formation, place)
        ]

    ranks = environments(FORMATION, local_nodes=2)
    names = "CUDA_VISIBLE_DEVICES", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "NCCL_MAX_CTAS"
    for rank, values in enumerate(ranks):
        assert [values[name] for name in (*names, "NCCL_SOCKET_IFNAME")] == [*"5018", "lo"]
        read = rank_environment(values)
        assert (read.rank, read.local_rank, read.local_world_size) == (rank, rank % 2, 2)
    hosts = [values["NCCL_HOSTID"] for values in ranks]
    assert len(set(hosts)) == 4
    assert all(host.startswith("pod") for host in hosts)
    # A process that becomes another rank has the ID that NCCL has already read.
    first, second = FORMATION.places
    moved = replace(FORMATION, places=(replace(second, first_rank=0), replace(first, first_rank=2)))
    assert [one["NCCL_HOSTID"] for one in environments(moved)] == hosts[2:] + hosts[:2]
    assert "NCCL_SOCKET_IFNAME" not in environments(FORMATION, nnodes=2)[0]


def test_environment_is_torchruns(tmp_path: Path) -> None:
    job = make_job(tmp_path)
    place = place_of(FORMATION, 1)
    seat = rank_placements(job, FORMATION, place)[1]
    shared = shared_environment(job, FORMATION, place, smp_socket="/s", threads=2)
    context = shared["FTRAIN_CONTEXT"]
    values = {**shared, **own_environment(seat)}
    error_file = str(tmp_path / "logs" / "run" / "attempt_7" / "3" / "error.json")
    assert {name: values[name] for name in values if name != "FTRAIN_CONTEXT"} == {
        "MASTER_ADDR": "10.0.0.1",
        "MASTER_PORT": "4321",
        "RANK": "3",
        "LOCAL_RANK": "1",
        "WORLD_SIZE": "4",
        "LOCAL_WORLD_SIZE": "2",
        "GROUP_RANK": "1",
        "GROUP_WORLD_SIZE": "2",
        "ROLE_NAME": "default",
        "ROLE_RANK": "3",
        "ROLE_WORLD_SIZE": "4",
        "TORCHELASTIC_RESTART_COUNT": "3",
        "TORCHELASTIC_MAX_RESTARTS": "3",
        "TORCHELASTIC_RUN_ID": "run",
        "TORCHELASTIC_USE_AGENT_STORE": "True",
        "TORCHELASTIC_ERROR_FILE": error_file,
        "OMP_NUM_THREADS": "2",
    }
    read = rank_environment(values)
    assert (read.rank, read.local_rank, read.node) == (3, 1, 1)
    assert read.context is not None
    assert read.context.formation == FORMATION
    assert read.context.incarnation == 9
    assert '"secret":""' in context


def test_a_node_without_a_place_is_an_error() -> None:
    with pytest.raises(LookupError, match="node 5 has no rank in generation 7"):
        place_of(FORMATION, 5)


def test_spares_are_no_nodes_of_the_ranks(tmp_path: Path) -> None:
    job = make_job(tmp_path, local_nodes=2, spares=1)
    assert (job.nodes, job.all_nodes, job.local_agents) == (2, 3, 3)
    job = make_job(tmp_path, spares=2)  # on hosts of their own
    assert (job.nodes, job.all_nodes, job.local_agents) == (2, 4, 1)


def test_the_users_thread_counts_stay(tmp_path, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "7")
    assert threads_per_rank(make_job(tmp_path)) == 7
    assert threads_per_rank(make_job(tmp_path, threads_per_rank=5)) == 5
    theirs = {"OMP_NUM_THREADS": "7", "MKL_NUM_THREADS": "3"}
    assert server_environment(theirs, 7).items() >= theirs.items()
    assert server_environment(theirs, 5, override=True)["MKL_NUM_THREADS"] == "5"


def test_threads_are_a_fair_share(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    cores = usable_cores()
    assert threads_per_rank(make_job(tmp_path)) == max(1, cores // 2)
    assert threads_per_rank(make_job(tmp_path, local_nodes=2)) == max(1, cores // 4)
    assert threads_per_rank(make_job(tmp_path, threads_per_rank=5)) == 5
    handling = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
    assert [server_environment({handling: given}, 1)[handling] for given in "0123"] == [*"0323"]
    assert server_environment({"A": "b"}, 5) == {
        "A": "b",
        "PYTHONHASHSEED": "0",
        "TORCH_NCCL_ASYNC_ERROR_HANDLING": "3",
        "GLIBC_TUNABLES": "glibc.malloc.hugetlb=1",
        "OMP_NUM_THREADS": "5",
        "MKL_NUM_THREADS": "5",
        "OPENBLAS_NUM_THREADS": "1",
        "JE_ARROW_MALLOC_CONF": "background_thread:false",
    }
