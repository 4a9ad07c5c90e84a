"""Keeps the job from waiting for ranks that are slow to exit, wherever it need not.

Only new ranks need the old ones' memory.  A save needs just the snapshots, which are final once
the ranks can't write any more.  Ranks that exit within a second never come to any of this.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Sequence

from ftrain.comms.driver import Driver
from ftrain.launch.agent.gpu_memory import GpuMemory
from ftrain.launch.agent.ranks import LocalRank, RankGroup
from ftrain.launch.agent.snapshots import NodeSnapshots
from ftrain.launch.common.processes.exits import POLL_S, ExitProgress, is_dumping_core
from ftrain.recovery.protocol.membership.node import NodeMember, Phase

_SLOW_S = 1.0
_SHOWN_S = 2.0  # a longer wait for killed ranks is shown


class SlowExits:
    """Tells the node's state machine how far its ranks have come in exiting.

    ``forking`` says whether a rank may still appear that has not been killed.
    """

    def __init__(
        self,
        machine: NodeMember,
        driver: Driver[None],
        snapshots: NodeSnapshots,
        timeout_s: float,
        *,
        forking: Callable[[], bool],
        notify: Callable[[str, str], None],
    ) -> None:
        self._machine = machine
        self._driver = driver
        self._snapshots = snapshots
        self._timeout_s = timeout_s
        self._forking = forking
        self._notify = notify
        self._progress = ExitProgress(timeout_s)
        self._following: asyncio.Task[None] | None = None
        self._unsealed_s = time.monotonic()  # when a rank could last take another snapshot

    def report_sealed(self, group: RankGroup | None) -> None:
        """Call it regularly: reports the last snapshot of ranks that end by themselves."""
        if group is None or (step := group.sealed_step()) < 0:
            self._unsealed_s = time.monotonic()
        elif time.monotonic() - self._unsealed_s > _SLOW_S:
            self._machine.ranks_sealed(group.epoch, step)

    def killed(self, group: RankGroup, ranks: Sequence[LocalRank]) -> None:
        """Follow these ranks for as long as the node waits for them and their GPU memory."""
        self.close()
        self._progress = ExitProgress(self._timeout_s)
        self._following = asyncio.get_running_loop().create_task(self._follow(group, ranks))

    async def wait_for_gpus(
        self,
        memory: GpuMemory,
        pids: Collection[int],
        needed: Callable[[], bool],
        *,
        others_stay: bool = False,
    ) -> None:
        """Wait for the dead ranks' GPU memory.  The timeouts count from their last progress."""
        progress = self._progress
        await memory.wait_until_free(
            pids,
            progress.advanced_s,
            needed,
            others_stay=others_stay,
            advanced_s=lambda: progress.advanced_s,
        )

    def close(self) -> None:
        """Stop following killed ranks."""
        if self._following is not None:
            self._following.cancel()

    async def _follow(self, group: RankGroup, ranks: Sequence[LocalRank]) -> None:
        began_s = time.monotonic()
        shown = asked = False
        while True:
            await asyncio.sleep(POLL_S)
            if self._machine.phase not in (Phase.KILLING, Phase.ABORTING):
                return
            left = [rank for rank in ranks if rank.alive]
            if self._progress.poll(rank.pid for rank in left):
                self._machine.exit_progressed()
            waited_s = time.monotonic() - began_s
            if left and not shown and waited_s > _SHOWN_S:
                shown = True
                names = ", ".join(map(_describe, left))
                self._notify("info", f"waiting for killed ranks to exit: {names}")
            all_killed = self._machine.phase is Phase.KILLING and not self._forking()
            if all_killed and not asked and waited_s > _SLOW_S:
                asked = True
                self._snapshots.take_early_inventory(group)
            self._driver.pump()


def _describe(rank: LocalRank) -> str:
    return f"rank {rank.rank}" + " (it writes a core file)" * is_dumping_core(rank.pid)
