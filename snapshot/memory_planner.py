"""Keeps a node's memory plan up to date with the ranks' sizes, the job's level and the host.

The level only falls within a generation.  The node reports it, and the coordinator passes the
lowest level on to all nodes, and to later generations.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace

from ftrain.comms.errors import MemoryShortError
from ftrain.comms.host.host_memory import host_memory
from ftrain.comms.host.process import oom_kills_all
from ftrain.comms.protocol.messages import MemoryLevel, NodeMemory
from ftrain.snapshot import memory_text
from ftrain.snapshot.memory import held_bytes, in_words
from ftrain.snapshot.protocol.custody import LEAN_SLOTS
from ftrain.snapshot.protocol.memory_plan import (
    LARGE_STATE,
    MemoryPlan,
    Room,
    SlotRules,
    StateSize,
    budget_bytes,
    default_level,
    margin_bytes,
    plan_memory,
    possible_plans,
)
from ftrain.snapshot.protocol.messages import SetGroup
from ftrain.snapshot.slot_count import SlotCount
from ftrain.snapshot.store import SlotStore

_NEGLIGIBLE = 0.01  # of the memory: smaller snapshots are never blamed for a shortage
_FREED_MIN = 0.02  # of what is held: a step down after a kill has to free more
_NEAR_MARGINS = 2  # with less free memory than this, a node is near its limit
_NEAR_S = 10.0  # and it counts as near for so long afterwards, because peaks come with each step


class MemoryPlanner:
    """Decides how many slots the ranks of a node get, and whether it holds parity.

    Args:
        automatic: whether it may give a rank fewer slots than configured.
        on_drop: the memory of a rank's slot was given back.
        on_chosen: receives a warning that the user's settings forbid a step down.
        lean_above: see :class:`SlotRules`.
        checkpoints: whether the job has them, and so may do without snapshots.
        host_nodes: that share this host's memory.
        on_change: :attr:`plan` or :attr:`report` may have changed.
    """

    def __init__(
        self,
        store: SlotStore,
        *,
        automatic: bool,
        on_drop: Callable[[int, int], None],
        on_chosen: Callable[[str], None],
        lean_above: float = LARGE_STATE,
        checkpoints: bool = True,
        host_nodes: int = 1,
        on_change: Callable[[], None] = lambda: None,
    ) -> None:
        self.slots = SlotCount(store, on_drop, self._may_borrow)
        self.report = NodeMemory()
        self._store = store
        self._rules = SlotRules(store.custody.slots_per_rank, automatic, lean_above)
        self._checkpoints = checkpoints
        self._host_nodes = host_nodes
        self._on_forbidden = on_chosen
        self._on_change = on_change
        self._level = MemoryLevel.FULL
        self._reason = ""  # for that level
        self._takes_snapshots = True  # in this generation
        self._parity_share = 0.0
        self._needs_parity: bool | None = None  # None: no snapshot has committed yet
        self._replicated = False
        self._slot_bytes: dict[int, int] = {}  # by rank, as requested
        self._block_bytes: dict[int, int] = {}
        self._told_forbidden = False
        self._dies_in_oom_kill = oom_kills_all()
        self._near_until_s = 0.0

    # ------------------------------------------------------------ the plan

    @property
    def state(self) -> StateSize:
        """The state of the local ranks, as far as they have asked for memory."""
        store = self._store
        slot_bytes = frozen_bytes = 0
        for rank in store.custody.local_ranks:
            sizes = [store.slot_bytes(rank, slot) for slot in store.allocated(rank)]
            slot_bytes += max(self._slot_bytes.get(rank, 0), min(sizes, default=0))
            newest = sum(block.nbytes for block in store.blocks.of(rank)[:1])
            frozen_bytes += self._block_bytes.get(rank, newest)
        parity_share = 0.0 if self._needs_parity is False else self._parity_share
        return StateSize(slot_bytes, frozen_bytes, parity_share)

    @property
    def plan(self) -> MemoryPlan:
        """The plan in force."""
        return self._plan_at(self._level)

    @property
    def has_parity(self) -> bool:
        """Whether the node may hold parity."""
        return self._level > MemoryLevel.NO_PARITY

    def describe(self) -> str:
        """What was chosen, why, and what it covers; "" while that is not known yet."""
        if self._needs_parity is None:
            return ""
        plan = self.plan
        because = f", because {self._reason}" if self._reason else ""
        return f"{memory_text.choice_text(plan)}{because}. {self._coverage(plan)}"

    # ------------------------------------------------------------ inputs

    def set_group(self, group: SetGroup) -> None:
        """Apply a new or repeated membership, with the job's level."""
        self._parity_share = group.parity / max(1, len(group.guards) - group.parity)
        self._takes_snapshots = group.memory is not MemoryLevel.CHECKPOINTS
        if group.epoch > self.report.epoch:
            self._reason = self._reason if group.memory == self._level else ""
            self._level = group.memory
            self._slot_bytes, self._block_bytes = {}, {}
            self.report = NodeMemory(group.epoch, group.memory)
            self._near_until_s = 0.0
            self.slots.new_generation()
        elif group.memory < self._level:
            self._level, self._reason = group.memory, ""
        self._apply()

    def committed(self, *, needs_parity: bool, replicated: bool) -> None:
        """A snapshot has committed, which shows whether other nodes hold the same state."""
        self.slots.committed()
        if (needs_parity, replicated) != (self._needs_parity, self._replicated):
            self._needs_parity, self._replicated = needs_parity, replicated
            with suppress(OSError):  # a round that does not fit has the same effect
                self._fit(self._room())

    async def slots_for(self, rank: int, nbytes: int) -> Sequence[int]:
        """The slots of ``rank`` that are to grow to ``nbytes``; raises MemoryShortError."""
        store = self._store
        allocated = store.allocated(rank)
        fitting = [slot for slot in allocated if store.slot_bytes(rank, slot) >= nbytes]
        if allocated and fitting == allocated and len(fitting) >= self.slots.count:
            return allocated  # what is taken already is never refused
        self._admit(self._slot_bytes, rank, nbytes)
        await self.slots.without_surplus()
        return self.slots.wanted(rank)

    def admit_block(self, rank: int, nbytes: int) -> None:
        """A rank is about to get a frozen block; raises MemoryShortError."""
        self._admit(self._block_bytes, rank, nbytes)

    def parity_refused(self, why: str) -> None:
        """A round's parity did not fit, as if other nodes have a larger state."""
        self._step_down(MemoryLevel.NO_PARITY, why)
        self._apply()

    def check(self, *, killed: bool = False) -> int | None:
        """Step down if memory is short, or the kernel has ``killed`` a process for it.

        Returns how much more the job may take before the next check has to act; None if the
        snapshots are too small to matter, or have nothing left to give.
        """
        if not self.report.may_give_way:
            return None
        memory = host_memory()
        margin = margin_bytes(self.state, memory.limit_bytes // self._host_nodes)
        headroom = memory.free_bytes - margin * self._host_nodes
        if killed or (headroom < 0 and self.slots.is_settled):
            with suppress(OSError):
                self._give_way(memory.free_bytes // self._host_nodes, killed=killed)
        if self._dies_in_oom_kill:
            far_bytes = memory.free_bytes - _NEAR_MARGINS * margin * self._host_nodes
            with suppress(OSError):
                self._prepare_for_kill(is_near=far_bytes < 0)
            headroom = headroom if far_bytes < 0 else far_bytes
        is_over = self._level is MemoryLevel.CHECKPOINTS or self._told_forbidden
        return None if is_over else headroom

    # ------------------------------------------------------------ inside

    def _room(self) -> Room:
        """Raises OSError if the process is out of descriptors."""
        held = held_bytes()  # first: memory that is allocated meanwhile must not count twice
        memory = host_memory()
        usable_bytes = held + memory.free_bytes // self._host_nodes
        limit_bytes = memory.limit_bytes // self._host_nodes
        return Room(limit_bytes, usable_bytes, self._store.budget.allowed_bytes)

    def _admit(self, sizes: dict[int, int], rank: int, nbytes: int) -> None:
        try:
            room = self._room()
        except OSError as error:
            raise MemoryShortError(f"the free memory can't be read: {error}") from None
        before = dict(sizes)
        sizes[rank] = nbytes
        state = self.state
        if plan_memory(state, room, self._rules, self._level).level > MemoryLevel.CHECKPOINTS:
            self._fit(room)
            return
        sizes.clear()
        sizes.update(before)
        if self._level is MemoryLevel.CHECKPOINTS:
            raise MemoryShortError(self._reason or "memory is short")
        *_, least, _ = possible_plans(state, self._rules)
        lean = self._rules.may_be_lean
        raise MemoryShortError(memory_text.refusal_text(least, state, room, lean=lean))

    def _fit(self, room: Room) -> None:
        """Follow a larger state.  Only a refused reservation or a shortage ends snapshots."""
        state, rules = self.state, self._rules
        default = default_level(state, room.limit_bytes, rules)
        self._level = min(self._level, default)
        if self._level is default is MemoryLevel.LEAN and rules.lean_above:
            self._reason = memory_text.large_state_text(state, room)
        lowest = MemoryLevel.LEAN if rules.may_be_lean else MemoryLevel.FULL
        if self._needs_parity:
            lowest = MemoryLevel.NO_PARITY
        level = max(plan_memory(state, room, rules).level, lowest)
        is_news = level < self._level or (level == self._level < default and not self._reason)
        if is_news:
            *_, wanted = (plan for plan in possible_plans(state, rules) if plan.level > level)
            self._level, self._reason = level, memory_text.no_room_text(wanted, state, room)
        if is_news and level is MemoryLevel.NO_PARITY:  # lean mode still covers every failure
            self._step_down(level, self._reason)
        self._apply()

    def _give_way(self, free_bytes: int, *, killed: bool) -> None:
        room, held = self._room(), held_bytes()
        cause = memory_text.shortage_text(free_bytes, held, room.limit_bytes, killed=killed)
        less_bytes = self._less_bytes(held)
        if killed:  # the free memory says nothing about the peak
            room = Room(room.limit_bytes, room.limit_bytes, less_bytes)
        level = plan_memory(self.state, room, self._rules, self._level).level
        if level is MemoryLevel.CHECKPOINTS and not self._checkpoints:
            self._tell_forbidden(cause)
            level = min(self._level, MemoryLevel.NO_PARITY)
            if self._plan_at(level).nbytes > less_bytes:
                return
        if killed or level < self._level:
            self._step_down(level, cause)
            self.report = replace(self.report, short=True, killed=killed or self.report.killed)
            self._apply()

    def _less_bytes(self, held: int) -> int:
        """The most that a plan may take to count as a step down."""
        # A step down that has not freed its memory yet may be enough.
        too_much = held if self.report.short else min(held, self.plan.nbytes)
        return int((1 - _FREED_MIN) * too_much)

    def _prepare_for_kill(self, *, is_near: bool) -> None:
        """Report the step down that a kill calls for in advance, because it ends this process."""
        now_s = time.monotonic()
        if is_near:
            self._near_until_s = now_s + _NEAR_S
        level = self._level
        if now_s < self._near_until_s and (held := held_bytes()):
            limit_bytes = host_memory().limit_bytes // self._host_nodes
            room = Room(limit_bytes, limit_bytes, self._less_bytes(held))
            level = plan_memory(self.state, room, self._rules, self._level).level
        is_allowed = self._checkpoints or level > MemoryLevel.CHECKPOINTS
        after_kill = level if level < self._level and is_allowed else None
        if after_kill != self.report.after_kill:
            self.report = replace(self.report, after_kill=after_kill)
            self._on_change()

    def _tell_forbidden(self, cause: str) -> None:
        if not self._told_forbidden:
            self._told_forbidden = True
            self._on_forbidden(f"{cause}. {memory_text.CHECKPOINTS_FORBIDDEN}")

    def _plan_at(self, level: MemoryLevel) -> MemoryPlan:
        return next(plan for plan in possible_plans(self.state, self._rules) if plan.level <= level)

    def _step_down(self, level: MemoryLevel, cause: str) -> None:
        self._level, self._reason = min(level, self._level), cause
        plan = self.plan
        takes = f", in {in_words(plan.nbytes)}" if plan.nbytes else ""
        forbidden = "" if self._rules.may_be_lean else f" ({memory_text.LEAN_FORBIDDEN})"
        choice = f"{memory_text.choice_text(plan)}{takes}{forbidden}"
        warning = f"{cause}: stepping down to {choice}. {self._coverage(plan)}"
        self.report = replace(self.report, warning=warning)

    def _coverage(self, plan: MemoryPlan) -> str:
        replicated, checkpoints = self._replicated, self._checkpoints
        return memory_text.coverage_text(plan, replicated=replicated, checkpoints=checkpoints)

    def _apply(self) -> None:
        limit_bytes = host_memory().limit_bytes // self._host_nodes
        matters = self.report.may_give_way or self.plan.nbytes > _NEGLIGIBLE * limit_bytes > 0
        self.report = replace(self.report, level=self._level, may_give_way=matters)
        # The newest snapshot stays until it is in a checkpoint.
        self.slots.set_count(max(self.plan.slots, int(self._takes_snapshots)))
        self._on_change()

    def _may_borrow(self) -> bool:
        """Whether the plan still fits with one more slot for each rank."""
        try:
            state, room = self.state, self._room()
        except OSError:
            return False
        total_bytes = max(held_bytes(), self.plan.nbytes) + state.slot_bytes
        return self.slots.count >= LEAN_SLOTS and total_bytes <= budget_bytes(state, room)
