"""Simulated hosts for a real coordinator process: real connections and node state machines.

Ranks, snapshot managers and their inventories are made up; everything that is sent is real.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable
from dataclasses import dataclass

from ftrain.comms.driver import Driver
from ftrain.comms.job import JobSpec
from ftrain.comms.protocol import pacing
from ftrain.comms.protocol.diagnosis_messages import StepTimes, TelemetryReport
from ftrain.comms.protocol.messages import (
    CheckOutcome,
    Directive,
    Held,
    HeldParity,
    NodeState,
    Notice,
    OpenStore,
    Phases,
    RankFailure,
    RestartCheck,
    StoreOpened,
    VersionId,
)
from ftrain.comms.transport.channel import Channel, Identity, connect
from ftrain.recovery.protocol.membership.effects import FinishCaptures, ForkRanks, KillRanks
from ftrain.recovery.protocol.membership.node import NodeMember

TICK_S = 0.1  # as in the agent
Inventory = Callable[[int, VersionId], tuple[tuple[Held, ...], tuple[HeldParity, ...]]]


@dataclass
class Cluster:
    """What the hosts share."""

    job: JobSpec
    inventory: Inventory  # of a node rank, whose newest snapshot is given
    step_s: float
    step: int = 0  # completed steps
    epoch: int = 0


class Host:
    """One host's supervisor connection and agent."""

    def __init__(self, cluster: Cluster, node: int) -> None:
        job = self._job = cluster.job
        self._cluster, self._node = cluster, node
        self._random = random.Random(node)
        address = f"10.0.{node // 250}.{node % 250 + 1}"
        quiet_s = pacing.report_interval_s(job.all_nodes, job.config.detection.node_lease_s)
        self.machine = NodeMember(
            node=node,
            incarnation=time.time_ns(),
            local_world=job.local_world,
            host=address,
            quiet_ticks=round(quiet_s / TICK_S),
        )
        self.machine.smp(f"{address}:{self._random.randrange(32768, 61000)}")
        self._driver = Driver(self.machine, lambda _: None, self._send, self._perform)
        self.first_rank = -1
        self.level = ""  # that its ranks restored from
        self.notices: list[Notice] = []
        self.channels: list[Channel] = []
        self._recorded_step = 0

    async def connect(self) -> None:
        """Open both connections."""
        job, incarnation = self._job, self.machine.report.incarnation
        for role in ("agent", "front"):
            identity = Identity(job.run_id, role, self._node, incarnation)
            secret = bytes.fromhex(job.secret)
            self.channels.append(await connect(job.coordinator, identity, secret, timeout_s=60))
        self._driver.pump()

    async def listen(self, channel: Channel) -> None:
        """Obey what arrives."""
        while True:
            message = await channel.receive()
            if isinstance(message, Directive):
                self._driver.receive(message)
            elif isinstance(message, OpenStore):
                channel.post(StoreOpened(message.epoch, 29500))
            elif isinstance(message, Notice) and self._node == 0:
                self.notices.append(message)

    @property
    def running(self) -> bool:
        """Whether its ranks train."""
        return self.machine.report.state is NodeState.RUNNING and not self.machine.report.failures

    def tick(self) -> None:
        """What the agent does ten times a second."""
        step = self._cluster.step
        if self.running:
            version = VersionId(self.machine.epoch, step)
            self.machine.progress(step, step, step, version, 1 / (step + 1), self._cluster.step_s)
            self.machine.protected(version, version.epoch)
            if step > self._recorded_step:
                self._recorded_step = step
                self._send_telemetry(step)
        self._driver.tick()

    def lose_peer(self) -> None:
        """Every local rank raises, as under gloo when another node dies."""
        for rank in range(self.first_rank, self.first_rank + self._job.local_world):
            cause = f"RuntimeError: [gloo] Connection closed by peer [10.0.0.1]:{rank}"
            failure = RankFailure(rank, "exception", cause, time.monotonic_ns(), f"{cause}\n" * 20)
            self.machine.rank_failed(self.machine.epoch, failure)
        self._driver.pump()

    def _send_telemetry(self, step: int) -> None:
        local, step_s = self._job.local_world, self._cluster.step_s
        rows = []
        for rank in range(self.first_rank, self.first_rank + local):
            compute_s = step_s * self._random.uniform(0.78, 0.8)
            rows.append(StepTimes(rank, step, 1, 0.01, compute_s, step_s - compute_s - 0.01))
        report = TelemetryReport(
            node=self._node,
            epoch=self.machine.epoch,
            first_rank=self.first_rank,
            local_world=local,
            world_size=self._job.nodes * local,
            step_s=step_s,
            steps=tuple(rows),
        )
        self.channels[0].post(report)

    def _send(self, _: object, report: object) -> None:
        self.channels[0].post(report)

    def _perform(self, effect: object) -> None:
        machine = self.machine
        if isinstance(effect, ForkRanks):
            formation = effect.formation
            self.first_rank = next(p.first_rank for p in formation.places if p.node == self._node)
            self.level, self._cluster.epoch = formation.restore.level, formation.epoch
            self._recorded_step = self._cluster.step
            machine.ranks_forked(formation.epoch)
            asyncio.get_running_loop().call_later(TICK_S, self._stepped, formation.epoch)
        elif isinstance(effect, FinishCaptures | KillRanks):
            version = VersionId(effect.epoch, self._cluster.step)
            held = self._cluster.inventory(self.first_rank // self._job.local_world, version)
            done = (
                machine.ranks_gone if isinstance(effect, KillRanks) else machine.captures_finished
            )
            done(effect.epoch, *held)

    def _stepped(self, epoch: int) -> None:
        phases = Phases(stepped_ns=time.monotonic_ns(), began_step=self._cluster.step)
        self.machine.ranks_stepped(epoch, phases)
        self.machine.checked(RestartCheck(epoch, CheckOutcome.UNCHECKED, "it is simulated"))
        self._driver.pump()
