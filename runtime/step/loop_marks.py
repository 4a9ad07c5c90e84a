"""Records in a snapshot that the script has left its loop, so that a resumed script does too.

That record is called a *mark*.  Without it, a script that resumes after its ``break`` would train
on.  With it, the loop ends at once when the ranks restart after a failure.  When the user launches
the job again, the loop ends only if the condition of the ``if`` around the exit is still true.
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
    """Says how the script has left a loop over steps.  Snapshots store these fields by name.

    Attributes:
        condition: the condition of the ``if`` around the exit, as text.  It is "" if no such
            ``if`` was found, or if ftrain can't evaluate the condition, as when it has a call.
        indices: the values of the ``for`` statement's integer variables, such as ``step``.
        exits: the script has left by ``sys.exit(0)``.
        in_epoch: a resumed run has to enter the epoch again, to run the code after its step loop.
        ends_training: the exit ends the whole training, and not just an epoch.
        last_epoch: the exit was in the last epoch.
    """

    condition: str
    indices: dict[str, int]
    exits: bool = False
    in_epoch: bool = False
    ends_training: bool = True
    last_epoch: bool = False


class LoopMarks:
    """Creates the marks for one Session's snapshots, and acts on the mark of a restored one."""

    def __init__(self, lifecycle: StepLifecycle) -> None:
        # Once the script has read `session.stopping` as true, it leaves because of the stop.
        self.saw_stop = False
        self._lifecycle = lifecycle
        self._run = lifecycle.run

    def state(self, mark: Mark) -> dict[str, Any] | None:
        """Return the dict that stores ``mark`` in the snapshot at the end of the current step.

        The dict also names that step and this launch.  Returns None if the script leaves because of
        a stop request or signal, since a resumed run must then train on.
        """
        if self.saw_stop or STOPS.signalled:
            return None
        launch = launch_of(self._lifecycle.generation.environment)
        return {"step": self._run.step + 1, "launch": launch, "mark": mark._asdict()}

    def follow(self, exits: LoopExits | None) -> Mark | None:
        """Return the restored snapshot's mark if the script is to leave its loop again, or None.

        Call it as the outermost loop begins.  If it returns a mark, the caller must skip the loop,
        or just the rest of the epoch's steps if the mark has ``in_epoch`` set.  Without
        ``in_epoch``, this method has already run the loop's final checks and its clean-up.

        The result is None, and the loop runs as usual, if:

        - the restored step has no mark, or the run has finished anyway;
        - the user has launched the job again, and the mark's condition is now false or can't be
          evaluated.  But a mark that ends just an epoch is still returned, unless that epoch is the
          last one and the condition is false.

        Args:
            exits: the loop's exit statements, needed to evaluate the condition; None if unknown.

        Raises:
            SystemExit: instead of returning a mark, if the script had left by ``sys.exit(0)``.
        """
        lifecycle = self._lifecycle
        run = self._run
        left = run.restored_left
        run.restored_left = None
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
        kept = {name for _, name in KEPT.names - KEPT.ignored}
        kept |= self._lifecycle.run.found.restored_names
        return still_holds(exits, mark.condition, mark.indices, kept)
