"""Runs a manager's part in agreeing on the steps at which all ranks take snapshots.

Each rank sends a :class:`Wish` with the intervals that it can afford. The managers pass the longest
up their tree, and the root issues a :class:`Schedule`. ``protocol/schedule.py`` has that state
machine, and this file gives it its messages and ticks.

The ranks get the schedule in a :class:`ScheduleStatus`. That also says whether a checkpoint waits
for a snapshot, and what parity rounds cost, which the ranks need to choose their intervals.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import replace

from ftrain.comms.driver import Driver
from ftrain.comms.protocol.ready import Address
from ftrain.comms.timers import aligned_delay_s
from ftrain.snapshot.protocol.messages import SetGroup
from ftrain.snapshot.protocol.schedule import Schedule, Scheduler, ScheduleStatus, Wish

_TICK_S = 1.0  # wishes and schedules are repeated with each tick
# Schedules are ordered by serial number. Each manager process has a range of its own, so that a
# restarted root's schedules count as newer than its predecessor's.
_SERIALS_PER_PROCESS = 1 << 32


class Scheduling:
    """Drives a :class:`Scheduler`, and keeps the ranks' :class:`ScheduleStatus` up to date.

    The ``Manager`` owns it, and it runs in the event loop.

    Args:
        generation: counts the manager processes of this node. It is not the job's generation, which
            ``epoch`` counts.
        post: sends a message to a neighbour in the tree.
        tell: sends the status to all local ranks, whenever it changes.
        on_schedule: called after each new schedule.
    """

    def __init__(
        self,
        node: int,
        generation: int,
        post: Callable[[int, object], None],
        tell: Callable[[ScheduleStatus], None],
        on_schedule: Callable[[], None],
    ) -> None:
        self._node = node
        self._post = post
        self._tell_ranks = tell
        self._on_schedule = on_schedule
        self._machine = Scheduler(node, generation * _SERIALS_PER_PROCESS)
        self._driver: Driver[None] = Driver(
            self._machine, persist=lambda _: None, send=self._send, perform=self._perform
        )
        self._status = ScheduleStatus()
        self._epoch = 0
        self._round_began_cpu_s = 0.0  # this process's CPU time when the round began
        self._tick_timer: asyncio.TimerHandle | None = None

    @property
    def parity_every(self) -> int:
        """The fewest steps between two parity rounds; 0 if every snapshot may get parity."""
        return self._status.schedule.parity_every if self._status.schedule else 0

    def set_group(self, group: SetGroup) -> None:
        """Apply a new or repeated membership. A new generation begins without a schedule."""
        nodes = [self._node, *(peer.node for peer in group.peers)]
        self._machine.new_group(group.epoch, nodes, group.fan_out)
        if group.epoch > self._epoch:
            self._epoch = group.epoch
            self._set_status(ScheduleStatus())

    def wish(self, rank: int, wish: Wish) -> None:
        """Take in the intervals that a local rank can afford."""
        self._machine.wish(rank, wish)
        self._pump()

    def receive(self, message: object) -> None:
        """Take in another manager's message: a child's wish, or the parent's schedule."""
        self._machine.receive(message)
        self._pump()

    def checkpoint_waits(self, step: int) -> None:
        """Tell the ranks that a checkpoint waits for a snapshot of ``step`` or later; -1: none."""
        self._set_status(replace(self._status, checkpoint_step=step))

    def round_began(self) -> None:
        """Tell the ranks that a parity round is under way, and start to measure its CPU time."""
        if not self._status.parity_open:
            self._round_began_cpu_s = time.process_time()
            self._set_status(replace(self._status, parity_open=True))

    def round_ended(self) -> None:
        """Tell the ranks that all nodes have finished the parity round, and what it cost here."""
        cpu_s = time.process_time() - self._round_began_cpu_s
        rounds = self._status.parity_rounds + 1
        self._set_status(
            replace(self._status, parity_open=False, parity_rounds=rounds, parity_cpu_s=cpu_s)
        )

    def round_dropped(self) -> None:
        """Tell the ranks that no round is under way, because the memory plan has ended parity."""
        self._set_status(replace(self._status, parity_open=False))

    def close(self) -> None:
        """Stop the ticks."""
        if self._tick_timer is not None:
            self._tick_timer.cancel()

    def _pump(self) -> None:
        """Carry out what the state machine wants done, and start the ticks on the first call."""
        self._driver.pump()
        if self._tick_timer is None:
            self._tick()

    def _tick(self) -> None:
        self._tick_timer = asyncio.get_running_loop().call_later(
            aligned_delay_s(_TICK_S), self._tick
        )
        self._driver.tick()

    def _send(self, address: Address, message: object) -> None:
        assert isinstance(address, int)
        self._post(address, message)

    def _perform(self, effect: object) -> None:
        """Pass on the state machine's only effect, a new schedule."""
        assert isinstance(effect, Schedule)
        self._set_status(replace(self._status, schedule=effect))
        self._on_schedule()

    def _set_status(self, status: ScheduleStatus) -> None:
        if status != self._status:
            self._status = status
            self._tell_ranks(status)
