"""The injector's side of the faults that make a step's numbers wrong.

They must hit an exact step, also in a replay on a spare, so arming each new process would be too
late.  The injector describes a fault in a file of the job's state directory instead, which ranks
read before their first step and when their telemetry page tells them to.  The rank that fires it
creates a second file.
"""

from __future__ import annotations

import asyncio
import os
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from ftrain.comms.errors import RunDirectoryError
from ftrain.comms.files.atomic_file import write_atomically
from ftrain.comms.host.process import start_ticks
from ftrain.comms.monitoring.telemetry import Word
from ftrain.comms.wire import BAD_INPUT
from ftrain.recovery.injection.degradations import Degradation
from ftrain.recovery.injection.faults import FaultKind, Target

ONCE = (FaultKind.NAN_ONCE, FaultKind.GRADIENT_FLIP)
_FOLDER = "state/numerical-faults"
_POLL_S = 0.02
_NOTICE_S = 0.5  # for all ranks to learn of a fault that has no step of its own


@dataclass(frozen=True, slots=True, kw_only=True)
class PostedFault:
    """What the ranks need to know of a fault.  It holds while the process ``pid`` lives."""

    id: str
    kind: FaultKind
    step: int
    rank: int  # -1: any
    node: int  # likewise
    factor: float
    pid: int
    start: int  # of that process, in clock ticks since boot

    def hits(self, step: int, rank: int, node: int) -> bool:
        """Whether it applies to that step of that rank, unless it fires once and has."""
        exact = self.kind in (FaultKind.NAN_BATCH, FaultKind.SPIKE)
        due = step == self.step if exact else step >= self.step
        return due and self.rank in (-1, rank) and self.node in (-1, node)


@dataclass(frozen=True, slots=True)
class Firing:
    """Where and when a fault first took effect."""

    struck_ns: int
    step: int
    epoch: int
    node: int
    pid: int


def posted_faults(run_dir: str) -> list[PostedFault]:
    """The faults of the launch that is running."""
    faults = []
    for path in sorted(Path(run_dir, _FOLDER).glob("*.json")):
        with suppress(OSError, *BAD_INPUT):  # it is over, or of an earlier launch
            fault = msgspec.json.decode(path.read_bytes(), type=PostedFault)
            if start_ticks(fault.pid) == fault.start:
                faults.append(fault)
    return faults


def record_firing(run_dir: str, fault: PostedFault, firing: Firing) -> bool:
    """Record that the fault has fired; returns whether this is the first time."""
    try:
        with Path(run_dir, _FOLDER, f"{fault.id}.fired").open("xb") as file:
            file.write(msgspec.json.encode(firing))
    except OSError:
        return False
    return True


@dataclass(slots=True)
class NumericalFault(Degradation):
    """One such fault on one target."""

    _posted_ns: int = 0

    async def _outcome(self) -> str:
        path = self.tools.run_dir / _FOLDER / f"{self.id}.json"
        once, marker = self.spec.kind in ONCE, path.with_suffix(".fired")
        self.tools.check_running()
        self._see_target(-1)
        self._post(path, marker)
        try:
            try:
                while (firing := _read_firing(marker)) is None:
                    self.tools.check_running()
                    self._notify()
                    await asyncio.sleep(_POLL_S)
            finally:  # also if the job has ended within a poll of the fault
                if (firing := _read_firing(marker)) is not None:
                    self._facts |= msgspec.to_builtins(firing) | {"phase": "step"}
                    self._write_begin()
            return "fired" if once else await self._sustain(lambda: "", _POLL_S)
        finally:
            if not (once and "struck_ns" in self._facts):  # a starting rank may still count it
                path.unlink(missing_ok=True)
                self._posted_ns = time.monotonic_ns()
                self._notify()

    def _post(self, path: Path, marker: Path) -> None:
        fault, owner = self.fault, self.tools.launch_pid or os.getpid()
        step = fault.at_step
        if step < 0:
            ranks = list(self.tools.job_view.ranks())
            ahead = max((_NOTICE_S / one.median_s for one in ranks if one.median_s), default=0)
            step = max((one.fault_step for one in ranks), default=0) + 2 + int(ahead)
        posted = PostedFault(
            id=self.id,
            kind=self.spec.kind,
            step=step,
            rank=fault.rank if self.spec.target is Target.RANK else -1,
            node=fault.node if self.spec.target is Target.NODE else -1,
            factor=fault.factor,
            pid=owner,
            start=start_ticks(owner),
        )
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            marker.unlink(missing_ok=True)
            write_atomically(path, msgspec.json.encode(posted))
        except OSError as error:
            raise RunDirectoryError(
                f"fault {fault.kind}: {self.tools.run_dir} can't be written"
                f" ({error.strerror}): make room, or leave the fault out"
            ) from None
        self._posted_ns = time.monotonic_ns()

    def _notify(self) -> None:
        self.tools.job_view.look()
        for seen in self.tools.job_view.ranks():
            if seen.page[Word.FAULTS_POSTED_NS] < self._posted_ns:
                seen.page[Word.FAULTS_POSTED_NS] = self._posted_ns


def _read_firing(marker: Path) -> Firing | None:
    with suppress(OSError, *BAD_INPUT):  # not there, or half written
        return msgspec.json.decode(marker.read_bytes(), type=Firing)
    return None
