"""A spare's standby ranks: they run the script's set-up while the ranks that they replace train.

Those of a warm-up don't know yet which ranks that will be, and run the script again once they do.
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable
from dataclasses import asdict, astuple
from functools import partial

from ftrain.comms.files.background import FileQueue
from ftrain.comms.protocol.messages import Formation, StandbyState, WarmState
from ftrain.launch.agent.fork_server_client import ForkServerClient
from ftrain.launch.agent.rank_spawner import RankSpawner
from ftrain.launch.agent.ranks import LocalRank, RankGroup
from ftrain.launch.agent.reaper import Reaper
from ftrain.launch.worker.agent_link import (
    RankCannotPark,
    RankParked,
    RankWarm,
    WarmRankFailed,
    WarmUpOutdated,
)
from ftrain.launch.worker.messages import Forked
from ftrain.launch.worker.rank_main import RankError
from ftrain.runtime.extensions.fast_restart.warm_up import PRIVATE_FILES

_KILLS_MAX = 3


class StandbyRanks:
    """Follows one group of standby ranks, and owns the fork server while ``group`` is set."""

    def __init__(
        self,
        fork_server: ForkServerClient | RankSpawner,
        reaper: Reaper,
        files: FileQueue,
        on_state: Callable[[StandbyState | WarmState | None], None],
        notify: Callable[..., None],
    ) -> None:
        self.group: RankGroup | None = None
        self._fork_server, self._reaper, self._files = fork_server, reaper, files
        self._on_state, self._notify = on_state, notify
        self._warm: dict[int, RankWarm] = {}  # by process id
        self._kills = 0  # of warm-ups, from outside
        self._after_end: Callable[[], None] | None = None

    def take(self, formation: Formation, first_rank: int) -> RankGroup | None:
        """Hand the ranks over, if they are parked and ``formation`` can use them."""
        group = self.group
        if group is None or self._after_end is not None or not (group.parked and group.intact):
            return None
        made_for = group.formation
        if not formation.regroup or made_for.world_size != formation.world_size:
            return None
        expected = group.epoch == formation.epoch and group.ranks[0].rank == first_rank
        if not (expected or made_for.warm_up):
            return None
        self.group = None
        return group

    def follow(self, group: RankGroup) -> None:
        """Make ``group`` the standby ranks.  Some may already have a process from a warm-up."""
        self.group, self._warm = group, {}
        for rank in group.ranks:
            if rank.pid:
                self._reaper.watch(rank.pid, partial(self._ended, group, rank))

    def end(self, then: Callable[[], None]) -> None:
        """Kill the ranks, and call ``then`` once none is left, instead of an earlier one."""
        self._after_end = then
        if self.group is not None:
            for rank in self.group.ranks:
                if rank.alive:
                    self._reaper.kill(rank.pid)
            self._fork_server.call_off()
        self._check_ended()

    def forked(self, message: Forked) -> None:
        """Record and watch a standby rank's new process."""
        assert self.group is not None
        rank = self.group.of(message.rank)
        rank.pid = message.pid
        self._reaper.watch(rank.pid, partial(self._ended, self.group, rank))
        if self._after_end is not None:
            self._reaper.kill(rank.pid)

    def forks_failed(self, cause: str) -> None:
        """Report that the remaining standby ranks will not be forked."""
        assert self.group is not None
        self._report(self.group, f"the spare's ranks were not started: {cause}")
        self._check_ended()

    def receive(self, pid: int, message: object) -> None:
        """A message through a rank's link."""
        group = self.group
        if group is None or (rank := group.by_pid(pid)) is None:
            return
        if isinstance(message, RankCannotPark):
            warms_up = group.formation.warm_up
            self._report(group, message.why if warms_up else rank.refusal(message.why))
        elif isinstance(message, WarmRankFailed):
            self._report(group, message.why)
        elif isinstance(message, WarmUpOutdated):
            if group.formation.warm_up and self._after_end is None:
                self.end(lambda: None)
                self._on_state(None)
        elif isinstance(message, RankWarm):
            rank.earliest_step, self._warm[pid] = 0, message
            if group.parked:
                self._report(group, "")
        elif isinstance(message, RankParked):
            rank.earliest_step = message.earliest_step
            if group.parked:
                self._report(group, "")

    def _ended(self, group: RankGroup, rank: LocalRank, status: int) -> None:
        rank.status = status
        private = rank.placement.directory / PRIVATE_FILES  # of a warm-up that was killed
        self._files.submit(partial(shutil.rmtree, private, ignore_errors=True))
        self._files.call(rank.read_error, partial(self._failed, group, rank))
        self._check_ended()

    def _failed(self, group: RankGroup, rank: LocalRank, error: RankError) -> None:
        failure = group.failure(rank, time.monotonic_ns(), error)
        problem = f"the standby for rank {rank.rank} ended: {failure.cause}"
        self._report(group, problem, killed=failure.cause == "SIGKILL")

    def _report(self, group: RankGroup, problem: str, *, killed: bool = False) -> None:
        if group is not self.group or self._after_end is not None:
            return
        if not group.formation.warm_up:
            self._on_state(StandbyState(group.epoch, group.ranks[0].rank, problem))
        elif not problem:
            self._report_warm(group)
        else:
            self._kills += killed
            again = killed and self._kills <= _KILLS_MAX
            self.end(lambda: None)
            if not again:
                self._notify(
                    "warning",
                    f"this spare can't warm up, because {problem}. It will start new processes "
                    f"instead; the output is in {group.ranks[0].placement.directory}",
                )
            self._on_state(None if again else WarmState(group.formation.world_size))

    def _report_warm(self, group: RankGroup) -> None:
        slowest = RankWarm(*map(max, zip(*map(astuple, self._warm.values()), strict=True)))
        text = f"this spare is warm: its first start took {slowest.cold_s:.1f} s, "
        text += f"and its second {slowest.warm_s:.1f} s"
        if slowest.repeated_traces:
            text += f"; {slowest.repeated_traces} of {slowest.traces} traces are made again"
        self._notify("spare_warm", text, node=group.formation.places[-1].node, **asdict(slowest))
        saves_s = slowest.cold_s - slowest.warm_s - slowest.fetch_s
        self._on_state(WarmState(group.formation.world_size, ready=True, saves_s=saves_s))

    def _check_ended(self) -> None:
        then, group = self._after_end, self.group
        if then is not None and not (group and (group.any_alive or self._fork_server.forking)):
            self.group = self._after_end = None
            then()
