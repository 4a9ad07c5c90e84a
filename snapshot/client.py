"""A rank's connection to its node's snapshot manager: it gets slots to write, and images to read.

A *slot* is shared memory that holds one *image*, which is one rank's part of one snapshot. In
names, ``version`` identifies a snapshot, and ``epoch`` counts the job's generations. ``ranks.py``
is the other end of the connection.

The capture engine (``checkpoint/capture/engine.py``) takes a snapshot with these calls:

1. :meth:`~SnapshotClient.reserve` maps the slots, at first and whenever the state grows.
2. :meth:`~SnapshotClient.begin` returns a slot to write. The manager has usually granted that slot
   *ahead*, in step 4 of the previous snapshot, so the training thread sends no message.
3. :meth:`~SnapshotClient.begun` tells the manager which snapshot the slot is for.
4. :meth:`~SnapshotClient.sealed` reports that the image is complete. The answer grants the next
   slot.

The manager's death does not stop a rank, because the snapshots are in shared memory. The mappings
stay valid, a slot that was granted ahead can still be written, and the next request connects to the
new manager.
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

_START_S_MAX = 20.0  # how long a new rank waits for a manager to listen
# Timeouts for the answers to Begin, ImageSealed and ClientHello.
_BEGIN_S_MAX = 1.0
_SEALED_S_MAX = 2.0
_GREETING_S_MAX = 0.2
# After the manager has failed to answer, requests get a much shorter timeout, so that a missing
# manager does not slow down every step. On a busy host that is too short for reconnecting, so every
# _PROBE_EVERY_S one request gets _PROBE_S_MAX.
_ABSENT_S_MAX = 0.01
_PROBE_S_MAX = 0.2
_PROBE_EVERY_S = 2.0
_REPORTED_DAMAGE_MAX = 8  # damaged images that one Repaired message names
# The pause between attempts to connect doubles from the first value up to the second.
_RETRY_S_MIN = 0.002
_RETRY_S_MAX = 0.05


@dataclass(frozen=True, slots=True)
class FinishRequest:
    """The manager's request to complete the image of ``version`` that the dead ``rank`` began.

    ``buffer`` is a writable mapping of the dead rank's slot.
    """

    version: VersionId
    rank: int
    buffer: memoryview


@dataclass(frozen=True, slots=True)
class OpenedImage:
    """One rank's image of a snapshot, mapped read-only.

    If ``whole`` is False, the image holds only the non-sharded state of another node's rank.
    """

    rank: int
    whole: bool
    buffer: memoryview


class Unlocked:
    """A :class:`Lock` that pins nothing, for a client whose slots no GPU copies to."""

    def __init__(self, view: memoryview) -> None: ...

    def release(self) -> None:
        """Do nothing, because nothing was pinned."""


class _Slot:
    """This process's mapping of a slot.

    The mapping is prepared in pieces. *Populating* a piece enters its pages into the page table, so
    that writing causes no page faults. *Pinning* it lets a GPU copy to it asynchronously. Both only
    save time: the slot can be written before either is done.
    """

    def __init__(self, fd: int, lock_pages: Callable[[memoryview], Lock]) -> None:
        status = os.fstat(fd)
        self.inode = status.st_ino  # tells this memfd from a later one with the same slot number
        self.view = map_fd(fd, status.st_size)
        self.pins = PinnedPieces(self.view, lock_pages)
        self._unpopulated = deque(piece_ranges(0, self.view.nbytes))  # (start, stop) of each piece
        self._is_one_piece = len(self._unpopulated) == 1

    def enter(self) -> None:
        """Populate the whole slot, and pin it if it has only one piece.

        Pinning more would keep a snapshot waiting, so :meth:`enter_more` does that later.
        """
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
        """Populate one piece, or return False if none is left. Two threads may call it at once."""
        try:
            start, stop = self._unpopulated.popleft()
        except IndexError:
            return False
        populate(self.view[start:stop])
        return True


class SnapshotClient:
    """One rank's connection to its node's snapshot manager.

    The rank's ``SnapshotBackend`` owns it. The training thread, the capture thread and the thread
    that prepares slots all call it, and a lock allows one request at a time. The client has no
    thread of its own, so the manager's unrequested messages are handled only during a request,
    :meth:`poll` or :meth:`refresh`.

    The constructor connects. It raises PeerLostError if no manager answers, and StateError if the
    manager refuses the rank, which then belongs to an earlier generation or another node.

    Args:
        socket_path: where the manager listens. A restarted manager uses the same path.
        epoch: the generation that this rank belongs to.
        lock_pages: pins one piece of a slot. Its result is released before the slot is unmapped.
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
        # The owner sets these. The snapshot of step `parity_wanted` gets parity whatever the
        # interval (-1: none does). `urgent` says that a stop or a swap waits for the next snapshot.
        self.parity_wanted = -1
        self.urgent = False
        # Called when a grant brings a slot that reserve() has not mapped, such as a borrowed one.
        self.on_new_slot: Callable[[], None] = lambda: None
        # Called whenever the manager reports progress on a long request.
        self.on_progress: Callable[[], None] = lambda: None

        # The owner reads these.
        self.denied = ""  # why begin() last returned None
        self.schedule_status = ScheduleStatus()
        self.schedules: deque[Schedule] = deque()  # new schedules, until the pacer pops them

        self._lock_pages = lock_pages
        self._path = socket_path
        self._rank = rank
        self._world_size = world_size
        self._epoch = epoch
        self._node = node
        self._numa_node = bound_numa_node()

        self._lock = threading.RLock()
        self._socket: LocalSocket | None = None
        self._last_request = 0  # each request has a number, which its answer repeats
        self._is_manager_absent = False  # it failed to answer, and has not answered since
        self._next_probe_s = 0.0  # when an absent manager next gets _PROBE_S_MAX
        self._last_progress_s = 0.0  # when the manager last reported progress
        self._finish_tasks: deque[tuple[FinishTask, list[int]]] = deque()  # with their descriptors

        # The slots by number. Other threads read the dict without the lock, so it is replaced and
        # never changed.
        self._slots: dict[int, _Slot] = {}
        self._planned_slots = 0  # how many slots the memory plan gives this rank; 0: unknown
        # Slots that the manager has freed, and that poll() has yet to unpin. Any list, even an
        # empty one, means that the manager is owed a SlotsUnmapped.
        self._freed: list[_Slot] | None = None
        self._granted_slot = -1  # the slot that this rank may write; -1: none
        self._writing: VersionId | None = None  # the snapshot in it; None: it was granted ahead
        self._is_begin_unsent = False  # begun() has yet to tell the manager of `_writing`
        self._newest_begun: VersionId | None = None  # even if it got no slot
        self._granted_step = -1  # the step of the newest snapshot that got a slot

        self._parity = ParityStatus()
        self._parity_changed = threading.Condition()

        with self._lock:
            self._connect(time.monotonic() + _START_S_MAX, greeting_s=SILENCE_S_MAX)

    # ------------------------------------------------------------ writing

    def reserve(self, image_bytes: int) -> None:
        """Make sure that this rank has mapped slots of at least ``image_bytes``.

        Allocating them can take long, and the call waits for as long as the manager reports
        progress. Raises MemoryShortError if they don't fit, or PeerLostError without a manager.
        """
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
        """Whether the rank is in lean mode, where each snapshot waits for the last one's parity."""
        return self._parity.needed and self.has_two_slots

    @property
    def has_two_slots(self) -> bool:
        """Whether the memory plan gives the rank at most two slots, the fewest that work."""
        return 0 < (self._planned_slots or len(self._slots)) <= LEAN_SLOTS

    @property
    def needs_parity(self) -> bool:
        """Whether the newest committed snapshot has data on too few nodes to do without parity."""
        return self._parity.needed

    @property
    def slot_bytes(self) -> int:
        """The size of the largest slot; 0 before :meth:`reserve`."""
        return max((slot.view.nbytes for slot in self._slots.values()), default=0)

    def open_block(self, nbytes: int, fresh: bool) -> memoryview:
        """Map and return the block that holds this rank's frozen tensors for all its snapshots.

        That is the rank's newest block if it has ``nbytes`` and ``fresh`` is False, or else a new
        one. Raises the same errors as :meth:`reserve`.
        """
        with self._lock:
            _, fds = self._call(OpenBlock(0, nbytes, fresh), Reserved, SILENCE_S_MAX)
        try:
            view = map_fd(fds[0], nbytes)
        finally:
            close_all(fds)
        populate(view)
        return view

    def begin(self, version: VersionId, wait_s: float | None = None) -> memoryview | None:
        """Return a writable slot for the snapshot ``version``, or None if it has to be skipped.

        The training thread calls it at a step boundary. If a slot was granted ahead, it returns at
        once; otherwise it asks the manager. After None, ``denied`` has the reason. Call
        :meth:`begun` once the image's header is in the slot.

        Args:
            wait_s: given for a snapshot that must not be skipped. The call then waits this long for
                a restarted manager, and in lean mode the manager waits for a slot to become free.
        """
        with self._lock:
            if not self._slots:
                raise StateError("begin() before reserve(): there is no slot to write to")
            if self._newest_begun is not None and version <= self._newest_begun:
                self.denied = f"out of order: step {self._newest_begun.step} was begun before"
                return None
            self._newest_begun = version

            if self._granted_slot >= 0:  # it was granted ahead
                self._writing = version
                self._is_begin_unsent = True
                self._granted_step = version.step
                return self._slots[self._granted_slot].view

            try:
                answer, fds = self._call(
                    Begin(0, version, required=wait_s is not None, urgent=self.urgent),
                    (Granted, Denied),
                    self._timeout_s(_BEGIN_S_MAX) if wait_s is None else wait_s,
                )
            except PeerLostError:
                self._is_manager_absent = True
                self.denied = UNAVAILABLE
                return None
            self._is_manager_absent = False
            if isinstance(answer, Denied):
                self.denied = answer.reason
                return None

            self._accept_grant(answer, fds)
            self._writing = version
            self._granted_step = version.step
            return self._slots[self._granted_slot].view

    def _accept_grant(self, granted: Granted, fds: list[int]) -> None:
        """Accept a grant, map the slot if its memfd is new to this process, and close ``fds``."""
        try:
            mapped = self._slots.get(granted.slot)
            if fds and (mapped is None or mapped.inode != os.fstat(fds[0]).st_ino):
                if mapped is not None:  # the manager has freed that slot and allocated it again
                    self._freed = [*(self._freed or ()), mapped]
                self._slots = self._slots | {granted.slot: _Slot(fds[0], self._lock_pages)}
                self.on_new_slot()
        finally:
            close_all(fds)
        self._granted_slot = granted.slot

    def _keep_slots(self, kept: KeptSlots) -> None:
        """Follow a change of the memory plan: drop the slots that the manager has freed."""
        freed = [slot for number, slot in self._slots.items() if number not in kept.slots]
        self._freed = [*(self._freed or ()), *freed]
        self._slots = {number: slot for number, slot in self._slots.items() if number in kept.slots}
        self._planned_slots = kept.count
        if len(kept.slots) > kept.count:
            self._return_slot()

    def _return_slot(self) -> None:
        """Give back an unwritten slot that was granted ahead, so that the manager can free it."""
        if self._granted_slot >= 0 and self._writing is None:
            slot = self._granted_slot
            self._granted_slot = -1
            self._notify(ReturnSlot(slot))

    def _unpin_freed(self) -> None:
        """Unpin the slots that the manager has freed, to release their memory, and confirm it."""
        if self._freed is None:
            return
        with self._lock:
            freed = self._freed or []
            self._freed = None

        # Unpinning takes long, so it is done without the lock.
        while freed:
            freed.pop().pins.release()

        # If more slots were freed meanwhile, the next call confirms all of them.
        with self._lock:
            if self._freed is None:
                self._notify(SlotsUnmapped())

    def enter(self) -> None:
        """Populate the granted slot, so that the copies to it cause no page faults.

        The capture engine calls it before it writes much. A slot of one piece is also pinned.
        """
        if (slot := self._slots.get(self._granted_slot)) is not None:
            slot.enter()

    def enter_more(self) -> bool:
        """Populate or pin one more piece of a slot, and return False if no piece was left.

        The thread that prepares slots calls it in a loop. The granted slot is prepared first.
        """
        slots = self._slots
        for slot in (slots.get(self._granted_slot), *slots.values()):
            if slot is not None and slot.pins.remaining:
                slot.enter_more()
                return True
        return False

    def begun(self, version: VersionId) -> None:
        """Tell the manager that the slot that was granted ahead holds the start of ``version``.

        The capture thread calls it. It is separate from :meth:`begin` so that the training thread
        sends no message. It does nothing if :meth:`begin` had to ask for the slot.
        """
        with self._lock:
            if self._is_begin_unsent and self._writing == version:
                self._is_begin_unsent = False
                self._notify(Begin(0, version, self._granted_slot))

    def sealed(self, version: VersionId, held: Held) -> None:
        """Report that the image of ``version`` is complete, and get the next slot if one is free.

        The capture thread calls it after it has sealed the image's header; ``held`` describes that
        image. If no manager answers in time, nothing is lost, because the next manager reads the
        header. Raises StateError unless ``version`` is the snapshot that is being written.
        """
        with self._lock:
            if self._writing != version or held.version != version:
                raise StateError(f"{version} was not begun, or given up for another")
            message = ImageSealed(0, version, self._granted_slot, self.parity_wanted)
            try:
                answer, fds = self._call(message, (Granted, Denied), self._timeout_s(_SEALED_S_MAX))
            except PeerLostError:
                self._is_manager_absent = True
                self._granted_slot = -1
                self._writing = None
                return
            self._is_manager_absent = False
            self._granted_slot = -1
            self._writing = None

            if isinstance(answer, Granted):
                self._accept_grant(answer, fds)
                # The manager can't free a surplus slot while this rank may write it.
                if 0 < self._planned_slots < len(self._slots):
                    self._return_slot()

    def withdraw(self, version: VersionId) -> None:
        """Report that this rank's sealed image of ``version`` is wrong, and must not be restored.

        The caller has already erased the image's header. So if no manager gets the message, the
        next manager finds no image there. The capture engine does not need this method, because it
        checks an image before it seals it.
        """
        with self._lock:
            self._notify(Withdraw(version))

    def wait_for_parity(self, step: int, timeout_s: float) -> int | None:
        """Wait until parity protects ``step``, or this rank's newest snapshot if that is older.

        The pacer calls it on the training thread, while the capture thread receives the manager's
        reports in :meth:`poll`. There is no wait without a manager, or if the state needs no
        parity.

        Returns None on success. After a timeout it returns the newest protected step, or -1 if
        there is none.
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
        # A snapshot that another rank skipped never gets parity, so it is not waited for.
        return not parity.needed or max(parity.step, parity.skipped) >= step

    def wish(self, wish: Wish) -> bool:
        """Tell the manager which snapshot and parity intervals this rank can afford.

        Returns False, and sends nothing, if another thread is using the connection.
        """
        if not self._lock.acquire(blocking=False):
            return False
        try:
            self._notify(wish)
        finally:
            self._lock.release()
        return True

    def refresh(self) -> None:
        """Handle the messages that have arrived, such as a new schedule, without waiting.

        The training thread calls it while the capture thread is too busy to :meth:`poll`.
        """
        if not self._lock.acquire(blocking=False):
            return
        try:
            while True:
                self._handle_unrequested(*self._receive(0.0))
        except TimeoutError, PeerLostError:
            return
        finally:
            self._lock.release()

    def _set_parity(self, status: ParityStatus) -> None:
        """Record the manager's report on parity, and wake :meth:`wait_for_parity`."""
        with self._parity_changed:
            # The steps never decrease: a restarted manager does not know its predecessor's.
            before = self._parity
            self._parity = ParityStatus(
                status.needed, max(status.step, before.step), max(status.skipped, before.skipped)
            )
            self._parity_changed.notify_all()

    # ------------------------------------------------------------ reading

    def open(self, version: VersionId, wait_s: float | None = None) -> list[OpenedImage]:
        """Map every image of ``version`` on this node read-only, for a restore.

        The manager does not reuse their slots until :meth:`release`, or until this connection ends.
        If it is still rebuilding the snapshot from parity, the call waits for that. ``wait_s``
        limits the time without a report of progress.

        Raises StateError if the node has no image of ``version``, or PeerLostError without a
        manager.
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
        """Have the manager fetch the first of ``chunks`` from one of ``donors``, for a restore.

        The other chunks are those that the caller will ask for next. Returns the manager's answer
        and a read-only view of the chunk, or None in place of the view if no donor supplied it.
        Raises PeerLostError or MemoryShortError.
        """
        request = FetchChunk(0, version, tuple(chunks), tuple(donors))
        with self._lock:
            answer, fds = self._call(request, ChunkFetched, SILENCE_S_MAX)
        try:
            if answer.node < 0:
                return answer, None
            flags = mmap.MAP_SHARED | mmap.MAP_POPULATE
            nbytes = chunks[0].nbytes
            data = map_undumped(fds[0], nbytes, flags, writable=False, offset=answer.offset)
            return answer, memoryview(data)
        finally:
            close_all(fds)

    def release(self, version: VersionId) -> None:
        """Let the manager reuse the slots that :meth:`open` mapped. Don't read them afterwards."""
        with self._lock:
            self._notify(Release(version))

    def repaired(self, version: VersionId, damage: Sequence[str], sources: Sequence[str]) -> None:
        """Report, for the event log, that ``version`` was restored although parts were damaged.

        ``damage`` has the text of each error, and ``sources`` names the copies that were used
        instead.
        """
        with self._lock:
            self._notify(
                Repaired(
                    version,
                    tuple(damage[:_REPORTED_DAMAGE_MAX]),
                    tuple(sources[:_REPORTED_DAMAGE_MAX]),
                )
            )

    # ------------------------------------------------------------ completing dead ranks' images

    def fileno(self) -> int:
        """Return a descriptor that is readable when :meth:`poll` has work; -1 without a manager."""
        sock = self._socket
        return sock.fileno() if sock is not None else -1

    def poll(self) -> FinishRequest | None:
        """Handle the manager's messages, and return a request to complete an image if one came.

        It does not wait for messages. The capture thread calls it when :meth:`fileno` is readable,
        and after any request, which may have queued a task. Without a manager it calls it
        periodically, because this method reconnects. It also unpins the slots that the manager has
        freed.
        """
        request = self._next_finish_request()
        self._unpin_freed()
        return request

    def _next_finish_request(self) -> FinishRequest | None:
        """Receive until a :class:`FinishTask` is queued, and map its slot; None if none came."""
        if not self._lock.acquire(blocking=False):
            return None
        try:
            if self._socket is None:
                self._connect(0.0)
            while not self._finish_tasks:
                message, fds = self._receive(0.0)
                self._handle_unrequested(message, fds)
            task, fds = self._finish_tasks.popleft()
        except TimeoutError, PeerLostError, StateError:
            return None
        finally:
            self._lock.release()

        try:
            if task.block_offset:
                # The survivor copies its frozen tensors only to compare them, so its writes must
                # not reach the dead rank's frozen block.
                view = map_image(fds[0], task.block_offset, fds[1], keep_block=True)
            else:
                view = map_fd(fds[0], task.nbytes)
        finally:
            close_all(fds)
        return FinishRequest(task.version, task.rank, view)

    def finished(self, version: VersionId, rank: int, held: Held | None) -> None:
        """Answer a :class:`FinishRequest`, whose buffer must not be used afterwards.

        ``held`` describes the completed image, and is None if this rank could not complete it.
        """
        with self._lock:
            self._notify(Finished(version, rank, held))

    def close(self) -> None:
        """Disconnect for good and drop the slots, each of which is unmapped with its last view."""
        with self._lock:
            self._disconnect()
            self._forget_slots()
            self._path = ""

    def _forget_slots(self) -> None:
        """Unpin and drop all slots. A ``SlotsUnmapped`` that is due stays due."""
        for slot in (*self._slots.values(), *(self._freed or ())):
            slot.pins.release()
        self._slots = {}
        if self._freed is not None:
            self._freed = []

    # ------------------------------------------------------------ requests and messages

    def _timeout_s(self, usual_s: float) -> float:
        """Return the timeout for a request: ``usual_s``, or less while the manager is absent."""
        now_s = time.monotonic()
        if self._is_manager_absent and now_s < self._next_probe_s:
            return _ABSENT_S_MAX
        self._next_probe_s = now_s + _PROBE_EVERY_S
        return _PROBE_S_MAX if self._is_manager_absent else usual_s

    def _call(
        self, message: Any, expected: type | tuple[type, ...], wait_s: float
    ) -> tuple[Any, list[int]]:
        """Send a request, and return its answer with the descriptors that came along.

        If the manager dies meanwhile, the request is repeated to its successor. Raises
        PeerLostError after ``wait_s`` without an answer or a report of progress, and otherwise as
        :meth:`_ask`.
        """
        deadline_s = time.monotonic() + wait_s
        while True:
            if self._socket is None:
                self._connect(deadline_s)
            try:
                return self._ask(message, expected, deadline_s, wait_s)
            except PeerLostError:
                deadline_s = max(deadline_s, self._last_progress_s + wait_s)
                if time.monotonic() >= deadline_s:
                    raise

    def _ask(
        self, message: Any, expected: type | tuple[type, ...], deadline_s: float, renew_s: float = 0
    ) -> tuple[Any, list[int]]:
        """Send a request once on the current connection, and wait for its answer.

        Returns the answer and its descriptors. A refusal raises MemoryShortError or StateError, and
        a timeout or a broken connection raises PeerLostError.

        Args:
            message: the request. Its ``request`` field is a placeholder, and gets the number here.
            expected: the types that the answer may have.
            renew_s: each report of progress moves the deadline to at least this far ahead.
        """
        self._last_request += 1
        request = self._last_request
        self._send(type(message)(request, *_fields_after_number(message)), deadline_s)
        while True:
            try:
                answer, fds = self._receive(max(0.001, deadline_s - time.monotonic()))
            except TimeoutError:
                self._disconnect()  # so that a late answer can't be mistaken for a later request's
                raise PeerLostError(f"{UNAVAILABLE}: no answer at {self._path}") from None

            pushed = isinstance(answer, FinishTask | KeptSlots | ParityStatus | ScheduleStatus)
            if pushed or getattr(answer, "request", request) != request:
                self._handle_unrequested(answer, fds)
            elif isinstance(answer, Working):
                self._last_progress_s = time.monotonic()
                deadline_s = max(deadline_s, self._last_progress_s + renew_s)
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

    def _notify(self, message: object) -> None:
        """Send a message that has no answer, or drop it if there is no manager.

        A new manager learns what it needs from the slots' headers and from this rank's greeting.
        """
        try:
            self._send(message, time.monotonic() + _ABSENT_S_MAX)
        except PeerLostError:
            return

    def _connect(self, deadline_s: float, greeting_s: float = _GREETING_S_MAX) -> None:
        """Connect and greet the manager, retrying until the deadline, but trying at least once.

        Raises PeerLostError if no manager answers, or StateError if it refuses this rank.
        """
        retry_s = _RETRY_S_MIN
        while True:
            try:
                self._greet(max(deadline_s, time.monotonic() + self._timeout_s(greeting_s)))
                self._is_manager_absent = False  # requests get their usual timeouts again
                return
            except StateError:
                self._disconnect()
                raise
            except PeerLostError:
                self._disconnect()
                if time.monotonic() + retry_s >= deadline_s:
                    raise PeerLostError(f"{UNAVAILABLE}: nobody answers at {self._path}") from None
            time.sleep(retry_s)  # there is no event for a process beginning to listen at a path
            retry_s = min(2 * retry_s, _RETRY_S_MAX)

    def _greet(self, deadline_s: float) -> None:
        """Open the socket, identify this rank, and claim the slot that it was granted."""
        self._socket = connect_local(self._path, max(0.001, deadline_s - time.monotonic()))
        hello = ClientHello(
            0,
            self._rank,
            self._world_size,
            self._node,
            self._epoch,
            self._granted_slot,
            self._writing,
            self._numa_node,
        )
        answer, _ = self._ask(hello, ClientWelcome, deadline_s)
        # A new manager may refuse the claim to a slot that its predecessor granted ahead, because
        # it has to keep the older snapshot in that slot.
        if answer.slot < 0 and self._writing is None:
            self._granted_slot = -1

    def _send(self, message: object, deadline_s: float) -> None:
        """Send a message by the deadline, or disconnect and raise PeerLostError."""
        if self._socket is None:
            raise PeerLostError(UNAVAILABLE)
        try:
            self._socket.settimeout(max(0.001, deadline_s - time.monotonic()))
            self._socket.send(message)
        except TimeoutError, PeerLostError:
            self._disconnect()
            raise PeerLostError(f"{UNAVAILABLE}: it does not read at {self._path}") from None

    def _receive(self, timeout_s: float) -> tuple[Any, list[int]]:
        """Return the next message and its descriptors; raises TimeoutError or PeerLostError."""
        if self._socket is None:
            raise PeerLostError(UNAVAILABLE)
        try:
            self._socket.settimeout(timeout_s)
            return self._socket.receive()
        except (PeerLostError, RemoteProtocolError) as error:
            self._disconnect()
            raise PeerLostError(f"{UNAVAILABLE}: {error}") from None

    def _handle_unrequested(self, message: object, fds: list[int]) -> None:
        """Handle a message that does not answer the current request.

        A :class:`FinishTask` is queued with its descriptors: the slot's, and the frozen block's if
        there is one. A late answer to an abandoned request is dropped, and its descriptors closed.
        """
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
            self._finish_tasks.append((message, fds))
            return
        for fd in fds:
            os.close(fd)

    def _disconnect(self) -> None:
        """Close the socket, and drop the manager's reports and tasks. The slots stay mapped."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None
            self._set_parity(ParityStatus())  # ends any wait for parity
            self.schedule_status = ScheduleStatus()
        while self._finish_tasks:
            close_all(self._finish_tasks.popleft()[1])


def _opened_image(part: Part, views: Sequence[memoryview], fds: Sequence[int]) -> OpenedImage:
    """Return the image that ``part`` locates in ``fds``, whose mappings are ``views``."""
    view = views[part.file]
    if part.block_offset:
        view = map_image(fds[part.file], part.block_offset, fds[part.block_file]).toreadonly()
    return OpenedImage(part.rank, part.whole, view[part.offset : part.offset + part.nbytes])


def _fields_after_number(message: Any) -> list[Any]:
    """Return the values of a request's fields, in order and without its number."""
    return [getattr(message, name) for name in message.__dataclass_fields__ if name != "request"]
