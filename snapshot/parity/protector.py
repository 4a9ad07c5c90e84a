"""Computes this node's parity, one round after the other.

A *round* is the job-wide attempt to compute the parity of one snapshot. The state machine
:class:`Protection` decides when a round begins and when all nodes have finished it, and
:class:`Keeping` decides which rounds a node still needs. :class:`Protector` carries out their
decisions. On one node, a round takes these steps:

1. ``_begin``: cancel the previous round if it is still running, and drop the obsolete ones.
2. ``_start``: pin this node's snapshot, so that no rank overwrites it, and take a parity slot.
3. ``_encode_once``, in the round thread: ask the parity group's nodes for the sizes and digests of
   their snapshots, then fetch and encode their chunks (``encoder.py``).
4. ``_run_round``, back in the event loop: seal the parity, and vote that this node has finished.
5. ``_perform``: once all nodes have voted, drop the older parity and unpin its snapshot.

If a step fails, this node refuses the round. The leader then abandons it and opens another one, and
the older parity stays meanwhile, unless its slot is needed in *lean mode*, where a rank has only
two slots (``_free_slots_if_stuck``).

In identifiers, a ``version`` is a snapshot's ID, and an ``epoch`` counts the generations of ranks.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial

from ftrain.checkpoint.file_io.rate_limit import Pace
from ftrain.checkpoint.formats.header import PAGE_BYTES
from ftrain.comms.driver import Driver
from ftrain.comms.errors import (
    CorruptionError,
    FtrainError,
    MemoryShortError,
    PeerLostError,
    StateError,
)
from ftrain.comms.host.process import run_in_background
from ftrain.comms.protocol.messages import HeldParity, MemoryLevel, RoundId, VersionId
from ftrain.comms.protocol.ready import Address
from ftrain.comms.timers import Ticker
from ftrain.comms.transport.channel import Identity
from ftrain.snapshot.erasure.engines import engine
from ftrain.snapshot.lanes import Lanes
from ftrain.snapshot.network import Connections, Network
from ftrain.snapshot.node_row import NodeRow
from ftrain.snapshot.parity.chunks import node_row, own_images
from ftrain.snapshot.parity.encoder import encode
from ftrain.snapshot.parity.layout import ParityRecord, ParityWriter
from ftrain.snapshot.parity.slots import ParitySlots
from ftrain.snapshot.parity.stripes import Summer
from ftrain.snapshot.protocol.custody import LEAN_SLOTS
from ftrain.snapshot.protocol.keeping import Keeping
from ftrain.snapshot.protocol.messages import SetGroup
from ftrain.snapshot.protocol.placement import ParityGroup, chunk_bytes
from ftrain.snapshot.protocol.protection import Begin, Protected, Protection
from ftrain.snapshot.store import Place, SlotStore, places_of

TICK_S = 0.05  # the period of the state machine's clock
# Between rounds, the state machine gets this many ticks at once, which saves wake-ups.
_IDLE_TICKS = 20

# A peer's snapshot manager may be restarting, or may not have the snapshot yet. The round thread
# then pauses and tries again, up to this many times in all.
_RETRY_S = 0.05
_TRIES = 100

# A round gets one more worker thread for each multiple of this rate that it achieves.
_THREAD_BYTES_PER_S_MIN = 50e6
# In lean mode, older parity is dropped once this many rounds for the same snapshot have failed.
_LEAN_RETRIES = 20
# Each snapshot manager process of a node has its own range of round numbers, of this size. A
# restarted leader therefore never repeats a number.
_ROUNDS_PER_PROCESS = 1 << 32


class _RoundCancelledError(Exception):
    """Raised in the round thread and its worker threads once the event loop cancels the round."""


@dataclass(slots=True)
class _RunningRound:
    """The round whose parity this node is computing. Times are from ``time.monotonic()``."""

    round: RoundId
    version: VersionId
    began_s: float
    connections: Connections
    fetched_bytes: int = 0  # in the current attempt, including the blocks that are being read
    fetching_since_s: float = 0.0  # when that attempt began to read its first block


@dataclass(frozen=True, slots=True)
class Made:
    """The cost of a round that this node has finished, for the event log."""

    version: VersionId
    nbytes: int  # the size of this node's parity
    fetched_bytes: int
    seconds: float
    # The part of `seconds` that was spent fetching. It is 0 if it says nothing about the network,
    # because nothing was fetched or a rate limit applied.
    fetch_s: float = 0.0


class Protector:
    """Runs this node's side of the parity rounds.

    The snapshot manager owns one instance. All public methods and all callbacks run in the
    manager's event loop. Fetching and encoding run in the *round thread* and its worker threads.

    Args:
        store: the node's snapshots.
        slots: the memory for the node's parity.
        generation: counts the snapshot managers that this node's agent has started, from 1. It is
            not a generation of ranks.
        bytes_per_s_max: limits the rate at which a round fetches; 0 means no limit.
        post: queues a message for another node's snapshot manager.
        address_of: returns the address of a node's snapshot manager, or "" if it is unknown.
        on_made: called when this node has sealed its own parity of a snapshot.
        on_protected: called when all nodes have sealed theirs.
        on_trouble: called with a warning for the user.
        on_begun: called when a round begins.
        on_short: called with the reason when a round's parity does not fit in memory. If it is
            None, the reason goes to ``on_trouble``.
        on_freed: called with the number of a parity slot whose memory was released.
        borrow: tries to give each local rank a free snapshot slot, beyond those of lean mode. The
            future's result says whether every rank has one.
    """

    def __init__(
        self,
        store: SlotStore,
        slots: ParitySlots,
        identity: Identity,
        secret: bytes,
        *,
        generation: int,
        bytes_per_s_max: float,
        post: Callable[[int, object], None],
        address_of: Callable[[int], str],
        on_made: Callable[[Made], None],
        on_protected: Callable[[VersionId], None],
        on_trouble: Callable[[str], None],
        on_begun: Callable[[], None] = lambda: None,
        network: Network | None = None,
        on_short: Callable[[str], None] | None = None,
        on_freed: Callable[[int], None] = lambda slot: None,
        borrow: Callable[[], asyncio.Future[bool]] | None = None,
    ) -> None:
        self._store = store
        self._slots = slots
        self._identity = identity
        self._network = network or Network(identity, secret)
        self._post = post
        self._address_of = address_of
        self._on_begun = on_begun
        self._on_made = on_made
        self._on_protected = on_protected
        self._on_trouble = on_trouble
        self._on_short = on_short
        self._on_freed = on_freed
        self._borrow = borrow

        self._enabled = True  # False if the memory plan has no room for parity
        self._pace = Pace(bytes_per_s_max)
        self._is_rate_limited = bytes_per_s_max > 0
        self._machine = Protection(identity.node, generation * _ROUNDS_PER_PROCESS)
        self._driver: Driver[None] = Driver(
            self._machine, persist=lambda _: None, send=self._send, perform=self._perform
        )
        self._keeping = Keeping()
        # The snapshot slots that each round has pinned. Parity is useless without the snapshots
        # that it was computed from, so they stay pinned until the round is dropped.
        self._pins: dict[RoundId, list[Place]] = {}

        self._group = ParityGroup((), 0)
        self._epoch = 0
        self._running: _RunningRound | None = None
        self._deferred: Begin | None = None  # a round that waits for `_rebuilding` to end
        self._rebuilding: VersionId | None = None  # the snapshot that is being rebuilt on this node
        self._warned: set[object] = set()  # the subjects of `_warn_once`
        self._newest_round_version: VersionId | None = None
        self._retries = 0  # how many rounds directly before the newest one had the same snapshot
        self._closed = False
        self._encoding_threads = Lanes("ftrain-parity", self._thread_limit)
        self._allocating_threads = Lanes("ftrain-allocate", store.cores.beside_training)
        self._loop = asyncio.get_running_loop()
        self._round_thread = ThreadPoolExecutor(1, "ftrain-parity", run_in_background)
        self._tick_task: asyncio.Task[None] | None = None
        self._ticker = Ticker(TICK_S)

    def adopted(self) -> None:
        """Keep the rounds that a previous snapshot manager of this node has finished.

        The manager calls this once at its start, after it has adopted the slots from the agent.
        """
        for held in self._slots.held():
            self._keeping.found(held.round, held.version)
            self._pin(held.round, held.version)

    @property
    def leads(self) -> bool:
        """Whether this node opens the rounds. Only the leader needs :meth:`held_by_all`."""
        return self._machine.leads

    def held(self) -> tuple[HeldParity, ...]:
        """Return the rounds whose parity is sealed on this node, oldest first."""
        return self._slots.held()

    def set_group(self, group: SetGroup) -> None:
        """Apply the membership of a generation, whenever the agent sends it.

        Of earlier generations' rounds, only the one that the restore plan names is kept. A repeated
        message for the current generation changes nothing else.
        """
        self._drop(self._keeping.new_group(group.epoch, group.kept))
        if group.epoch <= self._epoch:
            return

        self._epoch = group.epoch
        self._enabled = group.memory > MemoryLevel.NO_PARITY
        self._cancel_round()
        self._group = ParityGroup(group.guards, group.parity)
        self._rebuilding = group.base if group.rebuild is not None else None

        nodes = [self._identity.node, *(peer.node for peer in group.peers)]
        protects = self._enabled and self._group.parity > 0
        # The snapshot that the ranks restore (`base`) gets a round at once, but only if it had
        # parity before. Otherwise it may be fully replicated and need none. A restarted manager
        # may find that the ranks have moved on. The round would then fail again and again, and
        # `_free_slots_if_stuck` would drop the parity of a newer snapshot for its sake.
        needs_round = group.kept is not None and not self._store.custody.has_sealed_since_base
        base = group.base if needs_round else None
        self._machine.new_group(group.epoch, nodes if protects else [], base, group.fan_out)

        if protects and self._tick_task is None:
            self._tick_task = self._loop.create_task(self._tick())
            self._tick_task.add_done_callback(self._on_tick_task_done)
        self._ticker.hurry()
        self._driver.pump()

    def turn_off(self) -> None:
        """Stop computing parity for the rest of this generation, and free its memory.

        The manager calls this whenever its memory plan has no room for parity. The parity of the
        restored snapshot stays until a newer snapshot commits, because a rebuild may still read it.
        A later call then frees that too.
        """
        has_work = self._enabled or self._keeping.rounds or self._slots.memory_bytes
        if not has_work or self._keeping.frozen:
            return

        self._enabled = False
        self._cancel_round()
        custody = self._store.custody
        restored = custody.base if custody.anchor == custody.base else None
        self._drop(self._keeping.abandon_except(restored))

        # The cancelled round may still be writing to its slot. Passing through the round thread's
        # queue delays the release until that round has returned.
        self._round_thread.submit(self._loop.call_soon_threadsafe, self._release_memory)

    def _release_memory(self) -> None:
        """Free the unused parity slots, unless a new generation has enabled parity again."""
        if self._enabled:
            return
        for slot in self._slots.release():
            self._on_freed(slot)

    @property
    def _is_active(self) -> bool:
        """Whether this node takes part in rounds. :meth:`turn_off` and :meth:`freeze` end that."""
        return self._enabled and not self._keeping.frozen

    def rebuilt(self) -> None:
        """Start the round that was waiting for this node's rebuild, if there is one.

        The :class:`Rebuilder` calls this when the rebuild has ended, whether or not it succeeded.
        """
        self._rebuilding = None
        deferred = self._deferred
        self._deferred = None
        if deferred is not None:
            self._start(deferred)

    def held_by_all(self, version: VersionId, every: int = 0) -> None:
        """Offer a committed snapshot for the next round.

        The leader's manager calls this for each commit that needs parity. The snapshot is skipped
        if it is fewer than ``every`` steps after that of the newest round, unless that round was
        abandoned.
        """
        if self._is_active:
            self._machine.held_by_all(version, every)
            self._driver.pump()

    def withdrawn(self, version: VersionId) -> None:
        """Refuse the running round if it is for ``version``, which a rank has found to be wrong."""
        running = self._running
        if running is not None and running.version == version:
            self._refuse(running.round.number)

    def freeze(self) -> None:
        """Cancel the running round, and neither begin nor drop one until the next generation.

        The manager calls this before it reports what the node holds. The coordinator makes the
        restore plan from that report, so the report must stay true.
        """
        self._keeping.freeze()
        self._cancel_round()

    def receive(self, message: object) -> None:
        """Pass a message about rounds from another node's manager to the state machine."""
        if self._is_active:
            self._driver.receive(message)
            if not self._machine.is_settled:
                self._ticker.hurry()

    def close(self) -> None:
        """Cancel the running round and shut down the threads, without waiting for them."""
        self._closed = True
        if self._tick_task is not None:
            self._tick_task.cancel()
        self._cancel_round()
        self._round_thread.shutdown(wait=False, cancel_futures=True)
        self._encoding_threads.close()
        self._allocating_threads.close()

    # ------------------------------------------------------------ in the event loop

    async def _tick(self) -> None:
        """Drive the state machine's clock, by which it repeats messages that may be lost."""
        while True:
            is_idle = self._machine.is_settled or not self._is_active
            ticks = await self._ticker.wait(_IDLE_TICKS if is_idle else 1)
            if not self._is_active:
                continue

            # If a round began during an idle pause, most of that pause came before the round. It
            # must not count as time that the round has waited for answers.
            due_ticks = ticks if self._machine.is_settled else 1
            for _ in range(due_ticks):
                self._machine.tick()
            self._driver.pump()

    def _on_tick_task_done(self, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            return
        error = task.exception()
        if error is not None:
            stopped = StateError(f"parity rounds have stopped after an internal error: {error!r}")
            self._warn_once(stopped, "stopped")

    def _send(self, address: Address, message: object) -> None:
        if isinstance(address, int):
            self._post(address, message)

    def _perform(self, effect: object) -> None:
        """Carry out an effect of the state machine: a round begins, or all nodes finished one."""
        if isinstance(effect, Begin):
            self._begin(effect)
        elif isinstance(effect, Protected):
            self._drop(self._keeping.over(effect.round))
            self._on_protected(effect.version)

    def _begin(self, begin: Begin) -> None:
        """Switch to the round that the leader has opened, and drop those that it makes obsolete."""
        self._ticker.hurry()
        self._on_begun()
        self._cancel_round()
        self._drop(self._keeping.begin(begin.round, begin.version, begin.first, begin.over))
        self._free_slots_if_stuck(begin)

        if self._rebuilding == begin.version:
            self._deferred = begin
        else:
            self._start(begin)

    def _free_slots_if_stuck(self, begin: Begin) -> None:
        """Keep a round that fails again and again from blocking new snapshots in lean mode.

        A lean rank has only two slots. The older parity pins one, and the new round pins the other.
        So a round that never succeeds would stop all snapshots and checkpoints.
        """
        retries = self._retries + 1 if self._newest_round_version == begin.version else 0
        self._newest_round_version = begin.version
        self._retries = retries

        store = self._store
        lean = any(len(store.allocated(rank)) == LEAN_SLOTS for rank in store.custody.local_ranks)
        failed = f"parity of step {begin.version.step} failed {retries} times"
        is_restored_snapshot = begin.version.epoch < self._epoch
        if lean and retries >= _LEAN_RETRIES:
            self._abandon_before(begin, failed)
        elif lean and retries == 1 and is_restored_snapshot and self._borrow:
            # A spare whose ranks fetched their state from other nodes never holds the restored
            # snapshot, so retrying is useless. An extra slot lets the ranks take a new snapshot.
            why = f"a new node lacks the snapshot of step {begin.version.step}"
            self._borrow().add_done_callback(partial(self._on_borrowed, self._epoch, begin, why))

    def _on_borrowed(self, epoch: int, begin: Begin, why: str, done: asyncio.Future[bool]) -> None:
        """Drop the older parity if no extra slot could be borrowed and the round is still stuck."""
        is_same_snapshot = self._newest_round_version == begin.version
        is_current = epoch == self._epoch and self._is_active and is_same_snapshot
        if is_current and not done.cancelled() and not done.result():
            self._abandon_before(begin, why)

    def _abandon_before(self, begin: Begin, why: str) -> None:
        """Drop all rounds before ``begin`` to unpin their snapshots, and warn the user."""
        if abandoned := self._keeping.abandon_before(begin.round):
            self._drop(abandoned)
            self._on_trouble(
                f"node {self._identity.node}: {why}, so older parity is given up to free a slot "
                "for new snapshots: until parity works again, losing a node goes back to the last "
                "checkpoint"
            )

    def _start(self, begin: Begin) -> None:
        """Pin the snapshot, take a parity slot and start encoding, or else refuse the round."""
        round_ = RoundId(self._epoch, begin.round)
        if self._keeping.is_whole(round_):
            # A previous snapshot manager of this node sealed this parity before it died.
            self._machine.done(begin.round)
            self._driver.pump()
            return

        if not self._pin(round_, begin.version):
            self._refuse(begin.round)
            return
        try:
            own_row = node_row(self._store, self._identity.node, begin.version)
            self._slots.take(round_)
        except (StateError, MemoryShortError) as error:
            # A header was damaged after the snapshot was pinned, or no parity slot is free.
            self._warn_once(error)
            self._refuse(begin.round)
            return

        connections = Connections(self._network, self._address_of)
        running = _RunningRound(round_, begin.version, time.monotonic(), connections)
        self._running = running
        self._loop.create_task(self._run_round(running, own_row))

    async def _run_round(self, running: _RunningRound, own_row: NodeRow) -> None:
        """Wait for the round thread to encode the parity, then seal it and vote."""
        try:
            writer = await self._loop.run_in_executor(
                self._round_thread, self._encode_with_retries, running, own_row
            )
        except _RoundCancelledError:
            return
        except Exception as error:  # Even a bug must cost only this round.
            if running is self._running and not self._closed:
                self._refuse(running.round.number)
                if isinstance(error, MemoryShortError) and self._on_short is not None:
                    self._on_short(str(error))
                else:
                    self._warn_once(error)
            return

        # The round may have been cancelled after its last block, and its slot given to another
        # round. Both happen in the event loop, which is why the parity is sealed here.
        if running is not self._running:
            return
        self._running = None
        self._slots.sealed(writer.seal())
        self._keeping.whole(running.round.number)

        record = writer.record
        nbytes = record.chunk_bytes * len(record.rows)
        took_s = time.monotonic() - running.began_s
        shows_network_rate = running.fetched_bytes and not self._is_rate_limited
        fetch_s = time.monotonic() - running.fetching_since_s if shows_network_rate else 0.0
        self._on_made(Made(running.version, nbytes, running.fetched_bytes, took_s, fetch_s))

        self._machine.done(running.round.number)
        self._driver.pump()

    def _refuse(self, number: int) -> None:
        """Tell the leader that this node can't finish the round with this number."""
        self._cancel_round()
        self._machine.unable(number)
        self._driver.pump()

    def _cancel_round(self) -> None:
        """Forget the running or deferred round. Its threads stop by their next block."""
        running = self._running
        self._running = None
        self._deferred = None
        if running is not None:
            running.connections.cancel()

    def _pin(self, round_: RoundId, version: VersionId) -> bool:
        """Pin the local ranks' snapshots for a round. Return False if any of them is missing."""
        if round_ in self._pins:
            return True
        try:
            places = places_of(own_images(self._store, version))
        except StateError:
            return False
        self._store.custody.pin(places)
        self._pins[round_] = places
        return True

    def _drop(self, rounds: list[RoundId]) -> None:
        """Discard the parity of these rounds, and unpin their snapshots."""
        for round_ in rounds:
            self._slots.drop(round_)
            self._store.custody.unpin(self._pins.pop(round_, []))

    def _warn_once(self, error: Exception, subject: str = "") -> None:
        """Warn the user once per ``subject``, or without one, once per type of error."""
        key = subject or type(error)
        if key not in self._warned:
            self._warned.add(key)
            why = str(error) if isinstance(error, FtrainError | OSError) else repr(error)
            self._on_trouble(f"snapshots are not protected as they should be: {why}")

    # ------------------------------------------------------------ in the round thread

    def _encode_with_retries(self, running: _RunningRound, own_row: NodeRow) -> ParityWriter:
        """Encode the round's parity, starting over while a peer is unreachable or not ready.

        Returns the writer, which is not sealed yet. Raises MemoryShortError at once if the parity
        does not fit, and a peer's error if the last attempt fails too.
        """
        for attempt in range(_TRIES):
            try:
                return self._encode_once(running, own_row)
            except PeerLostError, StateError, CorruptionError:
                if attempt == _TRIES - 1:
                    raise
                self._raise_if_cancelled(running)
            if running.connections.cancelled.wait(_RETRY_S):
                raise _RoundCancelledError
        raise AssertionError("the last try returns or raises")

    def _encode_once(self, running: _RunningRound, own_row: NodeRow) -> ParityWriter:
        """Fetch the other nodes' chunks, and encode them into the round's parity slot."""
        # The chunk size follows from the largest snapshot, so all nodes' sizes are needed first.
        with running.connections.lane() as source_of:
            node_rows = [
                own_row if node == own_row.node else source_of(node).bundle(running.version)
                for node in self._group.nodes
            ]
        data_chunks = self._group.data
        record = ParityRecord(
            run_id=self._identity.run_id,
            epoch=running.round.epoch,
            round=running.round.number,
            version=running.version,
            holder=own_row.node,
            incarnation=self._identity.incarnation,
            parity=self._group.parity,
            chunk_bytes=chunk_bytes([row.nbytes for row in node_rows], data_chunks, PAGE_BYTES),
            nodes=tuple(node_rows),
        )

        self._raise_if_cancelled(running)
        writer = self._slots.write(record, self._allocating_threads)
        running.fetched_bytes = 0

        def before_read(nbytes: int) -> None:
            self._raise_if_cancelled(running)
            if not running.fetched_bytes:
                running.fetching_since_s = time.monotonic()
            self._pace.wait(nbytes)
            running.fetched_bytes += nbytes

        choice = engine()
        if choice.slow:
            warning = StateError(f"parity is very slow, since only {choice.engine.name} works here")
            self._loop.call_soon_threadsafe(self._warn_once, warning, "slow engine")
        summer = Summer(choice.engine, before_read)
        reusable = self._slots.reusable
        check = partial(self._raise_if_cancelled, running)
        encode(writer, reusable, running.connections, summer, check, self._encoding_threads)
        return writer

    def _thread_limit(self) -> int:
        """Return how many worker threads may encode at the moment.

        A round starts with one thread, and gets more as the measured rate allows. On a slow link,
        many threads would starve each other until their senders time out.
        """
        running = self._running
        if running is None or not running.fetched_bytes:
            return 1
        rate = running.fetched_bytes / (time.monotonic() - running.fetching_since_s)
        return min(self._store.cores.beside_training(), 1 + int(rate / _THREAD_BYTES_PER_S_MIN))

    @staticmethod
    def _raise_if_cancelled(running: _RunningRound) -> None:
        if running.connections.cancelled.is_set():
            raise _RoundCancelledError
