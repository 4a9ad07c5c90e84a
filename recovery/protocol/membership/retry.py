"""The delay before the coordinator tries again what has just failed."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True)
class RetryDelay:
    """While it runs, no generation, checkpoint or handover begins.

    They share one delay because each of them needs the checkpoint directory.
    """

    left_ticks: int = 0

    @property
    def running(self) -> bool:
        """Whether the next attempt still has to wait."""
        return self.left_ticks != 0

    def start(self, ticks: int) -> None:
        """Wait for ``ticks`` from now on."""
        self.left_ticks = ticks

    def cancel(self) -> None:
        """The attempt that was waited for is no longer needed."""
        self.left_ticks = 0

    def tick(self) -> None:
        """One unit of logical time has passed."""
        self.left_ticks = max(0, self.left_ticks - 1)
