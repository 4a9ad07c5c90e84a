"""Injects the faults that kill or stop a process, and records their outcome."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import signal
import time
from collections.abc import AsyncIterator, Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ftrain.comms.monitoring.events import EventLog
from ftrain.comms.monitoring.telemetry import Word
from ftrain.comms.protocol.phases import Phase
from ftrain.configs.schema import FaultConfig
from ftrain.recovery.injection.coordinator_hold import PID_FILE, hold_coordinator, hold_node, let_go
from ftrain.recovery.injection.faults import (
    OOM_ALLOWANCE_BYTES,
    PHASES,
    FaultKind,
    FaultSpec,
    Target,
    arm,
)
from ftrain.recovery.injection.job_view import JobView, RankView
from ftrain.recovery.injection.links import LinkShaper
from ftrain.recovery.injection.step_holds import HoldWriter
from ftrain.recovery.injection.step_times import StepTimes
from ftrain.recovery.injection.targets import MemoryTrap, TargetProcess, freeze_node
from ftrain.recovery.node_file import NodeFile

_POLL_S = 0.002
_END_S_MAX = 30.0  # how long a killed process may take to go
_SHORT_PHASES = ("optimizer", "boundary")
_LASTING = {  # nobody ends
    FaultKind.GIL_HANG: "it sleeps now and holds the GIL",
    FaultKind.SKIP_COLLECTIVE: "it left out an all-reduce",
    FaultKind.SIGSTOP: "stopped",
}
_PID_FIELDS = {
    FaultKind.SMP: "smp_pid",
    FaultKind.SLOW_SNAPSHOT_MANAGER: "smp_pid",
    FaultKind.WORKER_SERVER: "worker_server_pid",
    FaultKind.SLOW_FORK_SERVER: "worker_server_pid",
    FaultKind.AGENT: "agent_pid",
    FaultKind.SLOW_AGENT: "agent_pid",
}


@dataclass(frozen=True, slots=True)
class Tools:
    """What all fault actions of one injector share."""

    run_dir: Path
    fleet_dir: Path  # of the launch that started this replica group, if it is one
    job_view: JobView
    log: EventLog
    check_running: Callable[[], None]  # raises when the job is over
    holds: HoldWriter
    launch_pid: int = 0  # of the supervisor
    pages: dict[int, asyncio.Lock] = field(default_factory=dict)  # a page holds one fault
    links: LinkShaper = field(default_factory=LinkShaper)
    step_times: StepTimes = field(default_factory=StepTimes)


@dataclass(slots=True)
class FaultAction:
    """One fault on one target."""

    id: str
    fault: FaultConfig  # with its target
    spec: FaultSpec
    began_s: float  # when the injector began, CLOCK_MONOTONIC
    tools: Tools
    _facts: dict[str, Any] = field(default_factory=dict)

    @property
    def by_rank(self) -> bool:
        """Whether the rank triggers the fault itself."""
        short = self.spec.target is Target.RANK and self.fault.phase in _SHORT_PHASES
        return self.spec.inside or (short and self.fault.resume_s < 0)

    @property
    def timed_by_rank(self) -> bool:
        """Whether the rank waits for the step and the phase too.

        Not with a delay; and an OOM target's memory is limited at the last moment only.
        """
        alone = self.spec.kind is not FaultKind.OOM and self.fault.delay_s == 0
        return self.by_rank and alone and self.fault.phase != "recovery"

    async def commit(self) -> dict[str, Any]:
        """Inject the fault now; returns the ``fault_end`` event's own fields."""
        try:
            outcome = await self._outcome()
        except asyncio.CancelledError:
            if "struck_ns" in self._facts:
                self._write("fault_end", outcome="cut short")
            raise
        return self._write("fault_end", outcome=outcome)

    async def _outcome(self) -> str:
        if self.by_rank:
            return await self._by_rank()
        if self.spec.target is Target.RANK:
            return await self._signal_rank()
        if self.spec.target is Target.JOB:
            return await self._coordinator()
        if self.spec.kind is FaultKind.NODE:
            return await self._node()
        return await self._node_process()

    # ---- ranks

    async def _signal_rank(self) -> str:
        async with self._rank_process() as process:
            self._begin(process.pid)
            if self.spec.kind is FaultKind.SIGKILL:
                return await self._kill([process])
            self._inject([process], signal.SIGSTOP)
            if self.fault.resume_s < 0:
                return "stopped"
            try:
                await asyncio.sleep(self.fault.resume_s)
            finally:
                process.send(signal.SIGCONT)
            return "ended while stopped" if process.ended else "stopped and resumed"

    async def _by_rank(self) -> str:
        """Arm the rank's page, again for each new process of the rank, until it says it did it."""
        async with self._page_lock():
            return await self._armed_until_done()

    def _page_lock(self) -> asyncio.Lock:
        return self.tools.pages.setdefault(self.fault.rank, asyncio.Lock())

    async def _armed_until_done(self) -> str:
        while True:
            async with self._rank_process() as process:
                trap = None
                self._begin(process.pid)
                if self.spec.kind is FaultKind.OOM:
                    trap = MemoryTrap(process.pid, OOM_ALLOWANCE_BYTES)
                try:
                    if await self._armed(process) is not None:
                        return await self._after_firing(process)
                finally:
                    while trap is not None and process.ended and not trap.remove():
                        await asyncio.sleep(_POLL_S)

    async def _armed(self, process: TargetProcess) -> RankView | None:
        """Arm the rank, and return it once it has fired; None if its process ends first."""
        step, phase = 0, None
        if self.timed_by_rank:
            step = max(0, self.fault.at_step)
            wanted = PHASES[self.fault.phase]
            phase = wanted[0] if len(wanted) == 1 else None
        began_ns = time.monotonic_ns()
        armed: RankView | None = None
        while True:
            ended = process.ended  # before the page is read: it may fire and end in between
            if armed is not None and armed.page[Word.FAULT_FIRED_NS] >= began_ns:
                self._see_fired(armed)
                self.tools.holds.release(self.id)
                return armed
            if ended:
                return None
            seen = self._rank_view()
            if seen is not None and seen.entry.pid == process.pid:
                # In this order: the rank says that it fired, then forgets that it is armed.  It
                # may also be unarmed because the agent cleared the page.
                unarmed = not seen.page[Word.FAULT_KIND]
                if seen.page[Word.FAULT_FIRED_NS] < began_ns:
                    self._arm(seen, step, phase, unarmed=unarmed)
                armed = seen
            await asyncio.sleep(_POLL_S)

    def _arm(self, seen: RankView, step: int, phase: Phase | None, *, unarmed: bool) -> None:
        """Called at every poll until the rank has fired."""
        if unarmed:
            arm(seen.page, self.spec.kind, step, phase)

    async def _after_firing(self, process: TargetProcess) -> str:
        if self.spec.kind in _LASTING:
            return _LASTING[self.spec.kind]
        return await self._gone([process])

    @contextlib.asynccontextmanager
    async def _rank_process(self) -> AsyncIterator[TargetProcess]:
        """The rank's process, as soon as there is one."""
        while True:
            self.tools.check_running()
            seen = self._rank_view()
            process = _open_process(seen.entry.pid, seen.file.starts) if seen is not None else None
            if process is not None:
                break
            await asyncio.sleep(_POLL_S)
        with process:
            yield process

    def _rank_view(self) -> RankView | None:
        self.tools.job_view.look()
        return next(self.tools.job_view.ranks(rank=self.fault.rank), None)

    # ---- nodes and the coordinator

    async def _node_process(self) -> str:
        with await self._helper() as process:
            self._begin(process.pid)
            return await self._kill([process])

    async def _helper(self) -> TargetProcess:
        """The helper process that the fault targets, as soon as it runs."""
        while True:
            self.tools.check_running()
            self.tools.job_view.look()
            if (process := self._find_helper()) is not None:
                return process
            await asyncio.sleep(_POLL_S)

    def _find_helper(self) -> TargetProcess | None:
        if self.spec.kind is FaultKind.FLEET_COORDINATOR:
            directory = self.tools.fleet_dir
            return _coordinator(directory / PID_FILE, str(directory / "job.json"))
        if self.spec.target is Target.JOB:
            return _coordinator(self.tools.run_dir / "state" / PID_FILE, "coordinator")
        file = self.tools.job_view.files.get(self.fault.node)
        if file is None:
            return None
        return _open_process(getattr(file, _PID_FIELDS[self.spec.kind]), file.starts)

    async def _node_file(self) -> NodeFile:
        """The node's file, as soon as its agent runs."""
        while True:
            self.tools.check_running()
            self.tools.job_view.look()
            file = self.tools.job_view.files.get(self.fault.node)
            if file is not None and _alive(file.agent_pid, file.starts):
                return file
            await asyncio.sleep(_POLL_S)

    async def _node(self) -> str:
        file = await self._node_file()
        self._begin(file.agent_pid)
        processes = freeze_node(file)
        try:
            self._facts["pids"] = [process.pid for process in processes]
            if self.fault.down_s > 0:
                hold_node(self.tools.run_dir, file.node, self.fault.down_s)
            outcome = await self._kill(processes)
            await asyncio.sleep(self.fault.down_s)
            return outcome
        finally:
            if self.fault.down_s > 0:
                let_go(self.tools.run_dir, file.node)
            for process in processes:
                process.send(signal.SIGKILL)  # also when this was cut short: none stays stopped
                process.close()

    async def _coordinator(self) -> str:
        of_fleet = self.spec.kind is FaultKind.FLEET_COORDINATOR
        directory = self.tools.fleet_dir if of_fleet else self.tools.run_dir
        with await self._helper() as process:
            self._begin(process.pid)
            try:
                if self.fault.down_s > 0:
                    hold_coordinator(directory, self.fault.down_s)
                outcome = await self._kill([process])
                await asyncio.sleep(self.fault.down_s)
                return outcome
            finally:
                let_go(directory)

    # ---- common

    async def _kill(self, processes: list[TargetProcess]) -> str:
        self._inject(processes, signal.SIGKILL)
        return await self._gone(processes)

    def _inject(self, processes: Iterable[TargetProcess], number: signal.Signals) -> None:
        for process in processes:
            process.send(number)
        self._facts["struck_ns"] = time.monotonic_ns()

    async def _gone(self, processes: list[TargetProcess]) -> str:
        deadline_s = time.monotonic() + _END_S_MAX
        while not all(process.ended for process in processes):
            if time.monotonic() > deadline_s:
                left = [process.pid for process in processes if not process.ended]
                return f"still there after {_END_S_MAX:.0f} s: {left}"
            await asyncio.sleep(_POLL_S)
        return "ended"

    def _begin(self, pid: int) -> None:
        self._see_target(pid)
        self._write_begin()

    def _write_begin(self) -> None:
        self._write("fault_begin", config=dataclasses.asdict(self.fault))

    def _see_target(self, pid: int) -> None:
        self.tools.job_view.look()
        rank = self.fault.rank if self.spec.target is Target.RANK else -1
        ranks = self.tools.job_view.ranks
        there = list(ranks(node=self.fault.node, rank=rank)) or (ranks() if rank < 0 else ())
        seen = max(there, key=lambda each: each.step, default=None)
        self._facts |= {"pid": pid, "node": self.fault.node, "step": -1, "phase": ""}
        self._facts["epoch"] = -1
        if seen is not None:
            self._see(seen)
        self._facts |= {
            "group": -1 if self.spec.kind is FaultKind.FLEET_COORDINATOR else self.fault.group,
            "rank": rank,
            "reached": self.tools.job_view.reached,
            "elapsed_s": time.monotonic() - self.began_s,
        }

    def _see(self, seen: RankView) -> None:
        """Note where the target (or, where it is no rank, the foremost rank) stands."""
        self._facts |= {"step": seen.step, "phase": seen.phase.name.lower()}
        self._facts |= {"epoch": seen.file.epoch, "node": self.fault.node}
        if self.spec.target is Target.RANK:
            self._facts["node"] = seen.file.node

    def _see_fired(self, seen: RankView) -> None:
        """Note what the rank wrote down when it committed the fault."""
        page = seen.page
        self._facts["struck_ns"] = page[Word.FAULT_FIRED_NS]
        self._facts["step"] = page[Word.FAULT_FIRED_STEP]
        self._facts["phase"] = Phase(page[Word.FAULT_FIRED_PHASE]).name.lower()
        self._facts["epoch"] = seen.file.epoch

    def _write(self, kind: str, **fields: object) -> dict[str, Any]:
        event = {"id": self.id, "fault": self.spec.name, **self._facts, **fields}
        if offset := self.tools.job_view.fault_offset:
            event["step_offset"] = offset
        self.tools.log.write(kind, **event)
        return event


def _open_process(pid: int, starts: dict[int, int]) -> TargetProcess | None:
    """The process, if it runs and is the one meant."""
    if pid not in starts:
        return None
    try:
        return TargetProcess(pid, starts[pid])
    except ProcessLookupError:
        return None


def _alive(pid: int, starts: dict[int, int]) -> bool:
    process = _open_process(pid, starts)
    if process is not None:
        process.close()
    return process is not None


def _coordinator(pid_file: Path, word: str) -> TargetProcess | None:
    """The coordinator, by the pid that it wrote down and a word of its command line."""
    try:
        pid = int(pid_file.read_text())
        process = TargetProcess(pid)
        command = Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError, ValueError:
        return None
    if os.fsencode(word) in command:
        return process
    process.close()
    return None
