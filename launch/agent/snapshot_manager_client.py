"""The agent's client of the snapshot manager; holds the snapshot buffers across its restarts."""

from __future__ import annotations

import asyncio
import math
import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from ftrain.checkpoint.protocol.bucket_access import BucketAccess
from ftrain.comms.environment import inherited_environment
from ftrain.comms.errors import UsageError
from ftrain.comms.files.handoff import launch_handoff
from ftrain.comms.host.process import usable_cores
from ftrain.comms.job import JobSpec
from ftrain.comms.protocol.messages import NO_MTBF, Formation, MemoryLevel, Mtbf
from ftrain.comms.timers import aligned_delay_s
from ftrain.comms.transport.local import abstract_name
from ftrain.configs.schema import SnapshotConfig
from ftrain.launch.agent.helper_process import HelperProcess
from ftrain.launch.agent.rank_environment import place_of
from ftrain.launch.agent.reaper import Reaper
from ftrain.launch.agent.timeouts import Timeouts
from ftrain.launch.common.validation.parity_groups import guard_groups, slots_for_parity
from ftrain.snapshot.protocol.memory_plan import LARGE_STATE
from ftrain.snapshot.protocol.messages import (
    Drop,
    Hold,
    ManagerStarted,
    Peer,
    Ping,
    Pong,
    RankDied,
    Reconnect,
    SetGroup,
    Setup,
    SetupRefused,
    Taken,
)
from ftrain.snapshot.protocol.topology import holders_of

_START_LEASES = 12  # until the first answer; a slow disk may hold up the start
_PING_S = 1.0
_HUNG_S = 5.0  # idle without an answer; replacing a slow one would only add to the load


class SnapshotManagerClient:
    """Keeps one snapshot manager running, and replaces one that stops responding.

    Args:
        on_started: the manager serves, as it says; also after a restart.
        on_message: any other message for the agent.
        on_down: it died, and why; a new one is on its way.
        on_usage_error: no manager has ever served here, and none will before the user fixes this.
        notify: takes a message for the user.
        on_hopeless: no manager has ever served here, and none follows; receives an error message.
    """

    def __init__(
        self,
        job: JobSpec,
        node: int,
        incarnation: int,
        reaper: Reaper,
        *,
        on_started: Callable[[ManagerStarted], None],
        on_message: Callable[[Any], None],
        on_down: Callable[[str], None],
        on_usage_error: Callable[[str], None],
        notify: Callable[[str], None],
        on_hopeless: Callable[[str], None] = lambda why: None,
    ) -> None:
        self.socket_path = abstract_name(f"smp{node}")
        self._setup = _setup(job, node, incarnation, self.socket_path)
        self._on_started = on_started
        self._on_message = on_message
        self._slots: dict[Taken, int] = {}  # descriptors kept for the next manager
        self._group: SetGroup | None = None
        self._mtbf = NO_MTBF  # that this manager was told
        self._start_s_max = _START_LEASES * job.config.detection.node_lease_s
        self._generation = 0  # of managers, so that no number of theirs is used twice
        self._config = job.config.snapshot
        self._refusal = ""  # told already
        self._on_usage_error = on_usage_error
        self._notify = notify
        self._timeouts = Timeouts(asyncio.get_running_loop())
        self._on_down = on_down
        self._on_hopeless = on_hopeless
        self._process = HelperProcess(
            "ftrain.snapshot.manager",
            inherited_environment(),
            reaper,
            on_start=self._set_up,
            on_message=self._received,
            on_down=self._went_down,
            on_refused=lambda why: notify(
                f"the snapshot manager can't be started ({why}): retrying"
            ),
            name="snapshot manager",
            on_hopeless=self._give_up,
        )

    @property
    def pid(self) -> int:
        """The manager's process; 0 while there is none."""
        return self._process.pid

    def start(self) -> None:
        """Start the manager, which answers with ``on_started``; raises OSError if that can't be."""
        self._process.start()

    def post(self, message: object) -> None:
        """Send a message; lost when there is no manager (``on_started`` says when to ask again)."""
        self._process.post(message)

    def set_group(self, formation: Formation, dead: tuple[int, ...] = ()) -> None:
        """Tell the manager, and each one after it, which group this node's ranks form."""
        self._group = _group(formation, self._setup.node, dead, self._config)
        self.post(self._group)

    def assume(self, mtbf: Mtbf) -> None:
        """Tell the manager the failure rate, if it is running and has not heard this one."""
        if mtbf != self._mtbf and self.pid:
            self._mtbf = mtbf
            self.post(mtbf)

    def rank_died(self, epoch: int, rank: int) -> None:
        """Tell the manager, and each one after it, that a rank of the group ended."""
        if self._group is not None and self._group.epoch == epoch:
            self._group = replace(self._group, dead=(*self._group.dead, rank))
        self.post(RankDied(epoch, rank))

    def reconnect(self) -> None:
        """Have the manager connect to the others anew, at the addresses that their agents give."""
        if self._group is not None:
            self.post(Reconnect())
            self.post(self._group)

    def restart(self) -> None:
        """Replace the manager with one that takes over its memory."""
        if self.pid:
            self._process.kill()

    def close(self) -> None:
        """Let go of the manager, which ends by itself, and of its memory."""
        self._process.close()
        self._stop_pings()
        for fd in self._slots.values():
            os.close(fd)
        self._slots.clear()

    def _set_up(self) -> None:
        taken = tuple(self._slots)
        self._generation += 1
        self._mtbf = NO_MTBF
        setup = replace(self._setup, taken=taken, generation=self._generation)
        self._process.post(setup, [self._slots[slot] for slot in taken])
        if self._group is not None:
            self._process.post(self._group)
        self._ping(self._start_s_max)

    def _received(self, message: Any, fds: list[int]) -> None:
        if isinstance(message, Hold) and len(fds) == 1:
            self._forget(Taken(message.rank, message.slot))
            self._slots[Taken(message.rank, message.slot)] = fds.pop()
        for fd in fds:
            os.close(fd)
        if isinstance(message, Drop):
            self._forget(Taken(message.rank, message.slot))
        elif isinstance(message, ManagerStarted):
            self._process.has_worked = True
            self._refusal = ""
            self._on_started(message)
        elif isinstance(message, SetupRefused):
            self._refused(message)
        elif isinstance(message, Pong):
            self._timeouts.begin("ping", aligned_delay_s(_PING_S), self._ping)
        elif not isinstance(message, Hold):
            self._on_message(message)

    def _refused(self, message: SetupRefused) -> None:
        """Give up on a usage error, unless an earlier manager has served: then the obstacle may
        pass, and the snapshots kept here are worth retrying for."""
        if message.exit_code == UsageError.exit_code and not self._process.has_worked:
            self.close()
            self._on_usage_error(message.why)
        elif message.why != self._refusal:
            self._refusal = message.why
            self._notify(f"the snapshot manager can't serve: {message.why}")

    def _ping(self, limit_s: float = _HUNG_S) -> None:
        self._timeouts.follow("ping", lambda: self.pid, limit_s, self._replace)
        self.post(Ping())

    def _stop_pings(self) -> None:
        self._timeouts.end("ping")

    def _replace(self) -> None:
        """Kill a stopped or hung manager; the next one takes over the memory held here."""
        self._notify("the snapshot manager does not answer: it is being replaced")
        self._process.kill()

    def _went_down(self, how: str) -> None:
        self._stop_pings()
        self._on_down(how)

    def _give_up(self, why: str) -> None:
        self.close()
        if self._refusal:
            why = f"the snapshot manager can't serve: {self._refusal}"
        self._on_hopeless(why)

    def _forget(self, slot: Taken) -> None:
        fd = self._slots.pop(slot, -1)
        if fd >= 0:
            os.close(fd)


def _setup(job: JobSpec, node: int, incarnation: int, socket_path: str) -> Setup:
    config = job.config
    folder = config.checkpoint.dir or str(Path(job.run_dir, "checkpoints"))
    bound = bool(config.launch.numa_binding)
    return Setup(
        run_id=job.run_id,
        secret=job.secret,
        node=node,
        incarnation=incarnation,
        socket_path=socket_path,
        bind=config.launch.bind,
        host=config.launch.host,
        interfaces=config.snapshot.interfaces,
        cores=max(1, usable_cores() // job.local_agents),
        slots=config.snapshot.slots + slots_for_parity(job),
        lean_if_short=config.snapshot.lean != "never",
        lean_above=_lean_above(config.snapshot),
        host_nodes=job.local_agents,
        # nodes on one machine share its memory
        memory_share_max=config.snapshot.memory_share_max / job.local_agents,
        bytes_per_s_max=config.checkpoint.bytes_per_s_max,
        checkpoint_dir=folder if config.checkpoint.enabled else "",
        bucket=BucketAccess.of(config),
        parity_bytes_per_s_max=config.snapshot.parity_bytes_per_s_max,
        scrub_every_s=config.snapshot.scrub_s,
        state_dir=str(Path(job.run_dir, "state")),
        # A bound rank's slots must be on its own NUMA node.
        handoff_dir=launch_handoff(config).path if job.spares and not bound else "",
    )


def _lean_above(config: SnapshotConfig) -> float:
    """A user who has asked for more slots gets them, as long as they fit."""
    if config.lean == "always":
        return 0.0
    return math.inf if config.slots > SnapshotConfig().slots else LARGE_STATE


def _group(
    formation: Formation, node: int, dead: tuple[int, ...], config: SnapshotConfig
) -> SetGroup:
    place = place_of(formation, node)
    others = (p for p in formation.places if p.node != node)
    restore = formation.restore
    mine = next(g for g in guard_groups(formation.places, config) if node in g.nodes)
    # Snapshots end only with a generation.
    lowest = MemoryLevel.NO_PARITY if formation.snapshots else MemoryLevel.CHECKPOINTS
    return SetGroup(
        epoch=formation.epoch,
        first_rank=place.first_rank,
        local_world=place.local_world,
        world_size=formation.world_size,
        peers=tuple(Peer(p.node, p.incarnation, p.smp_address) for p in others),
        base=restore.version if restore.in_memory and not formation.superseded else None,
        dead=dead,
        guards=mine.nodes if mine.parity else (),
        parity=mine.parity,
        kept=restore.round,
        rebuild=next((r for r in restore.rebuilds if r.node == node), None),
        holders=holders_of(node, {p.node: p.rack for p in formation.places}, config.parity),
        memory=max(formation.memory, lowest),
    )
