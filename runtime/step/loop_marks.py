"""Marks the snapshot of a step in which the script has left its loop, and follows that mark.

A script that resumed from such a snapshot would train on, because it has passed its ``break``.  So
the loop of a restart has no step.  Nor has that of a later launch with the same limit.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from ftrain.runtime.base.attempts import is_later_launch, launch_of
from ftrain.runtime.base.stop_signals import STOPS
from ftrain.runtime.script.exit_conditions import still_holds
from ftrain.runtime.script.loop import LoopExits
from ftrain.runtime.state.user.kept import KEPT
from ftrain.runtime.step.lifecycle import StepLifecycle


class Mark(NamedTuple):
    """How a loop over steps was left.  It is saved with the step's number and the launch."""

    condition: str  # of the exit; "" if it can't be evaluated
    indices: dict[str, int]  # the loop's own variables, such as the step
    exits: bool = False  # it was left by sys.exit(0)
    in_epoch: bool = False  # a resumed run enters the epoch, for the code after its steps
    ends_training: bool = True  # else the loop over epochs goes on
    last_epoch: bool = False


class LoopMarks:
    """Writes and reads the marks of one Session."""

    def __init__(self, lifecycle: StepLifecycle) -> None:
        self.saw_stop = False  # the script has read that a stop is requested
        self._lifecycle = lifecycle
        self._run = lifecycle.run

    def state(self, mark: Mark) -> dict[str, Any] | None:
        """What to save with the end of the open step; None if the script gives way to a stop."""
        if self.saw_stop or STOPS.signalled:
            return None
        launch = launch_of(self._lifecycle.generation.environment)
        return {"step": self._run.step + 1, "launch": launch, "mark": mark._asdict()}

    def follow(self, exits: LoopExits | None) -> Mark | None:
        """As the outermost loop begins: the restored mark, if the steps are to be left again.

        Unless it is ``in_epoch``, the whole loop has then ended.  It may raise SystemExit.
        """
        lifecycle, run = self._lifecycle, self._run
        left, run.restored_left = run.restored_left, None
        if left is None or left["step"] != run.step or run.finished:
            return None
        mark = Mark(**left["mark"])
        if not (mark.ends_training or mark.last_epoch):
            return mark
        text = f"the script has already left its loop, at step {run.own_step}"
        if is_later_launch(lifecycle.generation.environment, left["launch"]):
            holds = exits and self._still_holds(exits, mark)
            if holds is None and mark.ends_training:
                lifecycle.warn(f"{text}. This launch trains on, and may take that exit again")
                return None
            if holds is False:
                return None
            text += f", and `{mark.condition}` still holds" if holds else ""
        lifecycle.warn(text)
        if not mark.in_epoch:
            lifecycle.pass_loop()
            lifecycle.leave()
        if mark.exits:
            raise SystemExit(0)
        return mark

    def _still_holds(self, exits: LoopExits, mark: Mark) -> bool | None:
        # Starting the run restores the kept variables, which the condition may read.
        self._lifecycle.start()
        kept = {name for _, name in KEPT.names}
        return still_holds(exits, mark.condition, mark.indices, kept)
