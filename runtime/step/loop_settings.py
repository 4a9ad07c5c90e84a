"""What the lifecycle knows about the loop that drives it: the Session's own, or a framework's."""

from __future__ import annotations

from collections.abc import Callable


def unknown_loop() -> bool:
    """The default of ``may_end_late``: any code may run between two steps, or end the loop."""
    return True


class LoopSettings:
    """A loop's callbacks and flags, which outlive a generation; :meth:`configure` lists them."""

    def __init__(self) -> None:
        self.enters_skips = False
        self.overlap_closures = False
        self.forget_callbacks()

    def forget_callbacks(self) -> None:
        """The loop was left, so its callbacks no longer apply."""
        self.on_stop: Callable[[], None] | None = None
        self.on_update: Callable[[], None] = lambda: None
        self.on_snapshot: Callable[[], None] = lambda: None
        self.may_end_late: Callable[[], bool] = unknown_loop

    def configure(
        self,
        *,
        on_stop: Callable[[], None] | None = None,
        on_update: Callable[[], None] | None = None,
        on_snapshot: Callable[[], None] | None = None,
        may_end_late: Callable[[], bool] | None = None,
        enters_skips: bool = False,
        overlap_closures: bool = False,
    ) -> None:
        """Describe the loop that drives the steps.  What is left out stays as it is.

        Args:
            on_stop: called after a graceful stop.  It may raise, also inside ``optimizer.step()``.
            on_update: called before an optimizer of a step writes.
            on_snapshot: called before a snapshot may start.  No restart from it repeats the step.
            may_end_late: whether the loop may run on from a boundary, and end before an update.
            enters_skips: the loop passes over a skipped step's batches itself.
            overlap_closures: the loop runs forward and backward in ``step(closure=…)``.
        """
        self.on_stop = on_stop or self.on_stop
        self.on_update = on_update or self.on_update
        self.on_snapshot = on_snapshot or self.on_snapshot
        self.may_end_late = may_end_late or self.may_end_late
        self.enters_skips |= enters_skips
        self.overlap_closures |= overlap_closures
