"""The pause after each step of a replica group's script."""

import os
import time


class Pace:
    """Pauses ever longer while a group is missing or the file ``<out>-slow`` exists.

    A few steps then leave time for a restart on a busy machine, and take little on an idle one.
    """

    def __init__(self, pause_s: float, groups: int, out: str) -> None:
        self._pause_s, self._groups, self._slow = pause_s, groups, f"{out}-slow"
        self._extra_s = 0.0

    def pause(self, members: tuple[int, ...]) -> None:
        waiting = len(members) < self._groups or os.path.exists(self._slow)
        self._extra_s = min(3.0, 1.5 * self._extra_s + 0.05) if waiting else 0.0
        time.sleep(self._pause_s + self._extra_s)
