"""Injects the faults that a job can run on with: slowdowns, bad links, nodes, disks and bits.

Diagnosis is scored against their records, so ``fault_begin`` is written when the fault has taken
effect, with the time and step at which it did, and ``fault_end`` when it is over.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from typing import Any

from ftrain.comms.errors import ConfigError, RunDirectoryError
from ftrain.comms.files.disk_faults import FAILING, FULL, DiskFault, disk_fault
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.phases import Phase
from ftrain.recovery.injection.actions import FaultAction
from ftrain.recovery.injection.faults import (
    DISK_FAULTS,
    FOREVER_NS,
    LINK_FAULTS,
    SLOW_PROCESSES,
    SLOWDOWNS,
    FaultKind,
    arm,
)
from ftrain.recovery.injection.job_view import RankView
from ftrain.recovery.injection.links import LinkRule
from ftrain.recovery.injection.slow_process import RUN_S, Throttle
from ftrain.recovery.injection.step_times import Disturbance
from ftrain.recovery.injection.targets import TargetProcess

# The injector keeps these up, and undoes them when it is interrupted.
SUSTAINED = (*SLOWDOWNS, FaultKind.BAD_NODE, *LINK_FAULTS, *SLOW_PROCESSES, *DISK_FAULTS)
DEGRADATIONS = (*SUSTAINED, FaultKind.HUNG_LOADER, FaultKind.BIT_FLIP)

_POLL_S = 0.01
_DISK_POLL_S = 0.1
_LINK_POLL_S = 0.03  # a new connection is unaffected for up to this long


@dataclass(slots=True)
class Degradation(FaultAction):
    """One such fault on one target."""

    _delay_ns: int = 0
    _disturbance: Disturbance | None = None

    @property
    def _duration_ns(self) -> int:
        return FOREVER_NS if self.fault.duration_s < 0 else round(self.fault.duration_s * 1e9)

    @property
    def _until_ns(self) -> int:
        return int(self._facts["struck_ns"]) + self._duration_ns

    async def _outcome(self) -> str:
        try:
            if self.spec.inside:
                return await self._in_rank()
            if self.spec.kind in SLOW_PROCESSES:
                return await self._slow_process()
            if self.spec.kind in DISK_FAULTS:
                return await self._disk()
            file = await self._node_file()
            self._see_target(file.agent_pid)
            return await (self._link() if self.spec.kind in LINK_FAULTS else self._bad_node())
        finally:
            if "struck_ns" in self._facts:
                self._see_end()

    # ---- inside a rank

    async def _in_rank(self) -> str:
        async with self._page_lock():
            seen = await self._fired()
        if self.spec.kind is FaultKind.BIT_FLIP:
            return self._flipped(seen.page)
        if self.spec.kind is FaultKind.HUNG_LOADER:
            return await self._hung(seen)
        return await self._slowdown(seen)

    async def _fired(self) -> RankView:
        while True:
            async with self._rank_process() as process:
                self._see_target(process.pid)
                try:
                    if (seen := await self._armed(process)) is not None:
                        self._facts["node"] = seen.file.node
                        return seen
                except asyncio.CancelledError, KeyboardInterrupt:
                    self._disarm()
                    raise

    def _arm(self, seen: RankView, step: int, phase: Phase | None, *, unarmed: bool) -> None:
        needs_delay = self.spec.kind in SLOWDOWNS and not self._delay_ns
        if needs_delay and (normal_ns := self.tools.step_times.median_ns(seen)):
            self._delay_ns = max(1, round((self.fault.factor - 1) * normal_ns))
            self._facts |= {"normal_step_s": normal_ns / 1e9, "added_s": self._delay_ns / 1e9}
            seen.page[Word.FAULT_ARG] = self._delay_ns
        if unarmed:
            arm(seen.page, self.spec.kind, step, None, self._delay_ns, self._duration_ns)

    def _disarm(self) -> None:
        if (seen := self._rank_view()) is not None and seen.page[Word.FAULT_KIND] == self.spec.kind:
            seen.page[Word.FAULT_KIND] = 0

    def _flipped(self, page: TelemetryPage) -> str:
        words = Word.FLIPPED_PARAMETER, Word.FLIPPED_ELEMENT, Word.FLIPPED_BIT
        parameter, element, bit = (page[word] for word in words)
        self._facts |= {"parameter": parameter, "element": element, "bit": bit}
        self._facts |= {"ended_ns": self._facts["struck_ns"], "ended_step": self._facts["step"]}
        self._write_begin()
        if parameter < 0:
            return "the rank has no floating-point value to corrupt"
        return f"flipped bit {bit} of element {element} of parameter {parameter}"

    async def _hung(self, seen: RankView) -> str:
        self._took_effect()
        self._facts["ended_step"] = self._facts["step"]
        try:
            with TargetProcess(seen.entry.pid, seen.file.starts.get(seen.entry.pid)) as process:
                return await self._sustain(lambda: "ended while hung" if process.ended else "")
        except ProcessLookupError:
            return "ended while hung"

    async def _slowdown(self, seen: RankView) -> str:
        self._took_effect()
        delay, until = SLOWDOWNS[self.spec.kind]
        local = seen.file.ranks.index(seen.entry)
        return await self._keep_in_pages(until, {delay: self._delay_ns}, local, [seen.page])

    # ---- nodes

    async def _bad_node(self) -> str:
        self._facts["struck_ns"] = time.monotonic_ns()
        self._took_effect()
        return await self._keep_in_pages(Word.BAD_NODE_UNTIL_NS, {}, -1, [])

    async def _keep_in_pages(
        self, until: Word, others: dict[Word, int], local: int, pages: list[TelemetryPage]
    ) -> str:
        """Keep the fault in a local rank's page (-1: in all), also under a new agent."""

        def renew() -> str:
            for seen in self.tools.job_view.ranks(node=self._facts["node"]):
                here = local in (-1, seen.file.ranks.index(seen.entry))
                if here and seen.page[until] < time.monotonic_ns():  # else a later fault holds
                    for word, value in (*others.items(), (until, self._until_ns)):
                        seen.page[word] = value
                    pages.append(seen.page)
            return ""

        try:
            return await self._sustain(renew)
        finally:
            for page in pages:
                if page[until] == self._until_ns:
                    page[until] = 0

    # ---- helper processes and the disk

    async def _slow_process(self) -> str:
        with await self._helper() as process:
            self._see_target(process.pid)
        with closing(Throttle(self._find_helper, self.fault.factor)) as throttle:

            def renew() -> str:
                throttle.tick()
                return ""

            self._facts |= {"struck_ns": time.monotonic_ns(), "pids": throttle.pids}
            throttle.tick()
            self._took_effect()
            return await self._sustain(renew, RUN_S / 2)

    async def _disk(self) -> str:
        slow = DiskFault(latency_s=self.fault.latency_s, bytes_per_s=self.fault.bytes_per_s)
        fault = {FaultKind.FULL_DISK: FULL, FaultKind.FAILING_DISK: FAILING}.get(self.spec.kind)
        self.tools.check_running()
        self._see_target(-1)
        try:
            with disk_fault(self.tools.run_dir / "state", self.id, fault or slow):
                self._facts["struck_ns"] = time.monotonic_ns()
                self._took_effect()
                return await self._sustain(lambda: "", _DISK_POLL_S)
        except OSError as error:
            raise RunDirectoryError(
                f"fault {self.fault.kind}: {self.tools.run_dir} can't be written"
                f" ({error.strerror}): make room, or leave the fault out"
            ) from None

    # ---- links

    async def _link(self) -> str:
        fault, shaper, files = self.fault, self.tools.links, self.tools.job_view.files
        rule = LinkRule(node=fault.node, peer=fault.peer, direction=fault.direction)
        if self.spec.kind is FaultKind.SLOW_LINK:
            rule.bytes_per_s = round(fault.bytes_per_s)
        else:
            rule.cut = True

        def renew() -> str:
            if self.spec.kind is FaultKind.FLAPPING_LINK:
                elapsed_s = (time.monotonic_ns() - self._facts["struck_ns"]) / 1e9
                rule.cut = elapsed_s % fault.period_s < fault.period_s / 2
            shaper.apply(files)
            return ""

        self._facts |= {"peer": fault.peer, "direction": fault.direction}
        shaper.rules.append(rule)
        try:
            self._facts["struck_ns"] = time.monotonic_ns()
            shaper.apply(files)
            self._took_effect()
            return await self._sustain(renew, _LINK_POLL_S)
        except OSError as error:
            raise ConfigError(
                f"fault {fault.kind}: can't change the sockets of the job's processes"
                f" ({error.strerror}); inject it as root"
            ) from None
        finally:
            shaper.rules.remove(rule)
            self.tools.job_view.look()
            shaper.apply(files)
            self._facts |= {"ended_ns": time.monotonic_ns(), "connections": rule.connections}

    # ---- common

    def _took_effect(self) -> None:
        self._disturbance = Disturbance(self._facts["struck_ns"], self._until_ns)
        self.tools.step_times.disturbances.append(self._disturbance)
        self._write_begin()

    async def _sustain(self, renew: Callable[[], str], poll_s: float = _POLL_S) -> str:
        """Call ``renew`` until the fault's time is over, or it returns an outcome."""
        while (left_ns := self._until_ns - time.monotonic_ns()) > 0:
            try:
                self.tools.check_running()
            except RunDirectoryError:
                return "lasted until the job ended"
            self.tools.job_view.look()
            if outcome := renew():
                return outcome
            await asyncio.sleep(min(poll_s, left_ns / 1e9))
        return f"over after {self.fault.duration_s:g} s"

    def _see_end(self) -> None:
        self.tools.job_view.look()
        ranks = self.tools.job_view.ranks(rank=self._facts["rank"])
        end: dict[str, Any] = {
            "ended_ns": min(time.monotonic_ns(), self._until_ns),
            "ended_step": max((seen.step for seen in ranks), default=-1),
        }
        self._facts = end | self._facts
        if self._disturbance is not None:
            self._disturbance.ended_ns = self._facts["ended_ns"]
