"""The snapshot manager's process, which owns a node's snapshots so that they outlive the ranks.

The agent starts it as ``python -m ftrain.snapshot.manager --fd N``. Descriptor N is a local socket
to the agent, whose first message is a :class:`Setup`. The process ends with the agent. If it dies
earlier, the agent starts another one and passes it the same memfds.

:class:`Manager` creates the parts that ``__init__.py`` lists, and passes events between them. A
snapshot goes through ``_image_sealed`` and ``_committed``, and a rank's failure through
``_rank_died`` and ``_finish_captures``.

In names, ``version`` identifies a snapshot, ``epoch`` counts the job's generations, a *group* is
the nodes of one generation, and to *flush* is to write a checkpoint. An *image* is one rank's part
of a snapshot. The *inventory* lists the images and the parity that the node holds.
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

_SETUP_S_MAX = 30.0  # for the agent's first message
_REPAIRS_REMEMBERED = 256  # reports of damage, so that each is logged once
# The cost of a parity round is logged at most this often, and only by the first few nodes. More
# entries would push the incidents out of the event log.
_PARITY_LOG_EVERY_S = 5.0
_PARITY_LOG_NODES = 16
# Memory use is reported once the slots have not grown for this long. They grow again soon after the
# start, because optimizer state appears in the first optimizer step.
_GROWTH_SETTLES_S = 0.5
_EXPECTED_CONNECTIONS = 1024  # the worker threads of all other nodes may connect at once
_OOM_SCORE = -500  # the OOM killer should pick a rank, which can be restored from this process


class Manager:
    """Connects the parts of a snapshot manager to each other, to the agent and to other nodes.

    There is one in the process, and its methods run in the event loop unless they say otherwise.

    Args:
        sock: the connection to the agent.
        setup: the agent's first message.
        fds: the memfds that an earlier manager left, in the order of ``setup.taken``.
    """

    def __init__(self, sock: LocalSocket, setup: Setup, fds: Sequence[int]) -> None:
        self._setup = setup
        self._loop = asyncio.get_running_loop()
        self._agent_gone = asyncio.Event()
        # The deadline of each unanswered FinishCaptures, by generation.
        self._finish_deadlines: dict[int, asyncio.TimerHandle] = {}
        self._unreported_commit: VersionId | None = None  # the agent has yet to hear of it
        self._memory_notice_timer: asyncio.TimerHandle | None = None
        self._logged_damage: deque[str] = deque(maxlen=_REPAIRS_REMEMBERED)
        self._reported_memory = NodeMemory()  # the memory level that the agent last heard of
        self._last_memory_notice: Notice | None = None
        self._tolerated_losses = 0  # how many nodes of a parity group may be lost at once
        self._parity_logged_s = -_PARITY_LOG_EVERY_S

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
        self._parity_slots = ParitySlots(setup.run_id, self._store.budget, self._hold_parity)
        self._adopt(fds)

        self._listener = listen_tcp(format_address(setup.bind, 0))
        port = parse_address(bound_address(self._listener))[1]
        self._address = format_address(setup.host, port)
        self._interfaces = Interfaces(setup.interfaces, setup.bind)
        self._network = Network(identity, secret, self._interfaces.hosts, self._warn_from_thread)

        # Callbacks into parts that are created further down are lambdas, which look them up late.
        self._planner = self._make_planner()
        self._memory_watch = MemoryWatch(self._planner)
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
            on_trouble=self._warn,
        )
        self._scheduling: Scheduling = Scheduling(
            setup.node,
            setup.generation,
            self._gossip.post,
            self._ranks.set_schedule,
            self._offer_for_parity,
        )
        self._agent = LocalLink(sock, self._from_agent, lambda _: self._agent_gone.set())
        self._counts = CountsReporter(self._agent.post)
        self._flusher = self._make_flusher()
        self._identity = identity
        self._secret = secret
        self._protector = self._make_protector()
        self._rebuilder = self._make_rebuilder()
        self._chunks = ChunkServer(self._store, self._parity_slots, setup.node, self._network)
        self._scrubber = self._make_scrubber()
        self._handover = self._make_handover_writer()
        self._rescue = self._make_rescue_server()
        self._handlers = self._make_handlers()

    def _make_handlers(self) -> dict[type, Callable[[Any], None]]:
        """Return the handler for each type of the agent's messages."""
        return {
            SetGroup: self._set_group,
            RankDied: self._rank_died,
            FinishCaptures: self._finish_captures,
            AskInventory: self._take_inventory,
            CancelFlush: lambda _: self._flusher.supersede(),
            Reconnect: self._reconnect,
            Ping: lambda _: self._agent.post(Pong()),
            Flush: self._flush,
            Mtbf: self._scrubber.assume,
        }

    def _adopt(self, fds: Sequence[int]) -> None:
        """Take over the slots, frozen blocks and parity that this node's earlier manager left."""
        inherited = zip(self._setup.taken, fds, strict=True)
        # Frozen blocks, which have negative numbers, come first: a slot's image may need its block.
        for taken, fd in sorted(inherited, key=lambda pair: pair[0].slot >= 0):
            if taken.rank == PARITY:
                self._parity_slots.adopt(taken.slot, fd)
            else:
                self._store.adopt(taken.rank, taken.slot, fd)

    def _make_rank_server(self, identity: Identity, secret: bytes) -> RankServer:
        return RankServer(
            self._store,
            Fetcher(self._store, identity, secret, lambda n: self._agent.post(n), self._network),
            self._planner,
            on_sealed=self._image_sealed,
            on_withdrawn=self._withdrawn,
            on_skipped=lambda: self._gossip.tell_standing(),
            on_change=self._captures_changed,
            on_hold=self._hold,
            on_drop=lambda rank, slot: self._agent.post(Drop(rank, slot)),
            on_grown=self._schedule_memory_notice,
            on_repaired=self._repaired,
            on_wish=lambda rank, wish: self._scheduling.wish(rank, wish),
            on_trouble=self._warn,
            settled=lambda version: self._rebuilder.settled(version),
        )

    def _make_planner(self) -> MemoryPlanner:
        setup = self._setup
        return MemoryPlanner(
            self._store,
            automatic=setup.lean_if_short,
            on_drop=lambda rank, slot: self._agent.post(Drop(rank, slot)),
            on_chosen=lambda text: self._warn(f"node {setup.node}: {text}"),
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
            self._agent.post,
            self._warn,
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
            self._agent.post,
            self._written,
            self._network,
            self._warn_from_thread,
            self._setup.bucket,
        )

    def _make_rescue_server(self) -> RescueServer:
        return RescueServer(
            self._store,
            self._setup.checkpoint_dir,
            self._identity,
            self._secret,
            self._final_inventory,
            self._network,
            self._warn_from_thread,
            self._setup.bucket,
        )

    def _make_protector(self) -> Protector:
        protector = Protector(
            self._store,
            self._parity_slots,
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
            on_trouble=self._warn,
            on_short=self._planner.parity_refused,
            on_freed=lambda slot: self._agent.post(Drop(PARITY, slot)),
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
            on_progress=self._agent.post,
            network=self._network,
            on_trouble=self._warn,
        )

    def _make_scrubber(self) -> Scrubber:
        return Scrubber(
            self._parity_slots,
            self._chunks,
            self._identity,
            self._secret,
            every_s=self._setup.scrub_every_s,
            address_of=self._gossip.address_of,
            on_mended=lambda text: self._agent.post(Notice("repair", text, self._about_node)),
            on_trouble=self._warn,
        )

    async def run(self) -> None:
        """Serve the agent, the ranks and the other nodes until the agent's connection ends."""
        servers = [
            await serve(listener, self._identity, self._secret, self._from_node)
            for listener in (self._listener, *self._interfaces.listeners)
        ]
        for server in servers:
            server.expected_peers = _EXPECTED_CONNECTIONS
        for problem in self._interfaces.problems:
            self._warn(f"node {self._setup.node}: {problem}")

        self._ranks.listen(self._setup.socket_path)
        self._agent.post(ManagerStarted(self._address, *self._inventory()))
        preparing = self._loop.create_task(self._store.spare.prepare_while_idle())
        try:
            await self._agent_gone.wait()
        finally:
            preparing.cancel()
            self._memory_watch.close()
            self._planner.slots.close()
            self._ranks.close()
            self._scrubber.close()
            self._chunks.close()
            self._protector.close()
            self._rebuilder.close()
            self._gossip.close()
            self._scheduling.close()
            self._counts.close()
            if self._memory_notice_timer is not None:
                self._memory_notice_timer.cancel()
            self._flusher.close()
            self._handover.close()
            self._agent.close()
            for server in servers:
                server.close()
                await server.wait_closed()
            self._network.close()

    # ------------------------------------------------------------ the agent

    def _from_agent(self, message: object, fds: list[int]) -> None:
        """Dispatch one of the agent's messages."""
        for fd in fds:
            os.close(fd)
        handler = self._handlers.get(type(message))
        if handler is None:
            self._warn(f"the snapshot manager does not know what a {type(message).__name__} is")
            return
        try:
            handler(message)
        except FtrainError as error:  # one bad message must not end the snapshots' owner
            self._warn(f"the snapshot manager can't obey a {type(message).__name__}: {error}")

    def _set_group(self, group: SetGroup) -> None:
        """Apply a generation's membership to all parts.

        The agent sends it before it starts the ranks, again when a detail such as a peer's address
        changes, and to every restarted manager. A group of an earlier generation is ignored.
        """
        self._store.spare.stop()
        custody = self._store.custody
        is_new_generation = group.epoch > custody.epoch
        self._tolerated_losses = group.parity
        ranks = range(group.first_rank, group.first_rank + group.local_world)
        if not custody.set_group(group.epoch, ranks, group.base):
            return

        if is_new_generation:
            self._store.takeover.new_epoch()
            self._ranks.set_parity(ParityStatus())
            self._ranks.fetcher.close()
            self._network.close(keep={peer.address for peer in group.peers})
            for epoch in [epoch for epoch in self._finish_deadlines if epoch < group.epoch]:
                self._answer_finish_captures(epoch)

        self._gossip.set_group(group)
        self._scheduling.set_group(group)
        self._protector.set_group(group)

        # If this node replaces a lost one, it rebuilds that node's snapshot from the survivors.
        parity_group = group.rebuild.group if group.rebuild is not None else ()
        rebuild_sources = [
            peer.node for peer in group.peers if not parity_group or peer.node in parity_group
        ]
        self._rebuilder.begin(group.rebuild, group.base, rebuild_sources)

        if is_new_generation:
            self._drop_surplus()  # the node may have had another node rank, and so other ranks
            self._memory_watch.new_generation()
        self._planner.set_group(group)
        self._memory_watch.check()

        # A restarted manager announces the snapshots that it has adopted. The newest goes first,
        # because the older ones need no commit once it has committed.
        for version in reversed(self._store.custody.sealed_versions()):
            self._image_sealed(version)
        self._ranks.group_changed()
        self._flusher.group_changed()
        for rank in group.dead:
            self._rank_died(RankDied(group.epoch, rank))

    def _reconnect(self, _: Reconnect) -> None:
        """Drop all connections to other managers. The ``SetGroup`` that follows has addresses."""
        self._gossip.disconnect()
        self._network.close()

    def _flush(self, flush: Flush) -> None:
        """Start an order to write a checkpoint. An order with a task is part of a handover."""
        if flush.task is None:
            self._flusher.request(flush)
        else:
            self._handover.request(flush, flush.task)

    def _take_inventory(self, _: AskInventory) -> None:
        """Tell the agent what the node holds, after it has killed the ranks."""
        self._flusher.ranks_gone()
        self._agent.post(Inventory(*self._final_inventory()))

    def _rank_died(self, death: RankDied) -> None:
        """Handle the end of a local rank, and save what can be saved of its snapshot."""
        takeover = self._store.takeover
        if death.epoch != self._store.custody.epoch or death.rank in takeover.dead:
            return
        takeover.died(death.rank)
        self._memory_watch.check()  # it may have been an OOM kill

        # The rank may have begun or sealed an image without saying so, which its header shows. A
        # sealed image may complete the snapshot, and a begun one is offered to a survivor.
        self._store.reload_rank(death.rank)
        for version in reversed(self._store.custody.sealed_versions()):
            self._image_sealed(version)
        self._captures_changed()
        self._flusher.rank_ended()

    def _finish_captures(self, order: FinishCaptures) -> None:
        """Give the surviving ranks until a deadline to complete the snapshot in progress.

        The agent asks for this after a failure, and waits for the answer before it kills the ranks.
        ``_captures_changed`` answers early once ``Takeover.waiting`` is false.
        """
        if order.epoch in self._finish_deadlines:
            return
        if order.epoch != self._store.custody.epoch:
            self._agent.post(CapturesFinished(order.epoch, *self._final_inventory()))
            return
        loop = asyncio.get_running_loop()
        self._finish_deadlines[order.epoch] = loop.call_later(
            max(0.0, order.deadline_s), self._answer_finish_captures, order.epoch
        )
        self._captures_changed()

    def _answer_finish_captures(self, epoch: int) -> None:
        """Answer the pending ``FinishCaptures`` of generation ``epoch`` with the inventory."""
        self._finish_deadlines.pop(epoch).cancel()
        # A survivor may have sealed a dead rank's image without having answered yet.
        self._store.reload_dead_ranks()
        self._agent.post(CapturesFinished(epoch, *self._final_inventory()))

    def _inventory(self) -> tuple[tuple[Held, ...], tuple[HeldParity, ...]]:
        """Return the records of the images and of the parity that this node holds."""
        return self._store.inventory(), self._protector.held()

    def _final_inventory(self) -> tuple[tuple[Held, ...], tuple[HeldParity, ...]]:
        """Return the inventory for the next restore plan, and keep it valid until that arrives.

        The plan may name anything in it, so until the next generation no parity round begins or
        ends, and no slot is freed.
        """
        self._protector.freeze()
        self._planner.slots.freeze()
        # The coordinator must know of an OOM kill before it judges the failure.
        self._memory_watch.check()
        return self._inventory()

    def _hold(self, rank: int, slot: int, fd: int, nbytes: int) -> None:
        """Pass a memfd to the agent, which holds it open so that it outlives this process."""
        self._agent.post(Hold(rank, slot, nbytes), [fd])

    def _hold_parity(self, slot: int, fd: int, nbytes: int) -> None:
        """Pass a parity slot's memfd to the agent. The thread that encodes parity calls it."""
        self._loop.call_soon_threadsafe(self._hold, PARITY, slot, fd, nbytes)

    def _schedule_memory_notice(self) -> None:
        """Schedule the notice about the snapshots' memory, or put it off if it is scheduled."""
        if self._memory_notice_timer is not None:
            self._memory_notice_timer.cancel()
        loop = asyncio.get_running_loop()
        self._memory_notice_timer = loop.call_later(_GROWTH_SETTLES_S, self._send_memory_notice)

    def _follow_plan(self) -> None:
        """Report the memory plan to the agent if it has changed, and free what it rules out.

        The planner calls it whenever the plan may have changed.
        """
        planner = self._planner
        if planner.report != self._reported_memory:
            was_watched = self._reported_memory.may_give_way
            self._reported_memory = planner.report
            self._agent.post(planner.report)
            # The snapshots have just become large enough to cause a shortage.
            if planner.report.may_give_way and not was_watched:
                self._loop.call_soon(self._memory_watch.check)

        if not planner.has_parity:
            self._protector.turn_off()
            self._scheduling.round_dropped()
            self._ranks.set_parity(ParityStatus())
        if not planner.plan.slots:
            self._store.spare.release()
        self._schedule_memory_notice()

    def _send_memory_notice(self) -> None:
        """Tell the user how much memory the snapshots take, unless that is unchanged.

        The slots have stopped growing at this point, so it also lets the store act on their sizes.
        """
        store = self._store
        planner = self._planner
        most_slots = max(map(len, map(store.allocated, store.custody.ranks())), default=0)
        if most_slots <= 1:
            return  # only a frozen block or a rebuilt snapshot: no rank has reserved slots yet
        store.growth_settled()

        plan = planner.plan
        state = planner.state
        description = planner.describe()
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
            "plan": description,
        }
        notice = Notice("memory", f"{text}: {description}" if description else text, figures)
        if notice != self._last_memory_notice:
            self._last_memory_notice = notice
            self._agent.post(notice)

    def _repaired(self, repair: Repaired) -> None:
        """Log a repair once, although every rank that reads the damaged image reports it."""
        new_damage = [text for text in repair.damage if text not in self._logged_damage]
        if not new_damage:
            return
        self._logged_damage += new_damage
        damage_text = " and ".join(text.removesuffix(": take another copy") for text in new_damage)
        sources = " and ".join(repair.sources)
        data = {
            "node": self._setup.node,
            "version": asdict(repair.version),
            "damage": list(repair.damage),
            "sources": list(repair.sources),
        }
        remedy = f"repaired from {sources}" if sources else "what was in it was not needed"
        self._agent.post(Notice("repair", f"{damage_text}; {remedy}", data))

    def _protected(self, version: VersionId) -> None:
        """Tell the ranks and the agent that every node has finished its parity of ``version``."""
        self._scheduling.round_ended()
        status = self._ranks.parity
        self._ranks.set_parity(replace(status, step=max(status.step, version.step)))
        self._agent.post(ParityComplete(version, self._store.custody.epoch))

    def _parity_made(self, made: Made) -> None:
        """Log what this node's part of a parity round cost, if the limits on the log allow."""
        too_soon = self._loop.time() < self._parity_logged_s + _PARITY_LOG_EVERY_S
        if too_soon or self._setup.node >= _PARITY_LOG_NODES:
            return
        self._parity_logged_s = self._loop.time()
        mib = _mib_rounded_up(made.nbytes)
        text = f"node {self._setup.node}: parity of step {made.version.step}, {mib} MiB"
        self._agent.post(Notice("parity", text, {"node": self._setup.node, **asdict(made)}))

    def _rebuilt(self, rebuilt: Rebuilt) -> None:
        """Log that this node has rebuilt a lost node's snapshot from parity."""
        version = rebuilt.version
        mib = _mib_rounded_up(rebuilt.nbytes)
        text = (
            f"node {self._setup.node}: step {version.step} of lost node {rebuilt.node} rebuilt "
            f"from parity, {mib} MiB in {rebuilt.seconds:.2f} s"
        )
        if rebuilt.damage:
            text += f"; done without what is damaged: {' and '.join(rebuilt.damage)}"
        self._agent.post(Notice("rebuilt", text, {"by": self._setup.node, **asdict(rebuilt)}))

    def _written(self, written: Written) -> None:
        """Log what writing this node's files of a checkpoint cost."""
        version = written.version
        mib = _mib_rounded_up(written.nbytes)
        text = f"node {self._setup.node}: step {version.step}, {mib} MiB in {written.seconds:.2f} s"
        self._agent.post(Notice("written", text, {"node": self._setup.node, **asdict(written)}))

    def _warn(self, text: str) -> None:
        """Send the user a warning, from the event loop."""
        self._agent.post(Notice("warning", text, self._about_node))

    def _warn_from_thread(self, text: str) -> None:
        """Send the user a warning, from any thread."""
        self._loop.call_soon_threadsafe(self._warn, text)

    @property
    def _about_node(self) -> dict[str, object]:
        """The data of a notice that only has to name this node."""
        return {"node": self._setup.node}

    # ------------------------------------------------------------ captures and commit

    def _image_sealed(self, version: VersionId) -> None:
        """Announce ``version`` to the other nodes, if all local ranks have sealed it.

        It is called whenever a local image may have been sealed, and repeating it does no harm.
        """
        self._gossip.hurry()
        custody = self._store.custody
        if version.epoch == custody.epoch and custody.complete(version):
            self._gossip.sealed(version)

    def _withdrawn(self, version: VersionId) -> None:
        """Tell all parts and the agent that a local rank's image of ``version`` is wrong.

        A commit is never undone. Instead the coordinator keeps the snapshot out of restore plans.
        """
        self._gossip.withdrawn(version)
        self._flusher.withdrawn(version)
        self._rescue.withdrawn.append(version)
        self._protector.withdrawn(version)
        self._agent.post(Withdrawn(version))

    def _captures_changed(self) -> None:
        """Ask survivors to complete dead ranks' images, and end the wait if none can be completed.

        It is called whenever a rank has connected, begun, sealed, answered, disconnected or died.
        """
        takeover = self._store.takeover
        custody = self._store.custody
        for task in takeover.tasks(self._ranks.connected()):
            self._ranks.ask(task)
        if custody.epoch in self._finish_deadlines and not takeover.waiting():
            self._answer_finish_captures(custody.epoch)

    def _committed(self, version: VersionId) -> None:
        """Act on a commit. The gossip calls it once all nodes have sealed ``version``.

        The older snapshots' slots become free, unless a reader, a checkpoint or parity needs them.
        """
        self._store.custody.commit(version)
        self._flusher.committed(version)

        # The snapshot needs parity unless other nodes hold enough copies of all its bytes, as under
        # DDP. The memory plan may then find that there is no room for parity.
        if not self._tolerated_losses:
            self._gossip.warn_if_smalls_are_exposed()
        needs_parity = self._tolerated_losses > 0 and not self._gossip.replicated(
            version, self._tolerated_losses
        )
        self._planner.committed(
            needs_parity=needs_parity, replicated=self._gossip.replicated(version, 1)
        )
        if not self._planner.has_parity:
            self._protector.turn_off()
            needs_parity = False
        protected_step = self._ranks.parity.step if needs_parity else version.step
        self._ranks.set_parity(ParityStatus(needs_parity, protected_step))
        self._offer_for_parity()

        self._drop_surplus()
        self._ranks.committed()

        # Of several commits in one turn of the event loop, the agent hears only the newest.
        if self._unreported_commit is None:
            asyncio.get_running_loop().call_soon(self._report_commit)
        self._unreported_commit = version

    def _offer_for_parity(self) -> None:
        """Offer the newest committed snapshot for a parity round, if this node leads the rounds.

        It is called after each commit, and also after a new schedule. Ranks in lean mode take no
        further snapshot until this one has parity, so no later commit would repeat the offer.
        """
        committed = self._store.custody.committed
        if committed is not None and self._ranks.parity.needed and self._protector.leads:
            # If the ranks have asked for parity of a step, the usual interval does not apply.
            is_wanted = self._ranks.parity.step < self._ranks.parity_wanted <= committed.step
            every = 0 if is_wanted else self._scheduling.parity_every
            self._protector.held_by_all(committed, every)

    def _drop_surplus(self) -> None:
        """Free the unneeded slots of ranks that have left this node, here and in the agent."""
        for rank, slot in self._store.drop_surplus():
            self._agent.post(Drop(rank, slot))

    def _report_commit(self) -> None:
        """Tell the agent the newest commit, and whether copies alone cover the loss of a node."""
        if self._unreported_commit is not None:
            self._agent.post(
                Committed(
                    self._unreported_commit, self._gossip.replicated(self._unreported_commit, 1)
                )
            )
            self._unreported_commit = None

    # ------------------------------------------------------------ other nodes

    async def _from_node(self, channel: Channel) -> None:
        """Serve one authenticated connection from another node's manager, rank or agent.

        Only a manager (role ``smp``) may send gossip and the requests of ``parity/chunks.py``.
        """
        try:
            while True:
                message = await channel.receive()
                # A request for a snapshot that is being rebuilt here waits for the rebuild.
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
            self._warn(f"the snapshot manager closed its connection to {channel.peer}: {error}")


def _mib_rounded_up(nbytes: int) -> int:
    return -(-nbytes >> 20)


def main(argv: Sequence[str] | None = None) -> int:
    """Run a snapshot manager until its agent is gone, and return the exit code."""
    parser = argparse.ArgumentParser(prog="ftrain.snapshot.manager")
    parser.add_argument("--fd", type=int, required=True, help="local socket to the agent")
    sock = from_descriptor(parser.parse_args(argv).fd)

    die_with_parent(sock.peer_pid)
    ignore_stop_signals()  # a job that is told to stop still needs its snapshots saved
    set_oom_score_adj(_OOM_SCORE)
    allow_many_descriptors()

    sock.settimeout(_SETUP_S_MAX)
    try:
        setup, fds = sock.receive()
    except PeerLostError, TimeoutError:
        return 1  # the agent has closed the connection, or sent no Setup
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
