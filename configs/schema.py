"""The configuration as frozen values, resolved once by the launcher.

Every group of ``configs/`` fills one class here.  Sizes are bytes, times are seconds, unless the
name says otherwise.
"""

from __future__ import annotations

from dataclasses import dataclass, field

# Users write the manual's names, on the right. The fields, job.json and faults.jsonl have the
# stored names, on the left, so that the runs of every release open.
PUBLIC_KEYS = {
    "checkpoint.durable_every_s": "checkpoint.every_s",
    "checkpoint.durable_every_steps": "checkpoint.every_steps",
    "fleet.patience_s": "fleet.idle_timeout_s",
    "fleet.ways": "fleet.extra_addresses",
}
PUBLIC_FAULT_KINDS = {"smp": "snapshot_manager", "worker_server": "fork_server"}
_STORED_FAULT_KINDS = {public: stored for stored, public in PUBLIC_FAULT_KINDS.items()}

# What launch.disabled_features may name. A test compares this with the ranks' list of features.
OPTIONAL_FEATURES = (
    *("argument_errors", "cached", "compile_caches", "debugger", "diagnosis", "disk_space"),
    *("fingerprints", "late_imports", "launcher_guard", "nan_origin", "overflows"),
    *("overhead_budget", "repeated_warnings", "resize_check", "resize_warning", "restart_check"),
    *("shared_memory", "skip_init", "spikes", "step_counter", "trackers", "trainer_files"),
    *("unsaved_values", "warm_spares", "worker_signals"),
)

# The choices of spot.cloud, with the usual time from a preemption notice to the machine's end.
SPOT_NOTICE_S = {"off": 0.0, "ec2": 120.0, "google": 30.0, "azure": 30.0, "other": 0.0}


def public_name(name: str) -> str:
    """What the manual calls a stored key or fault kind."""
    return PUBLIC_KEYS.get(name) or PUBLIC_FAULT_KINDS.get(name, name)


@dataclass(frozen=True, slots=True, kw_only=True)
class LaunchConfig:
    """``launch``: what is started where. Torchrun's option names set the same fields."""

    nnodes: int = 1
    min_nodes: int = 0  # > 0: the job is elastic, and nnodes or local_nodes is its maximum
    last_call_s: float = 10.0  # how long an elastic job waits for more nodes before it resizes
    global_accumulation: int = 0  # > 0: accumulation steps times the world size, at every size
    nproc_per_node: int = 1
    node_rank: int = 0
    local_nodes: int = 0  # > 0: this many nodes on this machine, each with its own agent
    spares: int = 0  # nodes more that wait, and take the place of one that is lost
    rdzv_endpoint: str = ""  # "host:port" of the coordinator, for nnodes > 1
    rdzv_id: str = ""  # equal on every host of one launch; may change when the run resumes
    bind: str = "127.0.0.1"
    host: str = "127.0.0.1"  # address under which other nodes reach this one
    run_id: str = ""  # default: kept in the run directory
    run_dir: str = ""  # default: ./ftrain-runs/<script name>
    run: str = "auto"  # which saved run to continue: auto | new | continue | a run's number
    log_dir: str = ""  # default: <run_dir>/logs
    log_attempts: int = 20  # newest attempts whose logs are kept, besides the first three
    tee: str = "3"  # torchrun's Std: 0 none, 1 stdout, 2 stderr, 3 both, or "0:1,1:3"
    redirects: str = "0"
    max_restarts: int = 3  # in a row without getting any further
    resume_from: str = ""  # a glob of the script's own checkpoints
    resume_args: str | None = None  # added to its arguments if that matches; {path}, {step}
    start_over: str = "auto"  # stop | continue; see may_start_over
    watch: bool = False  # run the job as torchrun would, and only report; see preset=watch
    attach: bool = False  # attach the first supported trainer that starts to train
    preload: tuple[str, ...] = ()  # modules imported once by the fork server
    preload_imports: bool = True  # also the libraries that the script imports first, if safe
    disabled_features: tuple[str, ...] = ()  # optional features that the ranks leave off
    stop_grace_s: float = 30.0  # from a stop signal to the checkpoint, with the last step
    drain: bool = False  # SIGTERM to one node moves its ranks to a spare; the job goes on
    replace_timeout_s: float = 0.0  # the job stops if a lost node is not replaced; 0: it waits
    threads_per_rank: int = 0  # 0: cores / local ranks, at least 1
    join_timeout_s: float = 600.0  # how long another host waits for the coordinator to be there
    rejoin_timeout_s: float = 60.0  # ... and to be there again, once it was
    role: str = "default"  # the ranks' ROLE_NAME
    virtual_local_rank: bool = False  # each rank sees one GPU, and LOCAL_RANK=0
    share_gpu: bool = False  # all ranks of a host use its first GPU, for tests and rehearsals
    numa_binding: str = ""  # torch's affinity mode for the ranks; "": none
    duplicate_stdout_filters: tuple[str, ...] = ()  # matching lines also go to filtered_stdout.log
    duplicate_stderr_filters: tuple[str, ...] = ()
    outage_timeout_s: float = 600.0  # the sum of the delays for an error that can pass; 0: none
    outage_restarts: int | None = None  # see own_outage_restarts

    @property
    def sees_one_gpu(self) -> bool:
        """Whether each rank sees only its own GPU, and has LOCAL_RANK=0."""
        return self.virtual_local_rank or self.share_gpu

    @property
    def may_start_over(self) -> bool:
        """Whether a restarted script may train from step 0, whatever that loses."""
        if self.start_over == "auto":
            return self.max_restarts != LaunchConfig().max_restarts
        return self.start_over == "continue"

    @property
    def own_outage_restarts(self) -> int:
        """The restarts for an error that can pass; 0: they count towards ``max_restarts``."""
        if self.outage_restarts is None:
            return 10 if self.max_restarts == LaunchConfig().max_restarts else 0
        return self.outage_restarts

    @property
    def node_range(self) -> range:
        """The numbers of nodes that were asked for."""
        most = self.local_nodes or self.nnodes
        return range(self.min_nodes or most, most + 1)

    @property
    def sizes(self) -> tuple[int, ...]:
        """The node counts at which every rank has an equal share of ``global_accumulation``."""
        total = self.global_accumulation
        return tuple(n for n in self.node_range if not total % (n * self.nproc_per_node))


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotConfig:
    """``snapshot``: copies in memory, on the node itself and as parity on others."""

    enabled: bool = True
    overhead_max: float | None = None  # share of the time to spend; None: 3 % at most
    every_steps: int | None = None  # None: by the cost and the failure rate
    replicated_every_s: float = 1.0  # at most, while other replica groups have the same state
    slots: int = 3  # newest committed, one in capture, one for a reader
    lean: str = "auto"  # two slots, fewer snapshots: auto (if memory is short) | always | never
    chunk_bytes: int = 16 * 1024 * 1024
    memory_share_max: float = 0.5  # of the memory available at start
    finish_capture_s: float = 0.2  # survivors' time to finish a dead rank's capture
    barrier_s_max: float = 10.0  # longest wait before optimizer.step; then the snapshot is skipped
    verify_restore: bool = True
    rehash: bool = True  # keep writes outside optimizer.step out of snapshots
    parity: int = 1  # nodes of a group that may be lost at once; 0: no parity
    group: int = 8  # nodes that protect each other, or all if they are fewer
    rack: str = ""  # what fails together with this node; with local nodes one for each: "a,a,b,b"
    interfaces: str = ""  # for snapshot traffic, such as "ib0,ib1"; "": that of launch.host
    parity_bytes_per_s_max: float = 0.0  # of fetching what parity is made of, on each node; 0: any
    parity_lag_max: int | None = None  # snapshot intervals that parity may lag; 0: no limit
    parity_wait_s_max: float = 10.0  # longest wait for parity; 0: only warn
    parity_wait_share_max: float = 0.25  # long-run share of time spent waiting for parity
    scrub_every_s: float | None = None  # None: 60, or more while node losses are rare; 0: never
    node_mtbf_s: float = 3.6e7  # mean time between losses of one node, for what is predicted
    rack_mtbf_s: float = 0.0  # ... of one rack; 0: they are not lost

    @property
    def budget(self) -> float:
        """The share of the time that snapshots and parity may take."""
        return 0.03 if self.overhead_max is None else self.overhead_max

    @property
    def scrub_s(self) -> float:
        """The time between two scrubs, before the failure rate lengthens it; 0: never."""
        return 60.0 if self.scrub_every_s is None else self.scrub_every_s

    @property
    def follows_failures(self) -> bool:
        """Whether the intervals minimize the expected loss, instead of using up the budget."""
        return self.enabled and self.overhead_max is None and not self.fixed

    @property
    def fixed(self) -> bool:
        """Whether the user has set the schedule, so that the budget only causes a warning."""
        return self.every_steps is not None or self.parity_lag_max is not None

    @property
    def fixed_steps(self) -> int:
        """The steps between snapshots, as long as the budget does not choose them."""
        return self.every_steps or 1

    @property
    def fixed_lag(self) -> int:
        """The snapshot intervals that parity may lag, as long as the budget does not choose."""
        return 3 if self.parity_lag_max is None else self.parity_lag_max


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckpointConfig:
    """``checkpoint``: files on disk, and their copies in an object store."""

    enabled: bool = True
    durable_every_s: float | None = None  # None: 300, or more for costly or slow writes
    durable_every_steps: int = 0  # > 0: at multiples of this step count instead
    keep_last: int = 2
    keep_every: int = 0  # > 0: also keep the first checkpoint of every so many steps
    dir: str = ""  # default: <run_dir>/checkpoints
    bytes_per_s_max: float = 0.0  # of each node's writing; 0: no limit
    stall_timeout_s: float = 600.0  # a checkpoint is given up if no node makes progress this long
    deduplicate: bool = True  # replicated state is written once; False: once by each node
    verify: str = "always"  # what is read: always | sampled | off
    data_stage: int = 0  # above the saved run's: the data starts anew, all else resumes
    override_hyperparameters: bool = False  # take changed optimizer settings, as --continue does
    mtbf_s: float = 0.0  # the job's mean time between failures; 0: by its size and history
    remote: str = ""  # URI of an object store: s3:// gs:// az:// hdfs:// file://; "": none
    remote_every_s: float | None = None  # None: 1800, or less on machines that may vanish
    remote_every_steps: int = 0  # > 0: instead, the first checkpoint in each so many steps
    remote_keep_last: int = 2
    remote_keep_every: int = 0  # steps; 0: none but the last ones
    remote_bytes_per_s_max: float = 0.0  # of the copying; 0: no limit
    remote_streams: int | None = None  # concurrent requests of each node; None: 4, or 32 if direct
    remote_end_s: float = 600.0  # for uploading the last checkpoint at the end; 0: no upload

    @property
    def every_s(self) -> float:
        """The time between checkpoints, before any stretching."""
        return 300.0 if self.durable_every_s is None else self.durable_every_s

    @property
    def copy_streams(self) -> int:
        """A node's concurrent requests for copies from and to its disk."""
        return self.remote_streams or 4

    @property
    def direct_streams(self) -> int:
        """A node's concurrent requests for direct uploads, which must fit into a notice."""
        return self.remote_streams or 32

    @property
    def upload_every_s(self) -> float:
        """The longest time between uploads."""
        return 1800.0 if self.remote_every_s is None else self.remote_every_s

    @property
    def every_steps(self) -> int:
        """The steps between checkpoints; 0: ``every_s`` applies."""
        return self.durable_every_steps


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryConfig:
    """``recovery``: the restart check, recovery in place, and CheckFree for pipeline stages."""

    check: str = "warn"  # if a repeated step differs from its first run: warn | stop | off
    skip_init: bool = True  # a restart doesn't initialize the weights that it restores
    keep: tuple[str, ...] = ()  # further state to save: ClassName.attribute | module:variable
    ignore: tuple[str, ...] = ()  # harmless values, named in the same way: not saved, not checked
    in_place: bool = False  # surviving ranks keep their processes
    checkfree: bool = False  # rebuild a lost stage from its neighbours
    plus: bool = False  # CheckFree+: also the first and the last stage
    rebuild: str = "average"  # a lost stage's new weights: average | skip | initial
    norm_power: float = 2.0  # a neighbour's weight is its gradient norm to this power
    lr_scale: float = 1.1  # of a rebuilt stage
    rollback_steps_max: int = 0  # an exact copy wins if it is at most this many steps older


@dataclass(frozen=True, slots=True, kw_only=True)
class NumericsConfig:
    """``numerics``: what is done about non-finite updates, loss spikes and corruption."""

    enabled: bool = True
    audit_every_steps: int = 0  # one step in so many runs twice; 0: none
    skips_max: int = 0  # bad batches that are left out within 1000 steps; the next ends the job
    rewinds_max: int = 0  # likewise, of lasting spikes; 0: they are only reported


@dataclass(frozen=True, slots=True, kw_only=True)
class DetectionConfig:
    """``detection``: what counts as hung, slow or corrupt, and what is done about it."""

    enabled: bool = True
    hang_s: float = 3.0  # limit is max(hang_s, hang_steps x median step)
    hang_steps: float = 10.0
    gil_busy_s: float = 60.0  # holding the GIL while burning CPU
    user_stall_s: float = 600.0  # user code that merely takes long
    user_warn_s: float = 30.0  # when to warn about it, with its stack
    stall_timeout_s: float = 0.0  # a reported stall then stops the job; 0: it waits
    poll_s: float = 0.25
    node_lease_s: float = 5.0
    suspect_steps: int = 10  # after a restore, a loss that is not finite speaks against it; 0: off
    diagnosis: bool = True  # record collectives, and compare the ranks of the whole job
    record_collectives: str = "sampled"  # sampled | always
    slow_ratio: float = 1.25  # a rank or link is slow if it makes steps this many times longer
    stragglers: str = "report"  # report | swap
    digest_every_steps: int | None = None  # compare replicas; 0: never; None: 100 or more
    loader_stall_s: float = 30.0  # an idle data loader that other ranks wait for
    node_failures_max: int = 2  # failures of one node's ranks that quarantine it; 0: never
    stop_timeout_s: float = 60.0  # a node whose killed ranks are stuck this long is quarantined
    quarantine_s: float = 1800.0  # after which a node may be used again
    swaps_per_hour_max: int = 4
    spare_timeout_s: float = 120.0  # then a job ends that has no spare for an unusable node
    health_command: str = ""  # must exit with 0 before a node is admitted
    health_timeout_s: float = 120.0


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultConfig:
    """One deliberate fault. Exactly one of ``at_step``, ``at_s``, ``mtbf_s`` is set."""

    kind: str  # see configs/faults/none.yaml
    at_step: int = -1
    at_s: float = -1.0
    mtbf_s: float = -1.0
    count_max: int = 1  # for mtbf_s
    rank: int = -1  # -1: random
    node: int = -1  # -1: random
    group: int = -1  # replica group, in a fleet; -1: random
    phase: str = "any"  # any | forward_backward | optimizer | boundary | recovery
    delay_s: float = 0.0  # after the step or phase was seen
    resume_s: float = -1.0  # sigstop: SIGCONT after this long; < 0 never
    down_s: float = 0.0  # a coordinator or a node stays down this long
    duration_s: float = -1.0  # of a fault that lasts; < 0: until the job ends
    factor: float = 4.0  # slowdowns: the step, or the helper process, is this many times slower
    peer: int = -1  # link faults: the node at the other end; -1: every other node
    direction: str = "send"  # link faults, seen from `node`: send | receive | both
    bytes_per_s: float = 1e6  # slow_link, slow_disk
    latency_s: float = 0.1  # slow_disk: of each open and sync
    period_s: float = 2.0  # flapping_link: down for half of it, then up

    def __post_init__(self) -> None:
        object.__setattr__(self, "kind", _STORED_FAULT_KINDS.get(self.kind, self.kind))


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultsConfig:
    """``faults``: the fault-injection test mode."""

    schedule: tuple[FaultConfig, ...] = ()
    seed: int = 0
    replay: str = ""  # path of a faults.jsonl to replay


@dataclass(frozen=True, slots=True, kw_only=True)
class EventsConfig:
    """``events``: what is written about a run."""

    bytes_max: int = 256 * 1024 * 1024
    progress_every_s: float = 1.0
    progress_piped_every_s: float = 10.0


@dataclass(frozen=True, slots=True, kw_only=True)
class MetricsConfig:
    """``metrics``: the Prometheus endpoint."""

    port: int = 0  # 0: off
    bind: str = "127.0.0.1"


@dataclass(frozen=True, slots=True, kw_only=True)
class NotifyConfig:
    """``notify``: who is told of incidents, long waits and the end of the run."""

    url: str = field(default="", repr=False)  # of a webhook; default: FTRAIN_NOTIFY_URL
    format: str = "auto"  # of the webhook's body: json | slack | auto (by the URL's host)
    command: str = ""  # runs without a shell, with the JSON on its standard input


@dataclass(frozen=True, slots=True, kw_only=True)
class FleetConfig:
    """``fleet``: replica groups that train together, and come and go."""

    groups: int = 0  # that are started on this machine (--replica-groups); 0: none
    groups_min: int = 1  # with fewer of them training waits
    replicas: str = ""  # sync or diloco, for a trainer whose script does not say
    epoch_groups: int = 0  # that share a trainer's epoch; 0: `groups`, or 1 with --join
    coordinator: str = ""  # "host:port" of a fleet that runs already (--join), or a file with it
    group: int = -1  # number of this replica group in it; of several, that of the first
    directory: str = ""  # of the launch that started this group, which sets it
    run_id: str = ""  # of the fleet; default: the script's name
    bind: str = "127.0.0.1"  # where its coordinator and ranks listen
    host: str = ""  # where others reach these, with ":port" behind a port mapping; "": as bind
    port: int = 0  # the one port of this host, for all of these; 0: any free ports
    encrypt: bool = True  # TLS between hosts; equal on all of them
    ways: tuple[str, ...] = ()  # addresses of this host's other interfaces, used beside `host`
    connections: int = 1  # to the next group's rank on another host; 8 across a wide-area network
    congestion: str = ""  # control of these: cubic, bbr, ...; "": the system's
    measure_links: bool = True  # between three hosts or more, for the best order of the ring
    gather_s: float = 20.0  # for all groups to be there at the beginning
    silence_s: float = 0.5  # of a rank that stands still in the middle of an average
    patience_s: float = 10.0  # ... while the others wait for it to begin one
    join_timeout_s: float = 600.0  # for a group to find the coordinator

    @property
    def extra_addresses(self) -> tuple[str, ...]:
        """Addresses of this host's other network interfaces."""
        return self.ways

    @property
    def idle_timeout_s(self) -> float:
        """The timeout for a silent rank outside an all-reduce."""
        return self.patience_s

    @property
    def numbers(self) -> range:
        """The numbers of the replica groups that this launch starts or is; none outside a fleet."""
        first = max(0, self.group)
        return range(first, first + (self.groups or bool(self.coordinator)))


@dataclass(frozen=True, slots=True, kw_only=True)
class DilocoConfig:
    """``diloco``: how the groups of ``Session(replicas="diloco")`` synchronise."""

    inner_steps: int = 30  # optimizer steps between two exchanges of a fragment
    outer_lr: float = 0.7
    outer_momentum: float = 0.5  # Nesterov
    fragments: int = 1  # parts of the model that are exchanged in turn
    overlap_steps: int = 0  # steps from the start of an exchange until its result is applied
    mix: float = 0.0  # share of the local weights that is kept then; also changes `eager`
    eager: bool = False  # apply the result one round late, and this group's own share at once
    bits: int = 32  # per value sent: 32, 8 or 4
    error_feedback: bool = False  # add the quantisation error to the next pseudo-gradient
    samples_per_step: int = 0  # this group's weight; 0: the samples that its DataLoader yields
    deadline_s: float = 60.0  # longest wait for a late group, which is then removed
    mixed_sizes: bool = False  # groups may differ in ranks and sharding; rank 0 has the outer state
    own_pace: bool = False  # slower groups skip steps, and late ones miss a round; implies that

    @property
    def mixed(self) -> bool:
        """Whether each group takes part in the fleet through its rank 0 alone."""
        return self.mixed_sizes or self.own_pace


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreConfig:
    """``store``: a coordinator's state, for others that take its place."""

    endpoints: str = ""  # etcd's nodes, "host:port,host:port"; "": it is in the run directory
    prefix: str = "/ftrain"  # its keys begin with this and the name of the run
    lease_s: int = 5  # until another one takes the place of a coordinator whose host is gone
    ca: str = ""  # PEM file: TLS
    certificate: str = ""  # PEM files of this client, for an etcd that asks for them
    key: str = ""
    user: str = ""  # the password is in FTRAIN_ETCD_PASSWORD


@dataclass(frozen=True, slots=True, kw_only=True)
class SpotConfig:
    """``spot``: preemptible machines, and the cloud whose notices are polled."""

    cloud: str = "off"  # off | ec2 | google | azure | other (only SIGTERM; nothing is polled)
    endpoint: str = ""  # http://HOST[:PORT] of a mock or proxy; "": the cloud's metadata service

    @property
    def preemptible(self) -> bool:
        """Whether the machines may be taken away, together with their disks."""
        return self.cloud != "off"

    @property
    def notice_s(self) -> float:
        """The cloud's usual notice period; 0 if no notices are polled."""
        return SPOT_NOTICE_S[self.cloud]


@dataclass(frozen=True, slots=True, kw_only=True)
class FtrainConfig:
    """The whole configuration, as ranks and other processes receive it."""

    launch: LaunchConfig = field(default_factory=LaunchConfig)
    snapshot: SnapshotConfig = field(default_factory=SnapshotConfig)
    checkpoint: CheckpointConfig = field(default_factory=CheckpointConfig)
    recovery: RecoveryConfig = field(default_factory=RecoveryConfig)
    numerics: NumericsConfig = field(default_factory=NumericsConfig)
    detection: DetectionConfig = field(default_factory=DetectionConfig)
    faults: FaultsConfig = field(default_factory=FaultsConfig)
    events: EventsConfig = field(default_factory=EventsConfig)
    metrics: MetricsConfig = field(default_factory=MetricsConfig)
    notify: NotifyConfig = field(default_factory=NotifyConfig)
    fleet: FleetConfig = field(default_factory=FleetConfig)
    diloco: DilocoConfig = field(default_factory=DilocoConfig)
    store: StoreConfig = field(default_factory=StoreConfig)
    spot: SpotConfig = field(default_factory=SpotConfig)
