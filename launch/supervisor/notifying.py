"""A launch's notifications: starts their sender, and decides which host reports the end."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from ftrain.comms.environment import (
    HIDDEN,
    NOTIFY_URL_VARIABLE,
    hide_from_children,
    inherited_environment,
    notify_descriptor,
    notify_url_from_environment,
)
from ftrain.comms.errors import ConfigError, FtrainError
from ftrain.comms.job import JobSpec
from ftrain.configs.schema import FtrainConfig, NotifyConfig
from ftrain.launch.common.output.host_names import own_name, with_hosts
from ftrain.launch.common.output.notifications import Ending, Notification, Run, notification, post
from ftrain.launch.common.validation.joining import is_spread
from ftrain.launch.supervisor.rendezvous import scheduler_index
from ftrain.recovery.protocol.membership.records import EXIT_FORCED, EXIT_SAVED, EXIT_STOPPED

if TYPE_CHECKING:
    from ftrain.launch.notify.receivers import Receiver

_KINDS = {0: "finished", EXIT_SAVED: "stopped", EXIT_STOPPED: "stopped", EXIT_FORCED: "stopped"}
_KILLED = "`ftrain launch` was killed or has crashed"

_receivers: list[Receiver] = []  # of the sender that this launch has started


def configured_receivers(config: NotifyConfig) -> list[Receiver]:
    """The receivers; raises a typed error for one that can't work."""
    url = (notify_url_from_environment() if config.url in ("", HIDDEN) else config.url).strip()
    if config.url == HIDDEN and not url:
        raise ConfigError(
            f"notify.url is {HIDDEN}, as --cfg job prints it: give the URL, or set"
            f" {NOTIFY_URL_VARIABLE}"
        )
    if not (url or config.command):
        return []
    from ftrain.launch.notify.receivers import receivers  # most launches need no HTTP client

    if url:
        hide_from_children(url)
    return receivers(replace(config, url=url))


@contextmanager
def notifications(config: FtrainConfig, program: str) -> Iterator[FtrainConfig]:
    """Send the launch's notifications during the block, and report an error that ends it.

    Yields the configuration without the receivers, which no file and no other process gets.
    """
    _receivers[:] = configured_receivers(config.notify)
    launch = config.launch
    run = Run(launch.run_id or launch.rdzv_id or Path(program).name, launch.run_dir)
    if config.fleet.coordinator:
        run = Run(config.fleet.run_id or run.run_id, run.run_dir, config.fleet.group)
    spread = launch.nnodes > 1 and not launch.local_nodes
    # Until the hosts have met, the first one speaks for all.
    speaks = not spread or max(launch.node_rank, scheduler_index(inherited_environment())) <= 0
    in_fleet = bool(config.fleet.directory) and not spread
    with _sending() if _receivers else nullcontext():
        if speaks and not (in_fleet or spread):
            post(Ending(notification=_end(run, None, _KILLED), if_killed=True))
        try:
            yield replace(config, notify=NotifyConfig())
        except FtrainError as error:
            if in_fleet:
                _report_group_end(run, error.exit_code, str(error))
            else:
                last = _end(run, error.exit_code, str(error)) if speaks else None
                _post_ending(Ending(notification=last))
            raise
        except KeyboardInterrupt:
            post(Ending(notification=None, if_killed=True))
            raise


def report_job_start(job: JobSpec) -> None:
    """Tell the sender what to report if this host's supervisor is killed."""
    if is_spread(job) or not job.config.fleet.directory:
        leads = job.election is None and job.config.launch.node_rank == 0
        post(_job_ending(job, None, _KILLED, leads=leads, job_over=leads))


def end_reason(code: int, lines: Mapping[str, str], *, alone: bool) -> str:
    """The terminal line that explains the end; the arguments are :func:`report_job_end`'s."""
    kind = "warning" if code == EXIT_FORCED else "info" if code in _KINDS and not alone else "error"
    return lines.get(kind, "")


def report_nothing() -> None:
    """This host's launch ends in order, and another host reports the job's end."""
    _post_ending(Ending(notification=None))


def report_job_end(
    job: JobSpec,
    code: int,
    lines: Mapping[str, str],
    *,
    leads: bool,
    reported: bool,
    alone: bool,
    host_only: bool = False,
    epoch: int = 0,
) -> None:
    """Report how this host's launch ended.

    Args:
        lines: the newest terminal line of each kind.
        leads: this host's coordinator ended the job, or the job can't outlive this host.
        reported: the host that leads knows of this end.
        alone: the coordinator was unreachable, so other hosts may end in the same way.
        host_only: the job may go on, so its end is for other hosts to report.
        epoch: that of this host's last ranks.  One end is sent for each epoch, so a host that was
            only cut off does not suppress the end of the hosts that went on.
    """
    reason = end_reason(code, lines, alone=alone)
    if job.config.fleet.directory and not is_spread(job):
        _report_group_end(Run.of(job), code, reason)
    elif reported and not leads:
        report_nothing()
    else:
        over = leads or (not host_only and (alone or code in (0, EXIT_SAVED)))
        _post_ending(_job_ending(job, code, reason, leads=leads, job_over=over, epoch=epoch))


def report_fleet_end(
    run: Run, code: int, group_codes: Mapping[int, int], unsaved: str = ""
) -> None:
    """Report the end of all replica groups of this launch."""
    groups: dict[str, list[str]] = {}
    for number, one in sorted(group_codes.items()):
        groups.setdefault(_KINDS.get(one, "failed"), []).append(str(number))
    parts = [f"{kind}: replica group {', '.join(numbers)}" for kind, numbers in groups.items()]
    reason = "all groups of this launch have ended" if len(parts) == 1 else "; ".join(parts)
    reason += f"; {unsaved}" if unsaved else ""
    _post_ending(Ending(notification=_end(run, code, reason)))


def _report_group_end(run: Run, code: int, reason: str) -> None:
    if code not in _KINDS:
        post(_end(run, code, reason, "group_failed"))


def _job_ending(
    job: JobSpec, code: int | None, reason: str, *, leads: bool, job_over: bool, epoch: int = 0
) -> Ending:
    """Hosts without a coordinator agree on one sender through the checkpoint directory."""
    node, checkpoint = job.config.launch.node_rank, job.config.checkpoint
    claim = ""
    if is_spread(job) and checkpoint.enabled:
        subject = f"end{epoch}" if job_over else "host"
        claim = str(Path(checkpoint.dir, f"{job.run_id}@notified-{subject}"))
    if not leads:
        reason = f"{with_hosts(f'node {node}', own_name(job))}: {reason.removeprefix('ftrain: ')}"
    return Ending(
        notification=_end(Run.of(job), code, reason, "" if job_over else "host_failed"),
        if_killed=code is None,
        claim=claim,
        yields=not leads,
        fallback=node <= 1,
    )


def _end(run: Run, code: int | None, reason: str, kind: str = "") -> Notification:
    outcome = "failed" if code is None else _KINDS.get(code, "failed")
    head = outcome if code in (0, None) else f"{outcome} with exit code {code}"
    text = ": ".join(filter(None, (head, reason.removeprefix("ftrain: "))))
    return notification(run, kind or outcome, text, exit_code=code)


def _post_ending(ending: Ending) -> None:
    if not post(ending) and _receivers and notify_descriptor() is not None:
        with suppress(OSError), _sending():  # the first sender was killed
            post(ending)


@contextmanager
def _sending() -> Iterator[None]:
    from ftrain.launch.notify.sender import sending

    with sending(_receivers):
        yield
