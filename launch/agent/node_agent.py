"""The agent process: connects a node's state machine to the coordinator, ranks and snapshots.

The supervisor starts it as ``python -m ftrain.launch.agent``.  :class:`NodeMember` makes all
decisions; :class:`RankRunner` and :class:`NodeSnapshots` carry them out.  Every process below the
agent dies with it, so losing the agent means losing the node.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from ftrain.comms.driver import Driver
from ftrain.comms.errors import FtrainError, UsageError
from ftrain.comms.files.background import FileQueue
from ftrain.comms.host.host_memory import host_memory
from ftrain.comms.host.process import (
    LAUNCHER_SIGNALS,
    STOP_SIGNALS,
    allow_many_descriptors,
    die_with_parent,
)
from ftrain.comms.job import JobSpec, is_current, job_file_name, read_job
from ftrain.comms.protocol.messages import Directive, HardwareFinding
from ftrain.comms.protocol.pacing import report_interval_s
from ftrain.comms.timers import Ticker
from ftrain.launch.agent.coordinator_client import CoordinatorClient
from ftrain.launch.agent.copy_times import CopyTimes
from ftrain.launch.agent.hardware import HardwareMonitor, open_sources
from ftrain.launch.agent.health import HealthCheck
from ftrain.launch.agent.idle_spare import fetch_while_idle
from ftrain.launch.agent.node_records import NodeRecords
from ftrain.launch.agent.rank_runner import RankRunner
from ftrain.launch.agent.reaper import Reaper
from ftrain.launch.agent.rescue import Rescue
from ftrain.launch.agent.snapshots import NodeSnapshots
from ftrain.launch.agent.source_probe import SourceProbe
from ftrain.launch.agent.uploader import Uploader
from ftrain.launch.agent.watched_ranks import WatchedRanks
from ftrain.launch.common.cluster.preemption import PREEMPTION_SIGNAL
from ftrain.launch.common.coordination.fleet_job import END_SIGNAL
from ftrain.launch.common.output.host_names import host_id, own_name, with_hosts
from ftrain.launch.common.processes.cannot_start import CannotStartError
from ftrain.launch.common.processes.heartbeat import answer_heartbeats
from ftrain.launch.common.processes.shared_segments import remove_segments
from ftrain.launch.common.validation.parity_groups import rack_of
from ftrain.recovery.node_file import NodeFile, write_node_file
from ftrain.recovery.protocol.membership.effects import (
    AbortRanks,
    CheckHealth,
    Exit,
    FinishCaptures,
    FlushVersion,
    ForkRanks,
    HoldRanks,
    KeepStandby,
    KillRanks,
    ReleaseRanks,
    UpdatePeers,
)
from ftrain.recovery.protocol.membership.node import REPORT_EVERY_TICKS, NodeMember
from ftrain.recovery.protocol.membership.records import EXIT_FAILED, EXIT_SAVED
from ftrain.recovery.protocol.membership.roster import AT_REST

TICK_S = 0.1
# A steady node looks at its ranks' progress only for the reports that renew its lease.
_CALM_S = 2.0  # after the last order or message
_STEP_S_MIN = 0.25  # with shorter steps, its reports would be several steps behind
_FIRST_READING_S = 3.0  # the first report waits this long for the GPUs' UUIDs and NVLink domain
_STOP_RANKS_S = 10.0  # then the last save begins although ranks are left


class Agent:
    """Runs one node."""

    def __init__(self, job: JobSpec, node: int, incarnation: int) -> None:
        self._job = job
        self._node = node
        self._incarnation = incarnation
        self._rescue_text = ""
        self._machine = _member(job, node, incarnation)
        self._ticker = Ticker(TICK_S)
        self._calm_from_s = 0.0
        self._offered_s = -math.inf  # when the ranks last got SIGUSR2
        self._coordinator = CoordinatorClient(
            job,
            node,
            incarnation,
            report=lambda: self._machine.report,
            on_directive=self._obey,
            on_store=lambda order: self._ranks.stores.order(order),
        )
        self._driver: Driver[None] = Driver(
            self._machine,
            persist=lambda _: None,
            send=lambda _, report: self._send(report),
            perform=self._perform,
        )
        self._loop = asyncio.get_running_loop()
        self._reaper = Reaper(
            stop_timeout_s=job.config.detection.stop_timeout_s, on_core_cut=self._core_cut
        )
        remove_segments()  # of an agent that this one replaces
        self._files = FileQueue("ftrain-node-file")
        self._snapshots: NodeSnapshots = NodeSnapshots(
            job,
            self._machine,
            self._driver,
            self._coordinator,
            self._reaper,
            ranks_running=lambda: self._ranks.running,
            on_boundaries=lambda step, counts: self._ranks.monitor.boundaries(step, counts),
            on_change=self._write_node_file,
            on_usage_error=lambda why: self._fail(UsageError(why)),
            on_no_manager=self._no_manager,
            on_message=self._hurry,
        )
        runner = WatchedRanks if job.config.launch.watch else RankRunner
        self._ranks: RankRunner = runner(
            job,
            self._machine,
            self._driver,
            self._coordinator,
            self._reaper,
            self._snapshots,
            on_change=self._write_node_file,
            on_no_server=lambda why: self._fail(CannotStartError(why)),
        )
        self._hardware = self._open_hardware()
        self._sources = SourceProbe(
            job, self._machine, self._driver.pump, self._ranks.monitor.is_still_cut
        )
        self._coordinator.on_upload = Uploader(job, self._reaper, self._coordinator).receive
        self._over: asyncio.Future[int] = self._loop.create_future()
        ranks, snapshots = self._ranks, self._snapshots
        self._coordinator.on_repair = lambda order: snapshots.repair(order, ranks.group)
        self._coordinator.on_save = lambda order: ranks.order_checkpoint(order.step)
        self._coordinator.on_awaited = ranks.answer_awaited
        self._effects = self._make_effects()

    def _make_effects(self) -> dict[type, Callable[[Any], None]]:
        ranks = self._ranks
        snapshots = self._snapshots
        return {
            ForkRanks: self._fork,
            UpdatePeers: ranks.update_peers,
            KillRanks: ranks.kill,
            AbortRanks: ranks.abort,
            KeepStandby: ranks.keep_standby,
            HoldRanks: ranks.hold,
            ReleaseRanks: ranks.release,
            FinishCaptures: lambda effect: snapshots.finish_captures(effect, ranks.group),
            FlushVersion: lambda effect: snapshots.flush(effect, ranks.group),
            CheckHealth: self._check_health,
            Exit: lambda effect: self._leave(effect.code),
        }

    async def run(self) -> int:
        """Serve until the job is over; returns the exit code, with every child gone."""
        self._loop.set_exception_handler(self._unexpected)
        for number in (*STOP_SIGNALS, PREEMPTION_SIGNAL):
            self._loop.add_signal_handler(number, self._signalled, number.name)
        self._loop.add_signal_handler(signal.SIGUSR2, self._offer_to_script)
        if self._snapshots.manager is not None:
            self._snapshots.manager.start()
        self._ranks.fork_server.start()
        self._follow_hardware()
        checkpoints = Path(self._job.config.checkpoint.dir)
        records = NodeRecords(Path(self._job.run_dir), checkpoints, self._coordinator)
        self._coordinator.on_records = records.receive
        tasks = [
            self._loop.create_task(coroutine)
            for coroutine in (self._connect(), self._tick(), self._ranks.detect_hangs())
        ]
        if isinstance(self._ranks, WatchedRanks):
            tasks.append(self._loop.create_task(self._follow_watched(self._ranks)))
        else:
            fetching = fetch_while_idle(self._job.config, lambda: self._ranks.group is not None)
            tasks.append(self._loop.create_task(fetching))
            tasks.append(self._loop.create_task(self._sources.run()))
            tasks.append(self._loop.create_task(records.run()))
        for task in tasks:
            task.add_done_callback(self._task_ended)
        self._loop.add_signal_handler(
            END_SIGNAL, lambda: tasks.append(self._loop.create_task(self._give_up()))
        )
        try:
            code = await self._over
            await records.finish()
            return code
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await self._clean_up()

    async def _connect(self) -> None:
        """Follow the coordinator.  It places nodes by their racks and GPUs, so read those first."""
        if not self._job.config.launch.watch:
            # After one lease, a spare would take this node's place.
            lease_s = self._job.config.detection.node_lease_s
            await self._hardware.await_gpus(min(_FIRST_READING_S, lease_s / 2))
        await self._coordinator.run()

    async def _follow_watched(self, ranks: WatchedRanks) -> None:
        """Pass signals on to the ranks, and exit after their end if no coordinator says so."""

        def forward(number: signal.Signals) -> None:
            ranks.forward(number)
            self._signalled(number.name)

        for number in LAUNCHER_SIGNALS:
            # Under nohup the ranks have to inherit that a signal is ignored.
            if signal.getsignal(number) is not signal.SIG_IGN:
                self._loop.add_signal_handler(number, forward, number)
        self._leave(await ranks.follow())

    async def _give_up(self) -> None:
        """The supervisor expects no coordinator any more: save with the other survivors.

        A spare that learns of no save exits with 0, because it can't tell how the job ends.
        """
        code = 0 if self._machine.is_spare else EXIT_FAILED
        try:
            self._machine.abandon()
            self._driver.pump()
            deadline_s = self._loop.time() + _STOP_RANKS_S
            while not self._snapshots_final() and self._loop.time() < deadline_s:
                await asyncio.sleep(TICK_S)
            if (formation := self._machine.formation) is not None:
                result = await Rescue(self._job, self._machine.report, formation).run()
                print(f"ftrain: {result.text}", file=sys.stderr, flush=True)
                code = EXIT_SAVED if result.saved else code
                self._rescue_text = result.text
                self._write_node_file()
        finally:
            self._leave(code)

    def _snapshots_final(self) -> bool:
        report = self._machine.report
        return report.state in AT_REST or report.exiting_epoch >= 0

    def _no_manager(self, why: str) -> None:
        """The job goes on without snapshots, if its ranks can write checkpoints instead."""
        if not self._job.config.checkpoint.enabled:
            self._fail(CannotStartError(f"{why}: fix that, or launch with snapshot=off"))

    def _core_cut(self, pid: int) -> None:
        text = (
            f"node {self._node}: the core dump of process {pid} has stalled, and is cut off: check "
            "where /proc/sys/kernel/core_pattern sends it, or raise detection.stop_timeout_s"
        )
        self._coordinator.notify("warning", text)

    async def _clean_up(self) -> None:
        self._ranks.stores.close()
        self._ranks.fork_server.close()
        if self._snapshots.manager is not None:
            self._snapshots.manager.close()
        if not await self._reaper.kill_all():
            node = with_hosts(f"node {self._node}", own_name(self._job))
            print(f"ftrain: {node}: a process can't be killed", file=sys.stderr)
        remove_segments()
        self._ranks.close()

    def _leave(self, code: int) -> None:
        if not self._over.done():
            self._over.set_result(code)

    def _fail(self, error: BaseException) -> None:
        if self._job.config.launch.watch and self._ranks.group is not None:
            # The ranks would die with this process.
            with suppress(OSError):
                text = f"ftrain: node {self._node}: the ranks run on, but may no longer be watched"
                print(f"{text}: {error!r}", file=sys.stderr)
        elif not self._over.done():
            self._over.set_exception(error)

    def _unexpected(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """A callback failed. What is known here may be wrong; the next agent takes over."""
        error = context.get("exception")
        if not isinstance(error, FtrainError | OSError):  # those are said in a message
            loop.default_exception_handler(context)
        self._fail(error or RuntimeError(context["message"]))

    def _task_ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()):
            self._fail(error)

    async def _tick(self) -> None:
        copies = CopyTimes()
        batch = 1
        while True:
            await self._ticker.wait(batch)
            self._ranks.report_progress()
            self._ranks.check_manager()
            running = self._ranks.group if self._ranks.running else None
            self._machine.transferring(self._snapshots.transfers.sample(running, self._loop.time()))
            before = batch
            batch = REPORT_EVERY_TICKS if self._is_calm() else 1
            # A report is due both before and after a long pause, or the lease could run short.
            for _ in range(max(before, batch)):
                self._machine.tick()
            self._driver.pump()
            self._follow_hardware()
            if (group := self._ranks.group) is not None and not self._job.config.launch.watch:
                pages = [rank.page for rank in group.ranks]
                group.assume(self._coordinator.mtbf, self._coordinator.checkpoint_every_s)
                self._snapshots.assume(self._coordinator.mtbf)
                copies.follow(group.formation)
                copies.publish(self._machine.report, pages, self._snapshots.replicated)

    def _is_calm(self) -> bool:
        if not self._machine.is_steady or self._loop.time() < self._calm_from_s:
            return False
        report = self._machine.report
        has_long_steps = (report.step_s or report.counted_step_s) >= _STEP_S_MIN
        return self._machine.is_spare or (has_long_steps and not self._ranks.monitor.stalled)

    def _hurry(self) -> None:
        """Something has happened, so look at the ranks in every tick for a while."""
        self._calm_from_s = self._loop.time() + _CALM_S
        self._ticker.hurry()

    def _obey(self, directive: Directive) -> None:
        self._hurry()
        self._driver.receive(directive)

    def _perform(self, effect: object) -> None:
        self._hurry()
        self._effects[type(effect)](effect)

    def _send(self, report: object) -> None:
        self._coordinator.send(report)
        self._follow_hardware()  # a phase may be shorter than a tick

    def _open_hardware(self) -> HardwareMonitor:
        def warn(text: str) -> None:
            self._coordinator.notify("warning", f"node {self._node}: {text}", once=True)

        def report(findings: tuple[HardwareFinding, ...]) -> None:
            self._ranks.monitor.hardware = findings
            known = self._machine.report
            host = host_id(self._job, self._node, self._hardware.gpu_uuids)
            rack = rack_of(self._job, self._node, self._hardware.nvlink_domain)
            if (host, rack) != (known.host_id, known.rack):
                self._machine.identified(host, rack)
            if findings != known.hardware:
                self._machine.hardware_read(findings)
            if self._machine.report is not known:
                self._driver.pump()

        gpus, ports = open_sources(warn) if self._job.config.detection.enabled else (None, None)
        used = 1 if self._job.config.launch.share_gpu else self._job.local_world
        return HardwareMonitor(gpus, ports, used, self._ranks.gpus_used, report)

    def _follow_hardware(self) -> None:
        """Update the hardware monitor in a later callback: the driver may be in mid-pump."""
        if not self._machine.leaving:
            state = self._machine.phase, self._ranks.monitor.stalled
            self._loop.call_soon(self._hardware.follow, *state)

    def _fork(self, effect: ForkRanks) -> None:
        self._sources.probe_now()
        self._ranks.fork(effect)

    def _check_health(self, effect: CheckHealth) -> None:
        def done(problem: str) -> None:
            self._machine.health_checked(effect.number, problem)
            self._driver.pump()

        HealthCheck(self._job.config.detection, self._node, self._reaper, done)

    def _offer_to_script(self) -> None:
        """SIGUSR2 is the script's.  A rank whose script has no handler answers with SIGUSR1."""
        if self._ranks.offer(signal.SIGUSR2):
            self._offered_s = self._loop.time()
        elif not self._machine.is_spare:
            self._signalled("SIGUSR2")

    def _signalled(self, name: str) -> None:
        grace_s = self._job.config.launch.stop_grace_s
        if name == "SIGUSR1" and self._loop.time() - self._offered_s < grace_s:
            name = "SIGUSR2"
        self._machine.signal(name)
        self._driver.pump()

    def _write_node_file(self) -> None:
        group, manager = self._ranks.group, self._snapshots.manager
        file = NodeFile(
            node=self._node,
            incarnation=self._incarnation,
            epoch=group.epoch if group is not None else 0,
            agent_pid=os.getpid(),
            smp_pid=manager.pid if manager is not None else 0,
            worker_server_pid=self._ranks.fork_server.pid,
            ranks=group.listing() if group is not None else (),
            rescue=self._rescue_text,
        )

        def write() -> None:
            job = self._job
            name = job_file_name(job.config.launch.node_rank, elected=job.election is not None)
            with suppress(OSError):  # a full disk hides the node from `ftrain status`, no more
                if is_current(job, Path(job.run_dir, name)):
                    write_node_file(job.run_dir, file)

        self._files.submit(write)
        self._files.wait_briefly()


def _member(job: JobSpec, node: int, incarnation: int) -> NodeMember:
    quiet_s = report_interval_s(job.all_nodes, job.config.detection.node_lease_s)
    return NodeMember(
        node=node,
        incarnation=incarnation,
        local_world=job.local_world,
        host=job.config.launch.host,
        rack=rack_of(job, node),
        host_id=host_id(job, node),
        quiet_ticks=round(quiet_s / TICK_S),
        memory_limit_bytes=host_memory().limit_bytes,
        watch=job.config.launch.watch,
    )


def main() -> int:
    """Entry point of the process."""
    parser = argparse.ArgumentParser(prog="ftrain.launch.agent")
    parser.add_argument("--job", required=True)
    parser.add_argument("--node", type=int, required=True)
    parser.add_argument("--incarnation", type=int, required=True)
    parser.add_argument("--pulse-fd", type=int, required=True)
    options = parser.parse_args()
    node = f"node {options.node}"
    try:
        job = read_job(options.job)
        node = with_hosts(node, own_name(job))
        die_with_parent(job.front_pid)
        allow_many_descriptors()

        async def serve() -> int:
            agent = Agent(job, options.node, options.incarnation)
            answer_heartbeats(options.pulse_fd)
            return await agent.run()

        return asyncio.run(serve())
    except FtrainError as error:
        print(f"ftrain: {node}: {error}", file=sys.stderr)
        return error.exit_code
    except OSError as error:
        print(f"ftrain: {node}: the agent can't work: {error}", file=sys.stderr)
        return 1
