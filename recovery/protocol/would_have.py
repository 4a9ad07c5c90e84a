"""What ftrain would have done to a job that it only watches, and what watching has cost."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from enum import StrEnum

from ftrain.recovery.protocol.timeouts import WAIT_MARGIN


class Action(StrEnum):
    """What ftrain does to a job that it protects."""

    RESTART = "restart"
    SWAP = "swap"
    STOP = "stop"


_IN_WORDS = {
    Action.RESTART: "restarted the ranks",
    Action.SWAP: "replaced the node with a spare",
    Action.STOP: "saved and stopped the job",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class WouldHave:
    """An action that was not taken.  It is reported again if the job goes on by itself."""

    action: Action
    cause: str  # a verdict's syndrome, or silent_node | stall | failure
    epoch: int
    step: int
    ranks: tuple[int, ...] = ()
    nodes: tuple[int, ...] = ()
    waited_s: float = 0.0  # how long the cause has lasted so far, if it is a wait
    setting: str = ""  # the key of the timeout that has passed, if there is one
    went_on: bool = False

    @property
    def key(self) -> tuple[str, int, int, tuple[int, ...], tuple[int, ...]]:
        """This is equal in both reports of one action, and differs between those of a launch."""
        return self.cause, self.epoch, self.step, self.ranks, self.nodes

    @property
    def text(self) -> str:
        """The action, for a message."""
        return f"ftrain would have {_IN_WORDS[self.action]}"

    @property
    def sufficient_s(self) -> int:
        """A value of ``setting`` with which ftrain would have let this wait end."""
        return math.ceil(WAIT_MARGIN * self.waited_s)

    def ended(self, later_s: float) -> WouldHave:
        """The job has gone on by itself, that long after the action would have been taken."""
        return replace(self, waited_s=round(self.waited_s + later_s, 3), went_on=True)

    def ended_text(self) -> str:
        """The message for the result of :meth:`ended`."""
        text = f"the job has gone on by itself after {self.waited_s:.1f} s, where {self.text}"
        return f"{text}: {self.setting}={self.sufficient_s} avoids that" if self.setting else text


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchCost:
    """What watching has cost on one node since a generation began.  A later record replaces it."""

    epoch: int
    node: int
    watched_s: float  # since the ranks were started
    steps: int  # that they have done in that time
    # These two are of the rank that has the highest.  The training thread has spent them in
    # ftrain's imports and set-up, and in its hooks.
    start_s: float
    hooks_s: float
    agent_cpu_s: float  # on another core
