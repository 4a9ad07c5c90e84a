"""``ftrain launch --replica-groups N``: a coordinator and N launches, one for each replica group.

Each group is a complete job with its own run directory (``<run_dir>/group-K``), supervisor, agents
and snapshots.  The fleet's supervisor starts the groups, prints their output, forwards stop signals
and restarts a group that was killed.
"""

from __future__ import annotations

import asyncio
import secrets
import signal
import socket
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from textwrap import indent

import msgspec

from ftrain.checkpoint.storage.claim import Claim
from ftrain.checkpoint.storage.lock import hold
from ftrain.checkpoint.storage.ownership import CHECK_EVERY_S, Ownership
from ftrain.comms.environment import (
    SECRET_VARIABLE,
    default_run_dir,
    etcd_password_from_environment,
    job_id_from_environment,
    secret_from_environment,
    user_threads,
)
from ftrain.comms.errors import FtrainError, RunDirectoryError, UsageError
from ftrain.comms.files import strict_path
from ftrain.comms.files.background import off_loop
from ftrain.comms.files.run_files import make_run_directory
from ftrain.comms.fleet.access import announced_address
from ftrain.comms.host.process import (
    describe_returncode,
    usable_cores,
)
from ftrain.comms.job import job_file_name
from ftrain.comms.transport.addresses import check_bind, format_address, listen_tcp
from ftrain.comms.transport.shared_port import listen_as_coordinator
from ftrain.configs.parser.resolve import to_overrides
from ftrain.configs.schema import FleetConfig, FtrainConfig
from ftrain.launch.common.coordination.fleet_job import END_SIGNAL, FleetJob, fleet_run_id
from ftrain.launch.common.coordination.fleet_store import etcd_options
from ftrain.launch.common.output.console import Console
from ftrain.launch.common.output.notifications import Run, notification, post
from ftrain.launch.common.processes.heartbeat import HeartbeatMonitor
from ftrain.launch.common.run_files.events import SpotData
from ftrain.launch.common.run_files.user_requests import Reply, UserAnswer
from ftrain.launch.common.validation.script import Script
from ftrain.launch.reporting.report import groups_text
from ftrain.launch.reporting.status import fleet_unsaved_text, left_behind_text, read_status
from ftrain.launch.supervisor.cloud_services import CloudNotice, cloud_service
from ftrain.launch.supervisor.fleet_network import shared_port
from ftrain.launch.supervisor.metrics import metrics_listener, start_exporter
from ftrain.launch.supervisor.notice_watch import NOTICES_FILE, NoticeWatch, SharedNotices
from ftrain.launch.supervisor.notifying import report_fleet_end
from ftrain.launch.supervisor.options import LaunchRequest
from ftrain.launch.supervisor.processes import ProcessSupervisor, Service
from ftrain.launch.supervisor.scheduler_job import EXIT_REPEATED
from ftrain.launch.supervisor.subreaper import in_own_process
from ftrain.launch.supervisor.user_commands import user_requests
from ftrain.recovery.injection.coordinator_hold import is_held
from ftrain.recovery.injection.faults import assign_faults
from ftrain.recovery.protocol.membership.records import EXIT_FAILED, EXIT_SAVED, EXIT_STOPPED

_END_S = 3.0  # for the coordinator to let another one take its place
_FORCED_S = 10.0  # for groups to end once they are forced to
_STOPPED_S, _SILENT_TIMES = 2.0, 5  # the coordinator's HeartbeatMonitor
_OWN = ("fleet.", "store", "faults", "launch.run_dir=")
_KEPT = (  # of these, what groups are told as well
    *("fleet.bind", "fleet.host", "fleet.join_timeout_s", "fleet.replicas"),
    *("fleet.extra_addresses", "fleet.connections", "fleet.congestion"),
    *("fleet.port", "fleet.encrypt"),
)


def launch_fleet(request: LaunchRequest, config: FtrainConfig, script: Script) -> int:
    """Run a fleet; returns the exit code: 0 when every group ended well.

    Raises UsageError and RunDirectoryError for what can be known before anything is started.
    """
    fleet = config.fleet
    nodes = config.launch.local_nodes or 1
    spans = config.launch.nnodes > nodes
    if spans and not (config.store.endpoints and fleet.groups == 1):
        raise UsageError(
            "--replica-groups starts whole groups on this machine: start a group that spans "
            "several with --nnodes on each of them, and have it --join the fleet, or with "
            "store=etcd say --replica-groups 1"
        )
    given = secret_from_environment()
    for address in (fleet.bind, *fleet.ways):
        check_bind(address, given is not None)
    secret = bytes.fromhex(given).decode() if given else secrets.token_hex(32)
    run_dir = Path(config.launch.run_dir or default_run_dir(script.stem)).absolute()
    if strict_path.exists(run_dir / "run.json"):
        raise UsageError(
            f"{run_dir} holds a run without replica groups, which this launch would not resume:"
            f" choose another --run-dir, or move what is in it to {run_dir / 'group-0'}"
        )
    # Launches of several hosts may share the run directory.
    directory = run_dir / ("fleet" if fleet.group <= 0 else f"fleet-{fleet.group}")
    _lock_directory(directory)
    job = FleetJob(
        run_id=fleet_run_id(config, script),
        secret=secret,
        directory=str(directory),
        began_s=time.time(),
        width=1 if config.diloco.mixed else _group_ranks(config),
        config=fleet,
        store=config.store,
        store_password=etcd_password_from_environment(),
        faults=assign_faults(config.faults, fleet.numbers),
    )
    if config.store.endpoints:
        etcd_options(job.store, job.run_id, job.store_password)  # says what is wrong with them
        _check_shared(config, given)
    job.leader_file.unlink(missing_ok=True)  # of an earlier launch
    (directory / NOTICES_FILE).unlink(missing_ok=True)
    with (
        _coordinator_listener(fleet) as listener,
        shared_port(fleet) as open_port,
        metrics_listener(config) as metrics,
    ):
        supervisor = FleetSupervisor(request, config, job, run_dir, listener)

        def run() -> int:
            open_port()
            return asyncio.run(supervisor.run(metrics))

        return in_own_process(run)


def _coordinator_listener(fleet: FleetConfig) -> socket.socket:
    if fleet.port:
        return listen_as_coordinator(fleet.bind, fleet.port)
    return listen_tcp(format_address(fleet.bind, 0))


def _group_ranks(config: FtrainConfig) -> int:
    launch = config.launch
    return max(launch.nnodes, launch.local_nodes or 1) * launch.nproc_per_node


def _lock_directory(directory: Path) -> None:
    """Make it, and keep other launches out until this process ends."""
    try:
        make_run_directory(directory.parent)
        make_run_directory(directory)
        hold(directory / "launch.lock", str(directory), "choose another with --run-dir")
    except RunDirectoryError:
        raise
    except OSError as error:
        raise UsageError(
            f"{directory} can't be used ({error.strerror}): choose another --run-dir"
        ) from None


def _check_shared(config: FtrainConfig, secret: str | None) -> None:
    """Require a run id and a secret, so that launches find their fleet in etcd and no other."""
    if not (config.fleet.run_id or config.launch.run_id):
        raise UsageError(
            "store=etcd needs --run-id NAME, one that no other run has in that etcd, and equal in"
            " every launch of this one"
        )
    if secret is None:
        raise UsageError(
            "store=etcd needs a secret: set FTRAIN_SECRET to the same value for every launch of"
            " the run"
        )


class FleetSupervisor:
    """One launch of a fleet."""

    def __init__(
        self,
        request: LaunchRequest,
        config: FtrainConfig,
        job: FleetJob,
        run_dir: Path,
        listener: socket.socket,
    ) -> None:
        self._request, self._config, self._job = request, config, job
        self._run_dir, self._listener = run_dir, listener
        self._groups: dict[int, Service] = {}
        self._codes: dict[int, int] = {}  # exit codes of the groups that have ended
        self._ended_early: list[int] = []  # exit codes of groups that no stop had come to
        self._stopping = False
        self._notice = ""  # the cloud's notice that stops this launch
        self._stopped_groups: set[int] = set()  # by `ftrain stop`
        self._user_stops: dict[str, Reply] = {}  # of the whole fleet, by the request's id

    async def run(self, metrics: socket.socket | None = None) -> int:
        """Run the fleet until its last group has ended; returns the exit code."""
        self._console = Console(progress_piped_every_s=self._config.events.progress_piped_every_s)
        self._processes = ProcessSupervisor(self._console)
        self._groups = {n: self._group_service(n) for n in self._config.fleet.numbers}
        coordinator = self._coordinator_service()
        job_path = self._job.write()
        self._claims = Ownership(Claim(Path(self._job.directory), str(time.time_ns())), None)
        if self._config.launch.nnodes == 1:  # else the others may be this group's other hosts
            self._claims.take_over()
        async with self._processes.running(self._stop):
            self._print_start()
            name = job_file_name(self._config.launch.node_rank)
            jobs = [self._directory(number) / name for number in self._groups]
            exporter = start_exporter(self._processes, metrics, jobs, self._job.directory)
            coordinating = self._processes.spawn(self._run_coordinator(coordinator, job_path))
            self._processes.spawn(self._watch_claim(coordinator))
            if service := cloud_service(self._config.spot):
                shared = SharedNotices(Path(self._job.directory), service)
                watch = NoticeWatch(
                    self._config, shared, self._tell, partial(self._preempt, shared)
                )
                self._processes.spawn(watch.run())
            self._processes.spawn(self._watch_user_stops())
            for number in self._groups:
                self._processes.spawn(self._run_group(number))
            error_code = await self._processes.exit_code
            self._signal_groups(signal.SIGKILL)
            coordinator.stop(END_SIGNAL)
            await asyncio.wait((coordinating,), timeout=_END_S)
            self._console.close()
            lost, unsaved = self._claims.lost, ""  # then the logs there are not this launch's
            code = error_code or (EXIT_FAILED if lost else self._summarize())
            saved = {number for number, one in self._codes.items() if one == EXIT_SAVED}
            if code == EXIT_SAVED and (self._user_stops or saved <= self._stopped_groups):
                code = EXIT_STOPPED
            with suppress(FtrainError, OSError):
                folders = [*map(self._directory, self._codes)]
                unsaved = "" if lost else fleet_unsaved_text(self._run_dir, folders)
            details = "; ".join(filter(None, (self._notice, unsaved)))
            report_fleet_end(self._subject(), code, self._codes, details)
            await exporter.serve_exit_code(code)
            if unsaved:
                self._console.line(f"ftrain: {unsaved}", "lapse")
            answer = UserAnswer("all groups have ended", code in (0, EXIT_STOPPED), exits=True)
            for reply in self._user_stops.values():
                await off_loop(reply.end, answer)
            is_final = code == EXIT_STOPPED or (code and self._user_stops)
            return EXIT_REPEATED if is_final and job_id_from_environment() else code

    async def _watch_user_stops(self) -> None:
        """``ftrain stop`` asks the running groups itself.  Stop the others, and restart none."""
        directory = Path(self._job.directory)
        async for request_id, request in user_requests(directory):
            if request_id in self._user_stops or not await self._may_restart():
                continue
            self._user_stops[request_id] = Reply(directory, request_id)
            self._user_stops[request_id].tell("waiting for the groups to end")
            self._stopping = True
            for number, service in self._groups.items():
                if self._directory(number).name not in request.groups:
                    service.stop(signal.SIGUSR1)

    async def _watch_claim(self, coordinator: Service) -> None:
        """Keep the coordinator out of a lost directory.  Each group watches its own."""
        while not self._claims.lost:
            await asyncio.sleep(CHECK_EVERY_S)
            await off_loop(lambda: self._claims.check(time.monotonic()))
        self._console.line(f"ftrain: fleet: {self._claims.lost}: stopping", "warning")
        coordinator.stop(signal.SIGKILL)
        self._stop(signal.SIGTERM)

    async def _may_restart(self) -> bool:
        """Whether the directory is still ours; else a restart would read another launch's files."""
        await off_loop(self._claims.settle)
        return not self._claims.lost

    def _subject(self, group: int | None = None) -> Run:
        return Run(self._job.run_id, str(self._run_dir), group)

    def _print_start(self) -> None:
        fleet = self._config.fleet
        others = ""
        if self._job.store.endpoints:
            others = "; others join with the same store and run id"
        elif secret_from_environment() is not None:
            others = f"; others join with --join {self._address}"
        counted = f"{fleet.groups} replica group{'s' * (fleet.groups > 1)}"
        self._console.line(f"ftrain: {counted} in {self._run_dir}{others}")
        if not self._job.store.endpoints and fleet.groups_min <= fleet.groups:  # it begins alone
            launched = [self._directory(number) for number in fleet.numbers]
            if text := left_behind_text(self._run_dir, launched):
                self._console.line(f"ftrain: {text}", "warning")

    def _summarize(self) -> int:
        """Print how the groups ended; returns the fleet's exit code."""
        codes = dict(sorted(self._codes.items()))
        self._print_summary(codes)
        if self._stopping and self._saved_by_others(codes):
            self._console.line("ftrain: those have saved every step: the same command resumes")
            return EXIT_SAVED
        return max(codes.values(), key=lambda code: (code not in (0, EXIT_SAVED), code))

    def _saved_by_others(self, codes: Mapping[int, int]) -> bool:
        """Whether some groups could not save, and need not have: one version serves all."""
        if {*codes.values()} != {EXIT_SAVED, EXIT_FAILED} or EXIT_FAILED in self._ended_early:
            return False
        try:
            pasts = [past for n in codes if (past := read_status(self._directory(n)).past)]
        except FtrainError, OSError:
            return False
        return any(all(one.durable_step >= past.step for past in pasts) for one in pasts)

    def _print_summary(self, codes: Mapping[int, int]) -> None:
        """Summarize several groups, since the last errors printed may not be those that matter.  If
        all failed, print nothing, so that the reason stays the last line."""
        failed = [str(number) for number, code in codes.items() if code not in (0, EXIT_SAVED)]
        if len(codes) in (1, len(failed)):
            return
        with suppress(FtrainError, OSError):  # the exit code is worth more than the table
            if table := groups_text(map(self._directory, codes), self._job.began_s):
                self._console.line(f"ftrain: all groups (more: ftrain report {self._run_dir})")
                self._console.line(indent(table, "  "))
        if failed:
            text = f"ftrain: replica group {', '.join(failed)} failed, the others did not"
            self._console.line(text, "error")

    @property
    def _address(self) -> str:
        fleet = self._config.fleet
        port = fleet.port or self._listener.getsockname()[1]
        return announced_address(fleet.bind, fleet.host, port)

    def _held(self) -> bool:
        """Whether a deliberate fault keeps the coordinator down; a stop needs it."""
        return is_held(Path(self._job.directory)) and not self._stopping

    def _directory(self, number: int) -> Path:
        return self._run_dir / f"group-{number}"

    def _group_arguments(self, number: int) -> list[str]:
        overrides = to_overrides(self._config)  # the files may have changed since the launch
        own = [o for o in overrides if not o.startswith(_OWN)]
        if self._config.fleet.groups > 1:  # they are on one host, and can't share a port
            own = [o for o in own if not o.startswith("launch.rdzv_endpoint=")]
        leader = self._job.leader_file if self._job.store.endpoints else ""
        kept = [o for o in overrides if o.startswith(_KEPT)]
        arguments = [
            *own,
            *kept,
            f"fleet.directory={self._job.directory}",
            f"launch.run_dir={self._directory(number)}",
            f"fleet.coordinator={leader or self._address}",
            f"fleet.group={number}",
            f"fleet.run_id={self._job.run_id}",
            f"fleet.epoch_groups={self._config.fleet.epoch_groups or self._config.fleet.groups}",
        ]
        checkpoint = self._config.checkpoint
        if checkpoint.dir:
            arguments.append(f"checkpoint.dir={Path(checkpoint.dir, f'group-{number}')}")
        if checkpoint.remote:
            place, mark, options = checkpoint.remote.partition("?")
            remote = f"{place.rstrip('/')}/group-{number}{mark}{options}"
            arguments.append(f"checkpoint.remote={remote}")
        if self._config.launch.threads_per_rank == 0 and not user_threads():
            ranks = self._config.fleet.groups * _group_ranks(self._config)
            each = max(1, usable_cores() // ranks)
            arguments.append(f"launch.threads_per_rank={each}")
        module = ["-m"] if self._request.module else []
        script = [*module, "--", *self._request.argv]
        return ["launch", *arguments, *script]

    def _group_service(self, number: int) -> Service:
        return Service(
            self._processes,
            f"launch of group {number}",
            "ftrain.launch.cli",
            environment={SECRET_VARIABLE: self._job.secret},
            on_line=lambda text: self._console.line(f"[group {number}] {text}"),
            block_stop_signals=True,
            notifies=True,
        )

    async def _run_group(self, number: int) -> None:
        """Restart the group when it is killed.  An exit code is final: the group's own supervisor
        has already retried what can be retried."""
        service, code = self._groups[number], EXIT_FAILED
        while child := await service.run(self._group_arguments(number)):
            if child.popen.returncode >= 0:
                code = child.popen.returncode
                break
            if not await self._may_restart() or self._stopping:
                break
            if crash_loop := service.schedule_restart():
                self._console.line(f"ftrain: {crash_loop}", "error")
                break
            how = f"its launch ended ({child.ended})"
            self._console.line(f"ftrain: group {number}: {how}: it is started again", "warning")
            post(notification(self._subject(number), "incident", f"{how}: it is started again"))
        if code == EXIT_STOPPED:
            self._stopped_groups.add(number)
            code = EXIT_SAVED
        if not self._stopping:
            self._ended_early.append(code)
        self._codes[number] = code
        if len(self._codes) == len(self._groups):
            self._processes.finish(0)

    def _coordinator_service(self) -> Service:
        return Service(
            self._processes,
            "fleet's coordinator",
            "ftrain.launch.coordinator.fleet_coordinator",
            pass_fds=[self._listener.fileno()],
            environment={SECRET_VARIABLE: self._job.secret},
            on_line=lambda text: self._console.line(f"ftrain: {text}"),
            heartbeat=partial(HeartbeatMonitor, _STOPPED_S, _SILENT_TIMES),
            held=self._held,
            notifies=True,
        )

    async def _run_coordinator(self, service: Service, job_path: Path) -> None:
        """Restart the coordinator after anything but a usage error, also during a stop."""
        fd = self._listener.fileno()
        arguments = ["--job", str(job_path), "--address", self._address, "--listen-fd", str(fd)]
        while (child := await service.run(arguments)) and await self._may_restart():
            if child.popen.returncode == UsageError.exit_code:
                self._processes.finish(UsageError.exit_code)
                return
            # Even a crash loop goes on if the groups have met: they train on without it.
            if (crash_loop := service.schedule_restart()) and not service.has_worked:
                self._processes.fail(crash_loop)
                return
            how = f"its coordinator ended ({describe_returncode(child.popen.returncode)})"
            when = " after the fault's down_s" if self._held() else ""
            self._console.line(f"ftrain: fleet: {how}: it is started again{when}", "warning")

    def _tell(self, text: str, data: SpotData) -> None:
        """The groups report the notices, but can't know that there is no service."""
        if data.status == "unheard":
            self._console.line(f"ftrain: {text}", "warning")
            post(notification(self._subject(), "spot", text, **msgspec.to_builtins(data)))

    def _preempt(self, shared: SharedNotices, notice: CloudNotice) -> None:
        """The groups act on a notice themselves, unless the disk has kept it from them."""
        self._notice = self._notice or notice.cause
        self._stopping = True
        if not shared.is_written:
            self._signal_groups(signal.SIGTERM)

    def _signal_groups(self, number: signal.Signals) -> None:
        for service in self._groups.values():
            service.stop(number)

    def _stop(self, number: signal.Signals) -> None:
        """Every group saves and stops; a second Ctrl-C forces them, as it does a single job."""
        children = [one.child for one in self._groups.values() if one.child and one.alive]
        if number == signal.SIGUSR2 and len(children) + len(self._codes) == len(self._groups):
            for child in children:  # each group stops unless its script handles the signal
                child.kill(number)
            return
        if self._stopping and number == signal.SIGINT:
            asyncio.get_running_loop().call_later(_FORCED_S, self._signal_groups, signal.SIGKILL)
        self._stopping = True
        self._signal_groups(number)
