"""Keeps a rank from passing a fault's ``at_step`` before the injector has acted.

The injector is a process of its own, and on a busy host it may miss many short steps.  It therefore
lists the launch's faults in the state directory, with one more file for each that is still to
come.  A rank that has reached such a step waits until that file is gone.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from ftrain.comms.environment import RankContext
from ftrain.comms.files.atomic_file import write_atomically
from ftrain.comms.host.process import start_ticks
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.phases import Phase
from ftrain.comms.wire import BAD_INPUT
from ftrain.configs.schema import FtrainConfig
from ftrain.recovery.injection.faults import PHASES, fault_step

_FOLDER, _LIST = "state/step-holds", "list.json"
_START_S_MAX = 20.0  # for the injector, which starts beside the ranks
_HOLD_S_MAX = 10.0
_POLL_S = 0.001


@dataclass(frozen=True, slots=True, kw_only=True)
class StepHold:
    """A fault that its target's ranks wait for."""

    id: str
    step: int
    phase: str  # in which the injector has to find the rank
    rank: int  # -1: any
    node: int  # likewise
    by_rank: bool  # the rank fires it, and so waits only until its page is armed


@dataclass(frozen=True, slots=True)
class _HoldList:
    pid: int  # of the launch
    start: int  # of that process, in clock ticks since boot
    holds: tuple[StepHold, ...]


def uses_holds(config: FtrainConfig) -> bool:
    """Whether the schedule names a step, and one injector sees all ranks."""
    one_host = config.launch.local_nodes > 0 or config.launch.nnodes == 1
    return one_host and any(fault.at_step >= 0 for fault in config.faults.schedule)


class HoldWriter:
    """The injector's side.  If the files can't be written, faults are only less punctual."""

    def __init__(self, run_dir: str) -> None:
        self._folder = Path(run_dir, _FOLDER)
        self._pending: dict[str, StepHold] = {}

    def add(self, hold: StepHold) -> None:
        """Add a hold, before :meth:`publish`."""
        self._pending[hold.id] = hold

    def publish(self, launch_pid: int) -> None:
        """Show the holds to the ranks; they apply while the process ``launch_pid`` lives."""
        with suppress(OSError):
            self._folder.mkdir(parents=True, exist_ok=True)
            for name in self._pending:
                (self._folder / name).touch()
            listed = _HoldList(launch_pid, start_ticks(launch_pid), tuple(self._pending.values()))
            write_atomically(self._folder / _LIST, msgspec.json.encode(listed))

    def precedes(self, rank: int, step: int) -> bool:
        """Whether ``rank`` has yet to fire a fault of an earlier step than ``step``."""
        return any(h.by_rank and h.rank == rank and h.step < step for h in self._pending.values())

    def release(self, name: str) -> None:
        """Let the ranks go on, if they wait for that fault."""
        if self._pending.pop(name, None) is not None:
            with suppress(OSError):
                (self._folder / name).unlink()


class HoldReader:
    """A rank's side, for one generation."""

    def __init__(self, context: RankContext, rank: int) -> None:
        self._context, self._rank = context, rank
        self._folder = Path(context.run_dir, _FOLDER)
        self._holds: list[StepHold] | None = None if context.step_holds else []

    def load(self) -> list[StepHold]:
        """This rank's holds.  A launch's first ranks wait until the injector has listed them."""
        if self._holds is None:
            if not self._context.formation.restarts:
                _wait_until(lambda: self._listed() is not None, _START_S_MAX)
            rank, node = self._rank, self._context.node
            listed = self._listed() or ()
            self._holds = [h for h in listed if h.rank in (-1, rank) and h.node in (-1, node)]
        return self._holds

    def wait(self, page: TelemetryPage) -> None:
        """Wait for the faults whose step ``page`` shows as reached."""
        for hold in tuple(self.load()):
            reached = fault_step(page, page[Word.COUNTED_STEP] or page[Word.STEP]) >= hold.step
            if reached and Phase(page[Word.PHASE]) in PHASES[hold.phase]:
                self._wait_for(hold, page)

    def _wait_for(self, hold: StepHold, page: TelemetryPage) -> None:
        def armed() -> bool:
            return hold.by_rank and bool(page[Word.FAULT_KIND])

        _wait_until(lambda: armed() or not (self._folder / hold.id).exists(), _HOLD_S_MAX)
        if not armed():  # else that may be another fault, which comes first
            self.load().remove(hold)

    def _listed(self) -> tuple[StepHold, ...] | None:
        with suppress(OSError, *BAD_INPUT):  # not there yet, or of an earlier launch
            found = msgspec.json.decode((self._folder / _LIST).read_bytes(), type=_HoldList)
            if start_ticks(found.pid) == found.start:
                return found.holds
        return None


def _wait_until(condition: Callable[[], bool], timeout_s: float) -> None:
    deadline_s = time.monotonic() + timeout_s
    while not condition() and time.monotonic() < deadline_s:
        time.sleep(_POLL_S)  # the injector has no connection to the rank
