"""The snapshot manager's process: owns a node's snapshot memory, so that it outlives the ranks.

``python -m ftrain.snapshot.manager --fd N``: descriptor N is a local socket to the agent that
started it, whose first message is :class:`Setup`.  The process ends with the agent.
"""

from __future__ import annotations

import argparse
import asyncio
import os
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from typing import Any

from ftrain.comms.errors import FtrainError, PeerLostError, RemoteProtocolError
from ftrain.comms.files.disk_faults import obey_disk_faults
from ftrain.comms.host.process import (
    allow_many_descriptors,
    die_with_parent,
    ignore_stop_signals,
    set_oom_score_adj,
)
from ftrain.comms.protocol.messages import Held, HeldParity, Mtbf, NodeMemory, Notice, VersionId
from ftrain.comms.transport.addresses import (
    bound_address,
    format_address,
    listen_tcp,
    parse_address,
)
from ftrain.comms.transport.channel import Channel, Identity, serve
from ftrain.comms.transport.links import LocalLink
from ftrain.comms.transport.local import LocalSocket, from_descriptor
from ftrain.snapshot.counts import CountsReporter
from ftrain.snapshot.fetch import serve_fetch
from ftrain.snapshot.fetcher import Fetcher
from ftrain.snapshot.flush import Flusher, Written
from ftrain.snapshot.gossip import Gossip
from ftrain.snapshot.handover import HandoverWriter
from ftrain.snapshot.memory import in_words
from ftrain.snapshot.memory_planner import MemoryPlanner
from ftrain.snapshot.memory_watch import MemoryWatch
from ftrain.snapshot.network import Interfaces, Network
from ftrain.snapshot.parity.chunks import ChunkServer, Request
from ftrain.snapshot.parity.protector import Made, Protector
from ftrain.snapshot.parity.rebuilder import Rebuilder, Rebuilt
from ftrain.snapshot.parity.scrubber import Scrubber
from ftrain.snapshot.parity.slots import ParitySlots
from ftrain.snapshot.protocol.messages import (
    PARITY,
    AskInventory,
    BundleRequest,
    CancelFlush,
    CapturesFinished,
    Committed,
    Drop,
    FetchRequest,
    FinishCaptures,
    Flush,
    Hold,
    InterfacesAnswer,
    InterfacesRequest,
    Inventory,
    ManagerStarted,
    ParityComplete,
    ParityStatus,
    Ping,
    Pong,
    RankDied,
    Reconnect,
    Repaired,
    SetGroup,
    Setup,
    SetupRefused,
    Withdrawn,
    Working,
)
from ftrain.snapshot.protocol.rescue import RescueRequest
from ftrain.snapshot.ranks import RankServer
from ftrain.snapshot.rescue import RescueServer
from ftrain.snapshot.scheduling import Scheduling
from ftrain.snapshot.store import SlotStore

_SETUP_S_MAX = 30.0
_REPAIRS_REMEMBERED = 256
_PARITY_TOLD_EVERY_S = 5.0  # what a round took, for the event log
_PARITY_TOLD_NODES = 16  # more would push the incidents out of it
_GROWTH_SETTLES_S = 0.5  # optimizer state appears in the first optimizer step
_LANES_CONNECTING = 1024  # of all other nodes at once
_OOM_SCORE = -500  # what it holds is the way back for everybody else


class Manager:
    """Everything one snapshot manager does, in one event loop."""

    def __init__(self, sock: LocalSocket, setup: Setup, fds: Sequence[int]) -> None:
        self._setup = setup
        self._loop = asyncio.get_running_loop()
        self._over = asyncio.Event()
        self._finishing: dict[int, asyncio.TimerHandle] = {}  # epoch -> deadline
        self._unreported: VersionId | None = None  # committed, the agent was not told yet
        self._stating: asyncio.TimerHandle | None = None
        self._repairs: deque[str] = deque(maxlen=_REPAIRS_REMEMBERED)  # told already
        self._reported = NodeMemory()
        self._stated: Notice | None = None  # the newest about the memory
        self._parity = 0  # nodes that may be lost at once
        self._parity_told_s = -_PARITY_TOLD_EVERY_S
        secret = bytes.fromhex(setup.secret)
        identity = Identity(setup.run_id, "smp", setup.node, setup.incarnation)
        self._store = SlotStore(
            run_id=setup.run_id,
            slots=setup.slots,
            memory_share_max=setup.memory_share_max,
            taken_bytes=sum(os.fstat(fd).st_size for fd in fds),
            handoff_dir=setup.handoff_dir,
            cores=setup.cores,
        )
        self._slots = ParitySlots(setup.run_id, self._store.budget, self._hold_parity)
        self._adopt(fds)
        self._listener = listen_tcp(format_address(setup.bind, 0))
        port = parse_address(bound_address(self._listener))[1]
        self._address = format_address(setup.host, port)
        self._interfaces = Interfaces(setup.interfaces, setup.bind)
        self._network = network = Network(identity, secret, self._interfaces.hosts, self._warn)
        self._planner = self._make_planner()
        self._watch = MemoryWatch(self._planner)
        self._ranks = self._make_rank_server(identity, secret)
        self._gossip = Gossip(
            self._store,
            identity,
            secret,
            address=self._address,
            on_committed=self._committed,
            on_heard=lambda sealed: self._counts.add(sealed),
            on_parity=lambda message: self._protector.receive(message),
            on_schedule=lambda message: self._scheduling.receive(message),
            on_trouble=self._trouble,
        )
        self._scheduling: Scheduling = Scheduling(
            setup.node,
            setup.generation,
            self._gossip.post,
            self._ranks.set_schedule,
            self._offer_for_parity,
        )
        self._link = LocalLink(sock, self._from_agent, lambda _: self._over.set())
        self._counts = CountsReporter(self._link.post)
        self._flusher = self._make_flusher()
        self._identity = identity
        self._secret = secret
        self._protector = self._make_protector()
        self._rebuilder = self._make_rebuilder()
        self._chunks = ChunkServer(self._store, self._slots, setup.node, network)
        self._scrubber = self._make_scrubber()
        self._handover = self._make_handover_writer()
        self._rescue = self._make_rescue_server()
        self._handlers = self._make_handlers()

    def _make_handlers(self) -> dict[type, Callable[[Any], None]]:
        return {
            SetGroup: self._set_group,
            RankDied: self._rank_died,
            FinishCaptures: self._finish_captures,
            AskInventory: self._take_inventory,
            CancelFlush: lambda _: self._flusher.supersede(),
            Reconnect: self._reconnect,
            Ping: lambda _: self._link.post(Pong()),
            Flush: self._flush,
            Mtbf: self._scrubber.assume,
        }

    def _adopt(self, fds: Sequence[int]) -> None:
        """Take over what an earlier manager of this node left."""
        found = zip(self._setup.taken, fds, strict=True)
        for taken, fd in sorted(found, key=lambda one: one[0].slot >= 0):  # frozen blocks first
            if taken.rank == PARITY:
                self._slots.adopt(taken.slot, fd)
            else:
                self._store.adopt(taken.rank, taken.slot, fd)

    def _make_rank_server(self, identity: Identity, secret: bytes) -> RankServer:
        return RankServer(
            self._store,
            Fetcher(self._store, identity, secret, lambda n: self._link.post(n), self._network),
            self._planner,
            on_sealed=self._image_sealed,
            on_withdrawn=self._withdrawn,
            on_skipped=lambda: self._gossip.tell_standing(),
            on_change=self._captures_changed,
            on_hold=self._hold,
            on_drop=lambda rank, slot: self._link.post(Drop(rank, slot)),
            on_grown=self._grown,
            on_repaired=self._repaired,
            on_wish=lambda rank, wish: self._scheduling.wish(rank, wish),
            on_trouble=self._trouble,
            settled=lambda version: self._rebuilder.settled(version),
        )

    def _make_planner(self) -> MemoryPlanner:
        setup = self._setup
        return MemoryPlanner(
            self._store,
            automatic=setup.lean_if_short,
            on_drop=lambda rank, slot: self._link.post(Drop(rank, slot)),
            on_chosen=lambda text: self._trouble(f"node {setup.node}: {text}"),
            lean_above=setup.lean_above,
            checkpoints=bool(setup.checkpoint_dir),
            host_nodes=setup.host_nodes,
            on_change=self._follow_plan,
        )

    def _make_flusher(self) -> Flusher:
        setup = self._setup
        return Flusher(
            self._store,
            setup.checkpoint_dir,
            setup.bytes_per_s_max,
            self._link.post,
            self._trouble,
            self._written,
            self._scheduling.checkpoint_waits,
            setup.bucket,
        )

    def _make_handover_writer(self) -> HandoverWriter:
        return HandoverWriter(
            self._store,
            self._setup.checkpoint_dir,
            self._identity,
            self._secret,
            self._link.post,
            self._written,
            self._network,
            self._warn,
            self._setup.bucket,
        )

    def _make_rescue_server(self) -> RescueServer:
        return RescueServer(
            self._store,
            self._setup.checkpoint_dir,
            self._identity,
            self._secret,
            self._last_inventory,
            self._network,
            self._warn,
            self._setup.bucket,
        )

    def _make_protector(self) -> Protector:
        protector = Protector(
            self._store,
            self._slots,
            self._identity,
            self._secret,
            generation=self._setup.generation,
            bytes_per_s_max=self._setup.parity_bytes_per_s_max,
            post=self._gossip.post,
            address_of=self._gossip.address_of,
            on_begun=self._scheduling.round_began,
            on_made=self._parity_made,
            on_protected=self._protected,
            network=self._network,
            on_trouble=self._trouble,
            on_short=self._planner.parity_refused,
            on_freed=lambda slot: self._link.post(Drop(PARITY, slot)),
            borrow=lambda: self._planner.slots.borrow(self._ranks.grow),
        )
        protector.adopted()
        return protector

    def _make_rebuilder(self) -> Rebuilder:
        return Rebuilder(
            self._store,
            self._identity,
            self._secret,
            grow=self._ranks.grow,
            address_of=self._gossip.address_of,
            on_rebuilt=self._rebuilt,
            on_settled=self._protector.rebuilt,
            on_progress=self._link.post,
            network=self._network,
            on_trouble=self._trouble,
        )

    def _make_scrubber(self) -> Scrubber:
        return Scrubber(
            self._slots,
            self._chunks,
            self._identity,
            self._secret,
            every_s=self._setup.scrub_every_s,
            address_of=self._gossip.address_of,
            on_mended=lambda text: self._link.post(Notice("repair", text, self._about_node)),
            on_trouble=self._trouble,
        )

    async def run(self) -> None:
        """Serve until the agent is gone."""
        servers = [
            await serve(listener, self._identity, self._secret, self._from_node)
            for listener in (self._listener, *self._interfaces.listeners)
        ]
        for server in servers:
            server.expected_peers = _LANES_CONNECTING
        for problem in self._interfaces.problems:
            self._trouble(f"node {self._setup.node}: {problem}")
        self._ranks.listen(self._setup.socket_path)
        self._link.post(ManagerStarted(self._address, *self._inventory()))
        preparing = self._loop.create_task(self._store.spare.prepare_while_idle())
        try:
            await self._over.wait()
        finally:
            preparing.cancel()
            self._watch.close()
            self._planner.slots.close()
            self._ranks.close()
            self._scrubber.close()
            self._chunks.close()
            self._protector.close()
            self._rebuilder.close()
            self._gossip.close()
            self._scheduling.close()
            self._counts.close()
            if self._stating is not None:
                self._stating.cancel()
            self._flusher.close()
            self._handover.close()
            self._link.close()
            for server in servers:
                server.close()
                await server.wait_closed()
            self._network.close()

    # ------------------------------------------------------------ the agent

    def _from_agent(self, message: object, fds: list[int]) -> None:
        for fd in fds:
            os.close(fd)
        handler = self._handlers.get(type(message))
        if handler is None:
            self._trouble(f"the snapshot manager does not know what a {type(message).__name__} is")
            return
        try:
            handler(message)
        except FtrainError as error:  # the memory must not be lost because of one message
            self._trouble(f"the snapshot manager can't obey a {type(message).__name__}: {error}")

    def _set_group(self, group: SetGroup) -> None:
        self._store.spare.stop()
        custody = self._store.custody
        new_epoch, self._parity = group.epoch > custody.epoch, group.parity
        ranks = range(group.first_rank, group.first_rank + group.local_world)
        if not custody.set_group(group.epoch, ranks, group.base):
            return
        if new_epoch:
            self._store.takeover.new_epoch()
            self._ranks.set_parity(ParityStatus())
            self._ranks.fetcher.close()
            self._network.close(keep={peer.address for peer in group.peers})
            for epoch in [epoch for epoch in self._finishing if epoch < group.epoch]:
                self._answer_finishing(epoch)
        self._gossip.set_group(group)
        self._scheduling.set_group(group)
        self._protector.set_group(group)
        asked = group.rebuild.group if group.rebuild is not None else ()
        peers = [peer.node for peer in group.peers if not asked or peer.node in asked]
        self._rebuilder.begin(group.rebuild, group.base, peers)
        if new_epoch:
            self._drop_surplus()  # of a node that had another seat before
            self._watch.new_generation()
        self._planner.set_group(group)
        self._watch.check()
        for version in reversed(self._store.custody.sealed_versions()):  # a new manager's finds;
            self._image_sealed(version)  # newest first: what is older needs no commit any more
        self._ranks.group_changed()
        self._flusher.group_changed()
        for rank in group.dead:
            self._rank_died(RankDied(group.epoch, rank))

    def _reconnect(self, _: Reconnect) -> None:
        self._gossip.disconnect()
        self._network.close()

    def _flush(self, flush: Flush) -> None:
        if flush.task is None:
            self._flusher.request(flush)
        else:
            self._handover.request(flush, flush.task)

    def _take_inventory(self, _: AskInventory) -> None:
        self._flusher.ranks_gone()
        self._link.post(Inventory(*self._last_inventory()))

    def _rank_died(self, death: RankDied) -> None:
        takeover = self._store.takeover
        if death.epoch != self._store.custody.epoch or death.rank in takeover.dead:
            return
        takeover.died(death.rank)
        self._watch.check()
        self._store.reload_rank(death.rank)
        for version in reversed(self._store.custody.sealed_versions()):
            self._image_sealed(version)
        self._captures_changed()
        self._flusher.rank_ended()

    def _finish_captures(self, order: FinishCaptures) -> None:
        if order.epoch in self._finishing:
            return
        if order.epoch != self._store.custody.epoch:
            self._link.post(CapturesFinished(order.epoch, *self._last_inventory()))
            return
        loop = asyncio.get_running_loop()
        self._finishing[order.epoch] = loop.call_later(
            max(0.0, order.deadline_s), self._answer_finishing, order.epoch
        )
        self._captures_changed()

    def _answer_finishing(self, epoch: int) -> None:
        self._finishing.pop(epoch).cancel()
        for rank in self._store.takeover.dead:
            self._store.reload_rank(rank)
        self._link.post(CapturesFinished(epoch, *self._last_inventory()))

    def _inventory(self) -> tuple[tuple[Held, ...], tuple[HeldParity, ...]]:
        return self._store.inventory(), self._protector.held()

    def _last_inventory(self) -> tuple[tuple[Held, ...], tuple[HeldParity, ...]]:
        """Freeze what the node holds, and return the inventory for the next restore plan."""
        self._protector.freeze()
        self._planner.slots.freeze()
        self._watch.check()  # the coordinator must know of a kill before it judges the failure
        return self._inventory()

    def _hold(self, rank: int, slot: int, fd: int, nbytes: int) -> None:
        self._link.post(Hold(rank, slot, nbytes), [fd])

    def _hold_parity(self, slot: int, fd: int, nbytes: int) -> None:
        """Called by the thread that makes parity."""
        self._loop.call_soon_threadsafe(self._hold, PARITY, slot, fd, nbytes)

    def _grown(self) -> None:
        """State what the slots take, once they have stopped to grow."""
        if self._stating is not None:
            self._stating.cancel()
        loop = asyncio.get_running_loop()
        self._stating = loop.call_later(_GROWTH_SETTLES_S, self._state_memory)

    def _follow_plan(self) -> None:
        planner = self._planner
        if planner.report != self._reported:
            watched, self._reported = self._reported.may_give_way, planner.report
            self._link.post(planner.report)
            if planner.report.may_give_way and not watched:
                self._loop.call_soon(self._watch.check)
        if not planner.has_parity:
            self._protector.turn_off()
            self._scheduling.round_dropped()
            self._ranks.set_parity(ParityStatus())
        if not planner.plan.slots:
            self._store.spare.release()
        self._grown()

    def _state_memory(self) -> None:
        store, planner = self._store, self._planner
        if max(map(len, map(store.allocated, store.custody.ranks())), default=0) <= 1:
            return  # a frozen block or a rebuilt snapshot: the ranks have yet to reserve slots
        store.growth_settled()
        plan, state, words = planner.plan, planner.state, planner.describe()
        if not plan.slots:
            return
        text = f"node {self._setup.node}: snapshots take {in_words(plan.nbytes)} of memory"
        if state.frozen_bytes:
            text += f", with {in_words(state.frozen_bytes)} for frozen parameters"
        figures = {
            "node": self._setup.node,
            "bytes": plan.nbytes,
            "slots": plan.slots,
            "ranks": len(store.custody.local_ranks),
            "state_bytes": state.nbytes,
            "plan": words,
        }
        notice = Notice("memory", f"{text}: {words}" if words else text, figures)
        if notice != self._stated:
            self._stated = notice
            self._link.post(notice)

    def _repaired(self, repair: Repaired) -> None:
        """Report a repair once, although every rank that reads the image finds its damage."""
        found = [text for text in repair.damage if text not in self._repairs]
        if not found:
            return
        self._repairs += found
        what = " and ".join(text.removesuffix(": take another copy") for text in found)
        sources = " and ".join(repair.sources)
        data = {
            "node": self._setup.node,
            "version": asdict(repair.version),
            "damage": list(repair.damage),
            "sources": list(repair.sources),
        }
        remedy = f"repaired from {sources}" if sources else "what was in it was not needed"
        self._link.post(Notice("repair", f"{what}; {remedy}", data))

    def _protected(self, version: VersionId) -> None:
        self._scheduling.round_ended()
        status = self._ranks.parity
        self._ranks.set_parity(replace(status, step=max(status.step, version.step)))
        self._link.post(ParityComplete(version, self._store.custody.epoch))

    def _parity_made(self, made: Made) -> None:
        too_soon = self._loop.time() < self._parity_told_s + _PARITY_TOLD_EVERY_S
        if too_soon or self._setup.node >= _PARITY_TOLD_NODES:
            return
        self._parity_told_s = self._loop.time()
        mib = -(-made.nbytes >> 20)
        text = f"node {self._setup.node}: parity of step {made.version.step}, {mib} MiB"
        self._link.post(Notice("parity", text, {"node": self._setup.node, **asdict(made)}))

    def _rebuilt(self, rebuilt: Rebuilt) -> None:
        version, mib = rebuilt.version, -(-rebuilt.nbytes >> 20)
        text = (
            f"node {self._setup.node}: step {version.step} of lost node {rebuilt.node} rebuilt "
            f"from parity, {mib} MiB in {rebuilt.seconds:.2f} s"
        )
        if rebuilt.damage:
            text += f"; done without what is damaged: {' and '.join(rebuilt.damage)}"
        self._link.post(Notice("rebuilt", text, {"by": self._setup.node, **asdict(rebuilt)}))

    def _written(self, written: Written) -> None:
        version, mib = written.version, -(-written.nbytes >> 20)
        text = f"node {self._setup.node}: step {version.step}, {mib} MiB in {written.seconds:.2f} s"
        self._link.post(Notice("written", text, {"node": self._setup.node, **asdict(written)}))

    def _trouble(self, text: str) -> None:
        self._link.post(Notice("warning", text, self._about_node))

    def _warn(self, text: str) -> None:
        """Send the user a warning, from any thread."""
        self._loop.call_soon_threadsafe(self._trouble, text)

    @property
    def _about_node(self) -> dict[str, object]:
        return {"node": self._setup.node}

    # ------------------------------------------------------------ captures and commit

    def _image_sealed(self, version: VersionId) -> None:
        self._gossip.hurry()
        custody = self._store.custody
        if version.epoch == custody.epoch and custody.complete(version):
            self._gossip.sealed(version)

    def _withdrawn(self, version: VersionId) -> None:
        """What is committed stays committed, but the coordinator has nobody restore from it."""
        self._gossip.withdrawn(version)
        self._flusher.withdrawn(version)
        self._rescue.withdrawn.append(version)
        self._protector.withdrawn(version)
        self._link.post(Withdrawn(version))

    def _captures_changed(self) -> None:
        """Somebody began, sealed, died or answered: hand out what a survivor can finish."""
        takeover, custody = self._store.takeover, self._store.custody
        for task in takeover.tasks(self._ranks.connected()):
            self._ranks.ask(task)
        if custody.epoch in self._finishing and not takeover.waiting():
            self._answer_finishing(custody.epoch)

    def _committed(self, version: VersionId) -> None:
        self._store.custody.commit(version)
        self._flusher.committed(version)
        if not self._parity:
            self._gossip.warn_if_smalls_are_exposed()
        needed = self._parity > 0 and not self._gossip.replicated(version, self._parity)
        self._planner.committed(needs_parity=needed, replicated=self._gossip.replicated(version, 1))
        if not self._planner.has_parity:
            self._protector.turn_off()
            needed = False
        step = self._ranks.parity.step if needed else version.step
        self._ranks.set_parity(ParityStatus(needed, step))
        self._offer_for_parity()
        self._drop_surplus()
        self._ranks.committed()
        if self._unreported is None:
            asyncio.get_running_loop().call_soon(self._tell_committed)
        self._unreported = version

    def _offer_for_parity(self) -> None:
        """Offer the newest commit, also on a new schedule: lean mode stalls until it has parity."""
        committed = self._store.custody.committed
        if committed is not None and self._ranks.parity.needed and self._protector.leads:
            is_wanted = self._ranks.parity.step < self._ranks.parity_wanted <= committed.step
            every = 0 if is_wanted else self._scheduling.parity_every
            self._protector.held_by_all(committed, every)

    def _drop_surplus(self) -> None:
        for rank, slot in self._store.drop_surplus():
            self._link.post(Drop(rank, slot))

    def _tell_committed(self) -> None:
        if self._unreported is not None:
            self._link.post(
                Committed(self._unreported, self._gossip.replicated(self._unreported, 1))
            )
            self._unreported = None

    # ------------------------------------------------------------ other nodes

    async def _from_node(self, channel: Channel) -> None:
        """One authenticated connection from another node's manager or rank."""
        try:
            while True:
                message = await channel.receive()
                if isinstance(message, FetchRequest | BundleRequest):
                    with self._store.progress.reported(lambda: channel.post(Working())):
                        await self._rebuilder.settled(message.version)
                if isinstance(message, FetchRequest):
                    await serve_fetch(self._store, channel, message)
                elif isinstance(message, InterfacesRequest):
                    await channel.send(InterfacesAnswer(tuple(self._interfaces.addresses)))
                elif isinstance(message, RescueRequest):
                    await self._rescue.serve(channel, message)
                elif isinstance(message, Request) and channel.peer.role == "smp":
                    await self._chunks.serve(channel, message)
                elif channel.peer.role == "smp":
                    self._gossip.receive(message, channel.peer)
                else:
                    raise RemoteProtocolError(f"{channel.peer} sent a {type(message).__name__}")
        except PeerLostError:
            return
        except FtrainError as error:
            self._trouble(f"the snapshot manager closed its connection to {channel.peer}: {error}")


def main(argv: Sequence[str] | None = None) -> int:
    """Entry point of the process."""
    parser = argparse.ArgumentParser(prog="ftrain.snapshot.manager")
    parser.add_argument("--fd", type=int, required=True, help="local socket to the agent")
    sock = from_descriptor(parser.parse_args(argv).fd)
    die_with_parent(sock.peer_pid)
    ignore_stop_signals()
    set_oom_score_adj(_OOM_SCORE)
    allow_many_descriptors()
    sock.settimeout(_SETUP_S_MAX)
    try:
        setup, fds = sock.receive()
    except (PeerLostError, TimeoutError):
        return 1  # the agent changed its mind
    if not isinstance(setup, Setup) or len(fds) != len(setup.taken):
        raise RemoteProtocolError("the first message to a snapshot manager has to be its Setup")
    if setup.state_dir:
        obey_disk_faults(setup.state_dir)

    async def serve_agent() -> None:
        await Manager(sock, setup, fds).run()

    try:
        asyncio.run(serve_agent())
    except FtrainError as error:
        with suppress(PeerLostError, TimeoutError):
            sock.send(SetupRefused(str(error), error.exit_code))
        return error.exit_code
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
