"""The self-test's scenarios, and the configuration of its launches.

The first launch trains the reference, then the first scenario in a Session.  The second launch
resumes that run and goes through the others.  Each scenario ends with a digest of the state.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from ftrain.comms.errors import UsageError
from ftrain.configs.schema import FaultConfig, FtrainConfig
from ftrain.launch.selftest.results import Host

STEPS = 10  # of each scenario
_FEWEST_RANKS = 2


@dataclass(frozen=True, slots=True)
class Scenario:
    """A range of steps, with at most one fault in its middle."""

    name: str
    end: int = 0  # completed steps at its end
    source: str = ""  # the level from which the state must be restored; empty: it never is
    fault: FaultConfig | None = None
    node: int = 0  # on which the fault is injected
    skipped: str = ""  # why it can't be tested


def node_count(config: FtrainConfig) -> int:
    """The nodes that train."""
    return config.launch.local_nodes or config.launch.nnodes


def world_size(config: FtrainConfig) -> int:
    """The ranks of all nodes."""
    return node_count(config) * config.launch.nproc_per_node


def plan_scenarios(config: FtrainConfig, backend: str) -> list[Scenario]:
    """Every scenario in the order of its steps, and what this configuration should restore from."""
    disk = "durable" if config.checkpoint.enabled else "fresh"
    memory = "memory" if config.snapshot.enabled else disk
    parity = "parity" if config.snapshot.enabled and config.snapshot.parity else disk
    last = node_count(config) - 1
    kill = FaultConfig(kind="sigkill", rank=world_size(config) - 1)
    hang = FaultConfig(kind="sigstop", rank=0)
    loss = FaultConfig(kind="node", node=last)  # last, because it may move ranks to a spare
    wanted = [
        Scenario("no fault"),
        Scenario("resume", source="durable", skipped="checkpoint=off" * (disk == "fresh")),
        Scenario("killed rank", source=memory, fault=kill, node=last),
        Scenario(
            "hung rank",
            source=memory,
            fault=hang,
            skipped="" if config.detection.enabled else "detection is off",
        ),
        Scenario(
            "lost node",
            source=parity,
            fault=loss,
            node=last,
            skipped="" if last else "there is one node: use --nnodes or --local-nodes",
        ),
    ]
    scenarios, end = [], 0
    for scenario in wanted:
        end += 0 if scenario.skipped else STEPS
        fault = scenario.fault and replace(scenario.fault, at_step=end - STEPS // 2)
        scenarios.append(replace(scenario, end=end, fault=None if scenario.skipped else fault))
    untested = {
        "GPUs": "torch sees no GPU" * (backend != "nccl"),
        "object store": "the test job uploads no checkpoint" * bool(config.checkpoint.remote),
        "resizing": "the job keeps its largest size" * bool(config.launch.min_nodes),
        "etcd failover": "the leader is not killed" * bool(config.store.endpoints),
    }
    return scenarios + [Scenario(name, skipped=why) for name, why in untested.items() if why]


def with_ranks(config: FtrainConfig, given: bool, hosts: Sequence[Host]) -> FtrainConfig:
    """Sets the ranks of a node: the number that was ``given``, else one for each GPU.

    Without GPUs, or on a single host with one GPU, two ranks test the collectives.  A number that
    was given never makes one node share a GPU, because the host may have lost its others.
    Raises :class:`UsageError` if there are too few GPUs.
    """
    launch = config.launch
    gpus, nodes = min(len(host.gpus) for host in hosts), max(1, launch.local_nodes)
    shares = launch.share_gpu or (gpus == len(hosts) == 1 and (nodes > 1 or not given))
    on_a_host = _FEWEST_RANKS if shares or not gpus else gpus
    ranks = launch.nproc_per_node if given else max(1, on_a_host // nodes)
    if gpus and not shares and ranks * nodes > gpus:
        raise UsageError(
            f"{ranks * nodes} ranks on a host need as many GPUs, and torch sees {gpus}: lower"
            " --nproc-per-node or --local-nodes, or add --share-gpu"
        )
    launch = replace(launch, nproc_per_node=ranks, share_gpu=shares and gpus > 0)
    return replace(config, launch=launch)


def unequal_hosts(hosts: Sequence[Host], given: bool) -> str:
    """Why the hosts' devices don't fit together; empty if they do."""
    fewest, most = (pick(hosts, key=lambda host: len(host.gpus)) for pick in (min, max))
    if len(fewest.gpus) == len(most.gpus) or (given and fewest.gpus):
        return ""
    return (
        f"torch sees {len(fewest.gpus)} GPUs on node {fewest.node} ({fewest.name}) and"
        f" {len(most.gpus)} on node {most.node} ({most.name}): check the driver and"
        " CUDA_VISIBLE_DEVICES there"
    )


def launch_config(config: FtrainConfig, faults: Sequence[FaultConfig]) -> FtrainConfig:
    """The user's settings, except those that would change a scenario or reach their real run."""
    default = FtrainConfig()
    return replace(
        config,
        launch=replace(
            config.launch,
            min_nodes=0,
            max_restarts=max(config.launch.max_restarts, default.launch.max_restarts),
            drain=False,
            resume_from="",
            resume_args=None,
            threads_per_rank=1,  # the model is tiny, and hosts may have different cores
            log_dir="",
        ),
        snapshot=replace(config.snapshot, every_steps=1),
        checkpoint=replace(
            config.checkpoint,
            remote="",
            durable_every_steps=0,
            durable_every_s=default.checkpoint.durable_every_s,
        ),
        # The injected faults must not move ranks to a spare.
        detection=replace(config.detection, node_failures_max=0, stragglers="report"),
        faults=replace(default.faults, schedule=tuple(faults)),
        metrics=default.metrics,
        spot=default.spot,
    )
