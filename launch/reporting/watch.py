"""``ftrain status --watch``: the status of a job or fleet, refreshed until it ends."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

from rich.console import Console
from rich.live import Live
from rich.text import Text

from ftrain.launch.common.output.formatting import age_text
from ftrain.launch.common.run_files.events import EVENTS_FILE, parse_event
from ftrain.launch.common.run_files.run_directory import group_directories
from ftrain.launch.reporting.diagnosis import printable
from ftrain.launch.reporting.follow import LogFollower
from ftrain.launch.reporting.hosts import RunState, fleet_coordinator_up
from ftrain.launch.reporting.status import fleet_lines, read_status, status_text
from ftrain.launch.reporting.summary import LaunchSummary, RunSummary

_REFRESH_S = 1.0
_GONE_S = 5.0  # without any process or exit code: the launch was killed, not restarting
_SILENT_S = 600.0  # without a report from other hosts, whose file system may only be stalled
_INCIDENTS_SHOWN = 3


class LiveView:
    """Renders a run repeatedly, reading only the new events each time."""

    def __init__(self, path: Path) -> None:
        self.over = False
        self._path = path
        self._jobs: dict[Path, tuple[LogFollower, RunSummary]] = {}
        self._down_since_s: dict[Path, float] = {}
        self._alive_s = time.monotonic()

    def render(self) -> str:
        """The current view; sets :attr:`over`.  Raises RunDirectoryError if there is no run."""
        groups = group_directories(self._path)
        lines, alive, ended, unknown = [], False, True, False
        for path in groups or [self._path]:
            summary = self._summary(path)
            status, launch = read_status(path, summary), summary.latest
            past = status.past
            alive, ended = (
                alive or past is None,
                ended and bool(past and past.exit_code is not None),
            )
            unknown = unknown or status.state is RunState.UNKNOWN
            head, *rest = status_text(status, single_job=not groups).split("\n")
            lines.append(f"{path.name}: {head}" if groups else head)
            if past is None and (up := status.coordinator_up) is not None:
                lines.append(f"coordinator: {self._coordinator_text(path, up=up)}")
            if launch is not None and status.state is not RunState.UNKNOWN:
                lines += _launch_lines(launch, time.time() if past is None else None)
            lines += [*rest, ""]
        if alive:
            self._alive_s = time.monotonic()
            if fleets := [job.parent for job in self._path.glob("fleet*/job.json")]:
                text = self._coordinator_text(self._path, up=any(map(fleet_coordinator_up, fleets)))
                text = "\n".join((text, *fleet_lines(self._path)))
                lines.insert(0, f"fleet coordinator: {text}\n")
        limit_s = _SILENT_S if unknown else _GONE_S
        self.over = not alive and (ended or time.monotonic() > self._alive_s + limit_s)
        return printable("\n".join(lines))

    def close(self) -> None:
        """Close the logs."""
        for log, _ in self._jobs.values():
            log.close()

    def _summary(self, path: Path) -> RunSummary:
        log, summary = self._jobs.setdefault(path, (LogFollower(path / EVENTS_FILE), RunSummary()))
        if path.is_dir():
            for fields in log.read():
                summary.add(parse_event(fields))
        return summary

    def _coordinator_text(self, path: Path, *, up: bool) -> str:
        if up:
            self._down_since_s.pop(path, None)
            return "up"
        now_s = time.monotonic()
        down = age_text(now_s - self._down_since_s.setdefault(path, now_s))
        return f"DOWN for at least {down}; training continues, recovery has to wait"


def _launch_lines(launch: LaunchSummary, now_s: float | None) -> Iterator[str]:
    yield (
        f"phase: {launch.phase or 'starting'}; incidents: {launch.account.incidents}; "
        f"coordinator restarts: {max(0, launch.coordinators - 1)}"
    )
    if launch.account.steps_known and (now_s or launch.ended_s):
        split = launch.time_split(now_s)
        lost = ", ".join(f"{cause} {seconds:.1f} s" for cause, seconds in split.lost_s.items())
        share = 100 * split.goodput_s / split.elapsed_s
        yield f"goodput: {share:.1f} % of {age_text(split.elapsed_s)}; lost: {lost}"
    for incident in launch.incidents[-_INCIDENTS_SHOWN:]:
        yield f"  {incident.text}"


def _frames(view: LiveView) -> Iterator[str]:
    yield view.render()
    while not view.over:
        time.sleep(_REFRESH_S)  # telemetry pages have no event to wait for
        yield view.render()


def watch_status(run_dir: str) -> int:
    """Redraw on a terminal, or print one view after another to a pipe; returns the exit code."""
    console = Console()
    with closing(LiveView(Path(run_dir))) as view:
        if sys.stdout.isatty() and not console.is_dumb_terminal:
            with Live(console=console, auto_refresh=False) as live:
                for frame in _frames(view):
                    live.update(Text(frame), refresh=True)
        else:
            for frame in _frames(view):
                print(frame, flush=True)
    return 0
