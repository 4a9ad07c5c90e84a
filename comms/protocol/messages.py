"""What processes say to each other: frozen values, standard library only.

Control is level-triggered: an agent always sends its whole :class:`NodeReport`, the coordinator
always answers with the whole :class:`Directive` for that node.  So a lost, duplicated or late
message costs nothing but time; ``sequence`` orders the reports of one incarnation.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from enum import IntEnum, StrEnum

from ftrain.comms.protocol.phases import Phase as RankPhase


class NodeState(StrEnum):
    """What a node's ranks are doing, as its agent reports it."""

    IDLE = "idle"  # no rank was started in `epoch`, or all of an older epoch are gone
    STARTING = "starting"  # ranks of `epoch` are being forked; their first step is not done
    RUNNING = "running"  # every local rank completed a step of `epoch`
    STOPPED = "stopped"  # no rank of `epoch` is alive, inventory `held` is final
    DONE = "done"  # every local rank of `epoch` ended by itself with code 0
    PARKED = "parked"  # every local rank has closed `epoch` and waits; inventory `held` is final


class Order(StrEnum):
    """What the coordinator wants of a node."""

    WAIT = "wait"  # stay as you are
    RUN = "run"  # run `formation`
    STOP = "stop"  # finish captures, then end every rank of `epoch`
    PAUSE = "pause"  # hold the ranks at their next boundary and report which one that is
    STOP_AT = "stop_at"  # let the ranks run to boundary `stop_step`, save, and end
    FLUSH = "flush"  # write version `flush` to the durable level, then say prepared
    LEAVE = "leave"  # the job no longer needs this draining node: exit with `exit_code`
    FINISH = "finish"  # the job is over: exit with `exit_code`


class Park(IntEnum):
    """Why ranks wait for the next generation instead of ending."""

    NO = 0
    ROLLBACK = 1  # their state is bad
    MOVE = 2  # some move to spares, so all take a snapshot first
    ABORT = 3  # some have failed: the others abort their collectives, and discard the step


class FleetObstacle(IntEnum):
    """What a replica group knows to be wrong with its fleet."""

    NONE = 0
    TOO_FEW = 1  # it has fewer groups than fleet.groups_min
    NO_COORDINATOR = 2


class RestoreLevel(StrEnum):
    """Where a generation's state comes from.  Compare with ``==``: callers may pass strings."""

    FRESH = "fresh"  # nowhere: the script's initial state
    MEMORY = "memory"
    PARITY = "parity"
    DURABLE = "durable"  # a checkpoint
    CHECKFREE = "checkfree"

    __repr__ = str.__repr__  # printed records look as they do with plain strings


class MemoryLevel(IntEnum):
    """How much protection a job's host memory allows; a higher value is more."""

    CHECKPOINTS = 0  # no snapshots
    NO_PARITY = 1
    LEAN = 2  # two slots for each rank
    FULL = 3


class FailureKind(StrEnum):
    """How a rank failed.  Compare with ``==``: callers may pass strings."""

    SIGNAL = "signal"
    EXIT = "exit"  # with a non-zero code and no exception
    EXCEPTION = "exception"
    USAGE = "usage"  # the script misuses ftrain, so a restart would not help
    RESIZE = "resize"  # the same, but caused by the job's new size
    UNSAVED = "unsaved"  # it finished, but its last checkpoint was not written
    STARTED_OVER = "started_over"  # the script has not loaded its own checkpoint
    NEW_START = "new_start"  # no failure: it asks to run the script again
    RESTORE = "restore"  # the snapshot or checkpoint could not be restored
    LOSS = "loss"  # not finite soon after a restore
    OOM = "oom"  # killed for lack of host memory
    MEMORY = "memory"  # no memory for a snapshot
    NO_MANAGER = "no_manager"  # its node's snapshot manager can't start
    FORK = "fork"  # it could not be started
    STOPPED = "stopped"  # as by SIGSTOP
    GIL = "gil"  # a thread holds the GIL
    DESYNC = "desync"  # its collectives differ from its peers'
    STALL = "stall"  # no progress
    CUDA = "cuda"
    CUDA_OOM = "cuda_oom"
    NON_FINITE = "non_finite"  # an update made weights or optimizer state NaN or infinite
    SPIKE = "spike"  # a lasting loss spike
    OVERFLOW = "overflow"  # the loss scaler skips every update
    CORRUPTION = "corruption"  # replicas, or two runs of a step, differ

    __repr__ = str.__repr__


class ScriptStart(IntEnum):
    """How a script without a Session loop has started; a higher value is better evidence."""

    UNKNOWN = 0
    NEW_CHECKPOINT = 1  # at an unknown step, with weights that no earlier start had
    STARTED_OVER = 2
    RESUMED = 3


class CheckOutcome(StrEnum):
    """How a resumed job compares with the run that it continues."""

    EXACT = "exact"  # a repeated step has agreed
    RESTORED = "restored"  # the inventory agrees, and no step was compared
    CLOSE = "close"  # they differ by rounding
    DIFFERS = "differs"
    UNCHECKED = "unchecked"
    CHANGED = "changed"  # by the user, or to another number of ranks

    __repr__ = str.__repr__


@dataclass(frozen=True, slots=True)
class RestartCheck:
    """The result of the restart check of a rank, a node or the job."""

    epoch: int
    outcome: CheckOutcome
    reason: str  # what was compared; DIFFERS, CHANGED: what is not as before; UNCHECKED: why
    remedy: str = ""  # EXACT, RESTORED, CLOSE: why later steps may differ all the same
    same_data: bool | None = None  # None: unknown
    state_compared: bool = False  # and not only batches and losses
    conclusive: bool = False  # it holds even if the other ranks have computed the same state
    provisional: bool = False  # from the inventory; it stands if no repeated step gets compared
    details: tuple[str, ...] = ()  # all names and remedies, if the texts above lack some


@dataclass(frozen=True, slots=True, order=True)
class VersionId:
    """A version's identity. A later epoch supersedes every version of an earlier one."""

    epoch: int  # the membership epoch it was captured in
    step: int  # boundary: number of completed steps

    def __str__(self) -> str:
        return f"step {self.step} of generation {self.epoch}"


@dataclass(frozen=True, slots=True)
class Share:
    """One rank's part of state that several ranks hold in common.

    ``key`` names the set of ranks with identical bytes ("0-3", "2", "0,2"); on ``node`` those bytes
    are split into ``parts``, of which this is number ``part``.
    """

    key: str
    node: int
    part: int
    parts: int


@dataclass(frozen=True, slots=True)
class Held:
    """One rank's share of one version, as a snapshot manager holds it."""

    version: VersionId
    rank: int
    digest: str  # xxh3-128 hex of the sealed image header; of the small section when not `whole`
    shares: tuple[Share, ...]
    whole: bool  # False: only the small section (RNG, counters, user objects) is here
    collectives: int  # collectives the rank had enqueued at that boundary; -1 unknown


@dataclass(frozen=True, slots=True, order=True)
class RoundId:
    """A round in which all nodes of a group protected one version with parity."""

    epoch: int  # of the group
    number: int


@dataclass(frozen=True, slots=True)
class ProtectedNode:
    """What a round of parity protects of one node."""

    node: int
    ranks: tuple[int, ...]
    nbytes: int


@dataclass(frozen=True, slots=True)
class HeldParity:
    """One node's part of the parity of a round, whole, as its snapshot manager holds it."""

    round: RoundId
    version: VersionId
    parity: int  # so many of `nodes` may be lost
    nodes: tuple[ProtectedNode, ...]  # that protect each other, in order


@dataclass(frozen=True, slots=True, order=True)
class Skip:
    """The batches of ``count`` steps, from ``step`` on, are drawn and not trained on.

    ``runs_body``: a loop that fetches its own batches runs its body to do so.  Without it, as in
    the skips that earlier releases have stored, such a loop fetches nothing in these steps.
    """

    step: int
    count: int = 1
    runs_body: bool = False


@dataclass(frozen=True, slots=True)
class FailedUpdate:
    """The optimizer update in which a rank failed: what skipping its batch would leave out."""

    steps: Skip  # several with gradient accumulation
    samples: int  # of all ranks
    batch: str = ""  # which one the rank raised on, in words
    dropped: bool = False  # it was not finite, and the framework has left it out by itself
    skipped: bool = False  # already, and the loop's body has run only to fetch the batch
    repeated: bool = False  # it has the batch of the skipped update before it
    counts_batches: bool = False  # the script's loop gets each batch from its Session


@dataclass(frozen=True, slots=True)
class ChoiceReport:
    """Which run a Session or trainer has got."""

    outcome: str  # "new", "continued", or "restored" if it has no step left
    run: int  # its number
    left_behind: str = ""  # an unfinished run that it does not continue, and how to, in words
    uncompared: str = ""  # what may differ from a restored run without being seen
    shown: bool = True  # rank 0's line about it reaches the terminal
    history: str = ""  # the changes that the run has continued through, in words
    new_run: str = ""  # how to start without them, if this launch has made the last one


@dataclass(frozen=True, slots=True)
class StartRequest:
    """What ranks that ask to run the script again have found out, for its next start."""

    run: int = 0  # the number of the run that the first Session or trainer gets; 0: any
    reason: str = ""  # why, in words
    seed: int = 0  # that this run was begun with; 0: the present one


@dataclass(frozen=True, slots=True)
class RankFailure:
    """A rank that ended, hung or broke."""

    rank: int  # global rank
    kind: FailureKind
    cause: str  # plain words: "SIGKILL", "exit code 3", "ValueError: bad shape"
    noticed_ns: int  # CLOCK_MONOTONIC on that node
    traceback: str = ""  # of the user's script, for kind=exception
    step: int = -1  # kind=loss: the boundary; else the step that failed, from 0, if it is known
    job_wide: bool = False  # `cause` is a verdict that names the ranks itself
    origin: bool = False  # a NumericsError: the bad values arose on this rank, and not on a peer
    update: FailedUpdate | None = None  # if the batch of `step` may be the cause
    restarts_max: int | None = None  # an error in imports or arguments: how many restarts may help
    node: int = field(default=-1, compare=False)  # where it failed; set in an incident's record
    # kind=exit: the exception that the script had caught, or its message.  No decision reads it.
    error: str = ""
    request: StartRequest | None = None  # kind=new_start
    samples: str = ""  # of a map-style dataset, whose loading has raised the error, in words
    transient: bool = False  # kind=exception or exit: the error can pass, as a server's outage does
    refused: bool = False  # kind=usage: `cause` is about the launch, and no rank is at fault


@dataclass(frozen=True, slots=True)
class Phases:
    """One start of a group on a node: when its parts happened, CLOCK_MONOTONIC ns; 0 unknown."""

    noticed_ns: int = 0  # the failure that ended the epoch before was noticed
    stopped_ns: int = 0  # the last rank of the epoch before was gone
    forked_ns: int = 0  # the last rank of this epoch was forked
    script_ns: int = 0  # the last script began to run
    formed_ns: int = 0  # the last Session saw its process group formed
    restored_ns: int = 0  # the last rank had its state back
    stepped_ns: int = 0  # the last rank completed its first step
    began_step: int = 0  # boundary from which they train
    rebuild_weights: tuple[tuple[int, float], ...] = ()  # CheckFree: stage, first source's weight
    script_start: ScriptStart = ScriptStart.UNKNOWN
    worker_start_s: float = 0.0  # the longest start of a loader's worker that was not forked


@dataclass(frozen=True, slots=True)
class ProtectionCost:
    """What snapshots, parity and checkpoints cost the ranks of a node in one generation."""

    lost_s: float = 0.0  # the most of any rank, since all had completed a step
    overhead: float = 0.0  # the largest current share of the time; 0: a rank has not measured it
    step_overhead: float = 0.0  # the part of it that longer intervals would not save
    snapshot_steps: int = 0  # the interval; 0: only for checkpoints, or no snapshots
    parity_steps: int = 0  # 0: no parity
    snapshot_s: float = 0.0  # that a snapshot costs, in lean mode with its parity; 0: not measured


@dataclass(frozen=True, slots=True)
class Mtbf:
    """Tells each node the mean times between failures that the intervals assume; 0: none."""

    any_s: float = 0.0  # between failures of any kind
    node_s: float = 0.0  # between node losses


NO_MTBF = Mtbf()


@dataclass(frozen=True, slots=True)
class CheckpointEvery:
    """Tells each node the checkpoint interval that the failure rate allows."""

    seconds: float


class Repair(StrEnum):
    """What is done about a lapse of protection, cheapest first."""

    NONE = "none"
    RECONNECT = "reconnect"
    RESTART_MANAGER = "restart_manager"
    RANKS_WRITE = "ranks_write"


@dataclass(frozen=True, slots=True)
class RepairOrder:
    """Orders a repair; sent to each node of a generation until its report shows ``repair``."""

    epoch: int
    repair: Repair


@dataclass(frozen=True, slots=True)
class Updates:
    """The optimizer updates of a node's ranks in one generation."""

    step: int = 0  # the boundary after the newest one that all have completed; 0: none
    every_steps: int = 0  # the most steps that a recent one took
    repair: Repair = Repair.NONE  # the newest that was ordered
    paused: bool = False  # a trainer has stopped below its limit
    step_offset: int | None = None  # the run's step minus the trainer's; None before the restore
    complete: bool = False  # the trainer or Session has restored a state that has no step left


@dataclass(frozen=True, slots=True)
class NodeStall:
    """None of a node's ranks has ended a step for ``detection.user_stall_s``."""

    phases: tuple[tuple[int, RankPhase], ...]  # of each living rank
    waiting: tuple[int, ...] = ()  # those that are in a collective
    progress: bool = False  # a rank has shown other progress in that time
    idle_allowed: bool = False  # a rank is inside ftrain.allow_idle()


@dataclass(frozen=True, slots=True)
class Adoption:
    """A replica group has taken its fleet's state of ``step``, which lacks some of its own work."""

    step: int
    own_step: int
    common_step: int  # the last one that has led to both states
    pinned_step: int  # of its own checkpoint; 0: none


@dataclass(frozen=True, slots=True)
class StandbyState:
    """A spare's ranks have run the set-up for a generation, or have failed to."""

    epoch: int
    first_rank: int
    problem: str = ""


@dataclass(frozen=True, slots=True)
class WarmState:
    """An idle spare's warm-up, for a job of ``world_size`` ranks.  A failed one is never ready."""

    world_size: int
    ready: bool = False
    saves_s: float = 0.0  # against new processes on a node that has its snapshots


@dataclass(frozen=True, slots=True)
class HardwareFinding:
    """Something wrong with one of a node's GPUs or network ports."""

    kind: str  # one of recovery.protocol.hardware.KINDS
    device: str  # "GPU 3"
    text: str  # continues the sentence: "has fallen off the bus"
    needs_reset: bool = False  # according to NVIDIA's documentation

    def __str__(self) -> str:
        return f"{self.device} {self.text}"


class HostKind(StrEnum):
    """What the name of a :class:`HostId` stands for."""

    MACHINE = "machine"
    KUBERNETES_NODE = "kubernetes_node"
    POD = "pod"  # the name moves to whichever machine gets the next pod


@dataclass(frozen=True, slots=True)
class HostId:
    """Tells a node's machine from others, also in later launches."""

    name: str = ""
    kind: HostKind = HostKind.MACHINE
    gpus: tuple[str, ...] = ()  # the UUIDs of those that the job uses

    def is_same(self, other: HostId) -> bool:
        """Whether both are one machine.  Any shared GPU counts, since a lost one has no UUID."""
        if self.gpus and other.gpus:
            return not set(self.gpus).isdisjoint(other.gpus)
        is_stable = HostKind.POD not in (self.kind, other.kind)
        return is_stable and self.name == other.name


class TransferKind(StrEnum):
    """What a node does with the bytes of a :class:`Transfer`."""

    REBUILD = "rebuild"  # a lost node's snapshot, from parity
    READ = "read"  # its ranks restore a snapshot or checkpoint
    WRITE = "write"  # its part of a checkpoint


@dataclass(frozen=True, slots=True)
class Transfer:
    """How far a node has come with a long transfer."""

    kind: TransferKind
    done_bytes: int
    total_bytes: int
    bytes_per_s: float  # recently; 0: it does not advance

    @property
    def left_s(self) -> float:
        """The remaining time at this rate."""
        left = self.total_bytes - self.done_bytes
        return left / self.bytes_per_s if self.bytes_per_s > 0 else math.inf


@dataclass(frozen=True, slots=True)
class MeasuredRates:
    """The rates of one node in this launch; 0: not measured."""

    round_bytes_per_s: float = 0.0  # fetching the inputs of parity, beside training
    rebuild_bytes_per_s: float = 0.0
    fetch_bytes_per_s: float = 0.0  # of a snapshot that other nodes hold
    write_bytes_per_s: float = 0.0  # of a checkpoint
    warned: bool = False  # the user was told that the network is slow


@dataclass(frozen=True, slots=True)
class NodeMemory:
    """The level of a node's memory plan in one generation."""

    epoch: int = 0
    level: MemoryLevel = MemoryLevel.FULL
    warning: str = ""  # about the newest step down
    may_give_way: bool = False  # the snapshots are large enough to matter to the job
    short: bool = False  # they have given way, because the job needed their memory
    killed: bool = False  # but only after the kernel had killed a process
    # The node is near its limit, and would not survive an OOM kill: the level to go on with then.
    after_kill: MemoryLevel | None = None


@dataclass(frozen=True, slots=True)
class NodeReport:
    """The whole of what an agent knows about its node."""

    node: int
    incarnation: int  # of the agent; unique for all time within a run
    sequence: int
    epoch: int  # epoch of the ranks that `state` speaks of; 0 before the first
    state: NodeState
    local_world: int
    host: str  # address under which other nodes reach this one
    smp_address: str  # "host:port" of the snapshot manager's data port; "" while it is down
    held: tuple[Held, ...] = ()  # final only in IDLE and STOPPED
    failures: tuple[RankFailure, ...] = ()  # in `epoch`
    phases: Phases = Phases()
    step: int = 0  # lowest boundary reached by a local rank in `epoch`
    step_max: int = 0  # highest boundary reached by a local rank in `epoch`
    kept_max: int = 0  # highest boundary of which a local rank set out to keep the version
    committed: VersionId | None = None  # newest version committed in memory, as the SMP knows it
    pausing: bool = False  # every local rank was told to hold before `boundaries` was read
    boundaries: tuple[int, ...] = ()  # per local rank: the boundary it holds at, or will reach next
    stopped_at: int = -1  # boundary at which all local ranks ended after STOP_AT
    prepared: tuple[VersionId, ...] = ()  # versions whose durable files are written and synced
    refused: str = ""  # why the node can't do what it was told (flush passed over, disk full, …)
    loss: float = 0.0
    step_s: float = 0.0  # median step time
    signals: tuple[str, ...] = ()  # SIGTERM, SIGUSR1, … that this agent received
    flush: VersionId | None = None  # the flush order that `prepared` or `refused` answers
    flush_attempt: int = 0  # and which attempt at it
    fence: int = 0  # fence under which `prepared` was written
    write_failed: bool = False  # with `refused`: writing failed, there was something to write
    withdrawn: tuple[VersionId, ...] = ()  # newest versions that a rank here had captured wrongly
    parity: tuple[HeldParity, ...] = ()  # final only in IDLE and STOPPED
    protected: VersionId | None = None  # newest version of which every node has its parity
    counted_step: int = -1  # optimizer steps of a script that runs no Session loop; else -1
    protected_in: int = 0  # epoch of the group that protected it
    rack: str = ""  # what fails together with this node; "": nothing that is known of
    fleet_bytes: tuple[int, int] = (0, 0)  # sent to and received from other groups in `epoch`
    health_check: int = 0  # number of the newest health check that has finished
    unhealthy: str = ""  # why that check failed
    flush_progress: int = 0  # grows while the node writes checkpoint files
    warming: bool = False  # ranks would have to wait for the fork server's imports
    can_park: bool = False  # all local ranks are alive, also those in `failures`, and may park
    earliest_step: int = 0  # PARKED: the oldest step that the ranks can restore in place
    check: RestartCheck | None = None  # the newest
    protection: ProtectionCost = ProtectionCost()  # in `epoch`
    recorded_update: int = -1  # STOPPED: first step of the newest update with a fingerprint
    awaits_fleet: bool = False  # a rank has been waiting for other replica groups for seconds
    lost_ranks: tuple[int, ...] = ()  # PARKED: those without a process
    obstacle: str = ""  # why a rank of `epoch` can't take part in a recovery in place
    standby: StandbyState | None = None
    updates: Updates = Updates()  # in `epoch`
    hardware: tuple[HardwareFinding, ...] = ()  # as of the newest reading
    warm: WarmState | None = None
    warm_failure: str = ""  # why the ranks of `epoch`, some of them warm ones, have to start anew
    transfers: tuple[Transfer, ...] = ()  # the long ones that are under way
    counted_step_s: float = 0.0  # the mean time of the steps in `counted_step`
    kept_min: int = -1  # the lowest of the boundaries behind `kept_max`; -1: not known
    saved_for_move: bool = False  # all local ranks have sealed the snapshot that a swap waits for
    memory: NodeMemory = NodeMemory()
    memory_limit_bytes: int = 0  # of its host or cgroup
    sealed_step: int = -1  # of the last snapshot of local ranks that are ending by themselves
    exiting_epoch: int = -1  # as STOPPED in this epoch, except that killed ranks still hold memory
    exit_progress: int = 0  # grows while killed ranks release memory or write core files
    unreachable: tuple[str, ...] = ()  # managers of nodes that it needs, which don't answer it
    without_session: bool = False  # its ranks run the script, which has made no Session so far
    learning_stopped: bool = False  # the loss scaler of its rank 0 skips every update
    left_loop: bool = False  # every local rank is past its training loop
    stall: NodeStall | None = None
    fleet_obstacle: FleetObstacle = FleetObstacle.NONE
    host_id: HostId = HostId()
    bad_host: str = ""  # why the run remembers this host as bad; the coordinator fills it in

    @property
    def needs_reset(self) -> str:
        """Which of the job's GPUs must be reset, and why; "" if none."""
        return "; ".join(str(one) for one in self.hardware if one.needs_reset)


@dataclass(frozen=True, slots=True)
class NodePlace:
    """A node's place in a formation."""

    node: int
    incarnation: int
    first_rank: int
    local_world: int
    host: str
    smp_address: str
    rack: str = ""

    @property
    def ranks(self) -> range:
        """The node's global ranks."""
        return range(self.first_rank, self.first_rank + self.local_world)


@dataclass(frozen=True, slots=True)
class Rebuild:
    """The images of a lost node, to be rebuilt from what the others hold of a round."""

    round: RoundId
    lost: int  # the node, as the round knows it
    node: int  # in whose memory
    # The parity group of `lost` in that round; (): any node may have been in it.
    group: tuple[int, ...] = field(default=(), compare=False)
    ranks: tuple[int, ...] = ()  # only their images, in a handover; (): all


@dataclass(frozen=True, slots=True)
class StageRebuild:
    """A lost pipeline stage that CheckFree approximates from its neighbours."""

    stage: int
    sources: tuple[int, ...]  # stages
    weights: tuple[float, ...] = ()  # of the sources; only an incident's record has them


@dataclass(frozen=True, slots=True)
class LostStage:
    """A pipeline stage that a checkpoint lacks, and that CheckFree can rebuild."""

    stage: int
    sources: tuple[int, ...]  # its neighbours
    share: str  # the key of its tensors


@dataclass(frozen=True, slots=True)
class TierEstimate:
    """What the planner expects a restore from one tier to cost."""

    level: RestoreLevel
    step: int
    nbytes: int  # over the busiest link, or from the disk to one node
    bytes_per_s: float
    measured: bool  # False: the rate is assumed
    restore_s: float
    recompute_s: float

    @property
    def total_s(self) -> float:
        """The time until training is back at the step that it had reached."""
        return self.restore_s + self.recompute_s


@dataclass(frozen=True, slots=True)
class RestorePlan:
    """Where the ranks of a formation get their state from, and why."""

    level: RestoreLevel
    version: VersionId | None = None  # None for fresh
    fence: int = 0  # of the durable version
    epoch: int = 0  # in which that was captured
    path: str = ""  # durable: the manifest's path
    sources: tuple[int, ...] = ()  # memory: nodes that hold parts of it
    reason: str = ""  # the arithmetic, in words
    rebuilds: tuple[Rebuild, ...] = ()  # parity: what has to be rebuilt before it is in memory
    round: RoundId | None = None  # whose parity all nodes keep until there is newer
    lost: str = ""  # why a newer version is not restored from, where parity does not suffice
    trusted: bool = False  # no loss speaks against it: the script has its own reasons
    stages: tuple[StageRebuild, ...] = ()  # checkfree: the stages that are not restored exactly
    nearest: tuple[tuple[int, tuple[int, ...]], ...] = ()  # large jobs: node, sources to ask first
    skips: tuple[Skip, ...] = ()  # all of the run's
    replay_until: int = -1  # up to and including this step, each is checked before the next begins
    audits: bool = True  # False: this launch has found that its steps can't be audited
    check_steps: int = 0  # by which `version` is older than the newest, for the restart check
    unchecked: str = ""  # why repeated steps are not compared with their first run
    checks_values: bool = False  # the ranks report a check all the same, of the script's values
    estimates: tuple[TierEstimate, ...] = ()  # of each tier that could be restored
    replay_from: int = -1  # the first step of the failed update that is replayed

    def nearest_to(self, node: int) -> tuple[int, ...]:
        """The few sources that hold the small state and the tensors of the ranks of ``node``."""
        return tuple(n for n in dict(self.nearest).get(node, ()) if n in self.sources)

    def needed_by(self, node: int) -> tuple[int, ...]:
        """The other nodes from which ``node`` gets its state; none if it holds that itself."""
        for rebuild in self.rebuilds:
            if rebuild.node == node:
                return tuple(n for n in rebuild.group or self.sources if n != node)
        if not self.in_memory or node in self.sources:
            return ()
        return self.nearest_to(node) or self.sources

    @property
    def parent(self) -> VersionId | None:
        """The version that training goes on from, by the epoch it was captured in."""
        if self.level == RestoreLevel.DURABLE and self.version is not None:
            return VersionId(self.epoch, self.version.step)
        return self.version if self.in_memory else None

    @property
    def in_memory(self) -> bool:
        """Whether the version is, or is going to be, in the nodes' memory."""
        return self.level in (RestoreLevel.MEMORY, RestoreLevel.PARITY, RestoreLevel.CHECKFREE)


@dataclass(frozen=True, slots=True)
class EarlierHangs:
    """How many generations have ended with a hang, none of them beyond boundary ``step``."""

    count: int = 0
    step: int = 0

    def at(self, step: int) -> int:
        """The hangs that count for ``step``.  A slow first step of a process may come earlier."""
        return self.count if step <= self.step else 0

    def with_another(self, step: int) -> EarlierHangs:
        """A copy with one more hang, at boundary ``step``.  Ranks may be a boundary apart."""
        return EarlierHangs(self.at(step - 1) + 1, max(step, self.step))


@dataclass(frozen=True, slots=True)
class OwnCheckpoint:
    """A file or folder that ``--resume-from`` matches."""

    path: str
    step: str  # the last number in its name; "": none
    modified_ns: int
    # Only the chosen match has these:
    digest: str = ""  # for other hosts to compare
    newest: str = ""  # the newest match, with which the start may have failed
    has_older: bool = False


@dataclass(frozen=True, slots=True)
class Formation:
    """One group's membership in one epoch."""

    epoch: int
    places: tuple[NodePlace, ...]
    store_host: str
    store_port: int
    restore: RestorePlan
    restarts: int  # formations of this job before this one
    donors: tuple[NodePlace, ...] = ()  # nodes without ranks that hold a part of `restore`
    snapshots: bool = True  # False: they did not fit in memory, so the ranks write checkpoints
    in_place: bool = False  # the parked ranks of the generation before continue
    seed: int = 0  # the run's, from which each rank's generators start
    cause: str = ""  # why the generation before ended, in words
    regroup: bool = False  # in place, with a new store and new process groups
    new_ranks: tuple[int, ...] = ()  # regroup: these have new processes, whose set-up runs alone
    standby: bool = False  # it is only expected: `new_ranks` park after their set-up
    fallback: str = ""  # why it is not in place despite recovery.in_place
    launch: str = ""  # the `ftrain launch` that it belongs to
    hangs: EarlierHangs = EarlierHangs()  # they extend the hang timeouts
    warm_up: bool = False  # with `standby`: `new_ranks` free all, and wait to become any ranks
    own_checkpoint: OwnCheckpoint | None = None  # for --resume-args
    matched_ns: int = 0  # the Unix time at which --resume-from was matched
    script_steps: int = 0  # that a script without a Session loop had reached before this start
    script_steps_s: float = 0.0  # the time that they take
    draining: bool = False  # a node leaves as soon as this generation has a snapshot
    memory: MemoryLevel = MemoryLevel.FULL  # it may fall while the ranks run
    superseded: bool = False  # without snapshots: a checkpoint is newer than `restore`
    request: StartRequest | None = None  # of an earlier start in this launch
    bucket: str | None = None  # with direct uploads: the job's token as the owner of the bucket
    write_refusal: str = ""  # a host can't upload checkpoints, so a step raises this message

    @property
    def world_size(self) -> int:
        """Number of ranks in the group."""
        return sum(place.local_world for place in self.places)

    def keeps_ranks_of(self, node: int) -> bool:
        """Whether parked ranks of ``node`` continue."""
        ranks = (rank for place in self.places if place.node == node for rank in place.ranks)
        return self.in_place and not set(ranks).issubset(self.new_ranks)


@dataclass(frozen=True, slots=True)
class WriteTask:
    """The files that a node writes of a checkpoint for which other nodes are missing."""

    images: tuple[int, ...] = ()  # ranks whose images it holds
    small: tuple[int, ...] = ()  # ranks whose tensors are in other ranks' files
    rebuilds: tuple[Rebuild, ...] = ()  # lost nodes whose images it rebuilds from parity
    peers: tuple[tuple[int, str], ...] = ()  # node and address of the managers that it asks
    local_world: int = 0  # of the snapshot; 0: `images` are written whole, without striping
    absent: tuple[int, ...] = ()  # ranks that are in no node's `images`


@dataclass(frozen=True, slots=True)
class Directive:
    """The whole of what the coordinator wants of one node."""

    epoch: int
    order: Order
    formation: Formation | None = None
    stop_step: int = -1
    flush: VersionId | None = None  # FLUSH: this version, or the first committed one after it
    flush_attempt: int = 0  # tells a second attempt at the same version from an order said again
    fence: int = 0
    exit_code: int = 0
    reason: str = ""
    health_check: int = 0  # STOP: then run a health check, unless this one has been run
    task: WriteTask | None = None  # FLUSH: write these files instead of the local ranks'
    full_copies: bool = False  # FLUSH: write all replicated state, not only this node's stripe
    term: int = 0  # of the elected coordinator that sends it; 0 without an election
    park: Park = Park.NO  # PAUSE, STOP_AT, STOP: the ranks park instead of ending
    standby: Formation | None = None  # STOP: a spare runs the set-up of its ranks in it
    keep_warm: bool = False  # STOP: a spare keeps the processes of its warm-up
    launch: str = ""  # FLUSH: whose claim on the checkpoint directory the files are written through
    bucket: str | None = None  # FLUSH: as in the formation
    signal: str = "SIGTERM"  # PAUSE, STOP_AT: for a script that runs no Session loop


@dataclass(frozen=True, slots=True)
class OpenStore:
    """Asks a formation's first node to open a fresh store; resent until answered."""

    epoch: int


@dataclass(frozen=True, slots=True)
class StoreOpened:
    """Answer to :class:`OpenStore`."""

    epoch: int
    port: int
    problem: str = ""  # why there is none


@dataclass(frozen=True, slots=True)
class LastStepAge:
    """Sent by an agent when it connects: how long ago its ranks last completed a step."""

    step: int
    age_s: float
    step_s: float  # median step time


@dataclass(frozen=True, slots=True)
class NodeGone:
    """The supervisor saw a node's agent end, or a node's lease ran out."""

    node: int
    incarnation: int
    cause: str


@dataclass(frozen=True, slots=True)
class JoinRequest:
    """The first message of another host's supervisor: what must be the same on every host.

    Its fields and those of its answer never change: a host of another release must be told so.
    """

    node: int
    facts: tuple[tuple[str, str], ...]  # name, value: versions, the script's digest, settings
    host: str = ""  # its address, to tell apart two launches with the same node rank
    returning: bool = False  # an earlier coordinator has admitted it
    arguments: str = ""  # digest of the script's arguments, which may differ


@dataclass(frozen=True, slots=True)
class JoinAnswer:
    """The coordinator's answer to :class:`JoinRequest`."""

    refused: str = ""  # a message that says what differs; empty: welcome
    mark: str = ""  # name of a file that must be seen in the checkpoint directory; "": none
    incarnation: int = 0  # newest of the node's agents that the coordinator knows


CTRL_C = "Ctrl-C"


@dataclass(frozen=True, slots=True)
class StopRequest:
    """Somebody asks for a graceful stop with a durable version."""

    cause: str  # "SIGTERM", CTRL_C, "ftrain stop"


@dataclass(frozen=True, slots=True)
class Sealed:
    """Gossip between snapshot managers of one group: my ranks sealed this version.

    Carries the small sections of the node's ranks, so that they outlive the node.
    """

    version: VersionId
    node: int
    incarnation: int  # of the snapshot manager's memory (the agent's), not of its process
    held: tuple[Held, ...]
    smalls: tuple[bytes, ...]  # same order as `held`


@dataclass(frozen=True, slots=True)
class SealedSeen:
    """Which announcements of the receiver's the sender has, in one epoch: the whole list.

    Answers each :class:`Sealed`; also sent unasked by who waits or has just started, so that a
    snapshot manager that lost what it was told is told again.
    """

    epoch: int
    node: int | str  # the sender
    versions: tuple[VersionId, ...]
    newest: VersionId | None = None  # committed at the sender: it needs nothing older


@dataclass(frozen=True, slots=True)
class Notice:
    """A one-line message for the job's observers (the supervisor prints it)."""

    # incident | repair | memory | info | warning | error | progress | traceback | summary | …
    kind: str
    text: str
    data: dict[str, object]
