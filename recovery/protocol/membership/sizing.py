"""The interface of the policy that chooses an elastic job's number of nodes.

A policy gets plain values and returns plain values.  It has no way to end a generation, so it can't
skip the pause or the handover that save the ranks' state: ``rules/resizing.py`` carries out its
choices, and ``elastic.py`` has the policy of ``--nnodes MIN:MAX``.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

from ftrain.recovery.protocol.membership.records import SizeState


@dataclass(frozen=True, slots=True, kw_only=True)
class Supply:
    """The nodes that a job has while no rank is alive."""

    # The last generation had this many nodes; 0 before the first generation.
    last_size: int
    # This many nodes may be given ranks now.
    admitted: int
    # A node is running its health check.
    checking: bool = False
    # The coordinator has not heard of these nodes yet.
    unheard: tuple[int, ...] = ()
    # A member of the last generation is absent, and not just draining or in quarantine.
    member_lost: bool = False

    @property
    def is_certain(self) -> bool:
        """Whether no other node is about to be admitted, as far as the job has had it before."""
        return not (self.checking or (self.last_size and self.unheard))


@dataclass(frozen=True, slots=True)
class KeepSize:
    """Go on with as many nodes as before."""


@dataclass(frozen=True, slots=True)
class Resize:
    """Go on with ``size`` nodes, once the newest snapshot is checkpointed."""

    size: int


@dataclass(frozen=True, slots=True)
class TooFew:
    """Wait, because only ``size`` of the ``needed`` nodes are there.

    With ``save``, the nodes checkpoint their snapshots.  The job then ends if no ticks are left.
    """

    size: int
    needed: int
    left_ticks: int
    save: bool


@dataclass(frozen=True, slots=True)
class LastCall:
    """Wait for up to ``wanted`` nodes, although ``size`` would do.

    ``left_ticks`` is None if the wait lasts until the supply is certain.
    """

    size: int
    wanted: int
    left_ticks: int | None


@dataclass(frozen=True, slots=True)
class AwaitFirstNodes:
    """Wait for the nodes with the lowest numbers, so that the last ones become the spares."""


SizeChoice = KeepSize | Resize | TooFew | LastCall | AwaitFirstNodes


class SizePolicy(Protocol):
    """Chooses the number of nodes.  ``sizes`` is what the job remembers of its earlier sizes."""

    @property
    def timeout_ticks(self) -> int:
        """How long the job tries to make the handover that a resize needs."""

    @property
    def keeps_batch(self) -> bool:
        """Whether every size that it chooses keeps the global batch size."""

    def limits(self, sizes: SizeState) -> tuple[int, int]:
        """The lowest and the highest number of nodes."""

    def size_for(self, sizes: SizeState, nodes: int) -> int:
        """How many of so many nodes can train.  The others wait as spares."""

    def choose(self, sizes: SizeState, supply: Supply) -> SizeChoice:
        """No rank is alive: what to do about the size of the next generation."""

    def may_grow(self, sizes: SizeState, size: int) -> bool:
        """Whether a job of ``size`` nodes should look for more."""

    def is_growth_due(self, sizes: SizeState, size: int, newcomers: int, *, trains: bool) -> bool:
        """Whether to add the ``newcomers`` now.  It is asked in each tick in which the job may."""

    def postpone_growth(self) -> None:
        """The handover for a larger size has failed, and the job can keep its size."""

    def granted(self) -> None:
        """A generation begins."""

    def tick(self) -> None:
        """One unit of logical time has passed."""
