"""Tells the observers, the watchdog and the user what a rank does."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator

from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.step.generation import Generation, note
from ftrain.runtime.step.observers.base import Events
from ftrain.runtime.step.status import StepStatus

_NOBODY = Events(())
# Each step sets five phases, and reading a member from its enum is slow.
_FINISHED = Phase.FINISHED


class Announcer:
    """Holds the current generation's observers, and shows phases and warnings.

    A step's events go to :attr:`on`, which is empty while steps are discarded.  :attr:`observers`
    has them all the same, for the few events that don't depend on a step's values.
    """

    _generation: Generation

    def __init__(self, status: StepStatus, rank: int) -> None:
        self.observers = Events(())
        self.on = self.observers
        self._status = status
        self._rank = rank
        self._warned: set[str] = set()

    def begin_generation(self, generation: Generation, observers: Events) -> None:
        """Show phases on this generation's telemetry page, and pass events to its observers."""
        self._generation = generation
        self.observers = observers
        self.on = observers

    def end_generation(self) -> None:
        """Close the observers, and let go of them."""
        self.observers.close()
        self.observers = Events(())
        self.on = self.observers

    def mute(self) -> None:
        """Pass no more events of a step to this generation's observers.  Any thread may call it."""
        self.on = _NOBODY

    def set_phase(self, phase: Phase) -> None:
        """Show the watchdog what this rank does from now on."""
        # In these phases the watchdog would compare the step numbers of ranks that are uneven.
        if not self._status.in_lockstep and phase in (Phase.STEP, Phase.OPTIMIZER, Phase.BOUNDARY):
            phase = Phase.UNTRACKED
        self._generation.page.set_phase(phase, time.monotonic_ns())
        for call in self.on.phase_changed:
            call(phase)
        if phase is _FINISHED:
            for call in self.on.loop_left:
                call()

    @contextlib.contextmanager
    def in_phase(self, phase: Phase) -> Iterator[None]:
        """Show the watchdog ``phase`` for the duration of the block."""
        before = self._generation.phase
        if before is not Phase.STOPPED:
            self.set_phase(phase)
        try:
            yield
        finally:
            # Steps that were taken inside the block have set a newer phase, which stays.
            if self._generation.phase is phase:
                self.set_phase(before)

    def warn(self, text: str) -> None:
        """Show a warning once, on rank 0."""
        if self._rank == 0 and text not in self._warned:
            self._warned.add(text)
            note(text)
