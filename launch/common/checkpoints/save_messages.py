"""The messages of a checkpoint that is requested from outside the script, or awaited in it."""

from __future__ import annotations

from dataclasses import dataclass

from ftrain.comms import wire


@dataclass(frozen=True, slots=True)
class SaveRequest:
    """Asks the coordinator to checkpoint the current step or a later one, and to upload that.

    The request outlasts a recovery and its sender's connection, but not the coordinator.
    """

    cause: str  # for the log, such as "ftrain save"
    request_id: str = ""  # comes back in the answers


@dataclass(frozen=True, slots=True)
class SaveAnswer:
    """What a request waits for, or how it has ended."""

    request_id: str
    text: str
    saved: bool | None = None  # None: another answer follows


@dataclass(frozen=True, slots=True)
class SaveOrder:
    """Tells an agent that its ranks, which have no snapshots, are to checkpoint this step."""

    step: int  # or a later one


@dataclass(frozen=True, slots=True)
class AwaitedAnswer:
    """Tells an agent whether the snapshot that its ranks await a checkpoint of has got one."""

    step: int
    saved: bool


wire.register(SaveRequest, SaveAnswer, SaveOrder, AwaitedAnswer)
