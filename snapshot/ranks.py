"""The snapshot manager's end of its connections to the node's ranks.

:class:`RankServer` accepts the connections and has what they share, and one ``_RankSession``
handles each rank's requests. ``client.py`` is the other end, and lists the requests of one
snapshot. ``protocol/custody.py`` decides which slot a rank may overwrite.

An *image* is one rank's part of a snapshot, and a *slot* is the memory that holds it. In names,
``version`` identifies a snapshot, and ``epoch`` counts the job's generations. In *lean mode* a rank
has only two slots, so none is free while a parity round or a checkpoint needs both.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any

from ftrain.checkpoint.capture.slots import SLOTS_IN_USE
from ftrain.comms.errors import (
    AuthenticationError,
    CorruptionError,
    FtrainError,
    LocalProtocolError,
    MemoryShortError,
    StateError,
)
from ftrain.comms.host.syscalls import memfd_create
from ftrain.comms.protocol.messages import VersionId
from ftrain.comms.transport.links import LocalLink
from ftrain.comms.transport.local import LocalSocket, accept_local, listen_local
from ftrain.snapshot.fetcher import Fetcher
from ftrain.snapshot.memory import Region, in_words
from ftrain.snapshot.memory_planner import MemoryPlanner
from ftrain.snapshot.progress import heartbeats
from ftrain.snapshot.protocol.custody import LEAN_SLOTS, Grant, SlotState
from ftrain.snapshot.protocol.messages import (
    Begin,
    ClientHello,
    ClientWelcome,
    Denied,
    FetchChunk,
    Finished,
    FinishTask,
    Granted,
    ImageSealed,
    KeptSlots,
    Open,
    OpenBlock,
    Opened,
    ParityStatus,
    Part,
    Release,
    Repaired,
    RequestRefused,
    Reserve,
    Reserved,
    ReturnSlot,
    SlotsUnmapped,
    Withdraw,
    Working,
)
from ftrain.snapshot.protocol.schedule import ScheduleStatus, Wish
from ftrain.snapshot.protocol.takeover import Task
from ftrain.snapshot.store import Place, SlotStore, places_of

_BYTES_MAX = 1 << 44  # a request for this much memory is a protocol error
_ACCEPT_PAUSE_S = 0.1  # after accept() has failed
# How long a rank without a free slot waits for a commit to free one, before it skips its snapshot.
# A required snapshot, such as a run's last, waits longer, because no later one makes up for it.
_COMMIT_WAIT_S_MAX = 0.1
_REQUIRED_COMMIT_WAIT_S_MAX = 5.0
# In lean mode, a required snapshot waits this long for a parity round or a checkpoint to end.
_REQUIRED_LEAN_WAIT_S_MAX = 500.0
# An urgent one borrows a third slot, but not at once: a short round ends sooner than a slot is
# allocated.
_BORROW_AFTER_S = 0.2
_LEAN_POLL_S = 0.02  # between checks for a free slot, or for a skipped snapshot


class RankServer:
    """Serves the ranks of one node. The ``Manager`` owns it, and it runs in the event loop.

    Args:
        store: the node's slots.
        fetcher: fetches chunks of other nodes' images for ranks that restore.
        lean: the memory planner, which decides how many slots each rank gets.
        on_sealed: called when a local image of this snapshot may have been sealed. Calls can
            repeat, and the other ranks' images may still be missing.
        on_withdrawn: called when a rank has found its sealed image of this snapshot to be wrong.
        on_skipped: called when a rank was denied a slot, and so skips a snapshot.
        on_change: called when a rank has connected, begun, sealed, answered or disconnected. Each
            can change which dead ranks' images a survivor can complete.
        on_hold: gets ``(rank, slot, fd, nbytes)`` of new memory, for the agent to hold open.
        on_drop: gets ``(rank, slot)`` of freed memory, for the agent to close.
        on_grown: called after a slot or a frozen block was allocated.
        on_repaired: gets a rank's report that it was restored although images were damaged.
        on_wish: gets a rank, and the snapshot and parity intervals that it can afford.
        on_trouble: gets a warning for the user.
        settled: returns once the given snapshot is not being rebuilt from parity on this node.
    """

    def __init__(
        self,
        store: SlotStore,
        fetcher: Fetcher,
        lean: MemoryPlanner,
        *,
        on_sealed: Callable[[VersionId], None],
        on_withdrawn: Callable[[VersionId], None],
        on_skipped: Callable[[], None],
        on_change: Callable[[], None],
        on_hold: Callable[[int, int, int, int], None],
        on_drop: Callable[[int, int], None] = lambda rank, slot: None,
        on_grown: Callable[[], None],
        on_repaired: Callable[[Repaired], None],
        on_trouble: Callable[[str], None],
        settled: Callable[[VersionId], Awaitable[None]],
        on_wish: Callable[[int, Wish], None] = lambda rank, wish: None,
    ) -> None:
        self.store = store
        self.fetcher = fetcher
        self.slots = lean.slots
        self.slots.on_change = self.tell_slots
        self._planner = lean
        self._skip_timer: asyncio.TimerHandle | None = None  # for the next watch_for_skips()
        self.on_sealed = on_sealed
        self.on_withdrawn = on_withdrawn
        self.on_skipped = on_skipped
        self.on_change = on_change
        self.on_hold = on_hold
        self.on_drop = on_drop
        self.on_grown = on_grown
        self.on_repaired = on_repaired
        self.on_wish = on_wish
        self.on_trouble = on_trouble
        self.settled = settled

        self._sessions: dict[int, _RankSession] = {}  # by rank
        self._unwelcomed: set[_RankSession] = set()  # connected, but not welcomed yet
        self._loop = asyncio.get_running_loop()
        self._listener: socket.socket | None = None
        self._warned_of_accept = False  # accept() fails, and the user has been warned

        # Whether a rank without a free slot may wait for a commit. One timeout turns this off until
        # the next commit, so that an unreachable node does not slow down every step.
        self.patient = True
        self._warned_of_shortage = False
        self.parity = ParityStatus()  # the newest status, which a rank also gets when it connects
        self.parity_wanted = -1  # a step that needs parity whatever the interval; -1: none
        self.schedule = ScheduleStatus()
        self._growth_locks: dict[int, asyncio.Lock] = {}  # by rank: one allocation at a time

    def listen(self, path: str) -> None:
        """Begin to accept ranks at ``path``; raises RunDirectoryError if that is not possible."""
        self._listener = listen_local(path)
        self._listener.setblocking(False)
        self._loop.add_reader(self._listener.fileno(), self._accept)

    def close(self) -> None:
        """Stop listening, and end all sessions."""
        if self._listener is not None:
            self._loop.remove_reader(self._listener.fileno())
            self._listener.close()
            self._listener = None
        for session in [*self._sessions.values(), *self._unwelcomed]:
            session.end()
        self.fetcher.close()
        if self._skip_timer is not None:
            self._skip_timer.cancel()

    def group_changed(self) -> None:
        """After a ``SetGroup``: welcome the new generation's ranks, and disconnect older ones."""
        for session in [*self._sessions.values(), *self._unwelcomed]:
            session.review()

    def committed(self) -> None:
        """After a commit, which may have freed slots: retry for the ranks that wait for one."""
        self.patient = True
        self.fetcher.release()  # all ranks have restored, so fetched chunks are not needed
        for session in list(self._sessions.values()):
            session.retry()

    def set_parity(self, status: ParityStatus) -> None:
        """Record how far parity has got, and tell the ranks of a change.

        While the state is replicated and needs no parity, the ranks get no messages.
        """
        before = self.parity
        self.parity = status
        if status != before and (status.needed or before.needed):
            for session in list(self._sessions.values()):
                session.link.post(status)

    def set_schedule(self, status: ScheduleStatus) -> None:
        """Tell the ranks the snapshot schedule, and about pending checkpoints and parity rounds."""
        self.schedule = status
        for session in list(self._sessions.values()):
            session.link.post(status)

    def is_lean(self, rank: int) -> bool:
        """Whether the rank has at most two slots, or is about to be left with that few."""
        return min(len(self.store.allocated(rank)), self.slots.count) <= LEAN_SLOTS

    def tell_slots(self, rank: int) -> None:
        """Tell a connected rank which slots it still has, and how many the memory plan gives it."""
        kept = KeptSlots(tuple(self.store.allocated(rank)), self.slots.count)
        self._sessions[rank].link.post(kept)

    def watch_for_skips(self) -> None:
        """Tell the ranks about sealed snapshots that will never commit, because some rank skipped.

        In lean mode a rank waits for the parity of every snapshot that it takes, and such a
        snapshot gets none. This is called after each seal in lean mode, and repeats itself while
        the fate of a sealed snapshot is open.
        """
        if self._skip_timer is not None:
            self._skip_timer.cancel()

        custody = self.store.custody
        anchor = self.store.custody.anchor  # the snapshot that the job would go back to
        versions = [v for v in custody.sealed_versions() if v.epoch == custody.epoch]
        uncommitted = [v for v in versions if anchor is None or v > anchor]
        skipped = [version.step for version in uncommitted if custody.dead(version)]
        if skipped:
            self.set_parity(replace(self.parity, skipped=max(skipped)))
        if len(skipped) < len(uncommitted):
            self._skip_timer = self._loop.call_later(_LEAN_POLL_S, self.watch_for_skips)

    def connected(self) -> list[int]:
        """Return the ranks that are connected and welcomed."""
        return list(self._sessions)

    def hears(self, session: _RankSession) -> bool:
        """Whether ``session`` is still its rank's connection. Check this after an ``await``."""
        return self._sessions.get(session.rank) is session

    def ask(self, task: Task) -> None:
        """Send a survivor a dead rank's slot, with the request to complete the image in it."""
        region = self.store.region(task.rank, task.slot)
        link = self.store.blocks.link(task.rank, task.slot)
        message = FinishTask(task.version, task.rank, region.nbytes, link.offset if link else 0)
        fds = [region.fd] if link is None else [region.fd, link.block.fd]
        self._sessions[task.survivor].link.post(message, fds)

    async def open_block(self, rank: int, nbytes: int, fresh: bool) -> Region:
        """Return the rank's newest frozen block if it has ``nbytes``, or else allocate one.

        With ``fresh`` the block is always new. Raises MemoryShortError if it does not fit.
        """
        async with self._growth_locks.setdefault(rank, asyncio.Lock()):
            newest = next(iter(self.store.blocks.of(rank)), None)
            if newest is not None and newest.nbytes == nbytes and not fresh:
                return newest

            self.drop_blocks(rank)
            try:
                self._planner.admit_block(rank, nbytes)
                self.store.budget.count(nbytes)
            except MemoryShortError as error:
                raise _block_error(rank, nbytes, error) from None

            try:
                name = f"ftrain-rank{rank}-frozen"
                advance = self.store.progress.advance
                numa_node = self.store.numa_nodes.get(rank, -1)
                block = await asyncio.to_thread(Region.create, name, nbytes, advance, numa_node)
            except (MemoryShortError, OSError) as error:
                self.store.growth_failed(nbytes)
                raise _block_error(rank, nbytes, error) from None

            self.on_hold(rank, self.store.add_block(rank, block), block.fd, nbytes)
            self.on_grown()
            return block

    def drop_blocks(self, rank: int) -> None:
        """Free the rank's frozen blocks that no image needs, here and in the agent."""
        for place in self.store.drop_blocks(rank):
            self.on_drop(*place)

    async def grow(self, rank: int, nbytes: int, only: int | None = None) -> None:
        """Give the rank all slots that the memory plan allows, each of at least ``nbytes``.

        With ``only``, just that slot is allocated or enlarged, without asking the planner. A
        rebuild and a borrowed slot use that. Raises MemoryShortError.
        """
        async with self._growth_locks.setdefault(rank, asyncio.Lock()):
            # The plan may change during an allocation, so the planner is asked before each one.
            while True:
                slots = await self._planner.slots_for(rank, nbytes) if only is None else [only]
                too_small = [slot for slot in slots if self.store.slot_bytes(rank, slot) < nbytes]
                if not too_small:
                    return
                await self._grow_slot(rank, too_small[0], nbytes)

    async def _grow_slot(self, rank: int, slot: int, nbytes: int) -> None:
        """Allocate or enlarge one slot in a thread, and pass it to the agent; MemoryShortError."""
        store = self.store
        ((_, old_bytes),) = store.plan_growth(rank, nbytes, [slot])
        try:
            with self.slots.growing(rank):
                fd = await asyncio.to_thread(store.allocate, rank, slot, nbytes)
                region = store.grow(rank, slot, fd)
        except (MemoryShortError, OSError) as error:
            store.growth_failed(nbytes - old_bytes)
            if isinstance(error, MemoryShortError):
                raise
            raise MemoryShortError(f"rank {rank} got no snapshot slot: {error}") from None
        self.on_hold(rank, slot, region.fd, region.nbytes)
        self.on_grown()

    def short(self, rank: int, error: MemoryShortError) -> None:
        """Warn once that a rank's slots can't grow.

        There is no warning for a rank that never got its slots, because that rank reports the error
        itself.
        """
        if self.store.has_slots(rank) and not self._warned_of_shortage:
            self._warned_of_shortage = True
            self.on_trouble(f"no new snapshot can be taken: {error}")

    def admit(self, session: _RankSession, rank: int) -> None:
        """Make ``session`` the rank's connection, and end the rank's earlier one."""
        earlier = self._sessions.get(rank)
        if earlier is not None and earlier is not session:
            earlier.end()
        self._unwelcomed.discard(session)
        self._sessions[rank] = session

    def gone(self, session: _RankSession) -> None:
        """Forget a session that has ended.

        Its rank may be alive and reconnect. Only the agent's ``RankDied`` says that it is dead.
        """
        self._unwelcomed.discard(session)
        if session.hello is not None and self._sessions.get(session.hello.rank) is session:
            del self._sessions[session.hello.rank]
            self.slots.disconnected(session.hello.rank)
            self.store.takeover.unreachable(session.hello.rank)
            self.on_change()

    def _accept(self) -> None:
        """Accept all pending connections. The event loop calls it when the listener is readable."""
        assert self._listener is not None
        while True:
            try:
                sock = accept_local(self._listener)
            except BlockingIOError:
                return
            except AuthenticationError as error:
                self.on_trouble(f"a connection to the snapshot manager was refused: {error}")
                continue
            except OSError as error:
                # The process may be out of descriptors. The connection stays in the listen queue.
                if not self._warned_of_accept:
                    self.on_trouble(f"the snapshot manager can't take a rank in now: {error}")
                self._pause_accepting()
                return
            self._warned_of_accept = False
            self._unwelcomed.add(_RankSession(self, sock))

    def _pause_accepting(self) -> None:
        """Stop accepting for a while. The listener stays readable, so the loop would spin."""
        assert self._listener is not None
        self._warned_of_accept = True
        self._loop.remove_reader(self._listener.fileno())
        self._loop.call_later(_ACCEPT_PAUSE_S, self._resume_accepting)

    def _resume_accepting(self) -> None:
        if self._listener is not None:
            self._loop.add_reader(self._listener.fileno(), self._accept)
            self._accept()


def _block_error(rank: int, nbytes: int, error: Exception) -> MemoryShortError:
    """Return the error for a frozen block that could not be allocated."""
    return MemoryShortError(f"rank {rank}'s frozen parameters need {in_words(nbytes)}: {error}")


class _RankSession:
    """One rank's connection, in the manager's event loop.

    The rank begins with a ``ClientHello``, and may send requests once it is welcomed. A message
    that breaks the protocol ends this connection, and does not affect the manager or other ranks.
    """

    def __init__(self, server: RankServer, sock: LocalSocket) -> None:
        self._server = server
        self._store = server.store
        self.hello: ClientHello | None = None
        self._welcomed = False
        self._sent_slots: dict[int, Region] = {}  # the slots whose descriptors the rank was sent
        self._opened: dict[VersionId, list[Place]] = {}  # slots that are kept while it reads them
        # Answers a Reserve or OpenBlock. Unlike the next task, it runs on after the session ends.
        self._allocation_task: asyncio.Task[None] | None = None
        # Answers an Open, a FetchChunk, or a required Begin in lean mode.
        self._request_task: asyncio.Task[None] | None = None
        self._pending_begin: Begin | None = None  # waits for a commit to free a slot
        self._pending_timeout: asyncio.TimerHandle | None = None  # ends that wait
        self._handlers: dict[type, Callable[[Any], None]] = {
            Reserve: self._reserve,
            OpenBlock: self._reserve,
            Begin: self._begin,
            ReturnSlot: self._return_slot,
            SlotsUnmapped: lambda _: self._server.slots.unmapped(self.rank),
            ImageSealed: self._sealed,
            Withdraw: self._withdraw,
            Open: self._open,
            FetchChunk: self._fetch,
            Release: self._release,
            Finished: self._finished,
            Repaired: lambda message: self._server.on_repaired(message),
            Wish: lambda message: self._server.on_wish(self.rank, message),
        }
        self.link = LocalLink(sock, self._dispatch, lambda _: self.end())

    @property
    def rank(self) -> int:
        """The rank at the other end, which is known once its ``ClientHello`` has arrived."""
        assert self.hello is not None
        return self.hello.rank

    def end(self) -> None:
        """Close the connection, and release the images that the rank had opened.

        The slot that the rank was writing stays as it is, because the rank may reconnect, or a
        survivor may complete the image.
        """
        self.link.close()
        self._stop_waiting()
        if self._request_task is not None:
            self._request_task.cancel()
        for version in list(self._opened):
            self._release(Release(version))
        self._server.gone(self)

    def review(self) -> None:
        """Welcome or refuse the rank according to its generation.

        It is called for the ``ClientHello``, and after every ``SetGroup``. A rank of a generation
        that the manager has not heard of yet gets no answer until then.
        """
        hello = self.hello
        custody = self._store.custody
        if hello is None or hello.epoch > custody.epoch:
            return
        if hello.epoch < custody.epoch or hello.rank not in custody.local_ranks:
            self._refuse(
                hello.request,
                f"rank {hello.rank} of generation {hello.epoch} does not belong to this node "
                f"in generation {custody.epoch}: it should end",
            )
            self.end()
        elif not self._welcomed:
            self._welcome(hello)

    def _welcome(self, hello: ClientHello) -> None:
        """Admit the rank, agree on the slot that it may write, and send it the current status."""
        self._welcomed = True
        self._server.admit(self, hello.rank)
        self._store.numa_nodes[hello.rank] = hello.numa_node

        # A rank that reconnects claims the slot that it was granted, perhaps by an earlier manager.
        slot = hello.slot if 0 <= hello.slot < self._store.custody.slots_per_rank else -1
        if slot < 0 or not self._store.claim(hello.rank, slot, hello.version):
            slot = -1

        # It won't go on writing any other slot, so those are given up. An image that it has sealed
        # there without getting an answer is kept.
        self._store.claim_overwritten(hello.rank)
        for number, state in enumerate(self._store.custody.slots(hello.rank)):
            if state.state is SlotState.WRITING and number != slot:
                self._store.give_up(hello.rank, number)

        self.link.post(ClientWelcome(hello.request, slot))
        self._server.slots.connected(hello.rank)
        self._server.tell_slots(hello.rank)
        if self._server.parity.needed:
            self.link.post(self._server.parity)
        if self._server.schedule != ScheduleStatus():
            self.link.post(self._server.schedule)

        self._announce_all()
        self._server.on_change()

    def _announce_all(self) -> None:
        """Report this generation's sealed snapshots, newest first.

        While it had no connection, the rank may have sealed its own image, or a dead rank's that
        an earlier manager asked it to complete.
        """
        self._store.reload_dead_ranks()
        for version in reversed(self._store.custody.sealed_versions()):
            if version.epoch == self._store.custody.epoch:
                self._server.on_sealed(version)

    def _dispatch(self, message: object, fds: list[int]) -> None:
        """Dispatch one of the rank's messages, and end the session if that fails."""
        for fd in fds:
            os.close(fd)  # no message of a rank comes with descriptors
        try:
            if isinstance(message, ClientHello):
                if self.hello is None:
                    self.hello = message
                    self.review()
                return
            handler = self._handlers.get(type(message))
            if handler is None or not self._welcomed:
                raise LocalProtocolError(f"{type(message).__name__} makes no sense here")
            handler(message)
        except (FtrainError, KeyError, IndexError) as error:
            sender = f"rank {self.hello.rank}" if self.hello else "a local process"
            self._server.on_trouble(
                f"the snapshot manager closed its connection to {sender}: {error}"
            )
            self.end()

    # ------------------------------------------------------------ requests

    def _reserve(self, message: Reserve | OpenBlock) -> None:
        """Start to allocate slots or a frozen block. A rank may have only one such request open."""
        if not 0 < message.nbytes < _BYTES_MAX or self._allocation_task is not None:
            raise LocalProtocolError(f"an impossible reservation of {message.nbytes} bytes")
        self._allocation_task = asyncio.get_running_loop().create_task(self._grow(message))

    async def _grow(self, message: Reserve | OpenBlock) -> None:
        """Allocate what ``message`` asks for, and answer with the descriptors or a refusal."""
        block = None
        self._server.fetcher.release()  # fetched chunks must not take the slots' memory
        try:
            with self._reporting_progress(message.request):
                if isinstance(message, OpenBlock):
                    block = await self._server.open_block(self.rank, message.nbytes, message.fresh)
                else:
                    await self._server.grow(self.rank, message.nbytes)
        except MemoryShortError as error:
            self._server.short(self.rank, error)
            self._refuse(message.request, str(error), short=True)
            return
        finally:
            self._allocation_task = None

        # If the session has ended meanwhile, the rank's slots may be gone too.
        if not self._server.hears(self):
            return
        slots = () if block else tuple(self._store.allocated(self.rank))
        regions = [block] if block else [self._store.region(self.rank, slot) for slot in slots]
        sizes = tuple(region.nbytes for region in regions)
        if not block:
            self._sent_slots = dict(zip(slots, regions, strict=True))
        self.link.post(Reserved(message.request, sizes, slots), [region.fd for region in regions])

    def _reporting_progress(self, request: int) -> AbstractContextManager[None]:
        """Return a context in which the rank is told of progress, so that it does not time out."""
        return self._store.progress.reported(lambda: self.link.post(Working(request)))

    def _begin(self, message: Begin) -> None:
        """Handle the start of a snapshot: note it in the slot granted ahead, or find a slot."""
        self._require_current(message.version)
        if message.slot >= 0:  # the slot was granted ahead, and the rank expects no answer
            if message.slot != self._store.custody.writing(self.rank):
                raise LocalProtocolError(f"slot {message.slot} was not granted")
            self._store.custody.writes(self.rank, message.slot, message.version)
        elif message.required and self._server.is_lean(self.rank):
            self._request_task = asyncio.get_running_loop().create_task(
                self._begin_required(message)
            )
        else:
            self._pending_begin = message
            self.retry()
        self._server.on_change()

    async def _begin_required(self, message: Begin) -> None:
        """In lean mode, wait for a free slot for a snapshot that must not be skipped, and answer.

        Both of the rank's slots are in use during a parity round, and may be while a checkpoint is
        written. If a stop or a swap waits for the snapshot, the node tries once to borrow a third
        slot. The rank gets heartbeats meanwhile, so that it does not time out.
        """
        slots = self._server.slots
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        deadline_s = began_s + _REQUIRED_LEAN_WAIT_S_MAX
        may_borrow = message.urgent
        with heartbeats(lambda: self.link.post(Working(message.request))):
            while not slots.has_free_slot(self.rank) and loop.time() < deadline_s:
                if len(self._store.allocated(self.rank)) < LEAN_SLOTS:
                    break  # the memory plan has ended snapshots; the ranks write checkpoints
                if may_borrow and loop.time() >= began_s + _BORROW_AFTER_S:
                    may_borrow = False
                    slots.borrow(self._server.grow)
                await asyncio.sleep(_LEAN_POLL_S)
        self._grant(message.request, message.version)
        self._server.on_change()

    def _return_slot(self, message: ReturnSlot) -> None:
        """Take back a slot that was granted ahead, and free it if the rank has too many."""
        if message.slot == self._store.custody.writing(self.rank):
            self._store.give_up(self.rank, message.slot)
            self._server.slots.trim()

    def retry(self, *, last: bool = False) -> None:
        """Answer the rank's pending ``Begin``, if any, or keep it waiting for a commit.

        It is called when the request arrives, after each commit, and with ``last`` when the wait
        times out. On the last try, the rank is denied if there is still no slot.
        """
        begin = self._pending_begin
        if begin is None:
            return
        if last:
            self._server.patient = False
        may_wait = self._server.patient or (begin.required and not last)
        if self._grant(begin.request, begin.version, patient=may_wait):
            self._stop_waiting()
        elif self._pending_timeout is None:
            loop = asyncio.get_running_loop()
            wait_s = _REQUIRED_COMMIT_WAIT_S_MAX if begin.required else _COMMIT_WAIT_S_MAX
            self._pending_timeout = loop.call_later(wait_s, lambda: self.retry(last=True))

    def _stop_waiting(self) -> None:
        """Drop the pending ``Begin`` and its timeout."""
        self._pending_begin = None
        if self._pending_timeout is not None:
            self._pending_timeout.cancel()
            self._pending_timeout = None

    def _sealed(self, message: ImageSealed) -> None:
        """Record a sealed image, and answer by granting the next slot ahead if one is free."""
        self._require_current(message.version)
        if message.slot not in range(self._store.custody.slots_per_rank):
            raise LocalProtocolError(f"there is no slot {message.slot}")
        self._server.parity_wanted = message.parity_wanted

        try:
            self._store.seal(self.rank, message.slot, message.version)
        except (CorruptionError, StateError) as error:
            self._store.give_up(self.rank, message.slot)
            self._server.on_trouble(f"a snapshot was not kept: {error}")
        else:
            # Any frozen block besides this image's may have lost the last image that needed it.
            link = self._store.blocks.link(self.rank, message.slot)
            blocks_of_image = 0 if link is None else 1
            if len(self._store.blocks.of(self.rank)) > blocks_of_image:
                self._server.drop_blocks(self.rank)

        # This comes before the grant, because it may commit the snapshot and so free a slot.
        self._server.on_sealed(message.version)
        self._grant(message.request, None)
        if self._server.is_lean(self.rank):
            self._server.watch_for_skips()
        self._server.on_change()

    def _withdraw(self, message: Withdraw) -> None:
        """Forget a sealed image that its rank has found to be wrong."""
        self._require_current(message.version)
        if self._store.withdraw(self.rank, message.version):
            self._server.on_withdrawn(message.version)

    def _grant(self, request: int, version: VersionId | None, *, patient: bool = False) -> bool:
        """Send the rank a slot or a denial, and return whether it was answered.

        Args:
            request: the number of the request to answer.
            version: the snapshot that the slot is for, or None to grant ahead.
            patient: if a pending commit may free a slot, send nothing and return False.
        """
        slots = self._server.slots
        if slots.has_surplus(self.rank):
            slots.trim()
        grant = self._store.grant(self.rank, version, patient=patient)
        if grant.later:
            return False

        if grant.slot < 0:
            self.link.post(Denied(request, self._denial_reason(grant)))
            if version is not None:
                self._server.on_skipped()
        else:
            region = self._store.region(self.rank, grant.slot)
            is_new = self._sent_slots.get(grant.slot) is not region
            self._sent_slots[grant.slot] = region
            self.link.post(Granted(request, grant.slot), [region.fd] if is_new else [])
        return True

    def _denial_reason(self, grant: Grant) -> str:
        """Return the reason that a denied rank is given.

        If the memory plan has taken slots away, denials are expected. The reason is then
        ``SLOTS_IN_USE``, which the rank does not warn about.
        """
        count = self._server.slots.count
        is_reduced_to_lean = count == LEAN_SLOTS < self._store.custody.slots_per_rank
        is_expected = count < LEAN_SLOTS or (is_reduced_to_lean and grant.busy)
        return SLOTS_IN_USE if is_expected else grant.reason

    def _open(self, message: Open) -> None:
        self._request_task = asyncio.get_running_loop().create_task(self._open_settled(message))

    async def _open_settled(self, message: Open) -> None:
        """Answer an :class:`Open`, after waiting for any rebuild of its snapshot on this node."""
        with self._reporting_progress(message.request):
            await self._server.settled(message.version)
        if self._server.hears(self):
            self._send_images(message)

    def _fetch(self, message: FetchChunk) -> None:
        """Start to fetch a chunk from another node for the rank's restore."""
        if not message.chunks or not all(0 < c.nbytes < _BYTES_MAX for c in message.chunks):
            raise LocalProtocolError("a request for impossible chunks")
        self._request_task = asyncio.get_running_loop().create_task(self._send_chunk(message))

    async def _send_chunk(self, message: FetchChunk) -> None:
        """Fetch the chunk, and answer with the memfd that holds it."""
        try:
            with self._reporting_progress(message.request):
                outcome = await self._server.fetcher.fetch(message)
        except (MemoryShortError, OSError) as error:
            self._refuse(message.request, str(error), short=True)
        else:
            self.link.post(replace(outcome.answer, request=message.request), [outcome.file.fd])

    def _send_images(self, message: Open) -> None:
        """Send the rank every image of a snapshot, and keep their slots until it releases them.

        The answer has a :class:`Part` for each image, which refers to these descriptors by index:

        1. The slot of each whole image.
        2. One new memfd with all images that hold only non-sharded state, back to back.
        3. The frozen block of each whole image that has one.
        """
        images = self._store.images(message.version)
        if not images:
            self._refuse(message.request, f"this node holds nothing of {message.version}")
            return

        small_images = b"".join(image.view for image in images if image.place is None)
        slot_fds = [self._store.region(*place).fd for place in places_of(images)]
        parts: list[Part] = []
        block_fds: list[int] = []
        small_offset = 0
        slot_index = 0
        for image in images:
            if image.place is None:
                parts.append(
                    Part(image.rank, False, len(slot_fds), small_offset, image.view.nbytes)
                )
                small_offset += image.view.nbytes
            else:
                part = Part(image.rank, True, slot_index, 0, image.view.nbytes)
                link = self._store.blocks.link(*image.place)
                if link is not None:
                    block_fds.append(link.block.fd)
                    block_file = len(slot_fds) + len(block_fds)
                    part = replace(part, block_file=block_file, block_offset=link.offset)
                parts.append(part)
                slot_index += 1

        if message.version not in self._opened:
            self._opened[message.version] = places_of(images)
            self._store.custody.pin(places_of(images))

        small_fd = memfd_create("ftrain-small")
        try:
            os.write(small_fd, small_images)
            self.link.post(Opened(message.request, tuple(parts)), [*slot_fds, small_fd, *block_fds])
        finally:
            os.close(small_fd)

    def _release(self, message: Release) -> None:
        """Allow the slots of a snapshot that the rank had opened to be reused."""
        self._store.custody.unpin(self._opened.pop(message.version, []))

    def _finished(self, message: Finished) -> None:
        """Handle this rank's answer to a request to complete a dead rank's image."""
        if not self._store.takeover.answered(message.version, message.rank, self.rank):
            return
        # Whether the image is complete is read from its header, not taken from the message.
        self._store.reload_rank(message.rank)
        self._server.on_sealed(message.version)
        self._server.on_change()

    def _require_current(self, version: VersionId) -> None:
        """Raise LocalProtocolError unless the snapshot belongs to the current generation."""
        if version.epoch != self._store.custody.epoch:
            raise LocalProtocolError(f"{version} is not of generation {self._store.custody.epoch}")

    def _refuse(self, request: int, reason: str, *, short: bool = False) -> None:
        """Refuse a request. With ``short`` the rank raises MemoryShortError, else StateError."""
        self.link.post(RequestRefused(request, reason, short))
