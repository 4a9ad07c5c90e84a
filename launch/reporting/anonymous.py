"""``ftrain report --anonymous``: counts, times, versions and kinds, for a bug report.

No text of the run directory is printed.  A value is either a number or a member of one of ftrain's
enumerations, and any other kind is counted as "other".
"""

from __future__ import annotations

import platform
from collections import Counter
from collections.abc import Iterable, Iterator
from importlib import metadata
from pathlib import Path

import ftrain
from ftrain.comms.protocol.messages import CheckOutcome, FailureKind, RestoreLevel
from ftrain.launch.common.output.formatting import count_text
from ftrain.launch.common.run_files.events import EVENT_TYPES, EVENTS_FILE, read_log
from ftrain.launch.common.run_files.run_directory import group_directories, read_run_record
from ftrain.launch.reporting.hosts import JobHosts
from ftrain.launch.reporting.injected import InjectedFaults
from ftrain.launch.reporting.summary import LaunchSummary, RunSummary
from ftrain.launch.reporting.watched.findings import WatchFindings, watch_findings
from ftrain.launch.reporting.watched.text import cost_line, loss_lines
from ftrain.recovery.protocol import hardware
from ftrain.recovery.protocol.diagnosis.findings import Syndrome
from ftrain.recovery.protocol.would_have import Action

_CAUSES = (*Syndrome, "silent_node", "stall", "failure")
_VERDICT_ACTIONS = ("report", "restart", "swap", "reroute")


def anonymous_text(run_dir: Path) -> str:
    """The report of a run or a fleet; raises RunDirectoryError if the directory has neither."""
    lines = [
        f"versions of this installation, which the run may not have used: ftrain"
        f" {ftrain.__version__}, torch {metadata.version('torch')},"
        f" Python {platform.python_version()}"
    ]
    groups = group_directories(run_dir)
    if groups:
        lines.append(count_text(len(groups), "replica group"))
    for path in groups or [run_dir]:
        lines += ["", *_job_lines(path)]
    return "\n".join(lines)


def _job_lines(path: Path) -> Iterator[str]:
    record = read_run_record(path)
    events = list(read_log(path / EVENTS_FILE))
    summary = RunSummary.of(events)
    hosts = JobHosts(path, summary)
    hosts.add_ends()
    counts = (
        count_text(summary.world_size or record.world_size, "rank"),
        count_text(len(summary.launches), "launch", "launches"),
        count_text(len(InjectedFaults(path).faults), "injected fault"),
        count_text(summary.dropped_events, "dropped event"),
    )
    yield ", ".join(counts)
    tags = {record: tag for tag, record in EVENT_TYPES.items()}
    yield from _counted("events", (tags.get(type(one), "") for one in events), EVENT_TYPES)
    if found := watch_findings(path, summary, events, live=hosts.alive):
        yield from _watch_lines(found)
    for number, launch in enumerate(summary.launches.values(), start=1):
        end = "running" if hosts.alive and launch is summary.latest else "no end recorded"
        if launch.exit_code is not None:
            end = f"exit code {launch.exit_code}"
        yield f"launch {number}: {end}{', only watched' * launch.account.watched}"
        yield from (f"  {line}" for line in _launch_lines(launch))


def _watch_lines(found: WatchFindings) -> Iterator[str]:
    yield f"watched: {found.watched_s:.1f} s"
    yield from _counted("actions left out", (one.report.action for one in found.actions), Action)
    yield from _counted("their causes", (one.report.cause for one in found.actions), _CAUSES)
    alarms = found.false_alarms
    yield from _counted("false alarms", (one.report.cause for one in alarms), _CAUSES)
    if waits_s := [one.report.waited_s for one in alarms if one.report.went_on]:
        yield f"longest wait of a false alarm: {max(waits_s):.1f} s"
    yield from loss_lines(found.lost)
    yield cost_line(found.cost)


def _launch_lines(launch: LaunchSummary) -> Iterator[str]:
    account = launch.account
    split = launch.time_split()
    # Only the findings above have all the time that a watched launch has lost.
    lost_s = {} if account.watched else split.lost_s
    parts = [f"{cause} {seconds:.2f} s" for cause, seconds in lost_s.items() if seconds >= 0.005]
    yield f"time: {split.elapsed_s:.1f} s" + (f"; lost: {', '.join(parts)}" if parts else "")
    counts = {
        "nodes": len(launch.hosts),
        "coordinator restarts": max(0, launch.coordinators - 1),
        "incidents": account.incidents,
        "failed starts": account.failed_starts,
        "steps recomputed": account.steps_recomputed,
        "checkpoints published": len(launch.published_steps),
        "quarantines": len(account.diagnosis.quarantines),
    }
    yield from (f"{name}: {count}" for name, count in counts.items() if count)
    failures = (failure.kind for one in launch.incidents for failure in one.failures)
    yield from _counted("failed ranks", failures, FailureKind)
    plans = (one.restore for one in launch.incidents if one.progress_known)
    yield from _counted("restores", (plan.level for plan in plans if plan), RestoreLevel)
    yield from _counted("restart checks", account.checks.elements(), CheckOutcome)
    verdicts = [one.event for one in account.diagnosis.findings if not one.event.is_wait]
    yield from _counted("verdicts", (one.syndrome for one in verdicts), Syndrome)
    yield from _counted("their actions", (one.action for one in verdicts), _VERDICT_ACTIONS)
    if waits := len(account.diagnosis.findings) - len(verdicts):
        yield f"long waits: {waits}"
    kinds = (finding.kind for _, finding in account.diagnosis.hardware_counts.elements())
    yield from _counted("hardware findings", kinds, hardware.KINDS)


def _counted(name: str, kinds: Iterable[str], allowed: Iterable[str]) -> Iterator[str]:
    """A line with the count of each kind, unless there is none."""
    known = set(allowed)
    if counts := Counter(kind if kind in known else "other" for kind in kinds):
        yield f"{name}: {', '.join(f'{count} {kind}' for kind, count in counts.most_common())}"
