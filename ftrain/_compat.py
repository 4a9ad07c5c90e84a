"""Keeps the import paths of released versions working after code has moved.

A released module that no longer has a file is served by :class:`MovedModules`.  One that still
exists but lost names ends with ``__getattr__ = moved_names(__name__)``.  Either way the old name
yields the same object as the new one.  ftrain itself uses the new paths only.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Any

# Released module -> the modules that hold its contents now; ``python -m`` runs the first.
MOVED: dict[str, tuple[str, ...]] = {
    "checkpoint.capture": ("checkpoint.capture.engine",),
    "checkpoint.change_detector": ("checkpoint.capture.change_detector",),
    "checkpoint.chunk_copier": ("checkpoint.capture.chunk_copier",),
    "checkpoint.codec": ("checkpoint.formats.codec",),
    "checkpoint.codecs": ("checkpoint.formats.codecs",),
    "checkpoint.copying": ("checkpoint.capture.copying",),
    "checkpoint.digest": ("checkpoint.formats.digest",),
    "checkpoint.directory": ("checkpoint.storage.directory",),
    "checkpoint.dtypes": ("checkpoint.formats.dtypes",),
    "checkpoint.durable": (
        "checkpoint.storage.durable",
        "checkpoint.storage.versions",
        "checkpoint.storage.listing",
    ),
    "checkpoint.file_index": ("checkpoint.formats.file_index",),
    "checkpoint.files": ("checkpoint.storage.files",),
    "checkpoint.frozen": ("checkpoint.capture.chunk_copier",),
    "checkpoint.frozen_block": ("checkpoint.formats.frozen_block",),
    "checkpoint.frozen_tensors": ("checkpoint.capture.frozen_tensors",),
    "checkpoint.gpu_streams": ("checkpoint.capture.gpu_streams", "checkpoint.device"),
    "checkpoint.header": ("checkpoint.formats.header",),
    "checkpoint.image": ("checkpoint.formats.image",),
    "checkpoint.image_plan": ("checkpoint.formats.image_plan",),
    "checkpoint.late_tree": ("checkpoint.capture.late_tree",),
    "checkpoint.lazy_files": ("checkpoint.storage.lazy_files",),
    "checkpoint.listing": ("checkpoint.storage.listing",),
    "checkpoint.live_parts": ("checkpoint.capture.live_parts",),
    "checkpoint.lock": ("checkpoint.storage.lock",),
    "checkpoint.manifest": ("checkpoint.formats.manifest",),
    "checkpoint.pace": ("checkpoint.storage.rate_limit",),
    "checkpoint.pinned": ("checkpoint.device",),
    "checkpoint.publisher": ("checkpoint.storage.publisher",),
    "checkpoint.read_errors": ("checkpoint.storage.read_errors",),
    "checkpoint.remote.trouble": ("checkpoint.remote.trouble",),
    "checkpoint.retention": ("checkpoint.storage.retention",),
    "checkpoint.segment": ("checkpoint.formats.segment",),
    "checkpoint.segment_reader": ("checkpoint.formats.segment_reader",),
    "checkpoint.segment_writer": ("checkpoint.formats.segment_writer",),
    "checkpoint.slots": ("checkpoint.capture.slots",),
    "checkpoint.spot_checks": ("checkpoint.capture.spot_checks",),
    "checkpoint.striping": ("checkpoint.storage.striping",),
    "checkpoint.summary": ("checkpoint.formats.summary",),
    "checkpoint.sweep": ("checkpoint.storage.sweep",),
    "checkpoint.value_types": ("checkpoint.formats.value_types",),
    "checkpoint.versions": ("checkpoint.storage.versions",),
    "checkpoint.write_tracker": ("checkpoint.capture.write_tracker",),
    "comms.collectives.meeting": ("comms.collectives.meeting",),
    "comms.fleet.absence": ("comms.fleet.link",),
    "comms.fleet.backups": ("comms.fleet.operations",),
    "comms.fleet.farewells": ("comms.fleet.fleet",),
    "comms.fleet.guests": ("comms.fleet.guests",),
    "comms.fleet.mates": ("comms.fleet.mates",),
    "comms.fleet.progress": ("comms.fleet.operations",),
    "comms.fleet.protocol.orders": ("comms.fleet.protocol.notices",),
    "comms.fleet.protocol.suspicion": ("comms.fleet.protocol.link_faults",),
    "comms.fleet.steps": ("comms.fleet.fleet",),
    "comms.membership.protocol.saving": ("comms.membership._compat",),
    "comms.process": ("comms.syscalls",),
    "comms.protocol.chunk_frames": ("comms.protocol.chunk_frames",),
    "comms.protocol.directives": ("comms.membership.protocol.directives",),
    "comms.protocol.effects": ("comms.membership.protocol.effects",),
    "comms.protocol.flush": ("comms.membership.protocol.flush",),
    "comms.protocol.membership": ("comms.membership.protocol.membership",),
    "comms.protocol.node": ("comms.membership.protocol.node",),
    "comms.protocol.records": ("comms.membership.protocol.records",),
    "comms.protocol.ring": ("comms.protocol.ring",),
    "comms.protocol.roster": ("comms.membership.protocol.roster",),
    "comms.protocol.saving": (
        "comms.membership.protocol.saving",
        "comms.membership.protocol.flush",
        "comms.membership._compat",
    ),
    "comms.protocol.seats": ("comms.membership.protocol.node_ranks",),
    "comms.protocol.transitions": ("comms.membership.protocol.transitions",),
    "launch.advice": ("launch.coordinator.checkpoint_interval",),
    "launch.agent": ("launch.agent.node_agent",),
    "launch.checkpoints": ("launch.cli.checkpoints",),
    "launch.children": ("launch.common.children",),
    "launch.console": ("launch.common.console",),
    "launch.contract": ("launch.agent.rank_environment",),
    "launch.coordinator": ("launch.coordinator.job_coordinator",),
    "launch.doctor": ("launch.cli.doctor",),
    "launch.durable_side": ("launch.coordinator.checkpoints",),
    "launch.exposure": ("launch.coordinator.parity_coverage",),
    "launch.fleet_coordinator": ("launch.coordinator.fleet_coordinator",),
    "launch.fleet_front": ("launch.supervisor.fleet",),
    "launch.fleet_job": ("launch.common.fleet_job",),
    "launch.fleet_store": ("launch.common.fleet_store",),
    "launch.front": ("launch.supervisor.job",),
    "launch.group_stores": ("launch.agent.group_stores", "launch.coordinator.store_requests"),
    "launch.helper": ("launch.agent.helper_process",),
    "launch.incidents": ("launch.reporting.incidents", "launch.reporting.summary"),
    "launch.inject": ("launch.cli.inject",),
    "launch.interrupting": ("launch.cli.checkpoints",),
    "launch.joining": ("launch.common.joining",),
    "launch.manager_link": ("launch.agent.snapshot_manager_client",),
    "launch.news": ("launch.coordinator.notifier",),
    "launch.options": ("launch.supervisor.options",),
    "launch.output": ("launch.agent.output",),
    "launch.own_process": ("launch.supervisor.subreaper",),
    "launch.patience": ("launch.agent.timeouts",),
    "launch.place": ("launch.common.checkpoint_location",),
    "launch.progress": ("launch.coordinator.progress",),
    "launch.protection": ("launch.common.parity_groups",),
    "launch.prune": ("launch.cli.prune",),
    "launch.pulse": ("launch.common.heartbeat",),
    "launch.rank_main": ("launch.worker.rank_main", "launch.worker.program"),
    "launch.rank_watch": ("launch.agent.rank_monitor",),
    "launch.ranks": ("launch.agent.ranks",),
    "launch.reaper": ("launch.agent.reaper",),
    "launch.remote_copies": ("launch.common.remote_copies",),
    "launch.report": ("launch.reporting.report", "launch.reporting._compat"),
    "launch.reporting.status": ("launch.reporting.local_nodes",),
    "launch.reproducibility": ("launch.cli.reproducibility",),
    "launch.resolve": ("runtime.config.resolve",),
    "launch.restarts": ("launch.supervisor.processes",),
    "launch.run_directory": ("launch.common.run_directory",),
    "launch.saved": ("launch.reporting.status", "launch.reporting._compat"),
    "launch.script": ("launch.common.script",),
    "launch.start": ("launch.supervisor.start",),
    "launch.state": ("launch.coordinator.state", "launch.reporting._compat"),
    "launch.status": ("launch.reporting.status", "launch.reporting.local_nodes"),
    "launch.stores": ("launch.worker.tcp_store",),
    "launch.transfer": ("launch.cli.transfer",),
    "launch.uplink": ("launch.agent.coordinator_client",),
    "launch.vanished": ("launch.coordinator.checkpoints",),
    "launch.versions": ("launch.cli.inspection",),
    "launch.waits": ("launch.agent.timeouts",),
    "launch.words": ("launch.common.formatting",),
    "launch.worker.rank_main": ("launch.worker.rank_main", "launch.worker.program"),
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
    "runtime.alone": ("runtime.backends.standalone",),
    "runtime.boundary": ("runtime.state.run_state",),
    "runtime.comm_hooks": ("runtime.state.comm_hooks",),
    "runtime.data": ("runtime.data.position",),
    "runtime.data_parts": ("runtime.data.parts",),
    "runtime.data_replay": ("runtime.data.replay",),
    "runtime.data_workers": ("runtime.data.workers",),
    "runtime.data_wrapped": ("runtime.data.wrapped",),
    "runtime.ddp": ("runtime.state.ddp",),
    "runtime.donors": ("runtime.restore.peers",),
    "runtime.entry": ("runtime.rank_process",),
    "runtime.epochs": ("runtime.data.epochs",),
    "runtime.file_restore": ("runtime.restore.from_files",),
    "runtime.group": ("runtime.state.sharding", "runtime.process_group"),
    "runtime.heartbeat": ("runtime.monitor.heartbeat",),
    "runtime.hyperparameters": ("runtime.state.hyperparameters",),
    "runtime.imported": ("runtime.restore.imported",),
    "runtime.integrations.imports": ("runtime.features.imports",),
    "runtime.integrations.patching": ("runtime.features.patches",),
    "runtime.integrations.pauses": ("runtime.attempts",),
    "runtime.keeper": ("runtime.backends.snapshots",),
    "runtime.late_records": ("runtime.monitor.late_records",),
    "runtime.lifecycle": ("runtime.generation",),
    "runtime.loss_watch": ("runtime.monitor.loss_watch",),
    "runtime.modules": ("runtime.state.modules",),
    "runtime.moments": ("runtime.state.optimizer_state",),
    "runtime.overrides": ("runtime.state.overrides",),
    "runtime.placing": ("runtime.restore.placement",),
    "runtime.random_state": ("runtime.state.random_state",),
    "runtime.readback": ("runtime.restore.readback",),
    "runtime.records": ("runtime.monitor.records",),
    "runtime.remote_images": ("runtime.restore.remote_copies",),
    "runtime.restore": ("runtime.restore.restorer",),
    "runtime.sampling": ("runtime.data.sampling",),
    "runtime.scaler": ("runtime.lifecycle",),
    "runtime.state": ("runtime.state.training_state",),
    "runtime.step_clock": ("runtime.monitor.step_clock",),
    "runtime.step_counter": ("runtime.monitor.step_counter",),
    "runtime.step_trace": ("runtime.monitor.step_trace",),
    "runtime.torch_interfaces": ("runtime.features.catalog",),
    "runtime.uneven": ("runtime.monitor.uneven",),
    "runtime.user_state": ("runtime.state.user_state",),
    "runtime.worker_signals": ("runtime.data.worker_signals",),
    "snapshot.bundle": ("snapshot.parity.bundle",),
    "snapshot.chunks": ("snapshot.source", "snapshot.parity.damage"),
    "snapshot.counts": ("snapshot.counts",),
    "snapshot.parity": ("snapshot.parity.layout",),
    "snapshot.parity_slots": ("snapshot.parity.slots",),
    "snapshot.protector": ("snapshot.parity.protector",),
    "snapshot.rebuilder": ("snapshot.parity.rebuilder",),
    "snapshot.remains": ("snapshot.parity.survivors",),
    "snapshot.scrubber": ("snapshot.parity.scrubber",),
    "snapshot.stripes": ("snapshot.parity.stripes",),
    "runtime.state.summaries": ("runtime.values.objects", "runtime.values.walker"),
    "runtime.unsaved.changes": ("runtime.values.samples",),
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
}


def moved_names(released: str) -> Callable[[str], Any]:
    """A module ``__getattr__`` that finds the names of ``released`` where they are now."""

    def find(name: str) -> Any:
        if not name.startswith("__"):
            for module in _modules_of(released):
                for candidate in (RENAMED.get(name, name), name):
                    if candidate in vars(module):
                        return vars(module)[candidate]
        raise AttributeError(f"module {released!r} has no attribute {name!r}")

    return find


def _modules_of(released: str) -> list[ModuleType]:
    names = MOVED[released.removeprefix("ftrain.")]
    return [importlib.import_module(f"ftrain.{name}") for name in names]


class MovedModules:
    """Finder and loader for released modules without a file; last in ``sys.meta_path``."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        """The spec of a moved module; None for any other name."""
        package, _, rest = name.partition(".")
        if package != "ftrain" or rest not in MOVED:
            return None
        return ModuleSpec(name, self, origin=__file__)  # type: ignore[arg-type]  # no Loader base

    def create_module(self, spec: ModuleSpec) -> None:
        """Let the import system create an empty module."""

    def exec_module(self, module: ModuleType) -> None:
        """Forward the module's names, for ``import *`` too."""
        names = {n for new in _modules_of(module.__name__) for n in vars(new) if n[0] != "_"}
        names |= {old for old, new in RENAMED.items() if new in names}
        vars(module).update(__getattr__=moved_names(module.__name__), __all__=sorted(names))

    def get_code(self, name: str) -> CodeType:
        """What ``python -m`` runs for a moved module."""
        new = "ftrain." + MOVED[name.removeprefix("ftrain.")][0]
        source = f"import runpy; runpy.run_module({new!r}, run_name='__main__', alter_sys=True)"
        return compile(source, __file__, "exec")
