"""Messages with which an agent has the surviving managers write a checkpoint."""

from __future__ import annotations

from dataclasses import dataclass

from ftrain.comms.protocol.messages import Held, HeldParity, VersionId

RESCUE_S_MAX = 600.0  # without progress


@dataclass(frozen=True, slots=True)
class RescueRequest:
    """Answered once no other agent is being served; ``Flush`` orders may follow."""

    epoch: int  # of the asker's last formation


@dataclass(frozen=True, slots=True)
class RescueInventory:
    """The answer, if nobody has finished the rescue yet."""

    held: tuple[Held, ...]
    parity: tuple[HeldParity, ...]
    withdrawn: tuple[VersionId, ...]


@dataclass(frozen=True, slots=True)
class RescueResult:
    """Sent to the managers at the end, and their answer to every later request."""

    saved: bool
    text: str


MESSAGES = (RescueRequest, RescueInventory, RescueResult)
