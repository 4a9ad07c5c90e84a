"""Where a rank is in its training loop.

::

    NEW ─ start ─► BETWEEN_STEPS ─ begin_step ─► IN_STEP ─ end_step ─► BETWEEN_STEPS
                   BETWEEN_STEPS ─ finish ─► FINISHED        any ─ stop request ─► STOPPED
    any ─ close_generation ─► STOPPED ─ open_generation ─► NEW
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto


class Stage(Enum):
    """Where the training loop is."""

    NEW = auto()
    BETWEEN_STEPS = auto()
    IN_STEP = auto()
    FINISHED = auto()
    STOPPED = auto()


# Each step compares its stage a dozen times, and reading a member from its enum is five times
# slower than reading a global.  So the code that runs in each step uses these names.
NEW = Stage.NEW
BETWEEN_STEPS = Stage.BETWEEN_STEPS
IN_STEP = Stage.IN_STEP
FINISHED = Stage.FINISHED
STOPPED = Stage.STOPPED


@dataclass(slots=True)
class StepStatus:
    """The stage, and how steps count at present.  The lifecycle writes it, and its parts read it.

    Args:
        generation_open: the generation's backend and records can be used.
        steps_done: the steps of this generation that were counted and not left out.
        left_out: the current or newest step trains on nothing, because it is skipped or ``idle``.
        idle: only this replica group leaves that step out, because it is slower than others.
        discarding: steps are neither counted nor saved, until the next generation.
        in_lockstep: all ranks take the same steps, so their snapshots are consistent.
        stops_after_update: the ranks have agreed to stop, and go on to their next update first.
    """

    stage: Stage = Stage.STOPPED
    generation_open: bool = False
    steps_done: int = 0
    left_out: bool = False
    idle: bool = False
    discarding: bool = False
    in_lockstep: bool = True
    stops_after_update: bool = False

    def reset(self) -> None:
        """A generation begins.  Its stage is STOPPED until the state is restored."""
        self.stage = Stage.STOPPED
        self.steps_done = 0
        self.left_out = False
        self.idle = False
        self.discarding = False
        self.in_lockstep = True
        self.stops_after_update = False

    @property
    def skipping(self) -> bool:
        """Whether a step is open, and is left out."""
        return self.left_out and self.stage is Stage.IN_STEP
