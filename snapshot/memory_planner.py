"""Keeps a node's memory plan up to date with the ranks' sizes, the job's level and the host.

A *plan* says how many slots each rank gets, where a slot holds one snapshot, and whether the node
holds parity. Its *level* is one of, from the highest: all slots, two slots (*lean*), no parity, and
checkpoints alone. ``protocol/memory_plan.py`` computes the highest plan that fits, and
``slot_count.py`` frees the slots that a plan has no room for.

The level *steps down* on these occasions, and never rises within a generation:

- A rank asks for memory, or a commit shows whether parity is needed (``_fit``).
- The host runs short of memory, or the kernel kills a process (``check``).
- A round's parity does not fit (``parity_refused``).
- Another node has stepped down (``set_group``). Each node reports its level, and the coordinator
  passes the lowest on to all nodes and to later generations, which ``epoch`` counts.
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

# Snapshots that take less than this share of the memory are never blamed for a shortage.
_NEGLIGIBLE_SHARE = 0.01
# A step down after an OOM kill has to free at least this share of what the snapshots hold.
_FREED_SHARE_MIN = 0.02
# A node is near its limit while it has less than this many margins free, where the margin is what a
# plan leaves free for the job. It still counts as near for _NEAR_S afterwards, because the peaks
# recur with each training step.
_NEAR_MARGINS = 2
_NEAR_S = 10.0


class MemoryPlanner:
    """Decides how many slots the ranks of a node get, and whether the node holds parity.

    The ``Manager`` owns it, and it runs in the event loop.

    Args:
        automatic: whether lean mode is allowed, in which a rank gets fewer slots than configured.
        on_drop: gets ``(rank, slot)`` of each freed slot, for the agent to close.
        on_chosen: gets a warning if the user's settings forbid a step down that is needed.
        lean_above: a state that takes more than this share of the memory is lean by default.
        checkpoints: whether the job writes checkpoints, and so may do without snapshots.
        host_nodes: how many of the job's nodes share this host's memory.
        on_change: called when :attr:`plan` or :attr:`report` may have changed.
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
        self.report = NodeMemory()  # for the coordinator, which gets it through the agent
        self._store = store
        self._rules = SlotRules(store.custody.slots_per_rank, automatic, lean_above)
        self._checkpoints = checkpoints
        self._host_nodes = host_nodes
        self._on_forbidden = on_chosen
        self._on_change = on_change

        self._level = MemoryLevel.FULL
        self._reason = ""  # why the level is not higher; "" if this node does not know
        self._takes_snapshots = True  # False if the generation began with checkpoints alone
        self._parity_share = 0.0  # the size of one round's parity, relative to the state
        self._needs_parity: bool | None = None  # None: no snapshot has committed yet
        self._replicated = False  # other nodes hold the same state
        # The sizes of a slot and of a frozen block that each rank has asked for in this generation.
        self._slot_bytes: dict[int, int] = {}
        self._block_bytes: dict[int, int] = {}
        self._has_warned_forbidden = False
        self._dies_in_oom_kill = oom_kills_all()  # an OOM kill would end the whole container
        self._near_until_s = 0.0  # until when the node counts as near its limit

    # ------------------------------------------------------------ the plan

    @property
    def state(self) -> StateSize:
        """The size of the local ranks' state, as far as they have asked for memory or hold some."""
        store = self._store
        slot_bytes = 0
        frozen_bytes = 0
        for rank in store.custody.local_ranks:
            sizes = [store.slot_bytes(rank, slot) for slot in store.allocated(rank)]
            slot_bytes += max(self._slot_bytes.get(rank, 0), min(sizes, default=0))
            newest_block_bytes = sum(block.nbytes for block in store.blocks.of(rank)[:1])
            frozen_bytes += self._block_bytes.get(rank, newest_block_bytes)
        # Until the first commit shows otherwise, the state is assumed to need parity.
        parity_share = 0.0 if self._needs_parity is False else self._parity_share
        return StateSize(slot_bytes, frozen_bytes, parity_share)

    @property
    def plan(self) -> MemoryPlan:
        """The plan at the current level."""
        return self._plan_at(self._level)

    @property
    def has_parity(self) -> bool:
        """Whether the current level allows the node to hold parity."""
        return self._level > MemoryLevel.NO_PARITY

    def describe(self) -> str:
        """Say what the plan keeps, why, and which failures it covers; "" before any commit."""
        if self._needs_parity is None:
            return ""
        plan = self.plan
        because = f", because {self._reason}" if self._reason else ""
        return f"{memory_text.choice_text(plan)}{because}. {self._coverage_text(plan)}"

    # ------------------------------------------------------------ inputs

    def set_group(self, group: SetGroup) -> None:
        """Apply a new or repeated membership, which carries the lowest level of the job's nodes."""
        # A parity group (`guards`) of n nodes that tolerates m losses needs m / (n - m).
        self._parity_share = group.parity / max(1, len(group.guards) - group.parity)
        self._takes_snapshots = group.memory is not MemoryLevel.CHECKPOINTS
        if group.epoch > self.report.epoch:
            self._reason = self._reason if group.memory == self._level else ""
            self._level = group.memory
            self._slot_bytes = {}
            self._block_bytes = {}
            self.report = NodeMemory(group.epoch, group.memory)
            self._near_until_s = 0.0
            self.slots.new_generation()
        elif group.memory < self._level:
            self._level = group.memory
            self._reason = ""
        self._apply()

    def committed(self, *, needs_parity: bool, replicated: bool) -> None:
        """Take in a commit, which shows whether the state needs parity, and plan again on a change.

        ``replicated`` says that other nodes' copies alone cover the loss of one node.
        """
        self.slots.committed()
        if (needs_parity, replicated) != (self._needs_parity, self._replicated):
            self._needs_parity = needs_parity
            self._replicated = replicated
            # If the memory can't be read, a parity round that does not fit steps down later.
            with suppress(OSError):
                self._fit(self._room())

    async def slots_for(self, rank: int, nbytes: int) -> Sequence[int]:
        """Plan for a rank that needs slots of ``nbytes``, and return the slots that it should have.

        ``RankServer.grow`` calls it before each allocation. It may step down, and then waits for
        the surplus slots to be freed. Raises MemoryShortError if no plan with snapshots fits.
        """
        store = self._store
        allocated = store.allocated(rank)
        fitting = [slot for slot in allocated if store.slot_bytes(rank, slot) >= nbytes]
        if allocated and fitting == allocated and len(fitting) >= self.slots.count:
            return allocated  # slots that the rank already has are never refused

        self._admit(self._slot_bytes, rank, nbytes)
        await self.slots.without_surplus()
        return self.slots.wanted(rank)

    def admit_block(self, rank: int, nbytes: int) -> None:
        """Plan for a rank's new frozen block; raises MemoryShortError if no plan has room."""
        self._admit(self._block_bytes, rank, nbytes)

    def parity_refused(self, why: str) -> None:
        """Step down to no parity, because a round's parity did not fit.

        That can happen despite the plan, for example if other nodes have a larger state.
        """
        self._step_down(MemoryLevel.NO_PARITY, why)
        self._apply()

    def check(self, *, killed: bool = False) -> int | None:
        """Step down if memory is short, or if the kernel has ``killed`` a process for lack of it.

        ``MemoryWatch`` calls it periodically. Returns how many more bytes the job may take before a
        check has to act, which is negative during a shortage. Returns None if the snapshots are too
        small to matter, or have nothing left to give.
        """
        if not self.report.may_give_way:
            return None

        memory = host_memory()
        margin = margin_bytes(self.state, memory.limit_bytes // self._host_nodes)
        headroom = memory.free_bytes - margin * self._host_nodes
        # While the last step down has yet to release its memory, a shortage is no reason for more.
        if killed or (headroom < 0 and self.slots.is_settled):
            with suppress(OSError):
                self._give_memory_back(memory.free_bytes // self._host_nodes, killed=killed)

        if self._dies_in_oom_kill:
            bytes_until_near = memory.free_bytes - _NEAR_MARGINS * margin * self._host_nodes
            with suppress(OSError):
                self._prepare_for_kill(is_near=bytes_until_near < 0)
            if bytes_until_near >= 0:  # getting near the limit is what a check has to notice next
                headroom = bytes_until_near

        is_exhausted = self._level is MemoryLevel.CHECKPOINTS or self._has_warned_forbidden
        return None if is_exhausted else headroom

    # ------------------------------------------------------------ choosing the level

    def _room(self) -> Room:
        """Measure this node's share of the memory; OSError if the process is out of descriptors."""
        # Read this before the free memory. In the other order, pages that a thread allocates in
        # between would count both as free and as held.
        held = held_bytes()
        memory = host_memory()
        usable_bytes = held + memory.free_bytes // self._host_nodes
        limit_bytes = memory.limit_bytes // self._host_nodes
        return Room(limit_bytes, usable_bytes, self._store.budget.allowed_bytes)

    def _admit(self, sizes: dict[int, int], rank: int, nbytes: int) -> None:
        """Record in ``sizes`` that the rank needs ``nbytes``, and step down as far as that takes.

        If no plan with snapshots would fit, it changes nothing and raises MemoryShortError.
        """
        try:
            room = self._room()
        except OSError as error:
            raise MemoryShortError(f"the free memory can't be read: {error}") from None

        old_sizes = dict(sizes)
        sizes[rank] = nbytes
        state = self.state
        if plan_memory(state, room, self._rules, self._level).level > MemoryLevel.CHECKPOINTS:
            self._fit(room)
            return

        sizes.clear()
        sizes.update(old_sizes)
        if self._level is MemoryLevel.CHECKPOINTS:
            raise MemoryShortError(self._reason or "memory is short")
        *_, least, _ = possible_plans(state, self._rules)  # the last plan has no snapshots
        lean = self._rules.may_be_lean
        raise MemoryShortError(memory_text.refusal_text(least, state, room, lean=lean))

    def _fit(self, room: Room) -> None:
        """Lower the level until the plan fits the current state into ``room``.

        This never ends snapshots. Only a refused reservation or a shortage does that.
        """
        state = self.state
        rules = self._rules

        # A large state is lean by default. A `lean_above` of 0 means that the user asked for lean
        # mode, which needs no reason.
        default = default_level(state, room.limit_bytes, rules)
        self._level = min(self._level, default)
        if self._level is default is MemoryLevel.LEAN and rules.lean_above:
            self._reason = memory_text.large_state_text(state, room)

        # Parity is given up only once a commit has shown that the state needs it. Until then, a
        # plan may fail to fit merely because it reserves room for parity.
        lowest = MemoryLevel.LEAN if rules.may_be_lean else MemoryLevel.FULL
        if self._needs_parity:
            lowest = MemoryLevel.NO_PARITY
        level = max(plan_memory(state, room, rules).level, lowest)

        # The job may already be at this level, without this node having given a reason for it.
        lacks_reason = level == self._level < default and not self._reason
        if level < self._level or lacks_reason:
            *_, next_higher = (plan for plan in possible_plans(state, rules) if plan.level > level)
            self._reason = memory_text.no_room_text(next_higher, state, room)
            self._level = level
            # Only the loss of parity gets a warning, because lean mode still covers every failure.
            if level is MemoryLevel.NO_PARITY:
                self._step_down(level, self._reason)
        self._apply()

    def _give_memory_back(self, free_bytes: int, *, killed: bool) -> None:
        """Step down so that the job gets memory back, after a shortage or an OOM kill."""
        room = self._room()
        held = held_bytes()
        cause = memory_text.shortage_text(free_bytes, held, room.limit_bytes, killed=killed)
        step_down_bytes = self._step_down_bytes(held)
        if killed:
            # The free memory says nothing about the peak that caused the kill. So ignore it, and
            # take the highest plan that is smaller than what the snapshots hold.
            room = Room(room.limit_bytes, room.limit_bytes, step_down_bytes)
        level = plan_memory(self.state, room, self._rules, self._level).level

        # Without checkpoints the snapshots are the only copy, so at most parity is given up.
        if level is MemoryLevel.CHECKPOINTS and not self._checkpoints:
            self._warn_forbidden(cause)
            level = min(self._level, MemoryLevel.NO_PARITY)
            if self._plan_at(level).nbytes > step_down_bytes:
                return

        if killed or level < self._level:
            self._step_down(level, cause)
            self.report = replace(self.report, short=True, killed=killed or self.report.killed)
            self._apply()

    def _step_down_bytes(self, held: int) -> int:
        """Return the most that a plan may take to count as a step down from ``held`` bytes."""
        # After a shortage, the plan may already be smaller than what is held. Completing that step
        # down may then be enough, so the current plan can qualify.
        current_bytes = held if self.report.short else min(held, self.plan.nbytes)
        return int((1 - _FREED_SHARE_MIN) * current_bytes)

    def _prepare_for_kill(self, *, is_near: bool) -> None:
        """Report in advance the level to continue at, should an OOM kill end this whole container.

        This process could not react to such a kill. So while the node is near its limit, it keeps
        the step down that a kill would call for in ``report.after_kill``.
        """
        now_s = time.monotonic()
        if is_near:
            self._near_until_s = now_s + _NEAR_S

        level = self._level
        held = held_bytes() if now_s < self._near_until_s else 0
        if held:
            limit_bytes = host_memory().limit_bytes // self._host_nodes
            room = Room(limit_bytes, limit_bytes, self._step_down_bytes(held))
            level = plan_memory(self.state, room, self._rules, self._level).level

        is_allowed = self._checkpoints or level > MemoryLevel.CHECKPOINTS
        after_kill = level if level < self._level and is_allowed else None
        if after_kill != self.report.after_kill:
            self.report = replace(self.report, after_kill=after_kill)
            self._on_change()

    def _warn_forbidden(self, cause: str) -> None:
        """Warn once that snapshots can't be given up, because the job has no checkpoints."""
        if not self._has_warned_forbidden:
            self._has_warned_forbidden = True
            self._on_forbidden(f"{cause}. {memory_text.CHECKPOINTS_FORBIDDEN}")

    def _plan_at(self, level: MemoryLevel) -> MemoryPlan:
        """Return the highest plan up to ``level`` that the settings allow, even if too large."""
        return next(plan for plan in possible_plans(self.state, self._rules) if plan.level <= level)

    def _step_down(self, level: MemoryLevel, cause: str) -> None:
        """Lower the level, and put a warning into the report. :meth:`_apply` has to follow."""
        self._level = min(level, self._level)
        self._reason = cause

        plan = self.plan
        takes = f", in {in_words(plan.nbytes)}" if plan.nbytes else ""
        forbidden = "" if self._rules.may_be_lean else f" ({memory_text.LEAN_FORBIDDEN})"
        choice = f"{memory_text.choice_text(plan)}{takes}{forbidden}"
        warning = f"{cause}: stepping down to {choice}. {self._coverage_text(plan)}"
        self.report = replace(self.report, warning=warning)

    def _coverage_text(self, plan: MemoryPlan) -> str:
        return memory_text.coverage_text(
            plan, replicated=self._replicated, checkpoints=self._checkpoints
        )

    def _apply(self) -> None:
        """Put the current level into effect: update the report, and set the number of slots."""
        limit_bytes = host_memory().limit_bytes // self._host_nodes
        # Once the snapshots are large enough to matter, they stay so for the whole generation.
        negligible_bytes = _NEGLIGIBLE_SHARE * limit_bytes
        matters = self.report.may_give_way or self.plan.nbytes > negligible_bytes > 0
        self.report = replace(self.report, level=self._level, may_give_way=matters)

        # If snapshots end in mid-generation, one slot stays, because the newest snapshot has to be
        # kept until it is in a checkpoint.
        self.slots.set_count(max(self.plan.slots, int(self._takes_snapshots)))
        self._on_change()

    def _may_borrow(self) -> bool:
        """Whether the plan still fits with one more slot for each rank."""
        try:
            state = self.state
            room = self._room()
        except OSError:
            return False
        total_bytes = max(held_bytes(), self.plan.nbytes) + state.slot_bytes
        return self.slots.count >= LEAN_SLOTS and total_bytes <= budget_bytes(state, room)
