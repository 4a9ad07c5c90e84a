"""Checks that a joining host has the same settings and shares the checkpoint directory.

A joining supervisor first sends the settings that must match. The coordinator answers with the
differences, or with the name of a marker file in the checkpoint directory. A host that cannot see
that file makes the job upload its checkpoints directly. Without a bucket it is refused, because no
other host could read its checkpoints.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
from dataclasses import dataclass, replace
from functools import cache
from importlib import metadata
from pathlib import Path

import msgspec

import ftrain
from ftrain.checkpoint.file_io.directory import explained
from ftrain.checkpoint.remote.filesystems import place_name
from ftrain.checkpoint.storage.claim import Claim
from ftrain.comms import wire
from ftrain.comms.errors import UsageError
from ftrain.comms.files.background import off_loop
from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.messages import JoinAnswer, JoinRequest
from ftrain.configs.schema import public_name

# What may differ from host to host: each one's own place, addresses, folders, output and size.
_OWN_KEYS = frozenset(
    (
        *("launch.node_rank", "launch.rdzv_endpoint", "launch.bind", "launch.host"),
        *("launch.run_dir", "launch.log_dir", "launch.tee", "launch.redirects", "checkpoint.dir"),
        *("fleet.coordinator", "fleet.directory", "fleet.bind", "fleet.host", "fleet.ways"),
        "fleet.port",
        *("launch.preload", "launch.preload_imports"),
        *("launch.threads_per_rank", "launch.stop_grace_s"),
        *("launch.role", "launch.numa_binding", "launch.virtual_local_rank"),
        *("launch.duplicate_stdout_filters", "launch.duplicate_stderr_filters"),
        # A host without the URI leaves its part to the others, and the URI may hold secrets.
        *("checkpoint.remote", "checkpoint.remote_every_s", "checkpoint.remote_keep_last"),
        *("checkpoint.remote_keep_every", "checkpoint.remote_bytes_per_s_max"),
        *("checkpoint.remote_every_steps", "checkpoint.remote_end_s", "checkpoint.remote_streams"),
        *("launch.join_timeout_s", "launch.rejoin_timeout_s", "snapshot.memory_share_max"),
        *("store.endpoints", "store.ca", "store.certificate", "store.key", "store.user"),
        *("snapshot.rack", "snapshot.scrub_every_s", "snapshot.parity_bytes_per_s_max"),
        "snapshot.interfaces",
    )
)
COORDINATOR_HOST = "coordinator_host"  # kind of the notice that names it to an admitted host
_OWN_GROUPS = ("events", "metrics", "faults", "spot")
_DETAILS = "host details"
_SEEN_S = 3.0  # a network file system may show a new file late
_POLL_S = 0.1


@dataclass(frozen=True, slots=True)
class NodeRankRequest:
    """A host asks the coordinator for its node rank, before it starts its supervisor."""

    node: int  # the rank that it prefers; -1: any
    fixed: bool  # it takes no other
    rdzv_id: str


@dataclass(frozen=True, slots=True)
class NodeRankAnswer:
    """The coordinator's answer to :class:`NodeRankRequest`."""

    node: int = -1
    refused: str = ""  # the error message, if the host gets no rank


@dataclass(frozen=True, slots=True)
class JobBucket:
    """Precedes the answer to an admitted host, if the job has ``checkpoint.remote``."""

    place: str  # without secrets
    launch: str
    direct: bool  # the job uploads directly already
    has_trained: bool = False  # so a host that can't upload leaves, and the job goes on


@dataclass(frozen=True, slots=True)
class DirectoryCheck:
    """The reply to :class:`JobBucket`: whether the host sees the coordinator's directory."""

    shared: bool


wire.register(NodeRankRequest, NodeRankAnswer, JobBucket, DirectoryCheck)


def is_spread(job: JobSpec) -> bool:
    """Whether the job's nodes are launched one by one, on hosts of their own."""
    return job.config.launch.nnodes > 1 and not job.config.launch.local_nodes


@cache
def _torch_version() -> str:
    return metadata.version("torch")  # searches the disk, and the coordinator asks for each host


def join_request(job: JobSpec) -> JoinRequest:
    """What this host's launch says of itself."""
    groups = msgspec.to_builtins(job.config)
    facts = {
        "ftrain": ftrain.__version__,
        "torch": _torch_version(),
        "the digest of the script": job.script_digest,
        # Hosts may be in different clouds, but any coordinator has to know of the risk.
        "spot": "set" if job.config.spot.preemptible else "off",
    }
    if job.election is not None:  # any host may come to upload
        remote = job.config.checkpoint.remote
        facts["the place of checkpoint.remote"] = place_name(remote) if remote else "none"
    for group, values in groups.items():
        if group not in _OWN_GROUPS:
            facts |= {f"{group}.{name}": str(value) for name, value in values.items()}
    shared = {name: value for name, value in facts.items() if name not in _OWN_KEYS}
    launch = job.config.launch
    arguments = hashlib.sha256(ascii(job.argv[1:]).encode()).hexdigest()
    return JoinRequest(
        launch.node_rank, tuple(sorted(shared.items())), launch.host, arguments=arguments
    )


@dataclass(frozen=True, slots=True)
class HostDetails:
    """What a joining host says of itself, in one fact of its request that is not compared."""

    names: dict[int, str]  # by node: its own, and the previous coordinator's, which may be lost
    supervisor: str = ""  # with etcd: where it listens for a new leader's announcement

    @classmethod
    def of(cls, request: JoinRequest) -> HostDetails:
        """Read the details from ``request``; empty if it has no valid ones."""
        try:
            return msgspec.json.decode(dict(request.facts).get(_DETAILS, ""), type=cls)
        except wire.BAD_INPUT:
            return cls({})

    def added_to(self, request: JoinRequest) -> JoinRequest:
        """A copy of ``request`` that carries these details."""
        fact = _DETAILS, msgspec.json.encode(self).decode()
        return replace(request, facts=(*request.facts, fact))


def difference(joining: JoinRequest, ours: JoinRequest) -> str:
    """What differs between the hosts, as one message for the one that joins; empty: nothing."""
    theirs, wanted = dict(joining.facts), dict(ours.facts)
    if theirs.get("ftrain") != wanted["ftrain"]:  # which explains keys that only one side has
        return (
            f"node {joining.node} runs ftrain {theirs.get('ftrain')}, but the host of the"
            f" coordinator runs {wanted['ftrain']}: install the same version on every host"
        )
    said = [
        f"{public_name(name)} is {theirs.get(name, 'not known')} here and "
        f"{wanted.get(name, 'not known')} there"
        for name in dict.fromkeys((*theirs, *wanted))
        if theirs.get(name) != wanted.get(name) and name != _DETAILS
    ]
    if not said:
        return ""
    return (
        f"node {joining.node} differs from the host of the coordinator: {'; '.join(said)}: make it"
        " equal on every node"
    )


def arguments_warning(joining: JoinRequest, ours: JoinRequest) -> str:
    """Hosts may give the script different arguments, such as a local path, but often err."""
    if joining.returning or joining.arguments == ours.arguments:
        return ""
    return (
        f"node {joining.node} gives the script other arguments than node {ours.node}: make sure"
        " that they don't change the training"
    )


def leave_mark(job: JobSpec, launch: str) -> str:
    """Put this launch's file into the checkpoint directory; returns its name.

    Empty when there is nothing to find: no checkpoints, or no room for a file.
    """
    if not (job.config.checkpoint.enabled and is_spread(job)):
        return ""
    folder = Path(job.config.checkpoint.dir)
    name = f"{job.run_id}@{launch}.launch"  # a new name: no host can have cached that it is absent
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for old in folder.glob("*.launch"):
            if old.name.startswith(f"{job.run_id}@") and old.name != name:
                old.unlink(missing_ok=True)
        (folder / name).touch()
    except OSError:
        return ""
    return name


async def find_mark(job: JobSpec, answer: JoinAnswer) -> str:
    """Look for the coordinator's file; what is wrong as one message, empty when it is there."""
    folder = Path(job.config.checkpoint.dir)
    waited_s = 0.0  # without the time for which the file system stalls
    while answer.mark and not await off_loop(os.path.exists, folder / answer.mark):
        waited_s += _POLL_S
        if waited_s > _SEEN_S:
            return (
                f"node {job.config.launch.node_rank} does not see the checkpoint directory of the"
                f" other hosts in {folder}: give every node the same directory on a shared file"
                " system with --run-dir or checkpoint.dir, give every node a bucket with"
                " checkpoint.remote, or switch checkpoints off with checkpoint=off"
            )
        await asyncio.sleep(_POLL_S)
    return ""


async def check_directory(job: JobSpec, answer: JoinAnswer, bucket: JobBucket | None) -> bool:
    """Whether this host saves to a shared directory; if not, prepare it for direct uploads.

    Raises ``UsageError`` or ``RunDirectoryError`` if it can do neither.
    """
    if bucket is None or not bucket.direct:
        if not (why := await find_mark(job, answer)):
            return True
        if bucket is None:
            raise UsageError(why)
    config = job.config.checkpoint
    own = place_name(config.remote) if config.remote else "not set"
    if own != bucket.place:
        raise UsageError(
            f"node {job.config.launch.node_rank} has to upload its part of each checkpoint to"
            f" {bucket.place}, but checkpoint.remote is {own} here: make it equal on every node"
        )
    await off_loop(_claim_own_directory, Claim(Path(config.dir), bucket.launch))
    return False


def _claim_own_directory(claim: Claim) -> None:
    """Rank 0 writes the run's records through the claim, and may move to this host."""
    with explained(claim.directory, 0):
        if not claim.exists():
            claim.add()
            claim.take_over()
