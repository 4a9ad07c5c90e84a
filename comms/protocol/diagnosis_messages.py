"""The messages of job-wide diagnosis, between the agents and the coordinator.

Every time in them is a duration on one host, so the hosts' clocks need not agree.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from ftrain.comms.protocol.messages import EarlierHangs, RankFailure
from ftrain.comms.protocol.phases import Phase


@dataclass(frozen=True, slots=True)
class StepTimes:
    """Where one rank spent one step."""

    rank: int
    step: int  # from 0
    role: int  # equal on ranks that hold the same part of the model
    loading_s: float  # from the end of the previous step until this one has its batch
    compute_s: float
    waiting_s: float  # in collectives
    other_s: float = 0.0  # in snapshots, declared phases and waits for other replica groups
    cpu_wait_s: float = 0.0  # runnable, but without a core; a part of the times above
    batch_size: int = 0  # elements of the batch's tensors; 0: unknown
    stands_for: int = 0  # steps, this one included; 0: all since the previous record
    received_bytes: float = 0.0  # of work, through all-to-alls whose sizes may differ by rank
    in_slowdown: bool = False  # the rank has found its steps longer than they used to be
    without_session: bool = False  # `step` counts from the process's start; loading is in compute

    @property
    def busy_s(self) -> float:
        """The time for which this rank alone is responsible."""
        return self.loading_s + self.compute_s

    @property
    def total_s(self) -> float:
        """The length of the step."""
        return self.busy_s + self.waiting_s + self.other_s


@dataclass(frozen=True, slots=True)
class ReplicaDigest:
    """A digest of parameters that must be equal on all ranks with the same ``replicas``."""

    rank: int
    step: int  # completed steps
    replicas: int  # identifies the set of ranks and the parameters
    count: int  # ranks in that set
    digest: int
    collectives: int = -1  # enqueued in the default group; -1: unknown
    updates: int = -1  # optimizer updates since this generation began; -1: unknown
    unequal_random: bool = False  # since a change, ranks that share a batch draw differently


@dataclass(frozen=True, slots=True)
class GroupProgress:
    """One rank's counts in a process group, or in one direction between two ranks."""

    group: int
    first: int  # the members are first, first + stride, ...
    stride: int  # 0: the members are not evenly spaced
    size: int
    enqueued: int
    completed: int
    ahead: int = 0  # of the enqueued operations, those that the GPU has not reached
    backlog_bytes: int = 0  # of those that a GPU has reached and is not known to have completed
    bytes_per_s: int = 0  # the highest throughput so far, a lower bound; 0: unknown
    from_torch: bool = False  # numbered by torch's flight recorder, and not by ftrain
    retry_s: int | None = None  # NCCL's retry time; 0: another backend, or one host; None: unknown
    counted: bool = False  # numbered by the backend, which does not tell the order among groups

    @property
    def entered(self) -> int:
        """The operations that the rank has begun."""
        return self.enqueued - self.ahead


@dataclass(frozen=True, slots=True)
class PendingCollective:
    """An operation that a rank has entered and the backend has not completed."""

    group: int
    sequence: int  # from 1, in its group
    operation: str  # UNNAMED: unknown, and so is its size
    nbytes: int
    awaited: bool = True  # False: asynchronous, and the script has not waited for it yet
    first_use: bool | None = None  # of its kind in its group, on a GPU; None: in an older log
    presumed: bool = False  # the host has enqueued it, and the GPU may be held up just before it

    @property
    def may_connect(self) -> bool:
        """Whether the backend may be setting up connections for it, as NCCL does on demand."""
        if self.first_use is None:  # these need connections between pairs of ranks
            return self.sequence == 1 or self.operation in ("gather", "scatter", "all_to_all")
        return self.sequence == 1 or self.first_use


@dataclass(frozen=True, slots=True, kw_only=True)
class StalledRank:
    """A rank that has not ended a step, enqueued or completed a collective, or seen its GPU make
    progress, for a while."""

    rank: int
    stalled_s: float
    step: int = 0
    phase: Phase = Phase.STEP  # the GPU's, if that is behind the host
    first_step: bool = False  # of this process: it may compile and connect
    exited: bool = False
    frozen: bool = False  # stopped, or holding the GIL: `pending` may be out of date
    loading: bool = False  # waits for its batch
    idle_s: float = 0.0  # without CPU time or I/O, in it and its children
    groups: tuple[GroupProgress, ...] = ()
    pending: tuple[PendingCollective, ...] = ()  # the oldest of each group
    gpu_stalled_s: float = 0.0  # for how long its GPU has had work and made no progress
    gpu_opaque: bool = False  # the GPU may be waiting in a collective that `pending` lacks
    works: bool = False  # its GPU completes kernels, or a new child such as a compiler is busy
    steps_done: int = 0  # by this process, and by its GPU


@dataclass(frozen=True, slots=True, kw_only=True)
class QuietRank:
    """A rank, in any phase, that has shown no sign of work for a while."""

    rank: int
    phase: Phase = Phase.STARTING
    step: int = 0
    exited: bool = False
    idle_s: float = 0.0  # without CPU time, I/O or network traffic, in it and its descendants
    waiting_s: float = 0.0  # in one collective or rendezvous
    blocked_s: float = 0.0  # in one call, if it uses a GPU, for which it may be waiting
    collectives: int = 0  # enqueued in the default group
    waits_for_disk: bool = False
    idle_allowed: bool = False  # inside ftrain.allow_idle()


@dataclass(frozen=True, slots=True, kw_only=True)
class TelemetryReport:
    """What an agent has seen of its ranks since its previous report."""

    node: int
    epoch: int
    first_rank: int
    local_world: int
    world_size: int
    step_s: float = 0.0  # median
    probe_address: str = ""
    steps: tuple[StepTimes, ...] = ()
    digests: tuple[ReplicaDigest, ...] = ()
    # Boundaries, with each local rank's collectives in the default group; one count if all agree.
    counts: tuple[tuple[int, tuple[int, ...]], ...] = ()
    stalled: tuple[StalledRank, ...] = ()
    quiet: tuple[QuietRank, ...] = ()
    findings: tuple[RankFailure, ...] = ()  # of the node's own watchdog, or a backend's timeout
    hangs: EarlierHangs = field(default_factory=EarlierHangs)  # of the formation
    steps_done: int = 0  # the least of its ranks
    ended_waits: tuple[tuple[str, float], ...] = ()  # the longest of each kind that the agent knows
    without_session: bool = False  # its ranks' phases are unknown, and they have no snapshots
    step_offset: int = 0  # the script's own step, minus that of `steps` without a Session
    lost_gpus: tuple[str, ...] = ()  # that its ranks use, and that have fallen off the bus


@dataclass(frozen=True, slots=True)
class KnownWaits:
    """Tells an agent the job's longest wait of each kind that has ended by itself."""

    epoch: int
    ended_waits: tuple[tuple[str, float], ...]


@dataclass(frozen=True, slots=True)
class ProbeOrder:
    """Orders an agent to measure the links to these nodes."""

    epoch: int
    round: int
    peers: tuple[tuple[int, str], ...]  # node, probe address
    time_factor: int = 1  # multiplies the probe's time limits, for agents on a busy host


@dataclass(frozen=True, slots=True)
class ProbeResult:
    """Answer to :class:`ProbeOrder`."""

    node: int
    epoch: int
    round: int
    delays: tuple[tuple[int, float], ...]  # receiving node, seconds for PROBE_BYTES or CUT
    lag_s: float = 0.0  # longest time for which the agent itself did not run meanwhile
    time_factor: int = 1  # the order's


@dataclass(frozen=True, slots=True)
class ProbeData:
    """Payload between two agents; the receiver answers each with an empty one."""

    data: bytes


@dataclass(frozen=True, slots=True)
class TimingOrder:
    """Orders an agent to have its ranks time their next steps, and not only a sample."""

    epoch: int


@dataclass(frozen=True, slots=True)
class StackRequest:
    """Asks an agent for the Python stack of a rank."""

    epoch: int
    rank: int


@dataclass(frozen=True, slots=True)
class StackReply:
    """Answer to :class:`StackRequest`; ``stack`` is empty if the rank wrote none."""

    epoch: int
    rank: int
    stack: str


@dataclass(frozen=True, slots=True)
class RestartOrder:
    """Orders an agent to report these ranks as failed, which restarts the job's ranks."""

    epoch: int
    failures: tuple[RankFailure, ...]
    # For each node behind a cut link: the addresses of its snapshot manager and of its probe.
    cut_off: tuple[tuple[str, str], ...] = ()


UNNAMED = "collective"  # as an operation: only its sequence number is known
NCCL_RETRIES_FOR_EVER = 2**31 - 1  # as a retry time
FIRST_COMPARISONS = 3  # of replicas, in the first steps: one may be a local-SGD average
PROBE_BYTES = 1024 * 1024
PROBE_S = 0.4  # for sending them; a slower link's delay is extrapolated
CUT = -1.0  # as a delay: nothing arrived in that time
