"""A rank's side of the snapshot manager: slots to write, images to read.

Everything that matters lies in shared memory, so a dead manager stops nobody: the maps stay valid,
a slot that was granted ahead can still be written, and the next call finds the new manager.
"""

from __future__ import annotations

import mmap
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from ftrain.checkpoint.pinning import Lock, PinnedPieces, piece_ranges
from ftrain.comms.errors import MemoryShortError, PeerLostError, RemoteProtocolError, StateError
from ftrain.comms.protocol.messages import Held, VersionId
from ftrain.comms.transport.local import LocalSocket, close_all, connect_local
from ftrain.snapshot.memory import map_fd, map_image, map_undumped, populate
from ftrain.snapshot.pages import bound_numa_node
from ftrain.snapshot.progress import SILENCE_S_MAX
from ftrain.snapshot.protocol.custody import LEAN_SLOTS
from ftrain.snapshot.protocol.messages import (
    Begin,
    ChunkFetched,
    ChunkId,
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
    Peer,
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
from ftrain.snapshot.protocol.schedule import Schedule, ScheduleStatus, Wish

UNAVAILABLE = "snapshot manager unavailable"

_START_S_MAX = 20.0  # until a manager listens
_BEGIN_S_MAX = 1.0
_SEALED_S_MAX = 2.0
_GREETING_S_MAX = 0.2
_ABSENT_S_MAX = 0.01  # once the manager was found missing, until it answers again
_PROBE_S_MAX, _PROBE_EVERY_S = 0.2, 2.0  # on a busy host, reconnecting takes longer than that
_TOLD_MAX = 8  # damaged images that one message names
_RETRY_S_MIN = 0.002
_RETRY_S_MAX = 0.05


@dataclass(frozen=True, slots=True)
class FinishRequest:
    """Finish the dead ``rank``'s image of ``version``: ``buffer`` is its slot, writable."""

    version: VersionId
    rank: int
    buffer: memoryview


@dataclass(frozen=True, slots=True)
class OpenedImage:
    """One image of a version; ``whole`` False: it holds the small section only."""

    rank: int
    whole: bool
    buffer: memoryview


class Unlocked:
    """A :class:`Lock` that pins nothing."""

    def __init__(self, view: memoryview) -> None: ...

    def release(self) -> None:
        """There is nothing to release."""


class _Slot:
    """This process's map of a slot.  It can be written before it is populated or pinned."""

    def __init__(self, fd: int, lock_pages: Callable[[memoryview], Lock]) -> None:
        status = os.fstat(fd)
        self.inode = status.st_ino
        self.view = view = map_fd(fd, status.st_size)
        self.pins = PinnedPieces(view, lock_pages)
        self._unpopulated = deque(piece_ranges(0, view.nbytes))
        self._is_one_piece = len(self._unpopulated) == 1

    def enter(self) -> None:
        """Populate it.  Waits for the pinning of one piece at most."""
        while self._populate_next():
            pass
        if self._is_one_piece:
            self.pins.pin_all()

    def enter_more(self) -> None:
        """Populate one more piece, and once all are populated, pin one."""
        self._populate_next()
        if not self._unpopulated:
            self.pins.pin_next()

    def _populate_next(self) -> bool:
        try:
            start, stop = self._unpopulated.popleft()
        except IndexError:
            return False
        populate(self.view[start:stop])
        return True


class SnapshotClient:
    """One rank's connection to its node's snapshot manager. Usable from several threads.

    ``denied`` says why :meth:`begin` last returned None.  ``lock_pages`` is given each piece of
    a slot (see :meth:`enter_more`); what it returns is released before the memory goes.

    A long request waits for as long as the manager reports progress, and ``on_progress`` is called
    with each report.

    Raises PeerLostError when no manager answers, StateError when it does not want this rank.
    """

    def __init__(
        self,
        socket_path: str,
        *,
        rank: int,
        world_size: int,
        epoch: int,
        node: int,
        lock_pages: Callable[[memoryview], Lock] = Unlocked,
    ) -> None:
        self.denied = ""
        self.parity_wanted = -1  # the step whose snapshot gets parity, whatever the interval
        self.urgent = False  # a stop or a swap waits for the next snapshot that must not be skipped
        self.on_new_slot: Callable[[], None] = lambda: None  # one that was not reserved
        self.schedule_status = ScheduleStatus()
        self.schedules: deque[Schedule] = deque()  # that have arrived, for the caller to take
        self.on_progress: Callable[[], None] = lambda: None
        self._probe_at_s = 0.0  # when a missing manager gets more time again
        self._progress_s = 0.0  # of the newest report
        self._lock_pages = lock_pages
        self._path = socket_path
        self._rank = rank
        self._world_size = world_size
        self._epoch = epoch
        self._node = node
        self._numa_node = bound_numa_node()
        self._lock = threading.RLock()
        self._socket: LocalSocket | None = None
        self._requests = 0
        self._slots: dict[int, _Slot] = {}  # replaced, never changed: other threads read it
        self._count = 0  # of the slots that it is to have; 0: unknown
        self._freed: list[_Slot] | None = None  # to be unpinned; None: no SlotsUnmapped is due
        self._slot = -1  # this rank's to write, granted ahead or for `_writing`
        self._writing: VersionId | None = None
        self._unsaid = False  # the manager was not told of `_writing`
        self._newest: VersionId | None = None  # ever begun
        self._tasks: deque[tuple[FinishTask, list[int]]] = deque()  # with its descriptors
        self._absent = False
        self._granted_step = -1  # of the newest snapshot that got a slot
        self._parity = ParityStatus()
        self._parity_changed = threading.Condition()
        with self._lock:
            self._connect(time.monotonic() + _START_S_MAX, greeting_s=SILENCE_S_MAX)

    # ------------------------------------------------------------ writing

    def reserve(self, image_bytes: int) -> None:
        """Map slots of at least ``image_bytes``; raises MemoryShortError or PeerLostError."""
        with self._lock:
            if self._slots and all(s.view.nbytes >= image_bytes for s in self._slots.values()):
                return
            answer, fds = self._call(Reserve(0, image_bytes), Reserved, SILENCE_S_MAX)
            try:
                slots = [_Slot(fd, self._lock_pages) for fd in fds]
            finally:
                for fd in fds:
                    os.close(fd)
            self._forget_slots()
            self._slots = dict(zip(answer.slots, slots, strict=True))

    @property
    def lean(self) -> bool:
        """Whether no slot is free until parity protects this rank's newest snapshot."""
        return self._parity.needed and self.has_two_slots

    @property
    def has_two_slots(self) -> bool:
        """Whether the rank is to have no more than the fewest slots that work."""
        return 0 < (self._count or len(self._slots)) <= LEAN_SLOTS

    @property
    def needs_parity(self) -> bool:
        """Whether the newest committed snapshot has data on too few nodes."""
        return self._parity.needed

    @property
    def slot_bytes(self) -> int:
        """The size of the largest slot."""
        return max((slot.view.nbytes for slot in self._slots.values()), default=0)

    def open_block(self, nbytes: int, fresh: bool) -> memoryview:
        """Map this rank's frozen block (see :class:`OpenBlock`); raises as :meth:`reserve`."""
        with self._lock:
            _, fds = self._call(OpenBlock(0, nbytes, fresh), Reserved, SILENCE_S_MAX)
        try:
            view = map_fd(fds[0], nbytes)
        finally:
            close_all(fds)
        populate(view)
        return view

    def begin(self, version: VersionId, wait_s: float | None = None) -> memoryview | None:
        """A writable slot for ``version``, or None (see ``denied``). Usually without any wait; with
        ``wait_s`` another manager may come up meanwhile, and in lean mode a slot is waited for.

        To be followed by :meth:`begun` once the image in it is begun.
        """
        with self._lock:
            if not self._slots:
                raise StateError("begin() before reserve(): there is no slot to write to")
            if self._newest is not None and version <= self._newest:
                self.denied = f"out of order: step {self._newest.step} was begun before"
                return None
            self._newest = version
            if self._slot >= 0:
                self._writing, self._unsaid = version, True
                self._granted_step = version.step
                return self._slots[self._slot].view
            try:
                answer, fds = self._call(
                    Begin(0, version, required=wait_s is not None, urgent=self.urgent),
                    (Granted, Denied),
                    self._wait(_BEGIN_S_MAX) if wait_s is None else wait_s,
                )
            except PeerLostError:
                self._absent = True
                self.denied = UNAVAILABLE
                return None
            self._absent = False
            if isinstance(answer, Denied):
                self.denied = answer.reason
                return None
            self._take_slot(answer, fds)
            self._writing = version
            self._granted_step = version.step
            return self._slots[self._slot].view

    def _take_slot(self, granted: Granted, fds: list[int]) -> None:
        """The slot is this rank's to write.  It is mapped, unless that has been done."""
        try:
            known = self._slots.get(granted.slot)
            if fds and (known is None or known.inode != os.fstat(fds[0]).st_ino):
                if known is not None:
                    self._freed = [*(self._freed or ()), known]
                self._slots = self._slots | {granted.slot: _Slot(fds[0], self._lock_pages)}
                self.on_new_slot()
        finally:
            close_all(fds)
        self._slot = granted.slot

    def _keep_slots(self, kept: KeptSlots) -> None:
        freed = [slot for number, slot in self._slots.items() if number not in kept.slots]
        self._freed = [*(self._freed or ()), *freed]
        self._slots = {number: slot for number, slot in self._slots.items() if number in kept.slots}
        self._count = kept.count
        if len(kept.slots) > kept.count:
            self._return_slot()

    def _return_slot(self) -> None:
        """Give back the slot that was granted ahead, so that it can be freed."""
        if self._slot >= 0 and self._writing is None:
            slot, self._slot = self._slot, -1
            self._tell(ReturnSlot(slot))

    def _unpin_freed(self) -> None:
        """It takes long, so the lock is not held meanwhile."""
        if self._freed is None:
            return
        with self._lock:
            freed, self._freed = self._freed or [], None
        while freed:
            freed.pop().pins.release()
        with self._lock:
            if self._freed is None:
                self._tell(SlotsUnmapped())

    def enter(self) -> None:
        """Enter the pages of the slot of :meth:`begin` into this process's page table, before much
        is written to it.  A slot of one piece is pinned too."""
        if (slot := self._slots.get(self._slot)) is not None:
            slot.enter()

    def enter_more(self) -> bool:
        """Populate or pin one more piece, first of the slot in use; False: nothing is left."""
        slots = self._slots
        for slot in (slots.get(self._slot), *slots.values()):
            if slot is not None and slot.pins.remaining:
                slot.enter_more()
                return True
        return False

    def begun(self, version: VersionId) -> None:
        """Tell the manager what is in the slot that was granted ahead, if it does not know yet.

        Apart from :meth:`begin`, so that the training thread need not wait for a message to go.
        """
        with self._lock:
            if self._unsaid and self._writing == version:
                self._unsaid = False
                self._tell(Begin(0, version, self._slot))

    def sealed(self, version: VersionId, held: Held) -> None:
        """The image in the slot of :meth:`begin` is sealed.

        When no manager answers in time nothing is lost: the next one reads the image's header.
        """
        with self._lock:
            if self._writing != version or held.version != version:
                raise StateError(f"{version} was not begun, or given up for another")
            message = ImageSealed(0, version, self._slot, self.parity_wanted)
            try:
                answer, fds = self._call(message, (Granted, Denied), self._wait(_SEALED_S_MAX))
            except PeerLostError:
                self._absent = True
                self._slot, self._writing = -1, None
                return
            self._absent = False
            self._slot, self._writing = -1, None
            if isinstance(answer, Granted):
                self._take_slot(answer, fds)
                if 0 < self._count < len(self._slots):
                    self._return_slot()

    def withdraw(self, version: VersionId) -> None:
        """The image of a version that was sealed is worth nothing; its header is gone already.

        When no manager hears it the next one finds no image.
        """
        with self._lock:
            self._tell(Withdraw(version))

    def wait_for_parity(self, step: int, timeout_s: float) -> int | None:
        """Wait until parity protects ``step``, or this rank's newest snapshot if that is older.

        Returns None, or after a timeout the newest protected step (-1: none).  There is no wait
        without a manager or if the state needs no parity.  Another thread has to :meth:`poll`.
        """
        step = min(step, self._granted_step)
        with self._parity_changed:
            reached = self._parity_changed.wait_for(
                lambda: self.has_parity_for(step), min(timeout_s, threading.TIMEOUT_MAX)
            )
            return None if reached else self._parity.step

    def has_parity_for(self, step: int) -> bool:
        """Whether :meth:`wait_for_parity` would return at once."""
        parity = self._parity
        step = min(step, self._granted_step)
        return not parity.needed or max(parity.step, parity.skipped) >= step

    def wish(self, wish: Wish) -> bool:
        """Send ``wish``; False if another thread is using the connection."""
        if not self._lock.acquire(blocking=False):
            return False
        try:
            self._tell(wish)
        finally:
            self._lock.release()
        return True

    def refresh(self) -> None:
        """Take in what the manager has sent, while the thread that polls is busy; never waits."""
        if not self._lock.acquire(blocking=False):
            return
        try:
            while True:
                self._take_unrequested(*self._receive(0.0))
        except (TimeoutError, PeerLostError):
            return
        finally:
            self._lock.release()

    def _set_parity(self, status: ParityStatus) -> None:
        with self._parity_changed:
            # A restarted manager does not know how far its predecessor came.
            before = self._parity
            self._parity = ParityStatus(
                status.needed, max(status.step, before.step), max(status.skipped, before.skipped)
            )
            self._parity_changed.notify_all()

    # ------------------------------------------------------------ reading

    def open(self, version: VersionId, wait_s: float | None = None) -> list[OpenedImage]:
        """Every image of ``version`` on this node, read-only; kept until :meth:`release`.

        Waits for what is being rebuilt there; ``wait_s``: without any progress.  Raises
        PeerLostError, or StateError when there is none.
        """
        with self._lock:
            answer, fds = self._call(Open(0, version), Opened, wait_s or SILENCE_S_MAX)
            try:
                views = [map_fd(fd, os.fstat(fd).st_size, writable=False) for fd in fds]
                return [_opened_image(part, views, fds) for part in answer.parts]
            finally:
                close_all(fds)

    def fetch_chunk(
        self, version: VersionId, chunks: Sequence[ChunkId], donors: Sequence[Peer]
    ) -> tuple[ChunkFetched, memoryview | None]:
        """The answer to :class:`FetchChunk`, and the first chunk unless no donor supplied it.

        Raises PeerLostError or MemoryShortError.
        """
        request = FetchChunk(0, version, tuple(chunks), tuple(donors))
        with self._lock:
            answer, fds = self._call(request, ChunkFetched, SILENCE_S_MAX)
        try:
            if answer.node < 0:
                return answer, None
            flags, nbytes = mmap.MAP_SHARED | mmap.MAP_POPULATE, chunks[0].nbytes
            data = map_undumped(fds[0], nbytes, flags, writable=False, offset=answer.offset)
            return answer, memoryview(data)
        finally:
            close_all(fds)

    def release(self, version: VersionId) -> None:
        """What :meth:`open` gave is no longer read; its buffers must not be used any more."""
        with self._lock:
            self._tell(Release(version))

    def repaired(self, version: VersionId, damage: Sequence[str], sources: Sequence[str]) -> None:
        """Say that ``version`` was restored in spite of ``damage``."""
        with self._lock:
            self._tell(Repaired(version, tuple(damage[:_TOLD_MAX]), tuple(sources[:_TOLD_MAX])))

    # ------------------------------------------------------------ finishing for the dead

    def fileno(self) -> int:
        """Readable when :meth:`poll` may have a message; -1 while there is no manager."""
        sock = self._socket
        return sock.fileno() if sock is not None else -1

    def poll(self) -> FinishRequest | None:
        """A dead rank's image to finish, if there is one; never waits.

        Call it when :meth:`fileno` is readable, after every other call, and now and then while
        there is no manager: it reconnects.  It also unpins the slots that the manager has freed.
        """
        request = self._next_task()
        self._unpin_freed()
        return request

    def _next_task(self) -> FinishRequest | None:
        if not self._lock.acquire(blocking=False):
            return None
        try:
            if self._socket is None:
                self._connect(0.0)
            while not self._tasks:
                message, fds = self._receive(0.0)
                self._take_unrequested(message, fds)
            task, fds = self._tasks.popleft()
        except (TimeoutError, PeerLostError, StateError):
            return None
        finally:
            self._lock.release()
        try:
            if task.block_offset:  # the survivor copies its frozen tensors only to compare them
                view = map_image(fds[0], task.block_offset, fds[1], keep_block=True)
            else:
                view = map_fd(fds[0], task.nbytes)
        finally:
            close_all(fds)
        return FinishRequest(task.version, task.rank, view)

    def finished(self, version: VersionId, rank: int, held: Held | None) -> None:
        """Answer to a :class:`FinishRequest`; None: could not be done. Drop its buffer."""
        with self._lock:
            self._tell(Finished(version, rank, held))

    def close(self) -> None:
        """Give up the connection and the maps (which go when nobody uses their views)."""
        with self._lock:
            self._disconnect()
            self._forget_slots()
            self._path = ""

    def _forget_slots(self) -> None:
        for slot in (*self._slots.values(), *(self._freed or ())):
            slot.pins.release()
        self._slots = {}
        self._freed = self._freed and []

    # ------------------------------------------------------------ conversation

    def _wait(self, longest_s: float) -> float:
        now_s = time.monotonic()
        if self._absent and now_s < self._probe_at_s:
            return _ABSENT_S_MAX
        self._probe_at_s = now_s + _PROBE_EVERY_S
        return _PROBE_S_MAX if self._absent else longest_s

    def _call(
        self, message: Any, expected: type | tuple[type, ...], wait_s: float
    ) -> tuple[Any, list[int]]:
        """Send a request and wait for its answer, through a change of manager if there is one.

        Each report of progress begins ``wait_s`` anew.
        """
        deadline_s = time.monotonic() + wait_s
        while True:
            if self._socket is None:
                self._connect(deadline_s)
            try:
                return self._ask(message, expected, deadline_s, wait_s)
            except PeerLostError:
                deadline_s = max(deadline_s, self._progress_s + wait_s)
                if time.monotonic() >= deadline_s:
                    raise

    def _ask(
        self, message: Any, expected: type | tuple[type, ...], deadline_s: float, renew_s: float = 0
    ) -> tuple[Any, list[int]]:
        self._requests += 1
        request = self._requests
        self._send(type(message)(request, *_rest(message)), deadline_s)
        while True:
            try:
                answer, fds = self._receive(max(0.001, deadline_s - time.monotonic()))
            except TimeoutError:
                self._disconnect()  # a late answer must not be taken for another's
                raise PeerLostError(f"{UNAVAILABLE}: no answer at {self._path}") from None
            pushed = isinstance(answer, FinishTask | KeptSlots | ParityStatus | ScheduleStatus)
            if pushed or getattr(answer, "request", request) != request:
                self._take_unrequested(answer, fds)
            elif isinstance(answer, Working):
                self._progress_s = time.monotonic()
                deadline_s = max(deadline_s, self._progress_s + renew_s)
                self.on_progress()
            elif isinstance(answer, RequestRefused):
                raise MemoryShortError(answer.reason) if answer.short else StateError(answer.reason)
            elif isinstance(answer, expected):
                return answer, fds
            else:
                self._disconnect()
                raise RemoteProtocolError(
                    f"the snapshot manager answered a {type(message).__name__} with a "
                    f"{type(answer).__name__}"
                )

    def _tell(self, message: object) -> None:
        """Send what has no answer; when there is no manager the next one learns it otherwise."""
        try:
            self._send(message, time.monotonic() + _ABSENT_S_MAX)
        except PeerLostError:
            return

    def _connect(self, deadline_s: float, greeting_s: float = _GREETING_S_MAX) -> None:
        """Connect and say who we are; tries once when the deadline has passed already."""
        retry_s = _RETRY_S_MIN
        while True:
            try:
                self._greet(max(deadline_s, time.monotonic() + self._wait(greeting_s)))
                self._absent = False  # it answers, so it may take its time with an answer
                return
            except StateError:
                self._disconnect()
                raise
            except PeerLostError:
                self._disconnect()
                if time.monotonic() + retry_s >= deadline_s:
                    raise PeerLostError(f"{UNAVAILABLE}: nobody answers at {self._path}") from None
            time.sleep(retry_s)  # nothing tells when somebody listens at a path
            retry_s = min(2 * retry_s, _RETRY_S_MAX)

    def _greet(self, deadline_s: float) -> None:
        self._socket = connect_local(self._path, max(0.001, deadline_s - time.monotonic()))
        hello = ClientHello(
            0,
            self._rank,
            self._world_size,
            self._node,
            self._epoch,
            self._slot,
            self._writing,
            self._numa_node,
        )
        answer, _ = self._ask(hello, ClientWelcome, deadline_s)
        if answer.slot < 0 and self._writing is None:
            self._slot = -1  # the new manager needs what is in the slot granted ahead

    def _send(self, message: object, deadline_s: float) -> None:
        if self._socket is None:
            raise PeerLostError(UNAVAILABLE)
        try:
            self._socket.settimeout(max(0.001, deadline_s - time.monotonic()))
            self._socket.send(message)
        except (TimeoutError, PeerLostError):
            self._disconnect()
            raise PeerLostError(f"{UNAVAILABLE}: it does not read at {self._path}") from None

    def _receive(self, timeout_s: float) -> tuple[Any, list[int]]:
        if self._socket is None:
            raise PeerLostError(UNAVAILABLE)
        try:
            self._socket.settimeout(timeout_s)
            return self._socket.receive()
        except (PeerLostError, RemoteProtocolError) as error:
            self._disconnect()
            raise PeerLostError(f"{UNAVAILABLE}: {error}") from None

    def _take_unrequested(self, message: object, fds: list[int]) -> None:
        if isinstance(message, ParityStatus):
            self._set_parity(message)
        elif isinstance(message, KeptSlots):
            self._keep_slots(message)
        elif isinstance(message, ScheduleStatus):
            if message.schedule not in (None, self.schedule_status.schedule):
                assert message.schedule is not None
                self.schedules.append(message.schedule)
            self.schedule_status = message
        elif isinstance(message, FinishTask) and len(fds) == 1 + bool(message.block_offset):
            self._tasks.append((message, fds))
            return
        for fd in fds:  # the late answer to a request that was given up
            os.close(fd)

    def _disconnect(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None
            self._set_parity(ParityStatus())
            self.schedule_status = ScheduleStatus()
        while self._tasks:
            close_all(self._tasks.popleft()[1])


def _opened_image(part: Part, views: Sequence[memoryview], fds: Sequence[int]) -> OpenedImage:
    view = views[part.file]
    if part.block_offset:
        view = map_image(fds[part.file], part.block_offset, fds[part.block_file]).toreadonly()
    return OpenedImage(part.rank, part.whole, view[part.offset : part.offset + part.nbytes])


def _rest(message: Any) -> list[Any]:
    """A request's fields behind its number."""
    return [getattr(message, name) for name in message.__dataclass_fields__ if name != "request"]
