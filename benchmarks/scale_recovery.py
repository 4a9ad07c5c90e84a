"""Commit gossip and one recovery in large simulated jobs: CPU seconds and bytes.

``python benchmarks/scale_recovery.py --nodes 16 128 1024``.  The state machines, the planner and
the codecs are the real ones, in one process; there are no ranks and no sockets.  A node has 8 ranks
and the job has parity groups of 8.  Under "fsdp" each rank has its own shard; under "hsdp" each
node has a whole copy.  Nothing that is measured here depends on the size of the model: reports and
announcements name shares, not tensors.
"""

from __future__ import annotations

import argparse
import gc
import random
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, lru_cache

import msgspec

from ftrain.checkpoint.formats.header import PAGE_BYTES, ImageIdentity
from ftrain.checkpoint.formats.image import ImageWriter
from ftrain.checkpoint.formats.image_plan import ImagePlan
from ftrain.checkpoint.protocol.commit import Committed, VersionCommit
from ftrain.checkpoint.protocol.rank_sets import key_of
from ftrain.comms import wire
from ftrain.comms.driver import Driver
from ftrain.comms.protocol import messages
from ftrain.comms.protocol.frames import HEADER_BYTES
from ftrain.comms.protocol.messages import Held, HeldParity, Sealed, Share, VersionId
from ftrain.recovery.protocol.bad_versions import BadVersions
from ftrain.recovery.protocol.donors import needed_donors
from ftrain.recovery.protocol.membership import effects
from ftrain.recovery.protocol.membership.membership import Membership
from ftrain.recovery.protocol.membership.node import NodeMember
from ftrain.recovery.protocol.planner import Memory
from ftrain.snapshot.protocol import protection
from ftrain.snapshot.protocol.messages import Standing
from ftrain.snapshot.protocol.placement import groups_of
from ftrain.snapshot.protocol.standings import Standings
from ftrain.snapshot.protocol.topology import FAN_OUT, Neighbours, holders_of
from ftrain.snapshot.store import SlotStore

LAYOUTS = ("fsdp", "hsdp")
LOCAL_WORLD = 8
STATE_BYTES = 70 * 10**9 * 12  # a 70B model's weights and Adam's moments
SMALL_BYTES = 12_000  # of a rank: RNG states, scheduler, data position
WHOLE_VERSIONS, SMALL_VERSIONS = 4, 5  # that a stopped node holds
STEP = 100

Inventory = Callable[[int, VersionId], tuple[tuple[Held, ...], tuple[HeldParity, ...]]]


class Job:
    """What the nodes of a job hold."""

    def __init__(self, nodes: int, layout: str) -> None:
        self.nodes, self.layout = nodes, layout
        racks = dict.fromkeys(range(nodes), "")
        self.holders = [holders_of(node, racks, 1) for node in range(nodes)]
        self.group = {n: group.nodes for group in groups_of(racks, 8, 1) for n in group.nodes}
        world = nodes * LOCAL_WORLD
        self._everyone = key_of(range(world))
        self._replicas = [key_of(range(local, world, LOCAL_WORLD)) for local in range(LOCAL_WORLD)]

    def records(self, node: int, version: VersionId, *, whole: bool = True) -> tuple[Held, ...]:
        """Of the ranks of ``node``: each has a shard, and a part of what all ranks have."""
        found = []
        for local in range(LOCAL_WORLD):
            rank = node * LOCAL_WORLD + local
            shard = self._replicas[local] if self.layout == "hsdp" else str(rank)
            shares = Share(shard, node, 0, 1), Share(self._everyone, node, local, LOCAL_WORLD)
            digest = f"{hash((rank, version.step)) % 2**64:032x}"
            found.append(Held(version, rank, digest, shares, whole, 160 * version.step))
        return tuple(found)

    def inventory(
        self, node: int, newest: VersionId
    ) -> tuple[tuple[Held, ...], tuple[HeldParity, ...]]:
        """What a stopped node reports."""
        steps = range(newest.step, max(-1, newest.step - SMALL_VERSIONS), -1)
        versions = [VersionId(newest.epoch, step) for step in steps]
        held = [h for version in versions[:WHOLE_VERSIONS] for h in self.records(node, version)]
        held.sort(key=lambda record: record.rank)  # in the snapshot manager's order
        for version in versions:
            held += [h for n in self.holders[node] for h in self.records(n, version, whole=False)]
        if self.layout == "hsdp":
            return tuple(held), ()
        nodes = tuple(
            messages.ProtectedNode(
                n, tuple(range(n * LOCAL_WORLD, (n + 1) * LOCAL_WORLD)), STATE_BYTES // self.nodes
            )
            for n in self.group[node]
        )
        rounds = [HeldParity(messages.RoundId(v.epoch, v.step), v, 1, nodes) for v in versions[:2]]
        return tuple(held), tuple(rounds)


def inventory(nodes: int, layout: str) -> Inventory:
    """What a stopped node reports, given its node rank and its newest snapshot."""
    return lru_cache(nodes)(Job(nodes, layout).inventory)


class Meter:
    """Adds up the CPU time of some calls."""

    def __init__(self) -> None:
        self.cpu_s = 0.0

    @contextmanager
    def running(self, counts: bool = True) -> Iterator[None]:
        """Time the block, if it ``counts``."""
        began_s = time.process_time() if counts else 0.0
        yield
        if counts:
            self.cpu_s += time.process_time() - began_s


# ---------------------------------------------------------------- one step's gossip


def small_image(held: Held, node: int, world_size: int) -> bytes:
    """As the snapshot manager cuts it from a rank's snapshot."""
    plan = ImagePlan((), held.shares, small_bytes_max=SMALL_BYTES, chunk_bytes=PAGE_BYTES)
    buffer = bytearray(plan.total_bytes)
    who = ImageIdentity("scale", "0" * 32, held.version, held.rank, world_size, node, 1)
    writer = ImageWriter(buffer, plan, who, held.collectives, whole=False)
    writer.begin(bytes(SMALL_BYTES))
    writer.seal()
    return bytes(buffer)


class Manager:
    """The protocol machines of one snapshot manager, connected as in the product."""

    def __init__(self, job: Job, node: int, send: Callable[[object, object], None]) -> None:
        self.node, self._job, self._send = node, job, send
        self.committed = self.protected = 0
        near = Neighbours.of(node, range(job.nodes), job.holders[node], FAN_OUT)
        self.store = SlotStore(run_id="scale", slots=WHOLE_VERSIONS, memory_share_max=1.0)
        self.store.custody.set_group(1, range(node * LOCAL_WORLD, (node + 1) * LOCAL_WORLD), None)
        self._standings = Standings(self.store.custody, near, node, 1)
        self._commit, self._rounds = VersionCommit(me=node), protection.Protection(node, 1)
        members = sorted([node, *near.nodes])
        self._commit.new_group(1, members, members, tree=near.tree, holders=near.holders)
        self._rounds.new_group(1, range(job.nodes), None)
        self._drivers = [
            Driver(machine, lambda _: None, send, self._perform)
            for machine in (self._commit, self._rounds)
        ]

    def seal(self, sealed: Sealed) -> None:
        """The ranks have sealed a version; the manager says once that it waits for the others."""
        custody = self.store.custody
        for rank in custody.local_ranks:
            custody.seal(rank, custody.grant(rank, sealed.version).slot, sealed.version)
        self._commit.sealed_here(sealed.version, sealed)
        self._drivers[0].pump()
        for node, standing in self._standings.tell():
            self._send(node, standing)

    def receive(self, message: object) -> None:
        """Of another manager."""
        if isinstance(message, Standing):
            for node, standing in self._standings.hear(message):
                self._send(node, standing)
        else:
            self._drivers[isinstance(message, protection.MESSAGES)].receive(message)

    def _perform(self, effect: object) -> None:
        if isinstance(effect, Committed):
            self.committed = effect.version.step
            self.store.custody.commit(effect.version)
            if self._job.layout == "fsdp" and self._rounds.leads:
                self._rounds.held_by_all(effect.version)
                self._drivers[1].pump()
        elif isinstance(effect, protection.Begin):
            self._rounds.done(effect.round)
        elif isinstance(effect, protection.Protected):
            self.protected = effect.version.step


def measure_gossip(job: Job) -> dict[str, float]:
    """The second of two steps: the most that a node receives, and an inner node's CPU time."""
    flying: deque[tuple[int, int, object]] = deque()
    watched, meter = min(1, job.nodes - 1), Meter()
    managers = [
        Manager(job, node, lambda to, message, node=node: flying.append((node, to, message)))
        for node in range(job.nodes)
    ]
    for step in (STEP, STEP + 1):
        received, count, peers, meter = Counter(), Counter(), set(), Meter()
        for node in random.Random(step).sample(range(job.nodes), job.nodes):
            held = job.records(node, VersionId(1, step))
            images = [small_image(held[0], node, job.nodes * LOCAL_WORLD)] * LOCAL_WORLD
            if watched in job.holders[node]:  # only there are they looked at
                images = [small_image(one, node, job.nodes * LOCAL_WORLD) for one in held]
            with meter.running(node == watched):
                managers[node].seal(Sealed(held[0].version, node, 1, held, tuple(images)))
            while flying:
                sender, to, message = flying.popleft()
                with meter.running(sender == watched):
                    data = wire.encode(message)
                received[to] += HEADER_BYTES + len(data)
                count[to] += 1
                peers.add((to, sender))
                with meter.running(to == watched):
                    if to == watched and isinstance(message := wire.decode(data), Sealed):
                        managers[to].store.keep_smalls(message)
                    managers[to].receive(message)
        protected = step if job.layout == "fsdp" else 0
        if any((one.committed, one.protected) != (step, protected) for one in managers):
            raise RuntimeError(f"step {step} was not committed and protected on every node")
    return {
        "gossip_bytes": max(received.values()),
        "gossip_messages": max(count.values()),
        "gossip_peers": max(Counter(to for to, _ in peers).values()),
        "gossip_cpu_s": meter.cpu_s,
    }


# ---------------------------------------------------------------- one recovery


class Recovery:
    """A coordinator's machine and planner, and agents' machines that talk to it in bytes."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self.meter, self.sizes = Meter(), Counter()
        self.machine = Membership(
            nodes=job.nodes, spares=1, hard=None, max_restarts=3, lease_ticks=10**6
        )
        self._driver = Driver(self.machine, self._persist, self._direct, self._perform)
        self.agents = {node: self._agent(node) for node in range(job.nodes + 1)}
        self._reports: list[bytes] = []
        self._directives: list[tuple[int, bytes]] = []
        self._told: dict[int, bytes] = {}
        self._encoded: tuple[object, bytes] = (None, b"")
        self._decode = cache(wire.decode)  # the agents would decode in parallel
        self._inventories = [job.inventory(n, VersionId(1, STEP)) for n in range(job.nodes)]
        self.incidents: list[effects.Incident] = []

    def _agent(self, node: int) -> NodeMember:
        draw, host = random.Random(node), f"gpu-{node:04d}.cluster.example.com"
        incarnation = 1_700_000_000 * 10**9 + draw.randrange(10**10)
        agent = NodeMember(node=node, incarnation=incarnation, local_world=LOCAL_WORLD, host=host)
        agent.smp(f"{host}:{draw.randrange(32768, 61000)}")
        return agent

    def lose(self, node: int) -> None:
        """A node dies, and every rank of the others raises, as under gloo."""
        report = self.agents.pop(node).report
        self._reports.append(wire.encode(messages.NodeGone(node, report.incarnation, "SIGKILL")))
        for survivor in self.agents.keys() & range(self._job.nodes):
            self.agents[survivor].progress(STEP, STEP, STEP, VersionId(1, STEP), 1.0, 1.5)
            for rank in range(survivor * LOCAL_WORLD, (survivor + 1) * LOCAL_WORLD):
                cause = f"RuntimeError: [gloo] Connection closed by peer [10.0.0.1]:{rank}"
                failure = messages.RankFailure(rank, "exception", cause, rank, f"{cause}\n" * 20)
                self.agents[survivor].rank_failed(1, failure)

    def turn(self) -> None:
        """Every agent obeys, ticks and reports; then the coordinator takes that as one batch."""
        for node, data in self._directives:
            if node in self.agents:
                self.agents[node].receive(self._decode(data))
        self._directives = []
        for node, agent in self.agents.items():
            agent.tick()
            ready = agent.ready()
            self._reports += [wire.encode(report) for _, report in ready.messages]
            for effect in ready.effects:  # answered by the next turn
                self._obey(node, agent, effect)
        reports, self._reports = self._reports, []
        self._note("report_bytes", max(map(len, reports), default=0))
        self.sizes["received_bytes"] += sum(map(len, reports))
        with self.meter.running():
            self.machine.receive_all([wire.decode(data) for data in reports])
            self._driver.pump()
            self._driver.tick()

    def _obey(self, node: int, agent: NodeMember, effect: object) -> None:
        if isinstance(effect, effects.ForkRanks):
            agent.ranks_stepped(effect.formation.epoch, messages.Phases(stepped_ns=1))
        elif isinstance(effect, effects.FinishCaptures):
            agent.captures_finished(effect.epoch, *self._inventories[node])
        elif isinstance(effect, effects.KillRanks):
            agent.ranks_gone(effect.epoch, *self._inventories[node])

    def _note(self, name: str, nbytes: int) -> None:
        self.sizes[name] = max(self.sizes[name], nbytes)

    def _persist(self, hard: object) -> None:
        self._note("state_bytes", len(msgspec.json.encode(hard)))

    def _direct(self, node: int, directive: object) -> None:
        """Encoded once, and sent once to each agent, as by the coordinator."""
        if self._encoded[0] is not directive and self._encoded[0] != directive:
            self._encoded = directive, wire.encode(directive)
        data = self._encoded[1]
        if self._told.get(node) != data:
            self._told[node] = data
            self._directives.append((node, data))
            self._note("directive_bytes", len(data))
            self.sizes["sent_bytes"] += len(data)

    def _perform(self, effect: object) -> None:
        if isinstance(effect, effects.Form):
            memory = Memory(effect.places, effect.held, effect.parity, effect.reached, 1.5)
            plan, donors = needed_donors(effect, BadVersions().choose(memory, ()).plan)
            formation = messages.Formation(
                effect.epoch, effect.places, "host", 29500, plan, effect.restarts, donors
            )
            self.machine.formed(effect.epoch, formation)
        elif isinstance(effect, effects.Incident):
            self.incidents.append(effect)


def measure_recovery(job: Job) -> dict[str, float | str]:
    """From the loss of a node until all nodes, a spare among them, train again."""
    run = Recovery(job)
    for _ in range(4):
        run.turn()
    run.meter, run.sizes = Meter(), Counter()
    run.lose(job.nodes // 2)
    gc.collect()
    gc.freeze()  # the simulated agents' objects are not the coordinator's to traverse
    try:
        for _ in range(20):
            if not run.incidents:
                run.turn()
    finally:
        gc.unfreeze()
    if not run.incidents or run.incidents[0].restore.version != VersionId(1, STEP):
        raise RuntimeError(f"step {STEP} was not recovered: {run.machine.reason}")
    level = run.incidents[0].restore.level
    return {"recovery_cpu_s": run.meter.cpu_s, "restored_from": level, **run.sizes}


def measure(nodes: int, layout: str) -> dict[str, float | str]:
    """All figures for one job of at least 2 nodes."""
    if layout not in LAYOUTS or nodes < 2:
        raise ValueError(f"need at least 2 nodes and a layout of {LAYOUTS}: {nodes}, {layout!r}")
    job = Job(nodes, layout)
    return {"nodes": nodes, "layout": layout, **measure_gossip(job), **measure_recovery(job)}


def main() -> None:
    """Print a column for each size and layout."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--nodes", type=int, nargs="+", default=[16, 128, 1024])
    parser.add_argument("--layout", nargs="+", choices=LAYOUTS, default=LAYOUTS)
    options = parser.parse_args()
    found = [measure(nodes, layout) for layout in options.layout for nodes in options.nodes]
    for name in found[0]:
        values = (f"{v:.4f}" if isinstance(v := one[name], float) else v for one in found)
        print(f"{name:16}", *(f"{value:>11}" for value in values))


if __name__ == "__main__":
    main()
