"""Where the released modules, classes and functions are today."""

# (released package, its successor) -> the modules and packages that moved under their own names.
_NEW_PARENTS = {
    ("checkpoint", "checkpoint.capture"): (
        "change_detector copying frozen_tensors live_parts slots write_tracker"
    ),
    ("checkpoint", "checkpoint.file_io"): "directory files read_errors",
    ("checkpoint", "checkpoint.formats"): (
        "codec codecs digest dtypes file_index frozen_block header image image_plan manifest "
        "segment segment_reader segment_writer striping summary value_types"
    ),
    ("checkpoint", "checkpoint.protocol"): "retention",
    ("checkpoint", "checkpoint.storage"): "lazy_files listing lock publisher sweep versions",
    ("checkpoint.storage", "checkpoint.file_io"): "directory files rate_limit read_errors",
    ("checkpoint.storage", "checkpoint.formats"): "striping",
    ("checkpoint.storage", "checkpoint.protocol"): "retention",
    ("comms", "comms.files"): ("atomic_file background disk_faults handoff paths"),
    ("comms", "comms.host"): (
        "file_size_limit host_memory kernel_files numa process process_handle source_files syscalls"
    ),
    ("comms", "comms.monitoring"): ("events fingerprints rank_tables telemetry"),
    ("comms", "comms.transport"): ("addresses bulk channel channel_blocking links local"),
    ("comms.protocol", "comms.fleet.protocol"): "place",
    ("comms.protocol", "comms.fleet.protocol.ring"): "chunk_frames piece_frames ring ring_barrier",
    (
        "comms.protocol",
        "recovery.protocol.membership",
    ): "directives effects node roster transitions",
    ("launch", "launch.agent"): "output reaper",
    ("launch", "launch.cli"): "doctor inject prune reproducibility transfer",
    ("launch", "launch.common.coordination"): "fleet_job fleet_store",
    ("launch", "launch.common.object_store"): "remote_copies",
    ("launch", "launch.common.output"): "console",
    ("launch", "launch.common.run_files"): "run_directory",
    ("launch", "launch.common.validation"): "joining script",
    ("launch.common", "launch.common.checkpoints"): (
        "checkpoint_location own_checkpoints restorable"
    ),
    ("launch.common", "launch.common.cluster"): "devices hardware slurm",
    ("launch.common", "launch.common.coordination"): (
        "fleet_job fleet_store job_store leader_address"
    ),
    ("launch.common", "launch.common.object_store"): "remote_copies shared_transfer upload_orders",
    ("launch.common", "launch.common.output"): (
        "console formatting host_names notifications terminal"
    ),
    ("launch.common", "launch.common.processes"): (
        "children command_channel heartbeat shared_segments"
    ),
    ("launch.common", "launch.common.run_files"): (
        "earlier_run events run_directory status_file telemetry_log waits"
    ),
    ("launch.common", "launch.common.validation"): (
        "arguments health_command joining launchers parity_groups script size_limits"
    ),
    ("launch", "launch.coordinator.features"): "progress",
    ("launch.coordinator", "launch.coordinator.features"): (
        "checkpoint_interval diagnosis failure_rate first_cause grace hardware lapses "
        "own_checkpoints parity_coverage progress protection_costs rates repair rewinds stalls "
        "time_limit waits"
    ),
    ("launch", "launch.supervisor"): "options",
    ("launch", "configs.parser"): "resolve",
    ("runtime", "runtime.base"): (
        "attempts collective_kernels failures process_group rank_process stop_signals"
    ),
    ("runtime", "runtime.extensions"): (
        "diagnosis experiment numerics own_checkpoints pipeline replicas trackers"
    ),
    ("runtime", "runtime.extensions.checks"): "step_trace",
    ("runtime", "runtime.extensions.fast_restart"): (
        "cache compiler in_place initial_weights warm_up"
    ),
    ("runtime", "runtime.integrations"): "deepspeed interop",
    ("runtime", "runtime.state"): (
        "comm_hooks data ddp hyperparameters imported loss_watch modules overrides random_state "
        "user_state values"
    ),
    ("runtime", "runtime.state.data"): "sampling worker_signals",
    ("runtime", "runtime.state.loading"): "readback",
    ("runtime", "runtime.step"): (
        "backends budget epochs generation lifecycle monitor observers restore"
    ),
    ("runtime", "runtime.step.monitor"): "heartbeat records step_clock step_counter",
    ("runtime", "runtime.step.observers"): "uneven",
    ("runtime.data", "runtime.step"): "accumulation epochs",
    ("runtime.extensions.checks.unsaved", "runtime.script.flow"): (
        "analysis influence liveness program"
    ),
    ("runtime.integrations", "runtime.base.patching"): "imports",
    ("runtime.monitor", "runtime.step.observers"): "progress uneven updates",
    ("runtime.restore", "runtime.state.loading"): "barrier placement progress readback",
    ("runtime.state", "runtime.script"): "exit_conditions temporaries",
    ("runtime.state", "runtime.state.loading"): "loss_watch owner resume_notes",
    ("runtime.state", "runtime.state.models"): (
        "comm_hooks compiled_shapes ddp description modules nested places trainable"
    ),
    ("runtime.state", "runtime.state.optimizers"): (
        "fused_adam loss_scale optimizer_state overrides replication step_hooks"
    ),
    ("runtime.state", "runtime.state.schedules"): "hyperparameters",
    ("runtime.state", "runtime.state.tensors"): "fp8 fsdp1 sharding tensor_parts",
    ("runtime.state", "runtime.state.user"): (
        "held_values kept kept_instances kept_objects loop_variables user_state"
    ),
    ("runtime.state", "runtime.step.observers"): "replica_comparison resizing",
    ("runtime.state.values", "runtime.script"): "objects",
    ("snapshot", "snapshot.parity"): "bundle chunks protector rebuilder scrubber stripes",
}

# Released prefix of an import path -> its replacement.  The longest match applies,
# and again to its result if that has moved too.
PREFIXES = {
    f"{old}.{name}": f"{new}.{name}"
    for (old, new), names in _NEW_PARENTS.items()
    for name in names.split()
} | {
    "comms.collectives": "comms.fleet.ring",
    "comms.fleet.whereabouts": "comms.fleet.leader_file",
    "comms.membership": "recovery.protocol.membership",
    "comms.membership.protocol": "recovery.protocol.membership",
    "comms.membership._compat": "_compat.last_version",
    "comms.traffic": "comms.fleet.protocol.traffic",
    "comms.traffic.protocol": "comms.fleet.protocol.traffic",
    "launch.reporting._compat": "_compat.reporting",
    "runtime.base.config": "configs.parser",
    "runtime.budget.observer": "runtime.step.observers.budget",
    "runtime.check": "runtime.extensions.checks.restart",
    "runtime.compiler.shapes": "runtime.state.compiled_shapes",
    "runtime.config": "configs.parser",
    "runtime.diagnosis.cost": "runtime.step.budget.hook_cost",
    "runtime.features": "runtime.base.patching",
    "runtime.integrations.notices": "runtime.base.notices",
    "runtime.interop.description": "runtime.state.description",
    "runtime.monitor.loss_watch": "runtime.state.loss_watch",
    "runtime.monitor.step_trace": "runtime.extensions.checks.step_trace",
    "runtime.observers.standard": "runtime.extensions.standard",
    "runtime.replicas.batch": "runtime.step.batch",
    "runtime.replicas.strategy": "runtime.step.strategy",
    "runtime.restore.imported": "runtime.state.imported",
    "runtime.rollback": "runtime.step.rollback.parking",
    "runtime.state.kept_by_name": "runtime.extensions.checks.kept_by_name",
    "runtime.state.loop_exits": "runtime.script.loop",
    "runtime.state.unregistered": "runtime.step.unregistered",
    "runtime.step.observers.resizing": "runtime.extensions.resize.per_rank_state",
    "runtime.unsaved": "runtime.extensions.checks.unsaved",
}

# Module that was split, or has renamed contents -> where those are; ``python -m`` runs the first.
MOVED: dict[str, tuple[str, ...]] = {
    "checkpoint.capture": ("checkpoint.capture.engine",),
    "checkpoint.chunk_copier": ("checkpoint.capture.chunk_copier",),
    "checkpoint.durable": (
        "checkpoint.storage.durable",
        "checkpoint.storage.versions",
        "checkpoint.storage.listing",
    ),
    "checkpoint.frozen": ("checkpoint.capture.chunk_copier",),
    "checkpoint.gpu_streams": ("checkpoint.capture.gpu_streams", "checkpoint.device"),
    "checkpoint.late_tree": ("checkpoint.capture.late_tree",),
    "checkpoint.pace": ("checkpoint.file_io.rate_limit",),
    "checkpoint.pinned": ("checkpoint.device",),
    "checkpoint.remote.filesystems": ("_compat.arrow_s3",),
    "checkpoint.remote.trouble": ("checkpoint.remote.trouble", "_compat.arrow_s3"),
    "checkpoint.spot_checks": ("checkpoint.capture.spot_checks",),
    "comms.collectives.meeting": ("comms.fleet.ring.rendezvous",),
    "comms.fleet.absence": ("comms.fleet.link",),
    "comms.fleet.backups": ("comms.fleet.operations",),
    "comms.fleet.farewells": ("comms.fleet.fleet",),
    "comms.fleet.guests": ("comms.fleet.peer_listener",),
    "comms.fleet.mates": ("comms.fleet.group_peers",),
    "comms.fleet.progress": ("comms.fleet.operations",),
    "comms.fleet.protocol.orders": ("comms.fleet.protocol.notices",),
    "comms.fleet.protocol.ring.chunk_frames": ("comms.fleet.protocol.ring.chunk_frames",),
    "comms.fleet.protocol.ring.ring": ("comms.fleet.protocol.ring.ring",),
    "comms.fleet.protocol.suspicion": ("comms.fleet.protocol.link_faults",),
    "comms.fleet.steps": ("comms.fleet.fleet",),
    "recovery.protocol.membership.elastic": ("_compat.elastic_membership",),
    "recovery.protocol.membership.saving": ("_compat.last_version",),
    "comms.host.process": ("comms.host.syscalls", "comms.host.host_memory"),
    "comms.protocol.flush": ("recovery.protocol.membership.flush",),
    "comms.protocol.membership": ("recovery.protocol.membership.membership",),
    "comms.protocol.records": ("recovery.protocol.membership.records",),
    "comms.protocol.saving": (
        "recovery.protocol.membership.saving",
        "recovery.protocol.membership.flush",
        "_compat.last_version",
    ),
    "comms.protocol.seats": ("recovery.protocol.membership.node_ranks",),
    "launch.advice": ("launch.coordinator.features.checkpoint_interval",),
    "launch.agent": ("launch.agent.node_agent",),
    "launch.checkpoints": ("launch.cli.checkpoints",),
    "launch.children": ("launch.common.processes.children",),
    "launch.contract": ("launch.agent.rank_environment",),
    "launch.coordinator": ("launch.coordinator.job_coordinator",),
    "launch.coordinator.nodes": ("launch.coordinator.features.node_changes",),
    "launch.durable_side": ("launch.coordinator.checkpoints",),
    "launch.exposure": ("launch.coordinator.features.parity_coverage",),
    "launch.fleet_coordinator": ("launch.coordinator.fleet_coordinator",),
    "launch.fleet_front": ("launch.supervisor.fleet",),
    "launch.front": ("launch.supervisor.job",),
    "launch.group_stores": ("launch.agent.group_stores", "launch.coordinator.store_requests"),
    "launch.helper": ("launch.agent.helper_process",),
    "launch.incidents": ("launch.reporting.incidents", "launch.reporting.summary"),
    "launch.interrupting": ("launch.cli.checkpoints",),
    "launch.manager_link": ("launch.agent.snapshot_manager_client",),
    "launch.news": ("launch.coordinator.notifier",),
    "launch.own_process": ("launch.supervisor.subreaper",),
    "launch.patience": ("launch.agent.timeouts",),
    "launch.place": ("launch.common.checkpoints.checkpoint_location",),
    "launch.protection": ("launch.common.validation.parity_groups",),
    "launch.pulse": ("launch.common.processes.heartbeat",),
    "launch.rank_main": ("launch.worker.rank_main", "launch.worker.program"),
    "launch.rank_watch": ("launch.agent.rank_monitor",),
    "launch.ranks": ("launch.agent.ranks",),
    "launch.report": ("launch.reporting.report", "_compat.reporting"),
    "launch.reporting.status": ("launch.reporting.local_nodes",),
    "launch.restarts": ("launch.supervisor.processes",),
    "launch.saved": ("launch.reporting.status", "_compat.reporting"),
    "launch.start": ("launch.supervisor.start",),
    "launch.state": ("launch.coordinator.state", "_compat.reporting"),
    "launch.status": ("launch.reporting.status", "launch.reporting.local_nodes"),
    "launch.stores": ("launch.worker.tcp_store",),
    "launch.uplink": ("launch.agent.coordinator_client",),
    "launch.vanished": ("launch.coordinator.checkpoints",),
    "launch.versions": ("launch.cli.inspection",),
    "launch.waits": ("launch.agent.timeouts",),
    "launch.words": ("launch.common.output.formatting",),
    "launch.worker.rank_main": ("launch.worker.rank_main", "launch.worker.program"),
    "launch.worker.script_imports": ("launch.worker.script_imports", "_compat.scanning"),
    "launch.worker_link": ("launch.agent.fork_server_client",),
    "launch.worker_messages": ("launch.worker.messages",),
    "launch.worker_server": ("launch.worker.fork_server",),
    "recovery.faults": ("recovery.injection.faults",),
    "recovery.fleet_faults": ("recovery.injection.faults",),
    "recovery.hold": ("recovery.injection.coordinator_hold",),
    "recovery.injection": ("recovery.injection.injector",),
    "recovery.sightings": ("recovery.injection.job_view",),
    "recovery.strikes": ("recovery.injection.actions",),
    "recovery.victims": ("recovery.injection.targets",),
    "runtime.alone": ("runtime.step.backends.standalone",),
    "runtime.base.framework_packages": (),  # it had no class or function
    "runtime.boundary": ("runtime.state.run_state",),
    "runtime.data_parts": ("runtime.state.data.parts",),
    "runtime.data_replay": ("runtime.state.data.replay",),
    "runtime.data_workers": ("runtime.state.data.workers",),
    "runtime.data_wrapped": ("runtime.state.data.wrapped",),
    "runtime.donors": ("runtime.step.restore.peers",),
    "runtime.entry": ("runtime.base.rank_process",),
    "runtime.extensions.checks.unsaved.changes": ("runtime.state.values.samples",),
    "runtime.extensions.experiment.place": ("comms.generated", "_compat.experiments"),
    "runtime.extensions.experiment.rules": (
        "runtime.extensions.experiment.facts",
        "_compat.experiments",
    ),
    "runtime.file_restore": ("runtime.step.restore.from_files",),
    "runtime.framework_packages": (),
    "runtime.group": ("runtime.state.tensors.sharding", "runtime.base.process_group"),
    "runtime.integrations.patching": ("runtime.base.patching.patches",),
    "runtime.integrations.pauses": ("runtime.base.attempts",),
    "runtime.keeper": ("runtime.step.backends.snapshots",),
    "runtime.late_records": ("runtime.step.monitor.late_records",),
    "runtime.moments": ("runtime.state.optimizers.optimizer_state",),
    "runtime.placing": ("runtime.state.loading.placement",),
    "runtime.remote_images": ("runtime.step.restore.remote_copies",),
    "runtime.scaler": ("runtime.step.optimizer_hooks",),
    "runtime.state": ("runtime.state.training_state",),
    "runtime.state.data": ("runtime.state.data.position",),
    "runtime.state.schedules": ("runtime.state.schedules.curves",),
    "runtime.state.summaries": ("runtime.script.objects", "runtime.state.values.walker"),
    "runtime.step.lifecycle": ("runtime.step.generation", "runtime.step.optimizer_hooks"),
    "runtime.step.restore": ("runtime.step.restore.restorer",),
    "runtime.torch_interfaces": ("runtime.base.patching.catalog",),
    "snapshot.counts": ("snapshot.counts",),
    "snapshot.lean": ("snapshot.memory_planner",),
    "snapshot.parity": ("snapshot.parity.layout", "snapshot.node_row"),
    "snapshot.parity.chunks": ("snapshot.source", "snapshot.parity.damage"),
    "snapshot.parity.layout": ("snapshot.node_row",),
    "snapshot.parity_slots": ("snapshot.parity.slots",),
    "snapshot.remains": ("snapshot.parity.survivors",),
    "snapshot.survival": ("snapshot.parity.loss_probability",),
}

# Released class or function -> its name now.
RENAMED: dict[str, str] = {
    "Absence": "OutageReporter",
    "AloneKeeper": "StandaloneBackend",
    "Backups": "BufferPool",
    "CountsNews": "CountsReporter",
    "DurableSide": "CheckpointAccess",
    "Exposure": "ParityCoverage",
    "FleetFront": "FleetSupervisor",
    "Front": "JobSupervisor",
    "Guests": "PeerListener",
    "Keeper": "Backend",
    "LeanMode": "MemoryPlanner",
    "ManagerLink": "SnapshotManagerClient",
    "Marks": "StreamEvents",
    "Mates": "GroupPeers",
    "Meeting": "RingRendezvous",
    "MendOperation": "RepairOperation",
    "News": "Notifier",
    "Patience": "ForkServerTimeout",
    "Progress": "StallDetector",
    "Pulse": "HeartbeatMonitor",
    "RankWatch": "RankMonitor",
    "Seat": "RankPlacement",
    "Sighting": "RankView",
    "Sightings": "JobView",
    "SnapshotKeeper": "SnapshotBackend",
    "StoreOrders": "StoreRequests",
    "Strike": "FaultAction",
    "Summaries": "Walker",
    "Suspicion": "CorruptionCounter",
    "Uplink": "CoordinatorClient",
    "Victim": "TargetProcess",
    "Waits": "Timeouts",
    "Wish": "CheckpointRequest",
    "Word": "FrameKind",
    "WorkerLink": "ForkServerClient",
    "WorkerServer": "ForkServer",
    "answer_pulse": "answer_heartbeats",
    "changes_in_words": "describe_changes",
    "deal_faults": "assign_faults",
    "empty_seats": "vacant_node_ranks",
    "ending_at_once": "run_interruptible",
    "error_of": "eviction_error",
    "failures_in_words": "describe_failures",
    "in_thread": "run_in_thread",
    "never_struck": "missed_faults",
    "news_of": "view_change_notice",
    "open_keeper": "open_backend",
    "seats": "rank_placements",
    "seize_node": "freeze_node",
    "sentence": "translate_error",
    "take_seats": "assign_node_ranks",
    "without_generated": "without_times",
}
