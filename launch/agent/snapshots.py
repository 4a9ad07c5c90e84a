"""The agent's requests to its snapshot manager: finish captures, list snapshots, write checkpoints.

Answers go to the node's state machine.  An open request is repeated to a restarted manager, and
those that recovery waits for have a timeout.  With ``snapshot=off`` they are answered at once, as
they are once the manager has turned out to be unable to start.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import asdict
from functools import partial
from typing import Any

from ftrain.comms.driver import Driver
from ftrain.comms.files.background import FileQueue
from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.messages import (
    Held,
    HeldParity,
    Mtbf,
    NodeMemory,
    Notice,
    Repair,
    RepairOrder,
    VersionId,
)
from ftrain.launch.agent.coordinator_client import CoordinatorClient
from ftrain.launch.agent.rank_writes import POLL_S, poll_ranks, ranks_write
from ftrain.launch.agent.ranks import (
    RankGroup,
    lacking_file,
)
from ftrain.launch.agent.reaper import Reaper
from ftrain.launch.agent.snapshot_manager_client import SnapshotManagerClient
from ftrain.launch.agent.timeouts import Timeouts
from ftrain.launch.agent.transfers import NodeTransfers
from ftrain.recovery.protocol.membership.effects import (
    FinishCaptures,
    FlushVersion,
)
from ftrain.recovery.protocol.membership.node import NodeMember
from ftrain.snapshot.protocol import messages as smp

_MANAGER_S_MAX = 5.0  # a request goes on without a snapshot manager that is idle for this long
_FLUSH_POLL_S = 1.0
_STRAYS_S_MAX = 5.0  # for ending what dead ranks left behind


class NodeSnapshots:
    """Connects a node's state machine to its snapshot manager.

    Args:
        ranks_running: whether the node has ranks that it has not been told to kill.
        on_boundaries: receives a step and each rank's count of collectives at that step.
        on_change: the manager process started or exited.
        on_usage_error: the manager cannot work with this configuration.
        on_no_manager: the manager can't start, and why.
        on_message: the manager has reported something, such as a commit.
    """

    def __init__(
        self,
        job: JobSpec,
        machine: NodeMember,
        driver: Driver[None],
        coordinator: CoordinatorClient,
        reaper: Reaper,
        *,
        ranks_running: Callable[[], bool],
        on_boundaries: Callable[[int, dict[int, int]], None],
        on_change: Callable[[], None],
        on_usage_error: Callable[[str], None],
        on_no_manager: Callable[[str], None] = lambda why: None,
        on_message: Callable[[], None] = lambda: None,
    ) -> None:
        self._job = job
        self._node = machine.report.node
        self._machine = machine
        self._driver = driver
        self._coordinator = coordinator
        self._reaper = reaper
        self._on_change = on_change
        self._on_no_manager = on_no_manager
        self._on_message = on_message
        self.no_manager = ""  # why it was given up
        self._loop = asyncio.get_running_loop()
        self._ranks_running = ranks_running
        self._on_boundaries = on_boundaries
        self._flush: smp.Flush | None = None  # open request, repeated to a restarted manager
        self._timeouts = Timeouts(self._loop)
        self._files = FileQueue("ftrain-checkpoint-files")
        self._checking: FlushVersion | None = None  # the newest order, without a manager
        self.transfers = NodeTransfers()
        self.committed: VersionId | None = None
        self.replicated = False  # that snapshot survives the loss of a node without parity
        self.manager: SnapshotManagerClient | None = None
        if job.config.snapshot.enabled:
            self.manager = SnapshotManagerClient(
                job,
                self._node,
                machine.report.incarnation,
                reaper,
                on_started=self._manager_started,
                on_message=self._from_manager,
                on_down=self._manager_down,
                on_usage_error=on_usage_error,
                notify=partial(self._notify, "warning"),
                on_hopeless=self._give_up_manager,
            )

    def _notify(self, kind: str, text: str) -> None:
        self._coordinator.notify(kind, f"node {self._node}: {text}")

    def assume(self, mtbf: Mtbf) -> None:
        """Tell the manager the failure rate, unless the user has set its interval for scrubbing."""
        if self.manager is not None and self._job.config.snapshot.scrub_every_s is None:
            self.manager.assume(mtbf)

    # ------------------------------------------------------------------ inventory

    @property
    def taking_inventory(self) -> bool:
        """Whether :meth:`take_inventory` is still waiting for its answer."""
        return "inventory" in self._timeouts

    def take_inventory(self) -> None:
        """The ranks are dead: kill their orphans, then report which snapshots the node holds."""
        self._timeouts.begin("inventory", _MANAGER_S_MAX + _STRAYS_S_MAX, self._inventory_timed_out)
        if self._reaper.strays() != []:
            self._loop.create_task(self._kill_strays())
        else:
            self._ask_inventory()

    def take_early_inventory(self, group: RankGroup) -> None:
        """The ranks are killed but still exiting: report the snapshots, which are final."""
        if self.taking_inventory:
            return
        self._machine.ranks_exiting()
        if self.manager is None:
            self._machine.held((), ())
            return
        for rank in group.ranks:
            if rank.alive:
                self.manager.rank_died(group.epoch, rank.rank)
        self.manager.post(smp.AskInventory())

    async def _kill_strays(self) -> None:
        await self._reaper.kill_strays(_STRAYS_S_MAX)
        if (
            "inventory" in self._timeouts
        ):  # else a manager that started meanwhile has said what it holds
            self._ask_inventory()

    def _ask_inventory(self) -> None:
        report = self._machine.report
        if self.manager is None:
            self.report_ranks_gone((), ())
        elif report.exiting_epoch >= 0:  # the manager has answered, and may be busy with a handover
            self.report_ranks_gone(report.held, report.parity)
        else:
            self._await_manager("inventory", _MANAGER_S_MAX, self._inventory_timed_out)
            self.manager.post(smp.AskInventory())

    def _await_manager(self, what: str, idle_s_max: float, otherwise: Callable[[], None]) -> None:
        manager = self.manager
        self._timeouts.follow(what, lambda: manager.pid if manager else 0, idle_s_max, otherwise)

    def _ask_again(self) -> None:
        """Request the inventory from a manager that started after the ranks had ended."""
        if self.manager is not None and not self._ranks_running():
            self.manager.post(smp.AskInventory())

    def _inventory_timed_out(self) -> None:
        self._notify("warning", "no answer from the snapshot manager")
        report = self._machine.report  # what it said last, before the ranks ended
        self.report_ranks_gone(report.held, report.parity)

    def report_ranks_gone(self, held: tuple[Held, ...], parity: tuple[HeldParity, ...]) -> None:
        """Tell the state machine that no rank is left, and what the node holds."""
        self._timeouts.end("inventory")
        self._machine.ranks_gone(self._machine.epoch, held, parity)
        self._driver.pump()

    # ------------------------------------------------------------------ the snapshot manager

    def _manager_started(self, started: smp.ManagerStarted) -> None:
        self._on_change()
        self._machine.smp(started.address)
        self._machine.held(started.held, started.parity)
        self._driver.pump()
        if self._flush is not None and self.manager is not None:
            self.manager.post(self._flush)
        # It is asked even for what it has just said: from its answer on it changes nothing, and a
        # plan is made of that.
        if "captures" in self._timeouts:
            self._ask_captures(self._machine.epoch, 0.0)
        elif "inventory" not in self._timeouts or self._reaper.strays() == []:
            self._ask_again()

    def _manager_down(self, how: str) -> None:
        self._notify("warning", f"the snapshot manager ended ({how}); no snapshot is lost")
        self.transfers.rebuild = self.transfers.write = None
        self._on_change()
        self._machine.smp("")
        self._driver.pump()

    def _give_up_manager(self, why: str) -> None:
        self.manager = None
        self.no_manager = why
        self._on_change()
        self._on_no_manager(why)

    def _from_manager(self, message: Any) -> None:
        self._on_message()
        if isinstance(message, smp.Flushed | smp.FlushRefused):
            self.transfers.write = None
        if isinstance(message, smp.Committed):
            self.committed, self.replicated = message.version, message.replicated
        elif isinstance(message, smp.ParityComplete):
            self._machine.protected(message.version, message.epoch)
        elif isinstance(message, NodeMemory):
            self._machine.memory_planned(message)
            self._driver.pump()
        elif isinstance(message, smp.Withdrawn):
            text = f"step {message.version.step} was captured wrongly: it is not restored from"
            self._coordinator.notify("withdrawn", text, **asdict(message.version))
            self._machine.withdrawn(message.version)
            self._driver.pump()
        elif isinstance(message, smp.CapturesFinished):
            self._captures_finished(message.epoch, message.held, message.parity)
        elif isinstance(message, smp.Inventory):
            if "inventory" in self._timeouts:
                self.report_ranks_gone(message.held, message.parity)
            else:
                self._machine.held(message.held, message.parity)
                self._driver.pump()
        elif isinstance(message, smp.Flushed | smp.FlushRefused) and self._flush is None:
            pass  # the ranks have taken the order over
        elif isinstance(message, smp.Flushed):
            self._flush = None
            self._machine.flushed(message.version)
            self._driver.pump()
        elif isinstance(message, smp.FlushProgress):
            self.transfers.write = message
            self._machine.flush_progressed()
        elif isinstance(message, smp.RebuildProgress):
            if self._rebuilds(message.version):  # else it was sent before that was abandoned
                self.transfers.rebuild = message
        elif isinstance(message, smp.FlushRefused):
            self._flush = None
            self._machine.flush_refused(message.reason, write_failed=message.write_failed)
            self._driver.pump()
        elif isinstance(message, smp.BoundaryCounts):
            if self._machine.epoch == message.version.epoch:
                counts = dict(zip(message.ranks, message.collectives, strict=True))
                self._on_boundaries(message.version.step, counts)
        elif isinstance(message, Notice):
            if message.kind == "rebuilt":
                self.transfers.rebuild = None
            self._coordinator.notify(message.kind, message.text, **message.data)

    def _rebuilds(self, version: VersionId) -> bool:
        """Whether the newest restore plan has this node rebuild ``version``."""
        formation = self._machine.formation
        if formation is None or formation.restore.version != version:
            return False
        return any(rebuild.node == self._node for rebuild in formation.restore.rebuilds)

    def finish_captures(self, effect: FinishCaptures, group: RankGroup | None) -> None:
        """Let the surviving ranks complete the snapshot in progress."""
        if self.manager is None or group is None or not group.any_alive:
            self._ask_captures(effect.epoch, 0.0)
        else:
            self._ask_captures(effect.epoch, self._job.config.snapshot.finish_capture_s)

    def _ask_captures(self, epoch: int, deadline_s: float) -> None:
        if self.manager is None:
            self._captures_finished(epoch, (), ())
            return
        late = partial(self._captures_finished, epoch, (), ())
        self._await_manager("captures", _MANAGER_S_MAX + deadline_s, late)
        self.manager.post(smp.FinishCaptures(epoch, deadline_s))

    def _captures_finished(
        self, epoch: int, held: tuple[Held, ...], parity: tuple[HeldParity, ...]
    ) -> None:
        self._timeouts.end("captures")
        self._machine.captures_finished(epoch, held, parity)
        self._driver.pump()

    def flush(self, effect: FlushVersion, group: RankGroup | None) -> None:
        """Write this node's part of a checkpoint; without snapshots, check that the ranks did."""
        direct = group and not group.formation.snapshots and group.epoch == effect.version.epoch
        if self.manager is None or direct:
            self._checking = effect
            check = partial(lacking_file, self._job, group, effect)
            self._files.call(check, partial(self._files_checked, effect))
        elif group and effect.task is None and ranks_write(group, effect.version, self.committed):
            self._timeouts.begin("flush", 0, partial(self._poll_ranks, group, effect.version))
        else:
            striped = not effect.full_copies
            self._flush = smp.Flush(
                effect.version, effect.fence, effect.task, striped, effect.launch, effect.bucket
            )
            self.manager.post(self._flush)  # lost while there is none: see _manager_started
            self._watch_flush(group)

    def repair(self, order: RepairOrder, group: RankGroup | None) -> None:
        """Carry out the coordinator's repair of a lapse, once."""
        if self.manager is None or group is None or not self._ranks_running():
            return
        if group.epoch != order.epoch or group.repair is order.repair:
            return
        group.set_repair(order.repair)
        if order.repair is Repair.RECONNECT:
            self.manager.reconnect()
        elif order.repair is Repair.RESTART_MANAGER:
            self.manager.restart()

    def _leave_to_ranks(self, group: RankGroup | None) -> bool:
        """Take the open order away from the manager, if the ranks can answer it."""
        flush = self._flush
        if flush is None or flush.task or group is None:
            return False
        if not ranks_write(group, flush.version, self.committed):
            return False
        may_be_writing = self.committed is not None and self.committed >= flush.version
        if self.manager is None or (may_be_writing and group.repair is not Repair.RANKS_WRITE):
            return False
        self._flush = None
        self.manager.post(smp.CancelFlush())
        self._poll_ranks(group, flush.version)
        return True

    def _poll_ranks(self, group: RankGroup, target: VersionId) -> None:
        if not poll_ranks(group, target, self._machine, running=self._ranks_running()):
            self._timeouts.begin("flush", POLL_S, partial(self._poll_ranks, group, target))
        self._driver.pump()

    def _watch_flush(self, group: RankGroup | None) -> None:
        """An order for a snapshot that another node never captured must not block the next one."""
        if self._flush is not None and self.manager is not None and not self._leave_to_ranks(group):
            if self._machine.flush_superseded:
                self.manager.post(smp.CancelFlush())
            self._timeouts.begin("flush", _FLUSH_POLL_S, partial(self._watch_flush, group))

    def _files_checked(self, effect: FlushVersion, lack: str) -> None:
        if effect is not self._checking:
            return
        if lack:
            self._machine.flush_refused(lack)
        else:
            self._machine.flushed(effect.version)
        self._driver.pump()
