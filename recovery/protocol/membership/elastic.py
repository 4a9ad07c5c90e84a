"""Chooses the number of nodes of a job that was launched with ``--nnodes MIN:MAX``."""

from __future__ import annotations

from dataclasses import dataclass

from ftrain.recovery.protocol.membership.records import SizeState
from ftrain.recovery.protocol.membership.sizing import (
    AwaitFirstNodes,
    KeepSize,
    LastCall,
    Resize,
    SizeChoice,
    Supply,
    TooFew,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class ElasticPolicy:
    """The user's settings, with times in ticks."""

    nodes_min: int
    # Once there are enough nodes, the job waits this long for more.
    last_call_ticks: int
    # The job waits this long for ``nodes_min`` nodes, or for a handover.
    timeout_ticks: int
    # These numbers of nodes keep the global batch size.  If there are none, any number will do.
    sizes: tuple[int, ...] = ()


class ElasticSize:
    """The ``SizePolicy`` that uses as many nodes as there are, up to ``nodes_max``.

    Each resize costs a checkpoint and a restart, so it waits a **last call** for further nodes.
    """

    def __init__(self, settings: ElasticPolicy, nodes_max: int) -> None:
        self._settings = settings
        self._nodes_max = nodes_max
        self._now = 0
        self._waiting_since: dict[str, int] = {}
        self._grows_from = 0

    @property
    def timeout_ticks(self) -> int:
        """How long the job tries to make the handover that a resize needs."""
        return self._settings.timeout_ticks

    @property
    def keeps_batch(self) -> bool:
        """Whether every size that it chooses keeps the global batch size."""
        return bool(self._settings.sizes)

    @property
    def growth_is_postponed(self) -> bool:
        """Whether the job stays at its size for now, because a handover has failed."""
        return self._now < self._grows_from

    def limits(self, sizes: SizeState) -> tuple[int, int]:
        """The lowest and the highest number of nodes."""
        if sizes.pinned:
            return sizes.proven, sizes.proven
        if allowed := self._settings.sizes:
            return min(allowed), max(allowed)
        return self._settings.nodes_min, self._nodes_max

    def size_for(self, sizes: SizeState, nodes: int) -> int:
        """How many of so many nodes can train.  The others wait as spares."""
        _, high = self.limits(sizes)
        nodes = min(nodes, high)
        return max((size for size in self._settings.sizes if size <= nodes), default=nodes)

    def choose(self, sizes: SizeState, supply: Supply) -> SizeChoice:
        """No rank is alive: what to do about the size of the next generation."""
        low, high = self.limits(sizes)
        if supply.last_size >= low and self.growth_is_postponed:
            high = min(high, supply.last_size)
        size = self.size_for(sizes, min(high, supply.admitted))
        if size == supply.last_size >= low and not (supply.checking and size < high):
            return KeepSize()
        if size < low:
            return self._wait_for_minimum(size, low, supply)
        if size < high and (last_call := self._last_call(size, high, supply)):
            return last_call
        if not supply.last_size and size == high > min(supply.unheard, default=high):
            return AwaitFirstNodes()
        return Resize(size)

    def may_grow(self, sizes: SizeState, size: int) -> bool:
        """Whether a job of ``size`` nodes should look for more."""
        _, high = self.limits(sizes)
        return size < high and not self.growth_is_postponed

    def is_growth_due(self, sizes: SizeState, size: int, newcomers: int, *, trains: bool) -> bool:
        """Grow after the last call, or at once if the job ``trains`` and would then be full."""
        if not newcomers:
            self._waiting_since.pop("arrival", None)
            return False
        _, high = self.limits(sizes)
        late = self._waited("arrival") >= self._settings.last_call_ticks
        return late or (trains and size + newcomers == high)

    def postpone_growth(self) -> None:
        """Don't try to grow again for as long as the job would have tried the handover."""
        self._grows_from = self._now + self._settings.timeout_ticks

    def granted(self) -> None:
        """A generation begins, so each wait gets its whole time again."""
        self._waiting_since.clear()

    def tick(self) -> None:
        """One unit of logical time has passed."""
        self._now += 1

    def _wait_for_minimum(self, size: int, low: int, supply: Supply) -> TooFew:
        settings = self._settings
        self._waiting_since.pop("last call", None)
        waited = self._waited("minimum")
        # The survivors may be lost too while the job waits, so their state is saved early.
        save = supply.is_certain and waited >= min(settings.last_call_ticks, settings.timeout_ticks)
        return TooFew(size, low, settings.timeout_ticks - waited, save)

    def _last_call(self, size: int, high: int, supply: Supply) -> LastCall | None:
        if not supply.is_certain:
            return LastCall(size, high, None)
        left_ticks = self._settings.last_call_ticks - self._waited("last call")
        # A member that is drained or quarantined will not come back, so it is not waited for.
        missing = size < supply.last_size and supply.member_lost
        if left_ticks > 0 and (missing or not supply.last_size):
            return LastCall(size, high, left_ticks)
        return None

    def _waited(self, what: str) -> int:
        """The ticks since this was first asked in the present generation."""
        return self._now - self._waiting_since.setdefault(what, self._now)
