"""The manager's side of its conversation with ranks."""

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

_BYTES_MAX = 1 << 44
_PEERS_S_MAX = 0.1  # what a boundary waits for other nodes' managers rather than lose its version
_REQUIRED_PEERS_S_MAX = 5.0  # the same for the last snapshot, which no later one makes up for
_ACCEPT_PAUSE_S = 0.1
_LEAN_POLL_S = 0.02
_BORROW_AFTER_S = 0.2  # a short round ends sooner than a slot is allocated
_REQUIRED_S_MAX = 500.0  # for a parity round or a checkpoint to free a slot for the last snapshot


class RankServer:
    """Serves the ranks of one node.

    Args:
        store: what they write to and read from.
        fetcher: gets them chunks of other nodes' images.
        lean: decides how many slots each of them gets.
        on_sealed: a rank's image of this version was sealed.
        on_withdrawn: a rank's sealed image of this version is wrong.
        on_skipped: a rank will not hold some version.
        on_change: a rank began, ended or answered: captures may be finishable now, or not any more.
        on_hold: keep this slot's descriptor: rank, slot, descriptor, bytes.
        on_drop: close that descriptor again: rank, slot.
        on_grown: slots take more memory than before.
        on_repaired: a rank was restored although images were damaged.
        on_wish: a rank has said which intervals it can afford.
        on_trouble: a message for the user.
        settled: returns once a version is not being rebuilt here.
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
        self._watching: asyncio.TimerHandle | None = None  # for snapshots that others skipped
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
        self._strangers: set[_RankSession] = set()  # not welcomed yet
        self._loop = asyncio.get_running_loop()
        self._listener: socket.socket | None = None
        self._pausing = False  # nobody can be accepted, and that was told
        self.patient = True  # a rank may wait for other nodes; once, until they are heard again
        self._told_short = False
        self.parity = ParityStatus()
        self.parity_wanted = -1  # see ImageSealed
        self.schedule = ScheduleStatus()
        self._growth: dict[int, asyncio.Lock] = {}  # by rank

    def listen(self, path: str) -> None:
        """Accept ranks at ``path``; RunDirectoryError."""
        self._listener = listen_local(path)
        self._listener.setblocking(False)
        self._loop.add_reader(self._listener.fileno(), self._accept)

    def close(self) -> None:
        """Stop serving."""
        if self._listener is not None:
            self._loop.remove_reader(self._listener.fileno())
            self._listener.close()
            self._listener = None
        for session in [*self._sessions.values(), *self._strangers]:
            session.end()
        self.fetcher.close()
        if self._watching is not None:
            self._watching.cancel()

    def group_changed(self) -> None:
        """Another epoch began: its ranks may come in, those of older ones are put out."""
        for session in [*self._sessions.values(), *self._strangers]:
            session.review()

    def committed(self) -> None:
        """A version was committed, so other nodes keep up: slots may be free now."""
        self.patient = True
        self.fetcher.release()
        for session in list(self._sessions.values()):
            session.retry()

    def set_parity(self, status: ParityStatus) -> None:
        """Tell the ranks how far parity is. Ranks with replicated state get no messages."""
        before, self.parity = self.parity, status
        if status != before and (status.needed or before.needed):
            for session in list(self._sessions.values()):
                session.link.post(status)

    def set_schedule(self, status: ScheduleStatus) -> None:
        """Tell the ranks when to take snapshots, and what goes on in the background."""
        self.schedule = status
        for session in list(self._sessions.values()):
            session.link.post(status)

    def is_lean(self, rank: int) -> bool:
        """Whether the rank has the fewest slots that work."""
        return min(len(self.store.allocated(rank)), self.slots.count) <= LEAN_SLOTS

    def tell_slots(self, rank: int) -> None:
        """Tell a connected rank which slots it still has."""
        kept = KeptSlots(tuple(self.store.allocated(rank)), self.slots.count)
        self._sessions[rank].link.post(kept)

    def watch_for_skips(self) -> None:
        """Tell the ranks of each snapshot that will never commit, until no sealed one is pending:
        in lean mode they wait for the parity of every snapshot that they take."""
        if self._watching is not None:
            self._watching.cancel()
        custody, anchor = self.store.custody, self.store.custody.anchor
        versions = [v for v in custody.sealed_versions() if v.epoch == custody.epoch]
        uncommitted = [v for v in versions if anchor is None or v > anchor]
        skipped = [version.step for version in uncommitted if custody.dead(version)]
        if skipped:
            self.set_parity(replace(self.parity, skipped=max(skipped)))
        if len(skipped) < len(uncommitted):
            self._watching = self._loop.call_later(_LEAN_POLL_S, self.watch_for_skips)

    def connected(self) -> list[int]:
        """Ranks that can be asked something."""
        return list(self._sessions)

    def hears(self, session: _RankSession) -> bool:
        """Whether ``session`` still speaks for its rank."""
        return self._sessions.get(session.rank) is session

    def ask(self, task: Task) -> None:
        """Ask a connected survivor to finish a dead rank's image."""
        region = self.store.region(task.rank, task.slot)
        link = self.store.blocks.link(task.rank, task.slot)
        message = FinishTask(task.version, task.rank, region.nbytes, link.offset if link else 0)
        fds = [region.fd] if link is None else [region.fd, link.block.fd]
        self._sessions[task.survivor].link.post(message, fds)

    async def open_block(self, rank: int, nbytes: int, fresh: bool) -> Region:
        """The frozen block that an :class:`OpenBlock` asks for; MemoryShortError."""
        async with self._growth.setdefault(rank, asyncio.Lock()):
            newest = next(iter(self.store.blocks.of(rank)), None)
            if newest is not None and newest.nbytes == nbytes and not fresh:
                return newest
            self.drop_blocks(rank)
            try:
                self._planner.admit_block(rank, nbytes)
                self.store.budget.count(nbytes)
            except MemoryShortError as error:
                raise _no_block(rank, nbytes, error) from None
            try:
                name, advance = f"ftrain-rank{rank}-frozen", self.store.progress.advance
                numa_node = self.store.numa_nodes.get(rank, -1)
                block = await asyncio.to_thread(Region.create, name, nbytes, advance, numa_node)
            except (MemoryShortError, OSError) as error:
                self.store.growth_failed(nbytes)
                raise _no_block(rank, nbytes, error) from None
            self.on_hold(rank, self.store.add_block(rank, block), block.fd, nbytes)
            self.on_grown()
            return block

    def drop_blocks(self, rank: int) -> None:
        """Give back the rank's frozen blocks that no image needs."""
        for place in self.store.drop_blocks(rank):
            self.on_drop(*place)

    async def grow(self, rank: int, nbytes: int, only: int | None = None) -> None:
        """Make the slots of ``rank`` that large, or ``only`` one; MemoryShortError."""
        async with self._growth.setdefault(rank, asyncio.Lock()):
            while True:  # the plan may change during each allocation
                slots = await self._planner.slots_for(rank, nbytes) if only is None else [only]
                short = [slot for slot in slots if self.store.slot_bytes(rank, slot) < nbytes]
                if not short:
                    return
                await self._grow_slot(rank, short[0], nbytes)

    async def _grow_slot(self, rank: int, slot: int, nbytes: int) -> None:
        store = self.store
        ((_, before),) = store.plan_growth(rank, nbytes, [slot])
        try:
            with self.slots.growing(rank):
                fd = await asyncio.to_thread(store.allocate, rank, slot, nbytes)
                region = store.grow(rank, slot, fd)
        except (MemoryShortError, OSError) as error:
            store.growth_failed(nbytes - before)
            if isinstance(error, MemoryShortError):
                raise
            raise MemoryShortError(f"rank {rank} got no snapshot slot: {error}") from None
        self.on_hold(rank, slot, region.fd, region.nbytes)
        self.on_grown()

    def short(self, rank: int, error: MemoryShortError) -> None:
        """Warn once that slots can't grow.  A rank that never had any fails and says so itself."""
        if self.store.has_slots(rank) and not self._told_short:
            self._told_short = True
            self.on_trouble(f"no new snapshot can be taken: {error}")

    def admit(self, session: _RankSession, rank: int) -> None:
        """``session`` speaks for ``rank`` from now on."""
        earlier = self._sessions.get(rank)
        if earlier is not None and earlier is not session:
            earlier.end()
        self._strangers.discard(session)
        self._sessions[rank] = session

    def gone(self, session: _RankSession) -> None:
        """A connection ended."""
        self._strangers.discard(session)
        if session.hello is not None and self._sessions.get(session.hello.rank) is session:
            del self._sessions[session.hello.rank]
            self.slots.disconnected(session.hello.rank)
            self.store.takeover.unreachable(session.hello.rank)
            self.on_change()

    def _accept(self) -> None:
        assert self._listener is not None
        while True:
            try:
                sock = accept_local(self._listener)
            except BlockingIOError:
                return
            except AuthenticationError as error:
                self.on_trouble(f"a connection to the snapshot manager was refused: {error}")
                continue
            except OSError as error:  # out of descriptors, say; who waits in the queue stays there
                if not self._pausing:
                    self.on_trouble(f"the snapshot manager can't take a rank in now: {error}")
                self._pause()
                return
            self._pausing = False
            self._strangers.add(_RankSession(self, sock))

    def _pause(self) -> None:
        """Accept nobody for a while: the queue would be reported as readable again at once."""
        assert self._listener is not None
        self._pausing = True
        self._loop.remove_reader(self._listener.fileno())
        self._loop.call_later(_ACCEPT_PAUSE_S, self._resume)

    def _resume(self) -> None:
        if self._listener is not None:
            self._loop.add_reader(self._listener.fileno(), self._accept)
            self._accept()


def _no_block(rank: int, nbytes: int, error: Exception) -> MemoryShortError:
    return MemoryShortError(f"rank {rank}'s frozen parameters need {in_words(nbytes)}: {error}")


class _RankSession:
    """One rank's connection. Whatever it says that makes no sense ends it, and nothing else."""

    def __init__(self, server: RankServer, sock: LocalSocket) -> None:
        self._server = server
        self._store = server.store
        self.hello: ClientHello | None = None
        self._welcomed = False
        self._handed: dict[int, Region] = {}  # the slots whose descriptors the rank was sent
        self._opened: dict[VersionId, list[Place]] = {}
        self._growing: asyncio.Task[None] | None = None  # goes on when the rank is gone
        self._opening: asyncio.Task[None] | None = None  # or fetching, or waiting for a slot
        self._wanted: Begin | None = None  # waits for a slot
        self._giving_up: asyncio.TimerHandle | None = None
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
        self.link = LocalLink(sock, self._message, lambda _: self.end())

    @property
    def rank(self) -> int:
        """The rank it speaks for."""
        assert self.hello is not None
        return self.hello.rank

    def end(self) -> None:
        """Close the connection and take back what it read; what it wrote stays as it is."""
        self.link.close()
        self._stop_waiting()
        if self._opening is not None:
            self._opening.cancel()
        for version in list(self._opened):
            self._release(Release(version))
        self._server.gone(self)

    def review(self) -> None:
        """Welcome or refuse the rank by its epoch; one that is ahead of us has to wait."""
        hello, custody = self.hello, self._store.custody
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
        self._welcomed = True
        self._server.admit(self, hello.rank)
        self._store.numa_nodes[hello.rank] = hello.numa_node
        slot = hello.slot if 0 <= hello.slot < self._store.custody.slots_per_rank else -1
        if slot < 0 or not self._store.claim(hello.rank, slot, hello.version):
            slot = -1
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
        """Announce the images that were sealed while no manager listened."""
        for version in reversed(self._store.custody.sealed_versions()):
            if version.epoch == self._store.custody.epoch:
                self._server.on_sealed(version)

    def _message(self, message: object, fds: list[int]) -> None:
        for fd in fds:
            os.close(fd)  # a rank has no descriptor to give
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
            who = f"rank {self.hello.rank}" if self.hello else "a local process"
            self._server.on_trouble(f"the snapshot manager closed its connection to {who}: {error}")
            self.end()

    # ------------------------------------------------------------ requests

    def _reserve(self, message: Reserve | OpenBlock) -> None:
        if not 0 < message.nbytes < _BYTES_MAX or self._growing is not None:
            raise LocalProtocolError(f"an impossible reservation of {message.nbytes} bytes")
        self._growing = asyncio.get_running_loop().create_task(self._grow(message))

    async def _grow(self, message: Reserve | OpenBlock) -> None:
        block = None
        self._server.fetcher.release()
        try:
            with self._reporting(message.request):
                if isinstance(message, OpenBlock):
                    block = await self._server.open_block(self.rank, message.nbytes, message.fresh)
                else:
                    await self._server.grow(self.rank, message.nbytes)
        except MemoryShortError as error:
            self._server.short(self.rank, error)
            self._refuse(message.request, str(error), short=True)
            return
        finally:
            self._growing = None
        if not self._server.hears(self):
            return  # put out meanwhile; its slots may be gone
        slots = () if block else tuple(self._store.allocated(self.rank))
        regions = [block] if block else [self._store.region(self.rank, slot) for slot in slots]
        sizes = tuple(region.nbytes for region in regions)
        if not block:
            self._handed = dict(zip(slots, regions, strict=True))
        self.link.post(Reserved(message.request, sizes, slots), [region.fd for region in regions])

    def _reporting(self, request: int) -> AbstractContextManager[None]:
        """The rank hears that the manager's work advances, and so keeps waiting."""
        return self._store.progress.reported(lambda: self.link.post(Working(request)))

    def _begin(self, message: Begin) -> None:
        self._require_current(message.version)
        if message.slot >= 0:
            if message.slot != self._store.custody.writing(self.rank):
                raise LocalProtocolError(f"slot {message.slot} was not granted")
            self._store.custody.writes(self.rank, message.slot, message.version)
        elif message.required and self._server.is_lean(self.rank):
            self._opening = asyncio.get_running_loop().create_task(self._begin_required(message))
        else:
            self._wanted = message
            self.retry()
        self._server.on_change()

    async def _begin_required(self, message: Begin) -> None:
        """Await a free slot: of two, both are busy in a parity round, and may be in a flush."""
        slots, loop = self._server.slots, asyncio.get_running_loop()
        began_s = loop.time()
        borrows = message.urgent
        with heartbeats(lambda: self.link.post(Working(message.request))):
            while not slots.has_free_slot(self.rank) and loop.time() < began_s + _REQUIRED_S_MAX:
                if len(self._store.allocated(self.rank)) < LEAN_SLOTS:
                    break  # snapshots have given way, and the ranks save by themselves
                if borrows and loop.time() >= began_s + _BORROW_AFTER_S:
                    borrows = False
                    slots.borrow(self._server.grow)
                await asyncio.sleep(_LEAN_POLL_S)
        self._grant(message.request, message.version)
        self._server.on_change()

    def _return_slot(self, message: ReturnSlot) -> None:
        if message.slot == self._store.custody.writing(self.rank):
            self._store.give_up(self.rank, message.slot)
            self._server.slots.trim()

    def retry(self, *, last: bool = False) -> None:
        """Give the rank the slot that it waits for; on the ``last`` try, or tell it why not."""
        wanted = self._wanted
        if wanted is None:
            return
        if last:
            self._server.patient = False
        patient = self._server.patient or (wanted.required and not last)
        if self._grant(wanted.request, wanted.version, patient=patient):
            self._stop_waiting()
        elif self._giving_up is None:
            loop = asyncio.get_running_loop()
            wait_s = _REQUIRED_PEERS_S_MAX if wanted.required else _PEERS_S_MAX
            self._giving_up = loop.call_later(wait_s, lambda: self.retry(last=True))

    def _stop_waiting(self) -> None:
        self._wanted = None
        if self._giving_up is not None:
            self._giving_up.cancel()
            self._giving_up = None

    def _sealed(self, message: ImageSealed) -> None:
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
            link = self._store.blocks.link(self.rank, message.slot)
            if len(self._store.blocks.of(self.rank)) > (link is not None):
                self._server.drop_blocks(self.rank)
        self._server.on_sealed(message.version)
        self._grant(message.request, None)
        if self._server.is_lean(self.rank):
            self._server.watch_for_skips()
        self._server.on_change()

    def _withdraw(self, message: Withdraw) -> None:
        self._require_current(message.version)
        if self._store.withdraw(self.rank, message.version):
            self._server.on_withdrawn(message.version)

    def _grant(self, request: int, version: VersionId | None, *, patient: bool = False) -> bool:
        """Answer a rank that wants a slot; False: it has to wait."""
        slots = self._server.slots
        if slots.has_surplus(self.rank):
            slots.trim()
        grant = self._store.grant(self.rank, version, patient=patient)
        if grant.later:
            return False
        if grant.slot < 0:
            self.link.post(Denied(request, self._denial(grant)))
            if version is not None:
                self._server.on_skipped()
        else:
            region = self._store.region(self.rank, grant.slot)
            is_new = self._handed.get(grant.slot) is not region
            self._handed[grant.slot] = region
            self.link.post(Granted(request, grant.slot), [region.fd] if is_new else [])
        return True

    def _denial(self, grant: Grant) -> str:
        count = self._server.slots.count
        is_lean = count == LEAN_SLOTS < self._store.custody.slots_per_rank
        return SLOTS_IN_USE if count < LEAN_SLOTS or (is_lean and grant.busy) else grant.reason

    def _open(self, message: Open) -> None:
        self._opening = asyncio.get_running_loop().create_task(self._open_settled(message))

    async def _open_settled(self, message: Open) -> None:
        """Answer :class:`Open` once the version is no longer being rebuilt."""
        with self._reporting(message.request):
            await self._server.settled(message.version)
        if self._server.hears(self):
            self._give(message)

    def _fetch(self, message: FetchChunk) -> None:
        if not message.chunks or not all(0 < c.nbytes < _BYTES_MAX for c in message.chunks):
            raise LocalProtocolError("a request for impossible chunks")
        self._opening = asyncio.get_running_loop().create_task(self._give_chunk(message))

    async def _give_chunk(self, message: FetchChunk) -> None:
        try:
            with self._reporting(message.request):
                outcome = await self._server.fetcher.fetch(message)
        except (MemoryShortError, OSError) as error:
            self._refuse(message.request, str(error), short=True)
        else:
            self.link.post(replace(outcome.answer, request=message.request), [outcome.file.fd])

    def _give(self, message: Open) -> None:
        images = self._store.images(message.version)
        if not images:
            self._refuse(message.request, f"this node holds nothing of {message.version}")
            return
        small = b"".join(image.view for image in images if image.place is None)
        fds = [self._store.region(*place).fd for place in places_of(images)]
        parts: list[Part] = []
        block_fds: list[int] = []  # follow the shelf
        offset = files = 0
        for image in images:
            if image.place is None:
                parts.append(Part(image.rank, False, len(fds), offset, image.view.nbytes))
                offset += image.view.nbytes
            else:
                part = Part(image.rank, True, files, 0, image.view.nbytes)
                if (link := self._store.blocks.link(*image.place)) is not None:
                    block_fds.append(link.block.fd)
                    block_file = len(fds) + len(block_fds)
                    part = replace(part, block_file=block_file, block_offset=link.offset)
                parts.append(part)
                files += 1
        if message.version not in self._opened:
            self._opened[message.version] = places_of(images)
            self._store.custody.pin(places_of(images))
        shelf = memfd_create("ftrain-small")
        try:
            os.write(shelf, small)
            self.link.post(Opened(message.request, tuple(parts)), [*fds, shelf, *block_fds])
        finally:
            os.close(shelf)

    def _release(self, message: Release) -> None:
        self._store.custody.unpin(self._opened.pop(message.version, []))

    def _finished(self, message: Finished) -> None:
        if not self._store.takeover.answered(message.version, message.rank, self.rank):
            return
        self._store.reload_rank(message.rank)  # the header knows better than the message
        self._server.on_sealed(message.version)
        self._server.on_change()

    def _require_current(self, version: VersionId) -> None:
        if version.epoch != self._store.custody.epoch:
            raise LocalProtocolError(f"{version} is not of generation {self._store.custody.epoch}")

    def _refuse(self, request: int, reason: str, *, short: bool = False) -> None:
        self.link.post(RequestRefused(request, reason, short))
