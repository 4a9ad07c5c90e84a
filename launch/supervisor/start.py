"""``ftrain launch``: validates the request, opens the run directory and starts the supervisor."""

from __future__ import annotations

import asyncio
import dataclasses
import io
import math
import os
import secrets
import signal
import socket
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any

from ftrain.checkpoint.remote.filesystems import place_name
from ftrain.checkpoint.storage.claim import Claim
from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.environment import (
    SECRET_VARIABLE,
    TypedCommand,
    inherited_environment,
    rack_from_environment,
    secret_from_environment,
    verify_plan,
)
from ftrain.comms.errors import AuthenticationError, ConfigError, FtrainError, UsageError
from ftrain.comms.files import strict_path
from ftrain.comms.files.background import off_loop
from ftrain.comms.files.handoff import launch_handoff, run_handoff
from ftrain.comms.files.withheld import save_texts, withhold
from ftrain.comms.host.host_memory import available_memory_bytes
from ftrain.comms.host.interpreter import is_untested_python, python_warning
from ftrain.comms.job import JobSpec, job_file_name, write_job
from ftrain.comms.monitoring.events import EventLog
from ftrain.comms.protocol.waits import Wait, stall_limit
from ftrain.comms.store.base import Leader
from ftrain.comms.transport.addresses import (
    bound_address,
    check_bind,
    check_interfaces,
    format_address,
    is_loopback,
    listen_tcp,
    loopback_behind,
    parse_address,
    source_address,
)
from ftrain.configs.parser.resolve import for_untested_python, resolve, to_yaml
from ftrain.configs.schema import (
    EventsConfig,
    FaultsConfig,
    FleetConfig,
    FtrainConfig,
    LaunchConfig,
    public_name,
)
from ftrain.launch.common.checkpoints.copied_runs import check_launch, former_path
from ftrain.launch.common.checkpoints.direct_uploads import read_in_bucket, write_in_bucket
from ftrain.launch.common.cluster.devices import virtual_device
from ftrain.launch.common.coordination.fleet_job import fleet_run_id, read_fleet_job
from ftrain.launch.common.coordination.leader_address import following_leaders
from ftrain.launch.common.object_store.prefix_lease import job_token, new_holder, new_token
from ftrain.launch.common.object_store.remote_copies import STALL_S, copy_last
from ftrain.launch.common.output.console import Console
from ftrain.launch.common.output.formatting import count_text
from ftrain.launch.common.run_files.earlier_run import (
    changed_arguments,
    changed_size,
    close_earlier_leaks,
)
from ftrain.launch.common.run_files.events import ErrorEvent, write_event
from ftrain.launch.common.run_files.run_directory import (
    RunDirectory,
    check_log_directory,
    check_versions_directory,
    open_run_directory,
)
from ftrain.launch.common.run_files.waits import recorded
from ftrain.launch.common.validation.arguments import logged_command
from ftrain.launch.common.validation.rocm import rocm_notes
from ftrain.launch.common.validation.script import Script, check_program, check_script
from ftrain.launch.common.validation.size_limits import require_supported_size
from ftrain.launch.supervisor.command import Command
from ftrain.launch.supervisor.cores import core_notes
from ftrain.launch.supervisor.etcd_rendezvous import EtcdRendezvous, address_towards_etcd
from ftrain.launch.supervisor.first_download import prepare_checkpoints
from ftrain.launch.supervisor.fleet_network import network_warnings, require_tls, shared_port
from ftrain.launch.supervisor.found_job import (
    check_job,
    enter_job,
    misplaced_options,
    replaces_python,
    with_job_note,
)
from ftrain.launch.supervisor.host_bucket import HostBucket
from ftrain.launch.supervisor.metrics import metrics_listener
from ftrain.launch.supervisor.notifying import configured_receivers, notifications, report_nothing
from ftrain.launch.supervisor.options import LaunchRequest, parse_launch
from ftrain.launch.supervisor.own_directory import DirectoryChoice, open_for_watching
from ftrain.launch.supervisor.programs import command_of, with_command
from ftrain.launch.supervisor.remote_prefix import close_prefix, open_prefix
from ftrain.launch.supervisor.remote_records import download_records, upload_last_records
from ftrain.launch.supervisor.rendezvous import HostPlace, Rendezvous, scheduler_index
from ftrain.launch.supervisor.scheduler_job import RecordedEnd, RunEndedError, SchedulerJob
from ftrain.launch.supervisor.secret_file import SECRET_FILE, shared_secret
from ftrain.launch.supervisor.shared_gpu import sharing_notes, with_shared_gpu
from ftrain.launch.supervisor.subreaper import in_own_process
from ftrain.launch.supervisor.transfer_help import DownloadWatch, assist_last_upload
from ftrain.launch.supervisor.user_commands import rendezvous_check
from ftrain.launch.supervisor.waits import HostWaits, waiting
from ftrain.launch.supervisor.without_attach import without_attach
from ftrain.recovery.injection.faults import CATALOGUE, Target, check_schedule
from ftrain.recovery.injection.injector import check_host, with_replay
from ftrain.recovery.protocol.membership.records import EXIT_FAILED, EXIT_FORCED, EXIT_SAVED
from ftrain.runtime.extensions.experiment.new_runs import RunEnd, record_end
from ftrain.runtime.script.arguments import withhold_values
from ftrain.runtime.script.generated import command_digests
from ftrain.snapshot.memory import in_words

_NODE_BYTES = 256 * 1024 * 1024  # agent, snapshot manager and a fork server with torch in it
_RANK_BYTES = 16 * 1024 * 1024  # a lower bound: a forked rank shares most of its pages
_LOOPBACK = LaunchConfig().bind
_HELPER_FAULTS = ("smp", "slow_snapshot_manager", "worker_server", "slow_fork_server")
_BY_HAND_S = 5.0  # to record that the user has stopped the run, or that it has failed


def launch(tokens: Sequence[str]) -> int:
    """Run ``ftrain launch`` with these arguments; returns the exit code.

    Raises a typed error in one message for all that can be known before anything is started.
    """
    request = parse_launch(tokens)
    config = _with_options(resolve(request.overrides, request.user_config), request)
    if request.print_config:
        if isinstance(sys.stdout, io.TextIOWrapper):
            sys.stdout.reconfigure(encoding="utf-8")  # a config file, whatever the locale
        sys.stdout.write(to_yaml(config))
        return 0
    if not request.argv:
        raise UsageError(
            "no script: ftrain launch [options] [group=choice key=value ...] train.py; see"
            " ftrain launch --help"
        )
    if words := command_of(request, config):
        return _launch_command(words, request, config)
    with notifications(config, request.argv[0]) as config:
        return _launch_script(request, config)


def _launch_command(words: list[str], request: LaunchRequest, config: FtrainConfig) -> int:
    """Run a command, and in place of its launcher the job that this would start."""
    configured_receivers(config.notify)  # hides their secrets from the command
    with _printer(config.events) as say:
        for note in misplaced_options(request):
            say(note)
    with Command(words) as command:
        try:
            if (job := command.find_job()) is None:
                return 0
            check_job(job, request, config, command.name)
            request = enter_job(job, request, config)
            config = _with_options(resolve(request.overrides, request.user_config), request)
        except FtrainError:
            with notifications(config, request.argv[0]):
                raise
        with notifications(config, request.argv[0]) as config, command.redirected():
            code = _launch_script(with_job_note(request, config), config)
        if code == 0 and verify_plan() is None:  # `ftrain verify` ends the job before its last step
            _finish_command(command, config)
        return code


def _finish_command(command: Command, config: FtrainConfig) -> None:
    """Let the command go on.  Its failure is logged, or a batch script would take the job's 0."""
    try:
        command.finish()
    except FtrainError as error:
        if config.launch.run_dir and not config.fleet.groups:
            with _event_log(config, Path(config.launch.run_dir)) as log:
                write_event(log, ErrorEvent(text=str(error), data={"exit_code": error.exit_code}))
        raise


def _launch_script(request: LaunchRequest, config: FtrainConfig) -> int:
    request, script = _find_script(with_command(request, config), config)
    config = with_shared_gpu(dataclasses.replace(config, faults=_faults(config)))
    if is_untested_python():
        config = for_untested_python(config)
    settings = config.launch
    nodes = settings.local_nodes or settings.nnodes
    world_size = nodes * settings.nproc_per_node
    check_schedule(
        config.faults,
        nodes=nodes + settings.spares,
        world_size=world_size,
        fleet=config.fleet,
    )
    _check_fault_targets(config)
    check_host(config.faults.schedule, settings)
    _check_spares(settings)
    _check_new(settings)
    check_interfaces(config.snapshot.interfaces)
    require_tls(config.fleet)
    _check_room(settings, max(1, config.fleet.groups))
    if not config.fleet.directory:  # else the fleet's launch has warned
        notes = [*core_notes(settings, max(1, config.fleet.groups)), *sharing_notes(settings)]
        notes += network_warnings(config.fleet, secret_from_environment())
        notes += filter(None, [python_warning()])
        if config.spot.preemptible and not config.checkpoint.remote:
            notes.append(
                "the machines are preemptible, and nothing is uploaded: unless the checkpoint "
                "directory outlives them, set checkpoint.remote"
            )
        request = dataclasses.replace(request, notes=(*request.notes, *notes))
    require_supported_size(settings)
    virtual_device(settings, settings.nproc_per_node - 1)  # raises if there are too few GPUs
    for number in request.stop_signals:  # not as SIGTERM, which may only drain this node
        signal.signal(number, lambda *_: signal.raise_signal(signal.SIGUSR1))
    choice = DirectoryChoice(request, config, script)
    if config.fleet.groups:
        from ftrain.launch.supervisor.fleet import launch_fleet

        with _printer(config.events) as say:
            for note in (*request.notes, *rocm_notes(config)):
                say(note)
        with choice.explained():
            return launch_fleet(request, config, script)
    if config.store.endpoints and config.fleet.coordinator:
        raise UsageError(
            "store=etcd takes no --join: say --replica-groups N in every launch, with fleet.group=K"
            " where others have the numbers below K"
        )
    scheduled = SchedulerJob(config, choice.expected(), request.argv, script.digest)
    try:
        scheduled.raise_if_ended()
        with choice.explained(), ExitStack() as stack:
            return _launch_job(request, config, script, world_size, choice, scheduled, stack)
    except RunEndedError as ended:
        return _leave_late(scheduled, ended.end, config)


def _leave_late(scheduled: SchedulerJob, end: RecordedEnd, config: FtrainConfig) -> int:
    """This host has come after the end of its job's run, which the others have reported."""
    report_nothing()
    index = max(config.launch.node_rank, scheduler_index(inherited_environment()))
    with _printer(config.events) as say:
        say(end.text)
        asyncio.run(scheduled.complete_upload(end, index, say))
    return end.exit_code


def _launch_job(
    request: LaunchRequest,
    config: FtrainConfig,
    script: Script,
    world_size: int,
    choice: DirectoryChoice,
    scheduled: SchedulerJob,
    stack: ExitStack,
) -> int:
    settings, notes = config.launch, [*request.notes, *_accumulation_notes(config.launch)]
    run_dir, secret = choice.expected(), secret_from_environment()
    etcd = None
    if settings.nnodes > 1 and not settings.local_nodes:
        if config.store.endpoints:
            config = with_own_address(config, notes)
        secret, place, etcd = meet_other_hosts(
            request, config, run_dir, notes, stack, rendezvous_check(run_dir, scheduled)
        )
        config = _with_launch(config, node_rank=place.node_rank, run_id=place.run_id)
    else:
        notes += ["store=etcd is not used on one host"] if config.store.endpoints else []
        listening = _listen(settings, secret is not None, notes)
        place = HostPlace(0, settings.run_id, listening, first=True)
    if (listener := place.listener) is not None:
        stack.callback(listener.close)
    opener = partial(
        open_run_directory,
        script=script,
        world_size=world_size,
        run_id=place.run_id,
        node_rank=config.launch.node_rank,
        rdzv_id=settings.rdzv_id,
        first=place.first if etcd else None,
    )
    directory = open_for_watching(choice, opener, notes) if settings.watch else choice.open(opener)
    stack.callback(directory.close)
    scheduled = SchedulerJob(config, directory.path, request.argv, script.digest)
    secret = secret or secrets.token_hex(32)
    # A watched Session locks and resumes its checkpoints itself.
    has_checkpoints = place.first and not settings.watch
    owner = _open_checkpoints(config, directory, secret) if has_checkpoints else ""
    job = _job(request, script, config, directory, secret, listener)
    job = dataclasses.replace(job, remote_owner=owner)
    save_texts(directory.path)
    close_earlier_leaks(directory.path)
    if has_checkpoints:
        scheduled.raise_if_ended()  # it may have ended while this host waited for the bucket
        notes += changed_arguments(job)
        notes += changed_size(job, world_size, directory.former_world_size)
        launch_handoff(job.config).clear()
        run_handoff(job.config).clear_if_untrusted()
    if not settings.watch:
        notes += _handoff_notes(job.config, first=place.first)
        check_log_directory(Path(job.config.launch.log_dir))
    metrics = stack.enter_context(metrics_listener(config))
    leader = None
    if etcd is not None:
        job, leader = dataclasses.replace(job, election=etcd.election), etcd.leader
        if place.first or not strict_path.exists(directory.path / "job.json"):
            write_job(job)
        etcd.begin(job)
    open_port = stack.enter_context(shared_port(job.config.fleet))

    def run() -> int:
        open_port()
        return asyncio.run(_run(job, directory, listener, notes, metrics, leader, scheduled))

    return in_own_process(run)


def _open_checkpoints(config: FtrainConfig, directory: RunDirectory, secret: str) -> str:
    """Check that the run may use its checkpoints, lock them, and download any newer one.

    Returns the job's token for ``checkpoint.remote``, or "".
    """
    folder = _checkpoint_dir(config, directory)
    check_launch(directory.path, folder, config)
    if path := former_path(directory.path):
        directory.add_former_path(path)
    if config.checkpoint.enabled:
        check_versions_directory(folder)
        directory.hold_versions(folder)
    if config.checkpoint.remote:
        return asyncio.run(_fetch(config, directory, secret))
    if config.checkpoint.enabled and (in_bucket := read_in_bucket(folder)):
        in_bucket.require_empty()
        write_in_bucket(folder, None)
    return ""


def _handoff_notes(config: FtrainConfig, *, first: bool) -> Iterator[str]:
    """Warn of an unusable handoff folder.  Every host checks, because their users may differ."""
    for handoff, create in ((launch_handoff(config), first), (run_handoff(config), False)):
        if problem := handoff.problem(create=create):
            yield (
                f"{handoff.path} can't be used ({problem}), so restarts and spares repeat the whole"
                " set-up, compiling included, and no rank is replaced in place: launch as the same"
                " user on every host, on a file system that keeps owners and modes"
            )
            return


def _accumulation_notes(settings: LaunchConfig) -> Iterator[str]:
    """Which sizes of an elastic job keep the global batch, and which do not."""
    if not (settings.global_accumulation and settings.min_nodes):
        return
    total, kept = settings.global_accumulation, settings.sizes
    shares = (
        f"{total // (size * settings.nproc_per_node)} at {count_text(size, 'node')}"
        for size in kept
    )
    yield f"batches per rank and step, for a constant global batch: {', '.join(shares)}"
    if others := [str(size) for size in settings.node_range if size not in kept]:
        yield (
            f"the job will not run on {' or '.join(others)} nodes, because that world size does "
            f"not divide launch.global_accumulation={total}: nodes beyond the next smaller size "
            "wait as spares"
        )


def _with_launch(config: FtrainConfig, **changes: Any) -> FtrainConfig:
    return dataclasses.replace(config, launch=dataclasses.replace(config.launch, **changes))


def _with_options(config: FtrainConfig, request: LaunchRequest) -> FtrainConfig:
    """Apply the options whose effect depends on the resolved configuration."""
    settings, fleet = config.launch, config.fleet
    if fleet.numbers and not (fleet.run_id or settings.run_id):
        fleet = dataclasses.replace(fleet, run_id=settings.rdzv_id)
        config = dataclasses.replace(config, fleet=fleet)
    if (shown := request.shown_ranks) is None:
        return config

    def per_rank(text: str, hidden: str) -> str:
        values = dict(item.split(":") for item in text.split(",")) if ":" in text else {}
        default = "0" if values else text
        return ",".join(
            f"{rank}:{values.get(str(rank), default) if rank in shown else hidden}"
            for rank in range(settings.nproc_per_node)
        )

    return _with_launch(
        config, tee=per_rank(settings.tee, "0"), redirects=per_rank(settings.redirects, "3")
    )


def _find_script(request: LaunchRequest, config: FtrainConfig) -> tuple[LaunchRequest, Script]:
    """The script, and the request with what the ranks run for it."""
    name, *arguments = request.argv
    if not request.no_python:
        return request, check_script(name, module=request.module)
    script, is_python = check_program(name)
    if is_python:
        return dataclasses.replace(request, argv=(script.path, *arguments)), script
    if config.fleet.numbers:
        raise UsageError(
            f"--no-python: replica groups of {name} would not find each other: launch the Python"
            " script itself"
        )
    note = (
        f"--no-python: {name} runs as under torchrun. It is restarted when it fails, but gets no"
        " snapshots, no hang detection and no time to save on a stop"
    )
    if config.launch.watch:
        note = f"--no-python: {name} is watched only if it starts this Python with `exec`"
    argv = ("ftrain.launch.worker.execute", script.path, *arguments)
    return dataclasses.replace(
        request, argv=argv, module=True, notes=(*request.notes, note)
    ), script


def meet_other_hosts(
    request: LaunchRequest,
    config: FtrainConfig,
    run_dir: Path,
    notes: list[str],
    stack: ExitStack,
    raise_if_ended: Callable[[], None] = lambda: None,
) -> tuple[str, HostPlace, EtcdRendezvous | None]:
    """The secret as hex, this host's place in a job of several hosts, and its way into etcd."""
    settings, etcd = config.launch, None
    if not (settings.rdzv_endpoint or config.store.endpoints):
        raise UsageError(
            f"--nnodes {settings.nnodes} needs --rdzv-endpoint HOST:PORT, equal on every node"
        )
    if not config.store.endpoints and parse_address(settings.rdzv_endpoint)[1] == 0:
        raise UsageError(f"--rdzv-endpoint {settings.rdzv_endpoint}: name a port other than 0")
    given = secret_from_environment()
    if given is None and config.fleet.coordinator:
        raise _no_fleet_secret(config.fleet)
    secret = given or shared_secret(run_dir)
    source = f"{SECRET_VARIABLE} is not set, so every host must share {run_dir / SECRET_FILE}"
    notes += [] if given else [source]
    named = any(o.lstrip("+").startswith("launch.node_rank=") for o in request.overrides)
    named = named or settings.node_rank > 0
    wanted = settings.node_rank if named else scheduler_index(inherited_environment())
    with _printer(config.events) as say, recorded(run_dir, _rendezvous_wait(config)):
        folder = Path(config.checkpoint.dir or run_dir / "checkpoints").absolute()
        download = DownloadWatch(config.checkpoint, folder, say)
        rendezvous: Rendezvous | EtcdRendezvous
        if config.store.endpoints:
            rendezvous = etcd = EtcdRendezvous(config, secret, say, download, raise_if_ended)
            stack.enter_context(closing(etcd))
        else:
            rendezvous = Rendezvous(settings, secret, say, download, raise_if_ended)
            rendezvous.wait_for_name()
            notes += _check_reachable(settings)
        try:
            place = rendezvous.find_place(wanted, fixed=named and not request.assign_node_rank)
        except AuthenticationError as error:
            raise AuthenticationError(f"{error}{'' if given else f' ({source})'}") from None
    if not named or place.node_rank != wanted:
        notes.append(f"this host is node {place.node_rank}")
    return secret, place, etcd


def _rendezvous_wait(config: FtrainConfig) -> Wait:
    settings, etcd = config.launch, config.store.endpoints
    what = f"the coordinator {f'in etcd at {etcd}' if etcd else f'at {settings.rdzv_endpoint}'}"
    wait = Wait("rendezvous", what, settings.join_timeout_s, "launch.join_timeout_s")
    if config.checkpoint.remote:  # the first host's download extends the deadline
        return dataclasses.replace(wait, left_s=math.inf, limit=stall_limit(wait.left_s))
    return wait


def with_own_address(config: FtrainConfig, notes: list[str]) -> FtrainConfig:
    """Fill in this host's address, by default the one from which it reaches etcd."""
    settings, host = config.launch, config.launch.host
    if settings.rdzv_endpoint:
        notes.append(f"--rdzv-endpoint {settings.rdzv_endpoint} is not used: hosts meet in etcd")
    if host == _LOOPBACK:
        with _printer(config.events) as say:
            host = address_towards_etcd(config, say)
    if is_loopback(host):
        notes.append(f"this host can be reached at {host} only: give --local-addr for other hosts")
    elif address := loopback_behind(host):
        raise _loopback_error(f"--local-addr {host}", address)
    bind = host if settings.bind == _LOOPBACK else settings.bind
    return _with_launch(config, host=host, bind=bind, rdzv_endpoint="")


def _faults(config: FtrainConfig) -> FaultsConfig:
    """All deliberate faults of this launch."""
    fleet = config.fleet
    if fleet.directory:
        return read_fleet_job(f"{fleet.directory}/job.json").faults_of(fleet.group)
    return with_replay(config.faults, fleet.numbers)


async def _run(
    job: JobSpec,
    directory: RunDirectory,
    listener: socket.socket | None,
    notes: Sequence[str],
    metrics: socket.socket | None,
    leader: Leader | None,
    scheduled: SchedulerJob,
) -> int:
    from ftrain.launch.supervisor.job import JobSupervisor
    from ftrain.launch.supervisor.watching import WatchingSupervisor

    events = job.config.events
    job = dataclasses.replace(job, front_pid=os.getpid())
    console = Console(progress_piped_every_s=events.progress_piped_every_s, run_dir=job.run_dir)
    for note in (*notes, *rocm_notes(job.config), *directory.notes):
        console.line(f"ftrain: {note}")
    name = job_file_name(job.config.launch.node_rank, elected=leader is not None)
    async with following_leaders(job, leader) if leader else nullcontext(job) as job:
        path = write_job(job, name)
        kind = WatchingSupervisor if job.config.launch.watch else JobSupervisor
        supervisor = kind(job, path, directory, console, listener, scheduled)
        code = await supervisor.run(metrics)
    durable = job.config.checkpoint
    if supervisor.interrupted or code == EXIT_FAILED:
        end = RunEnd.BY_HAND if supervisor.interrupted else RunEnd.FAILED
        record = partial(record_end, Path(durable.dir), supervisor.launch, job.command.digests, end)
        with suppress(TimeoutError):  # the file system has stalled, and the user wants to leave
            await asyncio.wait_for(off_loop(record), _BY_HAND_S)
    ended = supervisor.led_last or supervisor.saw_end  # else the job goes on without this host
    if durable.remote and ended and code != EXIT_FORCED:
        leads = supervisor.led_last
        code = await _end_uploads(job, supervisor.launch, code, supervisor.bucket, leads=leads)
    if (
        code == 0 and supervisor.led_last and not job.config.launch.watch
    ):  # no rank will start again
        launch_handoff(job.config).clear()
        run_handoff(job.config).clear()
    if not job.config.fleet.directory:  # else the fleet's supervisor decides
        console.show_unsaved()
    elsewhere = supervisor.saw_end and not supervisor.led_last
    await supervisor.commands.finish(code, supervisor.launch, uploads_elsewhere=elsewhere)
    return scheduled.exit_code(code, repeats=supervisor.repeats)


async def _end_uploads(
    job: JobSpec, launch: str, code: int, bucket: HostBucket, *, leads: bool
) -> int:
    """Upload the last checkpoint and release the prefix; returns the exit code."""

    async def upload() -> None:
        if leads and not bucket.is_refused:
            with _printer(job.config.events) as say:
                is_told = code != 0 and bucket.is_behind  # the last line has told of the store
                await upload_last_records(job, launch, (lambda text: None) if is_told else say)
        if bucket.is_direct:  # the coordinator has uploaded what could be uploaded
            return
        if job.config.checkpoint.remote_end_s > 0 and code != UsageError.exit_code:
            await _upload_last(job, launch, leads=leads)

    if not leads:
        await upload()
        return code
    with _printer(job.config.events) as say:
        if (lost := await close_prefix(job, launch, say, upload)) is None:
            return code
        say(str(lost))
    return lost.exit_code if code == EXIT_SAVED else code  # the same command would not resume


async def _upload_last(job: JobSpec, claimed_by: str, *, leads: bool) -> None:
    config, launch = job.config.checkpoint, job.config.launch
    claim = Claim(Path(config.dir), claimed_by)
    with suppress(OSError):  # the upload reports it
        if not claim.exists():  # what is there now is another job's to upload
            return
    if read_in_bucket(claim.directory):  # the job has uploaded its last checkpoint itself
        return
    what = f"the upload of the last checkpoint to {place_name(config.remote)}"
    wait, run_dir = (
        Wait("upload", what, config.remote_end_s, "checkpoint.remote_end_s"),
        Path(job.run_dir),
    )
    with _printer(job.config.events) as say:
        if not leads:
            async with waiting(HostWaits(run_dir, say), wait):
                await assist_last_upload(config, launch.node_rank, say)
            return
        with _event_log(job.config, Claim(run_dir, claimed_by).path) as log:
            folder, hosts, node = Path(config.dir), _hosts(launch), launch.node_rank
            waits = HostWaits(run_dir, lambda text: None, partial(write_event, log))
            async with waiting(waits, wait):  # copy_last prints its own line
                await copy_last(
                    config,
                    folder,
                    job.run_id,
                    log,
                    say,
                    hosts=hosts,
                    node=node,
                    source=claim.path,
                    owner=job_token(job, claimed_by),
                )


def _hosts(settings: LaunchConfig) -> int:
    return 1 if settings.local_nodes else settings.nnodes + settings.spares


async def _fetch(config: FtrainConfig, directory: RunDirectory, secret: str) -> str:
    """Take ``checkpoint.remote`` and download any newer checkpoint; returns the job's token."""
    folder = _checkpoint_dir(config, directory)
    what = f"access to {place_name(config.checkpoint.remote)}, and any newer checkpoint from it"
    wait = Wait("download", what, limit=stall_limit(STALL_S))
    holder = new_holder(config, directory.path, secret, new_token())
    local = DurableStore(folder)
    with _printer(config.events) as say:

        async def download() -> None:
            withdrawn = await download_records(config.checkpoint, directory.path, local, say)
            hosts = _hosts(config.launch)
            run_id = await prepare_checkpoints(
                config, local, say, hosts, owner=holder.token, withdrawn=withdrawn
            )
            if run_id and not config.launch.run_id:
                directory.adopt(run_id)

        async with waiting(HostWaits(directory.path, say), wait):
            return await open_prefix(config.checkpoint.remote, local, holder, say, download)


@contextmanager
def _printer(events: EventsConfig) -> Iterator[Callable[[str], None]]:
    """Yield a function that prints messages while no supervisor runs."""
    console = Console(progress_piped_every_s=events.progress_piped_every_s)
    try:
        yield lambda text: console.line(f"ftrain: {text}")
    finally:
        console.close()


@contextmanager
def _event_log(config: FtrainConfig, run_dir: Path) -> Iterator[EventLog]:
    """Open the run's event log after its writer, the coordinator, has ended."""
    bytes_max = config.events.bytes_max
    try:
        log = EventLog(run_dir / "events.jsonl", bytes_max)
    except OSError:  # to copy is more than to tell of it
        log = EventLog(os.devnull, bytes_max)
    try:
        yield log
    finally:
        log.close()


def _checkpoint_dir(config: FtrainConfig, directory: RunDirectory) -> Path:
    return Path(config.checkpoint.dir or directory.path / "checkpoints").absolute()


def _check_spares(settings: LaunchConfig) -> None:
    if settings.spares and settings.nnodes == 1 and not settings.local_nodes:
        raise UsageError(
            f"--spares {settings.spares} on one node has nothing to spare: say with --local-nodes"
            " or --nnodes on how many nodes the ranks run"
        )


def _check_new(settings: LaunchConfig) -> None:
    if settings.run == "new" and settings.resume_from:
        raise UsageError(
            "--new can't tell which of the files of --resume-from are an earlier run's: move them"
            " away or give the script another folder, and leave --new out"
        )


def _check_room(settings: LaunchConfig, groups: int) -> None:
    """Refuse more processes than this machine has memory for: it would become unusable."""
    nodes = groups * (settings.local_nodes + settings.spares if settings.local_nodes else 1)
    ranks = groups * max(1, settings.local_nodes) * settings.nproc_per_node
    needed, free_bytes = nodes * _NODE_BYTES + ranks * _RANK_BYTES, available_memory_bytes()
    if max(nodes, ranks) > 1 and needed > free_bytes:
        what = f"{ranks} ranks on this machine (--nproc-per-node)"
        if nodes > 1:
            what = f"{nodes} nodes on this machine (all groups and spares) with {ranks} ranks"
        raise UsageError(
            f"{what} take {in_words(needed)} before training begins, and {in_words(free_bytes)}"
            " are free: ask for fewer"
        )


def _check_fault_targets(config: FtrainConfig) -> None:
    """Refuse a fault with a set time whose target this launch never starts."""
    settings = config.launch
    for fault in config.faults.schedule:
        if fault.mtbf_s > 0:  # random faults, as in faults=chaos, hit what there is
            continue
        if settings.watch and fault.kind in _HELPER_FAULTS:
            raise ConfigError(
                f"fault {public_name(fault.kind)}: preset=watch starts no such process: leave one "
                "out"
            )
        if fault.kind in ("smp", "slow_snapshot_manager") and not config.snapshot.enabled:
            raise ConfigError(
                f"fault {public_name(fault.kind)}: snapshot=off starts no snapshot manager: "
                "leave one out"
            )
        on_spare = fault.node >= (settings.local_nodes or settings.nnodes)
        alone = len(config.faults.schedule) == 1  # another fault may move ranks to the spare
        if on_spare and alone and CATALOGUE[fault.kind].target is Target.RANK:
            raise ConfigError(
                f"fault {fault.kind}: node={fault.node} is a spare and has no rank: name another"
                " node, or use kind=node"
            )


def _check_reachable(settings: LaunchConfig) -> tuple[str, ...]:
    """Refuse addresses at which other hosts would find themselves instead of this one.

    A loopback address that was asked for is only noted: it serves to try several hosts on one.
    """
    endpoint = settings.rdzv_endpoint
    host = parse_address(endpoint)[0]
    if is_loopback(host):
        return (f"--rdzv-endpoint {endpoint} can be reached from this host only",)
    given = {f"--rdzv-endpoint {endpoint}": host}
    if settings.host != _LOOPBACK:  # the default: found out by the way to the endpoint
        given[f"--local-addr {settings.host}"] = settings.host
    for option, name in given.items():
        address = loopback_behind(name)
        if address:
            raise _loopback_error(option, address)
    return ()


def _loopback_error(option: str, address: str) -> UsageError:
    return UsageError(
        f"{option}: on this host that is the loopback address {address}, at which other hosts"
        " can't reach it: give its address in the network, or fix /etc/hosts"
    )


def _listen(settings: LaunchConfig, secret_given: bool, notes: list[str]) -> socket.socket:
    """The coordinator's listening socket in a job on one host.

    Its address is the rendezvous endpoint when there is one, else a free port of ``launch.bind``.
    """
    host, port = settings.bind, 0
    if settings.rdzv_endpoint:
        endpoint_host, port = parse_address(settings.rdzv_endpoint)
        if settings.bind == _LOOPBACK:
            _check_host(settings.rdzv_endpoint, endpoint_host)
            if secret_given or is_loopback(endpoint_host):
                host = endpoint_host
            else:
                notes.append(f"{settings.rdzv_endpoint} is not used: one host needs only loopback")
                port = 0
    check_bind(host, secret_given)
    return listen_tcp(format_address(host, port))


def _check_host(endpoint: str, host: str) -> None:
    """Refuse a word that was meant as something else than a host."""
    try:
        socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        raise UsageError(
            f"--rdzv-endpoint {endpoint}: there is no host '{host}' ({error.args[-1]}): write"
            " host:port with an address of this machine, or leave it out on one node"
        ) from None


def _job(
    request: LaunchRequest,
    script: Script,
    config: FtrainConfig,
    directory: RunDirectory,
    secret: str,
    listener: socket.socket | None,
) -> JobSpec:
    """The job with every default filled in."""
    settings = config.launch
    spread = settings.nnodes > 1 and not settings.local_nodes
    host = settings.host
    if spread and host == _LOOPBACK and settings.rdzv_endpoint:
        host = _own_address(settings.rdzv_endpoint)
    run_dir = str(directory.path)
    if settings.watch:  # a Session has torchrun's directory, unless the user has named another
        run_dir = settings.run_dir and os.path.abspath(settings.run_dir)
    settings = dataclasses.replace(
        settings,
        run_id=directory.record.run_id,
        run_dir=run_dir,
        log_dir=str(Path(settings.log_dir or directory.path / "logs").absolute()),
        host=host,
        bind=host if spread and settings.bind == _LOOPBACK else settings.bind,
    )
    fleet = _joining(config, script) if config.fleet.coordinator else config.fleet
    durable = config.checkpoint
    durable = dataclasses.replace(durable, dir=str(_checkpoint_dir(config, directory)))
    snapshot = config.snapshot
    snapshot = dataclasses.replace(snapshot, rack=snapshot.rack or rack_from_environment())
    if spread:
        coordinator = settings.rdzv_endpoint
    else:
        assert listener is not None
        coordinator = bound_address(listener)
    return JobSpec(
        run_id=directory.record.run_id,
        secret=secret,
        run_dir=str(directory.path),
        config=dataclasses.replace(
            config, launch=settings, checkpoint=durable, snapshot=snapshot, fleet=fleet
        ),
        argv=request.argv,
        module=request.module,
        script_digest=script.digest,
        coordinator=coordinator,
        front_pid=0,  # said by the process that will be it
        command=_typed_command(request, config),
        logged_command=logged_command(request.argv, module=request.module),
        replaces_python=replaces_python(request, config),
    )


def _typed_command(request: LaunchRequest, config: FtrainConfig) -> TypedCommand:
    """A fleet's own groups have a command line that the user has never seen."""
    typed = TypedCommand() if config.fleet.directory else request.typed
    may_detach = config.launch.attach and not config.fleet.numbers  # replica groups need a Session
    return TypedCommand(
        options=withhold_values(typed.options, is_program=False),
        program=withhold_values(typed.program),
        digests=command_digests(request.argv[1:]),
        without_attach=withhold(without_attach(request)) if may_detach else "",
    )


def _joining(config: FtrainConfig, script: Script) -> FleetConfig:
    """How this group takes part in a fleet that runs, with every default filled in."""
    fleet = config.fleet
    if secret_from_environment() is None:
        raise _no_fleet_secret(fleet)
    return dataclasses.replace(with_joining_address(fleet), run_id=fleet_run_id(config, script))


def with_joining_address(fleet: FleetConfig) -> FleetConfig:
    """A joining site that names no address uses the one on its way to the coordinator."""
    if fleet.host or fleet.coordinator.startswith("/") or not is_loopback(fleet.bind):
        return fleet
    address = _own_address(fleet.coordinator, "--join")
    return dataclasses.replace(fleet, host=address, bind=address)


def _no_fleet_secret(fleet: FleetConfig) -> UsageError:
    return UsageError(
        f"--join {fleet.coordinator} needs the fleet's secret: set FTRAIN_SECRET to the same"
        " value here and for the launch that began it"
    )


def _own_address(endpoint: str, option: str = "--rdzv-endpoint") -> str:
    """This host's address on the way to ``endpoint``; no packet is sent."""
    host, port = parse_address(endpoint)
    if is_loopback(host):
        return _LOOPBACK
    try:
        return source_address(host, port)
    except UnicodeError:
        raise UsageError(f"{option} {endpoint}: '{host}' is not a host name") from None
    except OSError as error:
        raise UsageError(
            f"{option} {endpoint} can't be reached from here ({error.strerror}): check the name, or"
            f" say {'fleet.host=ADDRESS' if option == '--join' else '--local-addr'}"
        ) from None
