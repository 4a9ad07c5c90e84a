"""A spare's standby ranks: they run the script's set-up while the ranks that they replace train."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

from ftrain.comms.background import FileQueue
from ftrain.comms.protocol.messages import Formation, StandbyState
from ftrain.launch.agent.fork_server_client import ForkServerClient
from ftrain.launch.agent.ranks import LocalRank, RankGroup
from ftrain.launch.agent.reaper import Reaper
from ftrain.launch.worker.agent_link import RankCannotPark, RankParked
from ftrain.launch.worker.messages import Forked
from ftrain.launch.worker.rank_main import RankError


class StandbyRanks:
    """Follows one group of them at a time.  While ``group`` is set, it owns the fork server."""

    def __init__(
        self,
        fork_server: ForkServerClient,
        reaper: Reaper,
        files: FileQueue,
        on_state: Callable[[StandbyState], None],
    ) -> None:
        self.group: RankGroup | None = None
        self._fork_server, self._reaper, self._files = fork_server, reaper, files
        self._on_state = on_state
        self._after_end: Callable[[], None] | None = None

    def take(self, formation: Formation, first_rank: int) -> RankGroup | None:
        """Hand the ranks over, if they are parked and are those that ``formation`` needs."""
        group = self.group
        if group is None or self._after_end is not None or not (group.parked and group.intact):
            return None
        made_for = group.epoch, group.formation.world_size, group.ranks[0].rank
        if not formation.regroup or made_for != (formation.epoch, formation.world_size, first_rank):
            return None
        self.group = None
        return group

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
        """One of them has a process."""
        assert self.group is not None
        rank = self.group.of(message.rank)
        rank.pid = message.pid
        self._reaper.watch(rank.pid, partial(self._ended, self.group, rank))
        if self._after_end is not None:
            self._reaper.kill(rank.pid)

    def forks_failed(self, cause: str) -> None:
        """No further one will have a process."""
        assert self.group is not None
        self._report(self.group, f"the spare's ranks were not started: {cause}")
        self._check_ended()

    def receive(self, pid: int, message: object) -> None:
        """A message through a rank's link."""
        group = self.group
        if group is None or (rank := group.by_pid(pid)) is None:
            return
        if isinstance(message, RankCannotPark):
            self._report(group, rank.refusal(message.why))
        elif isinstance(message, RankParked):
            rank.earliest_step = message.earliest_step
            if group.parked:
                self._report(group, "")

    def _ended(self, group: RankGroup, rank: LocalRank, status: int) -> None:
        rank.status = status
        self._files.call(rank.read_error, partial(self._failed, group, rank))
        self._check_ended()

    def _failed(self, group: RankGroup, rank: LocalRank, error: RankError) -> None:
        cause = group.failure(rank, time.monotonic_ns(), error).cause
        self._report(group, f"the standby for rank {rank.rank} ended: {cause}")

    def _report(self, group: RankGroup, problem: str) -> None:
        if group is self.group and self._after_end is None:
            self._on_state(StandbyState(group.epoch, group.ranks[0].rank, problem))

    def _check_ended(self) -> None:
        then, group = self._after_end, self.group
        if then is not None and not (group and (group.any_alive or self._fork_server.forking)):
            self.group = self._after_end = None
            then()
