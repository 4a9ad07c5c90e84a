"""``ftrain report``: prints the summary of a run or a fleet."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from textwrap import indent

from ftrain.comms.files import strict_path
from ftrain.launch.common.output.console import summary_text
from ftrain.launch.common.output.formatting import count_text, end_text, table_text
from ftrain.launch.common.output.host_names import with_hosts
from ftrain.launch.common.output.step_numbers import StepNumbers
from ftrain.launch.common.run_files.events import (
    EVENTS_FILE,
    Event,
    FormationEvent,
    HardwareEvent,
    IncidentEvent,
    PhaseEvent,
    ProblemEvent,
    QuarantineEvent,
    SparesEvent,
    TextEvent,
    UnrecoveredEvent,
    VerdictEvent,
    read_log,
)
from ftrain.launch.common.run_files.run_directory import group_directories, read_run_record
from ftrain.launch.common.run_files.waits import read_waits, wait_text
from ftrain.launch.reporting.diagnosis import one_line, report_lines
from ftrain.launch.reporting.hosts import LOST, JobHosts
from ftrain.launch.reporting.incidents import SOURCE_NAMES
from ftrain.launch.reporting.injected import InjectedFaults
from ftrain.launch.reporting.pauses import PART_NAMES, pause_parts
from ftrain.launch.reporting.rounds import diloco_text, read_diloco
from ftrain.launch.reporting.status import marked_checkpoints, read_status
from ftrain.launch.reporting.summary import LaunchSummary, RunSummary
from ftrain.launch.reporting.trainers import step_numbers, trainers_of
from ftrain.launch.reporting.watched.findings import watch_findings
from ftrain.launch.reporting.watched.text import QUESTION, findings_lines
from ftrain.recovery.protocol.membership.records import EXIT_SAVED, EXIT_STOPPED
from ftrain.recovery.protocol.membership.roster import name_nodes

_GROUP_COLUMNS = ("group", "end", "step", "incidents", "restarting", "launches")
_Finding = VerdictEvent | QuarantineEvent | HardwareEvent | SparesEvent


def show_report(run_dir: str) -> int:
    """Print a run's or fleet's report and return the exit code; RunDirectoryError without a run."""
    path = Path(run_dir)
    if groups := group_directories(path):
        _show_fleet(path, groups)
        return 0
    waits = [wait_text(wait, time.time()) for wait in read_waits(path)]
    if waits and not strict_path.exists(path / "run.json"):
        print("nothing to report yet: the launch has not reached node 0", *waits, sep="\n")
        return 0
    record = read_run_record(path)
    events, injected = list(read_log(path / EVENTS_FILE)), InjectedFaults(path)
    summary, details = RunSummary.of(events), _Details(events, injected)
    hosts = JobHosts(path, summary)
    hosts.add_ends()
    launches, dropped = summary.launches.values(), summary.dropped_events
    faults = len(injected.faults)
    ranks = count_text(summary.world_size or record.world_size, "rank")
    print(f"run {record.run_id}: {ranks} of {record.script}")
    print(
        f"{count_text(len(launches), 'launch', 'launches')}, {count_text(faults, 'injected fault')}"
    )
    if dropped:
        print(f"({count_text(dropped, 'older event')} dropped to stay within events.bytes_max)")
    if found := watch_findings(path, summary, events, live=hosts.alive):
        print(f"\n{QUESTION}")
        print(indent("\n".join(findings_lines(found, len(launches))), "  "))
    trainers = trainers_of(path)
    for number, launch in enumerate(launches, start=1):
        print()
        live = hosts if hosts.alive and launch is summary.latest else None
        _show_launch(number, launch, details, live, waits if live else (), step_numbers(trainers))
    if trainers:
        print("", *trainers, sep="\n")
    if marked := marked_checkpoints(path):
        print("", *marked, sep="\n")
    _show_diloco([path])
    return 0


def groups_text(groups: Iterable[Path], since_s: float = 0.0) -> str:
    """A table with a row for each replica group's run directory, of its launches since a unix time;
    empty where there were none."""
    rows = []
    for group in groups:
        found = RunSummary.read(group / EVENTS_FILE).launches.values()
        if launches := [launch for launch in found if launch.account.began_s >= since_s]:
            rows.append(_group_row(group, launches))
    return table_text([_GROUP_COLUMNS, *rows]) if rows else ""


def _group_row(group: Path, launches: Sequence[LaunchSummary]) -> tuple[str, ...]:
    end, step = "running", "-"
    if (past := read_status(group).past) is not None:
        end = "none recorded" if past.exit_code is None else end_text(past.exit_code)
        saved = past.exit_code in (EXIT_SAVED, EXIT_STOPPED) and past.durable_step >= 0
        # A group may have been given steps that it never made itself.
        step = str(past.durable_step if saved else max(past.step, past.durable_step))
    incidents = sum(launch.account.incidents for launch in launches)
    restart_s = sum(launch.account.restart_s for launch in launches)
    number = group.name.removeprefix("group-")
    return number, end, step, str(incidents), f"{restart_s:.2f} s", str(len(launches))


def _show_fleet(path: Path, groups: Sequence[Path]) -> None:
    """What its coordinators said and what happened in its groups, in the order of time."""
    lines = [
        (event.wall_s, event.text)
        for log in path.glob(f"fleet*/{EVENTS_FILE}")
        for event in read_log(log)
        if isinstance(event, TextEvent) and event.text
    ]
    for group in groups:
        started_s: dict[int, float] = {}  # by generation
        for event in read_log(group / EVENTS_FILE):
            if isinstance(event, FormationEvent):
                started_s[event.formation.epoch] = event.wall_s
            elif isinstance(event, IncidentEvent | UnrecoveredEvent):  # logged when it was over
                began_s = event.wall_s - event.restart_s
                if isinstance(event, IncidentEvent):  # or later still, on a busy host
                    began_s = min(began_s, started_s.get(event.new_epoch, began_s))
                lines.append((began_s, f"{group.name}: {event.text}"))
            elif isinstance(event, ProblemEvent):
                lines.append((event.wall_s, f"{group.name}: {event.text}"))
            elif isinstance(event, _Finding) and event.text:
                lines.append((event.wall_s, f"{group.name}: {one_line(event.text)}"))
    print(f"{count_text(len(groups), 'replica group')} of {read_run_record(groups[0]).script}\n")
    for group in groups:
        launches = RunSummary.read(group / EVENTS_FILE).launches.values()
        named = (launch for launch in launches if launch.hosts)
        lines += [(one.account.began_s, f"{group.name}: {_hosts_text(one.hosts)}") for one in named]
    for wall_s, text in sorted(lines):
        print(f"{_date(wall_s)}  {text}")
    print(f"\n{groups_text(groups)}")
    _show_diloco(groups)
    print(f"\nmore of one group: ftrain report {path}/group-K")


def _show_diloco(groups: Sequence[Path]) -> None:
    if diloco := read_diloco(groups):
        print(f"\n{diloco_text(diloco)}")


class _Details:
    """What other events and the fault log add to an incident."""

    def __init__(self, events: Sequence[Event], injected: InjectedFaults) -> None:
        self._injected = injected
        self._phases = [one for one in events if isinstance(one, PhaseEvent)]
        self._formations = {
            one.formation.epoch: one.formation for one in events if isinstance(one, FormationEvent)
        }

    def pause(self, incident: IncidentEvent) -> dict[str, float]:
        """The seconds of each part of the pause, for both the line and the table."""
        return pause_parts(incident, self._phases)

    def lines(self, incident: IncidentEvent) -> Iterator[str]:
        """The lines below the incident's own."""
        if faults := self._injected.of_incident(incident, self._formations.get(incident.epoch)):
            yield f"injected: {', '.join(faults)}"
        parts = self.pause(incident)
        listed = (f"{PART_NAMES[part]} {s:.2f}" for part, s in parts.items() if s >= 0.005)
        yield f"paused {sum(parts.values()):.2f} s: {', '.join(listed)}"


def _show_launch(
    number: int,
    launch: LaunchSummary,
    details: _Details,
    live: JobHosts | None,
    waits: Sequence[str],
    numbers: StepNumbers,
) -> None:
    end = live.state if live else "no end recorded"
    if launch.exit_code is not None:
        end = f"exit code {launch.exit_code}"
    restarts = max(0, launch.coordinators - 1)
    extra = f", {count_text(restarts, 'coordinator restart')}" if restarts else ""
    extra += ", only watched" * launch.account.watched
    print(f"launch {number}, {_date(launch.account.began_s)}: {end}{extra}")
    if launch.command:
        print(f"  command: {one_line(launch.command)}")
    if launch.hosts:
        print(f"  {_hosts_text(launch.hosts)}")
    if (reason := launch.end_reason) and not any(reason in one.text for one in launch.problems):
        print(f"  end: {one_line(reason)}")
    # An open incident is not logged yet.  A lost host may be back as another node.
    lost = [one.node for one in live.nodes if one.absence == LOST] if live else launch.lost_nodes
    if launch.exit_code is None and lost:
        print(f"  lost and not back: {one_line(with_hosts(name_nodes(lost), launch.hosts))}")
    for wait in waits:
        print(f"  {one_line(wait)}")
    for problem in launch.problems:
        print(f"  {problem.text}")
    for resume in launch.resumes:
        print(f"  {one_line(resume.text)}")
        _show_check(resume.check_details)
    for resize in launch.sizes:
        print(f"  step {numbers.own(resize.data.step)}: {resize.text.removeprefix('ftrain: ')}")
    for schedule in filter(None, (launch.schedule, launch.interval)):
        print(f"  {one_line(schedule.text)}")
    if launch.parity_coverage:
        print(f"  {one_line(launch.parity_coverage)}")
    if launch.published_steps:
        steps = ", ".join(str(numbers.own(step)) for step in launch.published_steps)
        print(f"  checkpoints published: steps {steps}")
    if launch.rows:
        print(summary_text("", {"rows": launch.rows}))
    for line in report_lines(launch.account.diagnosis):
        print(f"  {line}")
    for incident in launch.incidents:
        print(f"  {incident.text}")
        _show_check(incident.check_details)
        # The launches of early releases have no command, and read as before.
        for line in details.lines(incident) if launch.command else ():
            print(f"    {line}")
    if launch.incidents:
        _show_phases(launch.incidents, details, numbers)


def _show_check(details: Iterable[str]) -> None:
    for line in details:
        print(f"    {one_line(line)}")


def _hosts_text(hosts: Mapping[int, str]) -> str:
    if len(names := set(hosts.values())) == 1:
        return one_line(f"host: {names.pop()}")
    return one_line(f"nodes: {', '.join(f'{n} ({host})' for n, host in sorted(hosts.items()))}")


def _show_phases(
    incidents: Sequence[IncidentEvent], details: _Details, numbers: StepNumbers
) -> None:
    """A row for each incident, with a column for each part that any of the pauses has."""
    pauses = [details.pause(incident) for incident in incidents]
    columns = [part for part in PART_NAMES if any(part in pause for pause in pauses)]
    names = ["step", "source", *(PART_NAMES[part] for part in columns), "recomputed"]
    # A name's last word gets its own line, so that the table fits a terminal.
    halves = [name.rpartition(" ") for name in names]
    rows = [[first for first, _, _ in halves], [last for _, _, last in halves]]
    for incident, pause in zip(incidents, pauses, strict=True):
        cells = [f"{pause[part]:.2f}" if part in pause else "-" for part in columns]
        recomputed = str(incident.steps_recomputed)
        level = incident.restore.level if incident.restore else ""
        source = "fleet" if incident.healed_step else SOURCE_NAMES.get(level, level)
        if incident.own_checkpoint_step or not incident.progress_known:
            source, recomputed = "script", recomputed if incident.steps_known else "unknown"
        step = numbers.own(incident.step) if incident.progress_known else incident.step
        rows.append([str(step), source, *cells, recomputed])
    print("  seconds that each phase took:")
    print(indent(table_text(rows), "    "))


def _date(wall_s: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(wall_s))
