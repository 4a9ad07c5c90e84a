"""What a rule can decide.  Rules return these values, and only ``Membership`` carries them out.

A rule that has nothing to say returns None.  Every decision is true, so ``first() or second()``
asks the second rule only if the first one has no objection.
"""

from __future__ import annotations

from dataclasses import dataclass

from ftrain.comms.protocol.messages import VersionId
from ftrain.recovery.protocol.membership.effects import PlanHandover
from ftrain.recovery.protocol.membership.moves import Move
from ftrain.recovery.protocol.membership.roster import Trouble
from ftrain.recovery.protocol.membership.transitions import Event


@dataclass(frozen=True, slots=True)
class Awaited:
    """The nodes that a phase waits for, the ticks until it stops waiting, and the setting."""

    what: str
    left_ticks: float
    key: str


@dataclass(frozen=True, slots=True)
class Stay:
    """Stay in this phase for now.  A ``reason`` replaces the one that the user sees."""

    reason: str = ""
    awaited: Awaited | None = None

    @staticmethod
    def for_nodes(what: str, left_ticks: float, key: str) -> Stay:
        """Wait for nodes, and give that as the reason."""
        return Stay(f"waiting for {what}", Awaited(what, left_ticks, key))


@dataclass(frozen=True, slots=True)
class Enter:
    """Enter the phase that ``event`` leads to."""

    event: Event
    reason: str


@dataclass(frozen=True, slots=True)
class Grant:
    """Grant the next generation."""


@dataclass(frozen=True, slots=True)
class Replace:
    """Replace the ``leaving`` nodes.  Ranks that train first pause and take a snapshot.

    In a job that moves in place, they train on for up to ``ticks_max`` while the spares get ready.
    """

    leaving: Trouble
    ticks_max: int


@dataclass(frozen=True, slots=True)
class Restart:
    """End the generation at once, and don't count that as a failure.

    Steps since the newest snapshot are lost.  So this is only for ranks that have just saved, or
    can't: anything else that is planned is a :class:`Replace`.

    ``fallback`` says why the ranks are not kept.  With a ``move``, they are kept for it.
    """

    cause: Trouble
    fallback: str = ""
    move: Move | None = None


@dataclass(frozen=True, slots=True)
class HandOver:
    """Begin the handover of ``request``, which takes a generation number of its own."""

    event: Event
    request: PlanHandover


@dataclass(frozen=True, slots=True)
class HandoverFailed:
    """Count a handover that could not write ``version``, or (None) could not be planned."""

    version: VersionId | None
    why: str


@dataclass(frozen=True, slots=True)
class AskStop:
    """Stop the job as a signal would: the ranks pause, and their state is saved."""

    cause: str
    noticed: bool = False  # a cloud's notice sets the deadline, and not the grace period


@dataclass(frozen=True, slots=True)
class GiveUp:
    """No restart helps: save the newest snapshot, and then end the job with ``exit_code``.

    ``event`` leaves the present phase.  It is None where the ranks are stopping already.
    """

    exit_code: int
    reason: str
    event: Event | None = None


@dataclass(frozen=True, slots=True)
class End:
    """End the job now.  Whatever could be saved has been saved."""

    exit_code: int
    reason: str


Decision = (
    Stay | Enter | Grant | Replace | Restart | HandOver | HandoverFailed | AskStop | GiveUp | End
)
