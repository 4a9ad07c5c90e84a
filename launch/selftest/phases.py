"""Runs one command on every host, until all have ended, one has failed or the time is up."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from msgspec import Struct

from ftrain.comms.host.process import describe_returncode, die_with_parent, hold_stop_signals
from ftrain.launch.selftest.hosts import Hosts

_POLL_S = 0.2
_REMIND_S = 60.0
_STOP_S = 5.0  # for a command to end by itself
_LOG_LINES = 15
_LOG_BYTES = 8192
_ERRORS_MAX = 3


class Status(Struct, frozen=True, kw_only=True):
    """The progress of one host's command, or of all hosts' together."""

    running: bool = False
    step: int = 0
    errors: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Phase:
    """A command, with its output in ``log``."""

    title: str
    command: Sequence[str]
    environment: Mapping[str, str]
    log: Path
    timeout_s: float
    step: Callable[[], int] = lambda: 0  # how far this host is
    on_step: Callable[[int], None] = lambda step: None  # how far any host is


def run_phase(
    phase: Phase, hosts: Hosts, say: Callable[[str], None]
) -> tuple[int | None, tuple[str, ...]]:
    """This host's exit code, None if it was stopped, and the errors of all hosts.

    The command has ended when this returns or raises.
    """
    process = _start(phase)
    began_s, remind_s = time.monotonic(), _REMIND_S
    try:
        hold_stop_signals(False)
        while True:
            time.sleep(_POLL_S)  # the other hosts and the ranks' files are polled
            code, failure, elapsed_s = process.poll(), "", time.monotonic() - began_s
            if code:
                failure = f"ended with {describe_returncode(code)}"
            elif code is None and elapsed_s > phase.timeout_s:
                failure = f"did not end within {phase.timeout_s:g} s"
            errors = (_error(phase, hosts.node, failure),) if failure else ()
            own = Status(running=code is None, step=phase.step(), errors=errors)
            status = hosts.combine(own, _overall, Status)
            if status.errors or not status.running:
                return code, status.errors
            phase.on_step(status.step)
            if elapsed_s > remind_s:
                say(f"      {remind_s:.0f} s of at most {phase.timeout_s:.0f}; see {phase.log}")
                remind_s += _REMIND_S
    finally:
        _stop(process)


def _start(phase: Phase) -> subprocess.Popen[bytes]:
    """Leaves the stop signals blocked: Python's fork handlers would swallow a KeyboardInterrupt."""
    parent = os.getpid()

    def before_exec() -> None:
        die_with_parent(parent)
        hold_stop_signals(False)

    with phase.log.open("wb") as log:
        hold_stop_signals(True)
        return subprocess.Popen(
            phase.command,
            env=phase.environment,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=subprocess.STDOUT,
            start_new_session=True,  # Ctrl-C is for the self-test
            preexec_fn=before_exec,
        )


def _overall(hosts: list[Status]) -> Status:
    return Status(
        running=any(host.running for host in hosts),
        step=max(host.step for host in hosts),
        errors=tuple(error for host in hosts for error in host.errors)[:_ERRORS_MAX],
    )


def _error(phase: Phase, node: int, failure: str) -> str:
    with phase.log.open("rb") as log:
        log.seek(max(0, log.seek(0, os.SEEK_END) - _LOG_BYTES))
        lines = log.read().decode(errors="replace").splitlines()[-_LOG_LINES:]
    return "\n  ".join([f"on node {node}, {phase.title} {failure}{':' * bool(lines)}", *lines])


def _stop(process: subprocess.Popen[bytes]) -> None:
    try:
        process.terminate()
        with suppress(subprocess.TimeoutExpired):
            process.wait(_STOP_S)
    finally:  # also after a second Ctrl-C
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)  # all others die with their parents
            with suppress(subprocess.TimeoutExpired):  # it may be stuck in a driver
                process.wait(_STOP_S)
