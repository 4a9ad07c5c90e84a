"""Runs one trial: launches the job, follows its logs, and ends it when its outcome is known."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from ftrain.comms.environment import inherited_environment
from ftrain.comms.files.atomic_file import owner_only
from ftrain.comms.host.process import die_with_parent, is_alive, python_command
from ftrain.launch.common.run_files.events import EVENTS_FILE
from ftrain.launch.reporting.follow import LogFollower
from ftrain.recovery.injection.injector import FAULTS_FILE
from ftrain.recovery.node_file import read_node_files
from ftrain.recovery.protocol.exploration.graph import (
    FAILED,
    FINISHED,
    HUNG,
    NOT_INJECTED,
    RECOVERED,
    UNSETTLED,
)
from ftrain.recovery.protocol.exploration.trace import Trace
from ftrain.recovery.protocol.membership.records import EXIT_SAVED

LOG_FILE = "launch.log"
_POLL_S = 0.2
_PROFILE_STEPS = 10
_LOG_LINES = 20
_LINE_BYTES_MAX = 64 * 1024
_GONE_S = 10.0  # for the processes of a killed launch


class OutOfTime(Exception):
    """The budget ended during a trial."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """When a trial is ended."""

    start_s: float  # from the launch until every fault is over, or a profile run has trained
    quiet_s: float  # of training without a fault, after which the job has settled
    watch_s: float  # for it to settle, after the last injected fault
    stop_s: float  # for it to save and exit then
    deadline_s: float  # of the budget, on the monotonic clock


class TrialRun:
    """One launch in ``folder``, whose run directory is ``folder / "run"``.

    Args:
        faults: how many the launch injects.
        noise: faults that don't keep the job from settling.
        progress: called several times a second with the run's state in words.
    """

    def __init__(
        self,
        folder: Path,
        trace: Trace,
        limits: Limits,
        faults: int,
        noise: Collection[str],
        progress: Callable[[str], None],
    ) -> None:
        self.trace = trace
        self.injected_s = self.ended_s = self.length_s = 0.0
        self.exit_code: int | None = None
        self._folder = folder
        self._run_dir = folder / "run"
        self._limits = limits
        self._faults = faults
        self._noise = noise
        self._progress = progress
        self._begun: set[str] = set()
        self._over: set[str] = set()
        self._began_s = time.monotonic()
        self._log_offset = 0
        names = (EVENTS_FILE, "steps/rank0.jsonl", "protection.jsonl", FAULTS_FILE)
        self._logs = [LogFollower(self._run_dir / name) for name in names]

    def run(self, arguments: Sequence[str]) -> str:
        """Returns the outcome, or raises :class:`OutOfTime`; no process is left either way."""
        # The arguments already hold what torchrun's variables say.
        environment = {k: v for k, v in inherited_environment().items() if not k.startswith("PET_")}
        with open(self._folder / LOG_FILE, "wb", opener=owner_only) as log:  # a terminal's output
            process = subprocess.Popen(
                [*python_command(), "-m", "ftrain.launch.cli", "launch", *arguments],
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,  # Ctrl-C is for the search
                preexec_fn=partial(die_with_parent, os.getpid()),
            )
        try:
            outcome = self._watch(process)
            self.length_s = self._now_s()
            if outcome == RECOVERED:
                outcome = self._stop(process)
            if outcome == RECOVERED and self.trace.finished:
                outcome = FINISHED
        finally:
            self._end(process)
        if outcome in (HUNG, FAILED):
            fault = "job_hang" if outcome == HUNG else "job_failure"
            self.trace.add(self.length_s, fault, self.trace.error or self.last_lines(1))
        return outcome if len(self._begun) == self._faults else NOT_INJECTED

    def last_lines(self, count: int = _LOG_LINES) -> str:
        """The end of what the launch printed."""
        with (self._folder / LOG_FILE).open("rb") as log:
            log.seek(max(0, log.seek(0, os.SEEK_END) - _LINE_BYTES_MAX))
            return "\n  ".join(log.read().decode(errors="replace").splitlines()[-count:])

    def _now_s(self) -> float:
        return time.monotonic() - self._began_s

    def _watch(self, process: subprocess.Popen[bytes]) -> str:
        limits, trace = self._limits, self.trace
        while True:
            exited = self._wait(process)
            self._read()
            now_s = self._now_s()
            if exited:
                return FAILED if self.exit_code else FINISHED
            if not self._faults:
                trained_s = trace.steps_s[-1] - trace.steps_s[0] if trace.steps_s else 0.0
                enough = len(trace.steps_s) >= _PROFILE_STEPS and trained_s >= limits.quiet_s
                if enough or trace.finished:
                    return RECOVERED
            waiting = not self._faults or len(self._over) < self._faults
            if not waiting and trace.settled(now_s, self.ended_s, self._quiet_s(), self._noise):
                return RECOVERED
            if now_s > (limits.start_s if waiting else self.ended_s + limits.watch_s):
                return self._at_limit(now_s)
            state = "watching" if self._begun else "training" if trace.steps_s else "starting"
            self._progress(f"{state}, {len(trace.occurrences)} faults seen")

    def _quiet_s(self) -> float:
        """A delay that set nothing off while it lasted needs no long watch afterwards."""
        harmless = self.ended_s - self.injected_s > self._limits.quiet_s and not any(
            one.at_s >= self.injected_s for one in self.trace.occurrences
        )
        return self._limits.quiet_s / (3 if harmless else 1)

    def _at_limit(self, now_s: float) -> str:
        steps_s = self.trace.steps_s
        recent = bool(steps_s) and now_s - steps_s[-1] < self._limits.watch_s / 2
        return UNSETTLED if recent else HUNG

    def _stop(self, process: subprocess.Popen[bytes]) -> str:
        """A job that has recovered must also be able to save and exit."""
        process.terminate()
        limit_s = self._now_s() + self._limits.stop_s
        while not self._wait(process):
            if self._now_s() > limit_s:
                return HUNG
            self._progress("stopping")
        return RECOVERED if self.exit_code in (0, EXIT_SAVED) else FAILED

    def _wait(self, process: subprocess.Popen[bytes]) -> bool:
        if time.monotonic() > self._limits.deadline_s:
            raise OutOfTime
        time.sleep(_POLL_S)  # the logs are polled
        self.exit_code = process.poll()
        return self.exit_code is not None

    def _read(self) -> None:
        trace, (events, steps, snapshots, faults) = self.trace, self._logs
        records = [record for log in (events, steps, snapshots) for record in log.read()]
        for record in sorted(records, key=lambda one: one["monotonic_ns"]):
            at_s = record["monotonic_ns"] / 1e9 - self._began_s
            if record["kind"] == "step":
                trace.step(at_s, record["step"], record["epoch"])
            elif record["kind"] == "protection":
                trace.snapshot(at_s, record["step"], record["snapshot_step"])
            else:
                trace.event(at_s, record)
        for record in faults.read():
            at_s = record["monotonic_ns"] / 1e9 - self._began_s
            self.injected_s = self.injected_s or at_s
            self._begun.add(record["id"])
            if record["kind"] == "fault_end":
                self._over.add(record["id"])
                self.ended_s = at_s
        if len(self._over) < len(self._begun):
            self.ended_s = self._now_s()
        for file in read_node_files(self._run_dir):
            trace.fork_server(self._now_s(), file.node, file.agent_pid, file.worker_server_pid)
        with (self._folder / LOG_FILE).open("rb") as log:
            log.seek(self._log_offset)
            while line := log.readline(_LINE_BYTES_MAX):
                if line.endswith(b"\n") or len(line) == _LINE_BYTES_MAX:
                    self._log_offset = log.tell()
                    trace.console(self._now_s(), line.decode(errors="replace").rstrip())

    def _end(self, process: subprocess.Popen[bytes]) -> None:
        """Kill what is left, and delete the checkpoints; the logs stay."""
        if process.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        # The others die with their parents, except a rank that was stopped before it arranged that.
        starts = [one for file in read_node_files(self._run_dir) for one in file.starts.items()]
        limit_s = self._now_s() + _GONE_S
        while (left := [p for p, at in starts if is_alive(p, at)]) and self._now_s() < limit_s:
            for pid in left:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            time.sleep(_POLL_S / 10)  # they are not this process's children
        for log in self._logs:
            log.close()
        shutil.rmtree(self._run_dir / "checkpoints", ignore_errors=True)
