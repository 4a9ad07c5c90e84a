"""A simulated node: agent, snapshot manager and ranks around the real machines."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from commit_trees import join, neighbours_of
from sim_checkers import CommitChecker, demand
from sim_memory import Image, Memory

from ftrain.checkpoint.protocol.commit import Committed
from ftrain.comms.protocol.messages import (
    Formation,
    NodeReport,
    Park,
    Phases,
    RankFailure,
    Sealed,
    Updates,
    VersionId,
)
from ftrain.recovery.protocol.membership.effects import (
    CheckHealth,
    Exit,
    FinishCaptures,
    FlushVersion,
    ForkRanks,
    HoldRanks,
    KillRanks,
    ReleaseRanks,
)
from ftrain.snapshot.protocol.custody import Custody
from ftrain.snapshot.protocol.messages import Standing
from ftrain.snapshot.protocol.standings import Standings
from ftrain.snapshot.protocol.topology import Neighbours

if TYPE_CHECKING:
    from sim_cluster import Cluster

_FLUSH_TIMEOUT_TICKS = 60


@dataclass(slots=True)
class SimRank:
    """One rank: steps in lockstep with its group, captures behind its steps, can die."""

    rank: int
    epoch: int
    world_size: int
    boundary: int = -1  # -1: not restored yet
    joined: int = -1  # it takes part in the collective of the step that ends at this boundary
    in_step: bool = False
    alive: bool = True
    ended: bool = False  # with code 0
    stopped: bool = False  # at the boundary of a stop
    finished_at: int = -1  # tick at which it did its last step
    hold: bool = False
    stop_at: int = -1
    moves: bool = False  # it holds for a swap, and does not end at `stop_at`
    saved: bool = False  # for that swap
    kept: int = -1  # the newest boundary that it set out to capture, or has restored
    capturing: int = -1  # slot
    killed: bool = False  # but stuck in a driver, or releasing its memory
    gone_at: int = -1  # the tick at which its exit is complete, once that has begun


@dataclass(slots=True)
class Life:
    """A process's life: work begun in it is forgotten when it ends."""

    alive: bool = True


class SimNode:
    """One node in one incarnation; its memory dies with it."""

    def __init__(self, cluster: Cluster, number: int, incarnation: int) -> None:
        options = cluster.options
        self.cluster = cluster
        self.number = number
        self.incarnation = incarnation
        self.life = Life()
        self.exit_code: int | None = None
        self.ranks: dict[int, SimRank] = {}
        self.formation: Formation | None = None
        self.stalled_until = -1
        self.blind_until = -1  # notices nothing that its ranks do
        self.memory = Memory(number, options.sharded)
        self.checker = CommitChecker(number)
        self.smp_starts = 0
        self.flush: tuple[FlushVersion, int] | None = None
        self.disk_full_until = -1
        self.dying_epoch = -1  # its ranks were killed and are not gone
        self.healthy = False  # a health check passed, and no rank ran since
        self.member = cluster.machines.node(
            node=number, incarnation=incarnation, local_world=options.local_world, host=f"h{number}"
        )
        self.driver = cluster.machines.driver(
            self.member, lambda _: None, self._send, self._perform
        )
        self.start_smp()

    # ------------------------------------------------------------------ agent

    def _send(self, address: object, message: object) -> None:
        assert isinstance(message, NodeReport)
        self.cluster.network.send(self.cluster.now, self.number, address, message)

    def _perform(self, effect: object) -> None:
        match effect:
            case ForkRanks(formation):
                self._fork(formation)
            case FinishCaptures(epoch):
                self._work(lambda: self._finish_captures(epoch))
            case KillRanks(epoch):
                self._work(lambda: self._ranks_gone(epoch))
            case CheckHealth(number):
                demand(not self.alive_ranks(), f"node {self.number} is checked beside its ranks")
                self._work(lambda: self._health_checked(number))
            case HoldRanks(epoch, park):
                for rank in self.ranks.values():
                    rank.hold, rank.moves = True, park is Park.MOVE
                self.member.holding(epoch, [r.boundary + r.in_step for r in self.ranks.values()])
            case ReleaseRanks(_, stop_step):
                for rank in self.ranks.values():
                    rank.stop_at = stop_step
            case FlushVersion():
                demand(self.flush is None, "two flushes at once")
                self.flush = (effect, self.cluster.now)
            case Exit(code):
                demand(not self.alive_ranks(), f"node {self.number} exits and leaves ranks")
                self.exit_code = code
                self.life.alive = False
                self.cluster.exited(self)

    def _health_checked(self, number: int) -> None:
        self.healthy = not self.cluster.hardware.has("unhealthy", self.number)
        self.member.health_checked(number, "" if self.healthy else "its health command failed")

    def _work(self, answer: Callable[[], None]) -> None:
        """Answer after a while, unless the node is dead by then."""
        self.cluster.later(self.life, answer, self.driver.pump)

    def _fork(self, formation: Formation) -> None:
        if not self.cluster.checkers.formations.get(formation.epoch):
            demand(False, f"node {self.number} forks for an epoch never announced")
        self.cluster.checkers.ranks_forked(self.number, self.incarnation, formation)
        checked = self.healthy or not self.cluster.options.quarantine.health_checks
        demand(checked, f"node {self.number} forks without having passed a health check")
        self.healthy = False
        self.formation = formation
        self.cluster.pair_cuts.begin(self.number, formation)
        place = next(p for p in formation.places if p.node == self.number)
        self.memory.first_rank = place.first_rank
        self.memory.local_world = place.local_world
        self.memory.world_size = formation.world_size
        self._set_group(formation)
        self.ranks = {}
        if self.cluster.take("fork_fails", self.number):
            self.cluster.hardware.failed(self.number, formation.epoch)
            failure = RankFailure(place.first_rank, "fork", "out of processes", self.cluster.now)
            self._work(lambda: self.member.rank_failed(formation.epoch, failure))
            return
        self.ranks = {
            r: SimRank(r, formation.epoch, formation.world_size) for r in self.memory.ranks
        }
        self._work(lambda: self.member.ranks_forked(formation.epoch))
        for rank in self.ranks.values():
            self._work(lambda rank=rank: self._restore(rank, formation))

    def _restore(self, rank: SimRank, formation: Formation) -> None:
        if not rank.alive:
            return
        if not self.cluster.pair_cuts.lets_restore(self, rank):
            self.cluster.later(
                self.life, lambda: self._restore(rank, formation), self.driver.pump, 1
            )
            return
        version = formation.restore.version
        seats = {p.node for p in (*formation.places, *formation.donors)}
        if formation.restore.level == "memory" and not self.cluster.restorable(version, seats):
            self.kill(rank.rank, "exception", "RuntimeError: the version is gone")
            return
        rank.boundary = rank.kept = 0 if version is None else version.step

    def _finish_captures(self, epoch: int) -> None:
        rng = self.cluster.rng
        for rank in self.ranks.values():
            if rank.capturing < 0:
                continue
            if rank.alive or rng.random() < 0.5:
                self.seal(rank)
            else:
                del self.memory.images[rank.rank, rank.capturing]
                self.custody.abandon(rank.rank, rank.capturing)
                rank.capturing = -1
        self.member.captures_finished(epoch, self.memory.held())

    def _ranks_gone(self, epoch: int) -> None:
        self.dying_epoch = -1
        stuck = bool(self.alive_ranks()) and self.cluster.hardware.has("stuck", self.number)
        releasing = [rank for rank in self.alive_ranks() if not self._has_released(rank)]
        if stuck or releasing:
            self.dying_epoch = epoch
            for rank in self.ranks.values():
                rank.killed = True
            if self.cluster.options.exit_ticks:
                self._report_slow_exit(advances=not stuck)
            return
        for rank in self.ranks.values():
            rank.alive = False
        self.member.ranks_gone(epoch, self.memory.held())

    def _has_released(self, rank: SimRank) -> bool:
        if rank.gone_at < 0:
            rank.gone_at = self.cluster.now + self.cluster.options.exit_ticks
        return self.cluster.now >= rank.gone_at

    def _report_slow_exit(self, *, advances: bool) -> None:
        self.member.ranks_exiting()
        self.member.held(self.memory.held())
        if advances:
            self.member.exit_progressed()

    def exit(self, rank: SimRank) -> None:
        """The rank has sealed its last snapshot, and ends with code 0 once its memory is free."""
        if self._has_released(rank):
            rank.alive, rank.ended = False, True

    def alive_ranks(self) -> list[SimRank]:
        """Ranks that have a process now."""
        return [r for r in self.ranks.values() if r.alive]

    def kill(self, rank: int, kind: str, cause: str) -> None:
        """A rank dies; the agent notices at once."""
        victim = self.ranks[rank]
        victim.alive = False
        self.cluster.hardware.failed(self.number, victim.epoch)
        self.member.rank_failed(
            victim.epoch, RankFailure(rank, kind, cause, noticed_ns=self.cluster.now)
        )
        self.driver.pump()

    def tick(self) -> None:
        """The engine looks after its ranks, then the machine's time goes on."""
        if self.cluster.now < self.stalled_until:
            return
        if self.dying_epoch >= 0:
            self._ranks_gone(self.dying_epoch)
        self._observe()
        self._watch_flush()
        self.cluster.pair_cuts.probe(self)
        self.driver.tick()
        self.smp.tick()
        if self.cluster.now % 3 == 0 and self._behind():
            self._tell_standing()

    def _observe(self) -> None:
        ranks = list(self.ranks.values())
        if self.cluster.now < self.blind_until or not ranks:
            return
        if any(not r.alive and not r.ended for r in ranks):
            return
        epoch = ranks[0].epoch
        boundaries = [r.boundary for r in ranks]
        if all(b >= 0 for b in boundaries):
            newest = self.commit.newest
            furthest, sparse = max(boundaries), self.cluster.options.snapshot_every > 1
            kept = max(r.kept for r in ranks) if sparse else furthest
            self.member.progress(min(boundaries), furthest, kept, newest, 0.0, 0.0)
            if sparse:
                self.member.updated(Updates(min(boundaries)))
        restored = self.formation.restore.version if self.formation else None
        began = restored.step if restored else 0
        if all(b > began for b in boundaries):
            self.member.ranks_stepped(epoch, Phases(stepped_ns=self.cluster.now))
        if all(r.moves and (r.saved or r.ended or r.finished_at >= 0) for r in ranks):
            self.member.ranks_saved(epoch)
        ending = all(r.gone_at >= 0 and not r.killed for r in ranks)
        if self.cluster.options.exit_ticks and ending and len({r.kept for r in ranks}) == 1:
            self.member.ranks_sealed(epoch, ranks[0].kept)
        if all(r.ended for r in ranks):
            stopped = [r.boundary for r in ranks if r.stopped]
            self.member.ranks_done(epoch, min(stopped, default=-1))

    # ------------------------------------------------------------------ ranks

    def keep_last(self, rank: SimRank) -> bool:
        """The rank pauses at its boundary.  Whether its snapshot is over."""
        if rank.kept < rank.boundary and rank.capturing < 0:
            self.begin_capture(rank)
            return False
        return rank.capturing < 0

    def begin_capture(self, rank: SimRank) -> None:
        """A boundary was reached: capture it if there is a slot."""
        version, rank.kept = VersionId(rank.epoch, rank.boundary), rank.boundary
        grant = self.custody.grant(rank.rank, version)
        if grant.slot >= 0:
            old = self.memory.images.get((rank.rank, grant.slot))
            if old is not None and old.sealed:
                self.commit.dropped_here(old.version)
            self.memory.images[rank.rank, grant.slot] = Image(version)
            rank.capturing = grant.slot
        else:
            self._tell_standing()

    def seal(self, rank: SimRank) -> None:
        """The capture behind this rank's step is done."""
        image = self.memory.images[rank.rank, rank.capturing]
        image.sealed = True
        self.custody.seal(rank.rank, rank.capturing, image.version)
        rank.capturing = -1
        self.cluster.sealed.setdefault(image.version, set()).add(rank.rank)
        self._image_sealed(image.version)
        self.smp.pump()

    def withdraw(self, rank: SimRank) -> bool:
        """At its barrier the rank finds that its tensors are not what it captured."""
        version = VersionId(rank.epoch, rank.boundary)
        if rank.capturing >= 0 or not self.custody.withdraw(rank.rank, version):
            return False
        for place, image in list(self.memory.images.items()):
            if place[0] == rank.rank and image.version == version:
                del self.memory.images[place]
        self.cluster.checkers.withdrawn.add(version)
        self.commit.dropped_here(version)
        self.smp.pump()
        self._tell_standing()
        self.member.withdrawn(version)
        self.driver.pump()
        return True

    # ------------------------------------------------------------------ snapshot manager

    def start_smp(self) -> None:
        """A new snapshot manager process over the memory that is there."""
        self.smp_starts += 1
        self.checker.process_restarted()
        self.custody = Custody(self.cluster.options.slots)
        for (rank, slot), image in sorted(self.memory.images.items()):
            if image.sealed:
                self.custody.seal(rank, slot, image.version)
            else:
                self.custody.writes(rank, slot, image.version)
        self.standings = Standings(self.custody, Neighbours(), self.number, self.incarnation)
        self.commit = self.cluster.machines.commit(me=self.number)
        self.smp = self.cluster.machines.driver(
            self.commit, lambda _: None, self._gossip, self._committed
        )
        if self.formation is not None:
            self._set_group(self.formation)
        self.smp.pump()
        self.member.smp(f"h{self.number}:{self.smp_starts}")
        self.driver.pump()

    def _set_group(self, formation: Formation) -> None:
        nodes = [p.node for p in formation.places]
        restore = formation.restore
        base = restore.version if restore.level == "memory" else None
        self.custody.set_group(formation.epoch, self.memory.ranks, base)
        near = neighbours_of(self.number, nodes, self.cluster.options.fan_out)
        self.standings = Standings(self.custody, near, self.number, self.incarnation)
        join(self.commit, formation.epoch, self.number, near)
        for version in reversed(self.custody.sealed_versions()):
            self._image_sealed(version)
        self.smp.pump()

    def _image_sealed(self, version: VersionId) -> None:
        if version.epoch == self.custody.epoch and self.custody.complete(version):
            mine = tuple(h for h in self.memory.held() if h.whole and h.version == version)
            sealed = Sealed(version, self.number, self.incarnation, mine, (b"small",) * len(mine))
            self.commit.sealed_here(version, sealed)

    def _gossip(self, address: object, message: object) -> None:
        network = self.cluster.network
        network.send(self.cluster.now, ("smp", self.number), ("smp", address), message)

    def _tell_standing(self) -> None:
        for node, standing in self.standings.tell():
            self._gossip(node, standing)

    def _behind(self) -> bool:
        newest = self.custody.committed
        return any(
            version.epoch == self.custody.epoch and (newest is None or version > newest)
            for version in self.custody.sealed_versions()
        )

    def hear_gossip(self, message: object) -> None:
        """A message from another snapshot manager: small sections are kept, then it is judged."""
        places = () if self.formation is None else self.formation.places
        if isinstance(message, Standing):
            if (message.node, message.incarnation) in {(p.node, p.incarnation) for p in places}:
                for node, standing in self.standings.hear(message):
                    self._gossip(node, standing)
            return
        current = isinstance(message, Sealed) and message.version.epoch == self.custody.epoch
        if current and all(message.smalls):
            self.memory.keep_smalls(message.held, self.custody.needs_smalls)
            self.cluster.copied.setdefault(message.version, set()).add((message.node, self.number))
        self.smp.receive(message)

    def _committed(self, effect: object) -> None:
        assert isinstance(effect, Committed)
        version = effect.version
        lacks = "" if version.epoch == self.custody.epoch else "its epoch has passed"
        if self.memory.sealed(version) != set(self.memory.ranks):
            lacks = "its own ranks have not sealed it"
        self.checker.committed(version, self._lacks_of_others(version) or lacks)
        self.custody.commit(version)

    def _lacks_of_others(self, version: VersionId) -> str:
        """The holders' small sections have to be here; in a tree, everybody's at their holders."""
        places = {place.node: place for place in self.formation.places}
        near = {n: neighbours_of(n, places, self.cluster.options.fan_out) for n in places}
        wanted = {
            places[node].first_rank + local
            for node in (self.number, *near[self.number].holders)
            for local in range(places[node].local_world)
        }
        if self.memory.known(version) != wanted:
            return f"only ranks {self.memory.known(version)} have"
        if self.cluster.sealed[version] != set(range(self.memory.world_size)):
            return f"only ranks {self.cluster.sealed[version]} have sealed it"
        copies = {(node, holder) for node in places for holder in near[node].holders}
        if near[self.number].tree and (lacking := copies - self.cluster.copied[version]):
            return f"these small sections have not arrived: {sorted(lacking)}"
        return ""

    def _watch_flush(self) -> None:
        if self.flush is None:
            return
        order, since = self.flush
        if order.task is not None:
            self._hand_over(order)
            return
        newest = self.commit.newest
        # A version that the coordinator knows to be whole everywhere may be of an older group,
        # which can't commit here any more.
        if self._whole(order.version) and (
            newest == order.version or order.version.epoch < self.commit.epoch
        ):
            self._write(order, order.version)
        elif newest is not None and newest > order.version and since == self.cluster.now - 1:
            self._refuse("passed over")
        elif newest is not None and newest >= order.version and self._whole(newest):
            self._write(order, newest)
        elif self.cluster.now - since > _FLUSH_TIMEOUT_TICKS:
            self._refuse("not committed in time")

    def _hand_over(self, order: FlushVersion) -> None:
        version, task = order.version, order.task
        whole, known = self.memory.sealed(version), self.memory.known(version)
        if whole.issuperset(task.images) and known.issuperset(task.small):
            self.cluster.tensors.setdefault((order.fence, version), set()).update(task.images)
            self._write(order, version)
        else:
            self.flush = None
            self.member.flush_refused("no longer here", write_failed=True)

    def _whole(self, version: VersionId) -> bool:
        return self.memory.sealed(version) == set(self.memory.ranks)

    def _refuse(self, why: str) -> None:
        self.flush = None
        self.member.flush_refused(why)

    def _write(self, order: FlushVersion, version: VersionId) -> None:
        self.flush = None
        if self.cluster.now < self.disk_full_until:
            self.cluster.delivered["disk full"] += 1
            self.member.flush_refused("disk full", write_failed=True)
        elif self.cluster.take("torn_write", self.number):
            self._work(lambda: self.member.flush_refused("torn", write_failed=True))
        else:
            task = order.task
            ranks = {*task.images, *task.small} if task else set(self.memory.ranks)
            self._work(lambda: self._written(order.fence, version, ranks))

    def _written(self, fence: int, version: VersionId, ranks: set[int]) -> None:
        self.cluster.files.setdefault((fence, version), set()).update(ranks)
        self.member.flushed(version)
