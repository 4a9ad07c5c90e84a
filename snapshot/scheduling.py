"""Runs a manager's :class:`Scheduler`, and tells the ranks what they need for their budgets."""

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

_TICK_S = 1.0
_SERIALS_PER_PROCESS = 1 << 32


class Scheduling:
    """``post`` sends to a neighbour in the tree, and ``tell`` to all ranks of this node.

    ``on_schedule`` is called after each new schedule.
    """

    def __init__(
        self,
        node: int,
        generation: int,
        post: Callable[[int, object], None],
        tell: Callable[[ScheduleStatus], None],
        on_schedule: Callable[[], None],
    ) -> None:
        self._node, self._post, self._tell = node, post, tell
        self._on_schedule = on_schedule
        self._machine = Scheduler(node, generation * _SERIALS_PER_PROCESS)
        self._driver: Driver[None] = Driver(
            self._machine, persist=lambda _: None, send=self._send, perform=self._perform
        )
        self._status = ScheduleStatus()
        self._epoch = 0
        self._round_began_s = 0.0  # in CPU time
        self._ticking: asyncio.TimerHandle | None = None

    @property
    def parity_every(self) -> int:
        """The fewest steps between two parity rounds."""
        return self._status.schedule.parity_every if self._status.schedule else 0

    def set_group(self, group: SetGroup) -> None:
        """Apply a new or repeated membership."""
        nodes = [self._node, *(peer.node for peer in group.peers)]
        self._machine.new_group(group.epoch, nodes, group.fan_out)
        if group.epoch > self._epoch:
            self._epoch = group.epoch
            self._set(ScheduleStatus())

    def wish(self, rank: int, wish: Wish) -> None:
        """A rank of this node has sent ``wish``."""
        self._machine.wish(rank, wish)
        self._pump()

    def receive(self, message: object) -> None:
        """Another manager's message."""
        self._machine.receive(message)
        self._pump()

    def checkpoint_waits(self, step: int) -> None:
        """A checkpoint waits for a snapshot of ``step`` or a later one; -1: none does."""
        self._set(replace(self._status, checkpoint_step=step))

    def round_began(self) -> None:
        """A parity round has begun."""
        if not self._status.parity_open:
            self._round_began_s = time.process_time()
            self._set(replace(self._status, parity_open=True))

    def round_ended(self) -> None:
        """Every node has its parity."""
        cpu_s, rounds = time.process_time() - self._round_began_s, self._status.parity_rounds + 1
        self._set(
            replace(self._status, parity_open=False, parity_rounds=rounds, parity_cpu_s=cpu_s)
        )

    def round_dropped(self) -> None:
        """No round is under way, although none has ended."""
        self._set(replace(self._status, parity_open=False))

    def close(self) -> None:
        """Stop."""
        if self._ticking is not None:
            self._ticking.cancel()

    def _pump(self) -> None:
        self._driver.pump()
        if self._ticking is None:
            self._tick()

    def _tick(self) -> None:
        self._ticking = asyncio.get_running_loop().call_later(aligned_delay_s(_TICK_S), self._tick)
        self._driver.tick()

    def _send(self, address: Address, message: object) -> None:
        assert isinstance(address, int)
        self._post(address, message)

    def _perform(self, effect: object) -> None:
        assert isinstance(effect, Schedule)
        self._set(replace(self._status, schedule=effect))
        self._on_schedule()

    def _set(self, status: ScheduleStatus) -> None:
        if status != self._status:
            self._status = status
            self._tell(status)
