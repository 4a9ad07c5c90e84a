"""The messages of a *rescue*: the checkpoint that survivors write when the coordinator is lost.

1. Each surviving agent (``launch/agent/rescue.py``) sends :class:`RescueRequest` to the snapshot
   managers, all in the same order.  A manager (``snapshot/rescue.py``) serves one agent at a time,
   so one agent does the work while the others wait.
2. That agent gets each manager's :class:`RescueInventory`, and chooses the newest snapshot that the
   survivors can complete.  It has them write it with ``Flush`` orders (``messages.py``).
3. It sends the managers the :class:`RescueResult`, which they pass on to the waiting agents.
"""

from __future__ import annotations

from dataclasses import dataclass

from ftrain.comms.protocol.messages import Held, HeldParity, VersionId

# A rescue is given up after this long without progress.
RESCUE_S_MAX = 600.0


@dataclass(frozen=True, slots=True)
class RescueRequest:
    """Asks a manager to take part in a rescue.  Answered once it serves no other agent."""

    epoch: int  # the number of the last generation that the agent took part in


@dataclass(frozen=True, slots=True)
class RescueInventory:
    """A manager's answer if no agent has finished the rescue yet: what its node holds."""

    held: tuple[Held, ...]  # the ranks' snapshots on this node
    parity: tuple[HeldParity, ...]  # its parity
    withdrawn: tuple[VersionId, ...]  # snapshots that proved wrong, and must not be saved


@dataclass(frozen=True, slots=True)
class RescueResult:
    """The outcome of a rescue.  A manager that has received it answers later requests with it.

    A manager also sends it as a refusal, if the job has gone on to a newer generation.
    """

    saved: bool  # a checkpoint was written, or one that is as new existed already
    text: str  # the outcome, worded for the user


MESSAGES = (RescueRequest, RescueInventory, RescueResult)
