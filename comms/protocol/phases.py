"""What a rank's main thread is doing: the values of two telemetry words, as pure enums."""

from __future__ import annotations

from enum import IntEnum
from types import MappingProxyType


class Phase(IntEnum):
    """What the rank's main thread is doing, as far as the Session knows."""

    STARTING = 0  # forked, the script has not made a Session yet
    RESTORING = 1
    STEP = 2  # between two boundaries, in the user's code
    OPTIMIZER = 3  # inside optimizer.step
    BOUNDARY = 4  # inside Session.steps()
    DECLARED = 5  # inside session.phase("…"): slowness is expected
    HOLDING = 6  # held at a boundary, waiting to be told where to stop
    STOPPED = 7  # ended at the agreed stop boundary
    FINISHED = 8  # every step done, or the loop was left; the script may still run
    FLEET = 9  # waits for other replica groups, whose trouble is not this one's
    UNTRACKED = 10  # outside the steps that all ranks take together: it may take any time
    SAVING = 11  # writes its own checkpoint file, or waits for the other ranks to finish theirs


# In messages, these follow "has stalled".
PLACES = MappingProxyType(
    {
        Phase.STARTING: "in the script's set-up",
        Phase.RESTORING: "in the restore",
        Phase.STEP: "in a step",
        Phase.OPTIMIZER: "in the optimizer's step",
        Phase.BOUNDARY: "between two steps",
        Phase.DECLARED: "in an evaluation or another declared phase",
        Phase.HOLDING: "in a pause",
        Phase.STOPPED: "after the stop",
        Phase.FINISHED: "after the training loop",
        Phase.FLEET: "in an exchange with other replica groups",
        Phase.UNTRACKED: "in the script",
        Phase.SAVING: "while saving",
    }
)


class Where(IntEnum):
    """Where the main thread's Python stack stood when it was last sampled."""

    USER = 0
    BACKWARD = 1
    COLLECTIVE = 2  # inside torch.distributed
    PIPELINE = 3  # inside a pipeline schedule, which waits for neighbours only
