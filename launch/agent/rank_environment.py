"""A rank's environment variables: those that torchrun sets, and ftrain's own."""

from __future__ import annotations

import time
from dataclasses import dataclass, replace
from pathlib import Path

from ftrain.comms.environment import (
    CONTEXT_VARIABLE,
    TERMINAL_VARIABLE,
    RankContext,
    debugger_terminal,
    encode_context,
    user_threads,
    variable,
)
from ftrain.comms.host.process import usable_cores
from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.messages import Formation, NodePlace
from ftrain.configs.schema import FaultsConfig
from ftrain.launch.common.cluster.devices import (
    nccl_host_id,
    shared_gpu_environment,
    virtual_device,
)
from ftrain.launch.common.run_files.rank_logs import rank_log_directory
from ftrain.launch.worker.messages import TELEMETRY_FD
from ftrain.recovery.injection.faults import CATALOGUE, NUMERICAL_FAULTS, Target
from ftrain.recovery.injection.step_holds import uses_holds

_AWAITED_FAULTS_MAX = 32  # a whole schedule may outgrow a variable


@dataclass(frozen=True, slots=True)
class RankPlacement:
    """A rank's numbers and log directory in one generation."""

    rank: int
    local_rank: int
    directory: Path  # its logs and its error file
    device: str | None = None  # the only GPU that it sees, with launch.virtual_local_rank
    host_id: str | None = None  # the host that NCCL sees it on, with launch.share_gpu

    @property
    def error_file(self) -> str:
        """Where an uncaught exception is described."""
        return str(self.directory / "error.json")


def place_of(formation: Formation, node: int) -> NodePlace:
    """The node's place; LookupError when it has none."""
    for place in formation.places:
        if place.node == node:
            return place
    raise LookupError(f"node {node} has no rank in generation {formation.epoch}")


def rank_placements(
    job: JobSpec, formation: Formation, place: NodePlace
) -> tuple[RankPlacement, ...]:
    """The node's ranks, in order; their directories are as torchrun lays them out."""
    ranks = range(place.first_rank, place.first_rank + place.local_world)
    return tuple(
        RankPlacement(
            rank,
            local,
            rank_log_directory(job, formation.epoch, rank),
            virtual_device(job.config.launch, local),
            nccl_host_id(job.config.launch, place.node, local),
        )
        for local, rank in enumerate(ranks)
    )


def threads_per_rank(job: JobSpec) -> int:
    """Threads that each rank computes with: as the user says, else a fair share of the cores."""
    launch = job.config.launch
    if launch.threads_per_rank > 0:
        return launch.threads_per_rank
    ranks = job.local_world * max(1, launch.local_nodes)
    return user_threads() or max(1, usable_cores() // ranks)


def server_environment(
    base: dict[str, str], threads: int, *, override: bool = False
) -> dict[str, str]:
    """The fork server's environment: numeric libraries read it once, when they are loaded.

    The user's thread counts stay, as under torchrun, unless ``override`` is set.
    """
    limits = {"OMP_NUM_THREADS": str(threads), "MKL_NUM_THREADS": str(threads)}
    if not override:
        limits = {name: base.get(name) or value for name, value in limits.items()}
    # A restarted rank touches all its memory anew in its first step: with huge pages (where the
    # kernel grants them on request) that is a fifth of the page faults. A user's tunables stay.
    tunables = base.get("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1")
    # OpenBLAS starts its threads at import, and a process with threads can't be forked.
    limits["OPENBLAS_NUM_THREADS"] = "1"
    # So does Arrow's allocator, which `datasets` and pandas load.
    limits["JE_ARROW_MALLOC_CONF"] = base.get("JE_ARROW_MALLOC_CONF", "background_thread:false")
    # Both values end a rank after an NCCL error or timeout.  But torchrun's 1 first aborts the
    # communicator, so the rank trains on with wrong values, and may write them to its own files.
    if base.get("TORCH_NCCL_ASYNC_ERROR_HANDLING", "1") == "1":
        base = {**base, "TORCH_NCCL_ASYNC_ERROR_HANDLING": "3"}
    base = {"PYTHONHASHSEED": "0", **base}  # sets of strings keep their order in a new server
    return {**base, **limits, "GLIBC_TUNABLES": tunables}


def shared_environment(
    job: JobSpec,
    formation: Formation,
    place: NodePlace,
    *,
    smp_socket: str,
    threads: int,
    agent_socket: str = "",
) -> dict[str, str]:
    """The variables that are equal in all ranks of a node."""
    nearest = tuple(entry for entry in formation.restore.nearest if entry[0] == place.node)
    context = RankContext(
        job_id=job.run_id,
        epoch=formation.epoch,
        incarnation=place.incarnation,
        node=place.node,
        formation=replace(formation, restore=replace(formation.restore, nearest=nearest)),
        config=replace(job.config, faults=_awaited_faults(job.config.faults)),
        run_dir=job.run_dir,
        smp_socket=smp_socket,
        telemetry_fd=TELEMETRY_FD,
        start_ns=time.monotonic_ns(),
        agent_socket=agent_socket,
        step_holds=uses_holds(job.config),
        command=job.command,
        replaces_python=job.replaces_python,
    )
    world_size = formation.world_size
    deepspeed = {
        "CROSS_RANK": str(formation.places.index(place)),
        "CROSS_SIZE": str(len(formation.places)),
        "LOCAL_SIZE": str(place.local_world),
    }
    return {
        **(deepspeed if variable("CROSS_SIZE") else {}),  # its launcher has built the environment
        **shared_gpu_environment(job.config.launch),
        "MASTER_ADDR": formation.store_host,
        "MASTER_PORT": str(formation.store_port),
        "WORLD_SIZE": str(world_size),
        "LOCAL_WORLD_SIZE": str(place.local_world),
        "GROUP_RANK": str(formation.places.index(place)),
        "GROUP_WORLD_SIZE": str(len(formation.places)),
        "ROLE_NAME": job.config.launch.role,
        "ROLE_WORLD_SIZE": str(world_size),
        "TORCHELASTIC_RESTART_COUNT": str(formation.restarts),
        "TORCHELASTIC_MAX_RESTARTS": str(job.config.launch.max_restarts),
        "TORCHELASTIC_RUN_ID": job.config.launch.rdzv_id or job.run_id,
        "TORCHELASTIC_USE_AGENT_STORE": "True",
        "OMP_NUM_THREADS": str(threads),
        CONTEXT_VARIABLE: encode_context(context),
        **({TERMINAL_VARIABLE: path} if (path := debugger_terminal()) else {}),
    }


def _awaited_faults(faults: FaultsConfig) -> FaultsConfig:
    """The numerical faults that the injector posts at once, and the first ranks wait for."""
    awaited = [
        fault
        for fault in faults.schedule
        if (spec := CATALOGUE[fault.kind]).kind in NUMERICAL_FAULTS
        and min(fault.at_step, fault.node if spec.target is Target.NODE else fault.rank) >= 0
    ]
    return FaultsConfig(schedule=tuple(awaited[:_AWAITED_FAULTS_MAX]))


def own_environment(placement: RankPlacement) -> dict[str, str]:
    """The variables that differ between the ranks of a node."""
    variables = {
        "RANK": str(placement.rank),
        "LOCAL_RANK": str(placement.local_rank),
        "ROLE_RANK": str(placement.rank),
        "TORCHELASTIC_ERROR_FILE": placement.error_file,
    }
    if placement.device is not None:
        variables |= {"LOCAL_RANK": "0", "CUDA_VISIBLE_DEVICES": placement.device}
    if placement.host_id is not None:  # to the script too, the rank is alone on a host with one GPU
        variables |= {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1", "NCCL_HOSTID": placement.host_id}
    return variables
