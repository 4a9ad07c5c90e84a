"""Runs the ranks of a job that is only watched (``preset=watch``), as torchrun's agent does.

The ranks get a signal only if one of them has died, or if this agent gets one.  None of that needs
a coordinator, and neither does the node's exit.
"""

from __future__ import annotations

import signal
import time
from dataclasses import asdict

from ftrain.comms.environment import relayed_outputs
from ftrain.comms.monitoring.telemetry import Word
from ftrain.comms.protocol.messages import Formation
from ftrain.comms.timers import sleep_aligned
from ftrain.launch.agent.fork_server_client import ForkServerClient
from ftrain.launch.agent.rank_runner import RankRunner
from ftrain.launch.agent.rank_spawner import RankSpawner
from ftrain.launch.agent.ranks import LocalRank, RankGroup
from ftrain.launch.common.output.formatting import count_text
from ftrain.recovery.protocol.membership.records import EXIT_FAILED
from ftrain.recovery.protocol.would_have import WatchCost

_POLL_S = 0.25
# After a rank's death the others wait this long for the coordinator, which may want their stacks.
_ORDER_S = 5.0
# After a signal the ranks' end is reported for this long, and then the agent exits.
_REPORT_S = 3.0
_COST_EVERY_S = 600.0
_UNWATCHED_S = 120.0
_UNWATCHED = (
    "ranks that have not imported torch in this Python can't be watched, apart from their exit "
    "codes: if a shell script starts the Python program, let it do so with `exec`"
)


class WatchedRanks(RankRunner):
    """A :class:`RankRunner` that starts new processes, and gives them time to exit."""

    _signalled = False
    _terminated: RankGroup | None = None  # the ranks that have got their signal
    _reported_cost_s = 0.0
    _began_cpu_s = 0.0

    def _make_fork_server(self, on_no_server: object) -> ForkServerClient | RankSpawner:
        return RankSpawner(
            self._job,
            self._reaper,
            on_forked=self._forked,
            on_failed=self._forks_failed,
            on_store=lambda served: self.stores.served(served),
        )

    def _begin(self, formation: Formation, before: RankGroup | None) -> None:
        self._began_cpu_s = time.process_time()
        self._reported_cost_s = time.monotonic()
        super()._begin(formation, before)
        for rank in self.group.ranks if self.group is not None else ():
            rank.prints_errors = True

    def _prefix(self, rank: LocalRank) -> str:
        """Without ``--tee``, a job's log file has the lines that it has under torchrun."""
        is_plain = self._job.config.launch.tee == "0" and not relayed_outputs()
        return "" if is_plain else super()._prefix(rank)

    def _kill_rank(self, rank: LocalRank) -> None:
        if self.group is not None:
            self._terminate(self.group, signal.SIGTERM)

    def forward(self, number: int) -> None:
        """Pass a stop signal on to the ranks."""
        self._signalled = True
        if self.group is not None:
            self._terminate(self.group, number)

    def _terminate(self, group: RankGroup, number: int) -> None:
        """A script may save when it gets the signal, so SIGKILL follows only after a while."""
        if group is self._terminated:
            return
        self._terminated = group
        self._report_cost(group)
        self.monitor.end()
        for rank in group.ranks:
            if rank.alive:
                self._reaper.signal_group(rank.pid, number)
        self._loop.call_later(self._job.config.launch.stop_grace_s, self._kill_all, group)

    def _kill_all(self, group: RankGroup) -> None:
        alive = [rank for rank in group.ranks if rank.alive]
        for rank in alive:
            self._reaper.kill(rank.pid)
        if alive:
            grace_s = self._job.config.launch.stop_grace_s
            text = (
                f"node {self._node}: SIGKILL to {count_text(len(alive), 'rank')}, still running "
                f"{grace_s:g} s after the first signal (launch.stop_grace_s)"
            )
            self._coordinator.notify("warning", text)

    def _warn_if_unprotected(self, group: RankGroup) -> None:
        """The first line has said that nothing is protected."""

    def _settle(self, group: RankGroup) -> None:
        if group is self.group and group.all_done and not group.reported_done:
            self._report_cost(group)
            self._warn_if_unwatched(group)
        super()._settle(group)

    async def follow(self) -> int:
        """Returns the node's exit code, if its ranks have ended and no coordinator goes on."""
        launch = self._job.config.launch
        alive_s = healthy_s = time.monotonic()
        while True:
            await sleep_aligned(_POLL_S)
            now_s = time.monotonic()
            group = self.group
            ranks = group.ranks if group is not None else ()
            if not any(rank.status for rank in ranks):
                healthy_s = now_s
            if group is not None and group.any_alive:
                alive_s = now_s
                self._follow_ranks(group, now_s, failed_s=now_s - healthy_s)
                continue
            heard_s = self._coordinator.directive_s
            timeout_s = launch.rejoin_timeout_s if heard_s else launch.join_timeout_s
            if self._signalled and now_s - alive_s > _REPORT_S:
                return EXIT_FAILED
            if now_s - max(alive_s, heard_s) > timeout_s:
                return 0 if group is not None and group.all_done else EXIT_FAILED

    def _follow_ranks(self, group: RankGroup, now_s: float, failed_s: float) -> None:
        if failed_s > _ORDER_S or self._signalled:
            for rank in group.ranks:
                rank.diagnosed = rank.diagnosed or (rank.alive and not self._signalled)
            self._terminate(group, signal.SIGTERM)
        elif now_s - self._reported_cost_s > _COST_EVERY_S:
            self._report_cost(group)
        if group.forked_ns and now_s - group.forked_ns / 1e9 > _UNWATCHED_S:
            self._warn_if_unwatched(group)

    def _warn_if_unwatched(self, group: RankGroup) -> None:
        is_watched = all(rank.page[Word.WATCH_START_NS] for rank in group.ranks)
        if not (is_watched or self._warned_unprotected or self._job.asks_for_help):
            self._warned_unprotected = True
            self._coordinator.notify("warning", _UNWATCHED, once=True)

    def _report_cost(self, group: RankGroup) -> None:
        self._reported_cost_s = time.monotonic()
        if not group.forked_ns:
            return
        pages = [rank.page for rank in group.ranks]
        hooks_ns = max(page[Word.STEP_COUNTER_NS] + page[Word.RECORDING_NS] for page in pages)
        counted = (page[Word.COUNTED_STEP] - page[Word.SCRIPT_START_STEP] for page in pages)
        cost = WatchCost(
            epoch=group.epoch,
            node=self._node,
            watched_s=round(self._reported_cost_s - group.forked_ns / 1e9, 3),
            steps=max(0, *counted, *(page[Word.STEP] - page[Word.BEGAN_STEP] for page in pages)),
            start_s=max(page[Word.WATCH_START_NS] for page in pages) / 1e9,
            hooks_s=hooks_ns / 1e9,
            agent_cpu_s=round(time.process_time() - self._began_cpu_s, 3),
        )
        self._coordinator.notify("watch_cost", "", **asdict(cost))
