"""Makes a node's parity, round after round: the engine of :class:`Protection`.

Background lanes fetch what the others' images contribute, add it up and hash it; the
manager's event loop decides.  A round that is overtaken is given up at the next block.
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

TICK_S = 0.05
_IDLE_TICKS = 20  # in a batch, between two rounds
_RETRY_S = 0.05  # after a peer that is not there, or not that far
_TRIES = 100
_LANE_BYTES_PER_S_MIN = 50e6
_LEAN_RETRIES = 20  # of one version's round, before older parity gives way to new snapshots
_ROUNDS_PER_PROCESS = 1 << 32  # more than a manager gets to


class _Overtaken(Exception):
    """The round is given up."""


@dataclass(slots=True)
class _Job:
    """A round that is being worked on."""

    round: RoundId
    version: VersionId
    began_s: float
    connections: Connections
    sent_bytes: int = 0
    fetching_since_s: float = 0.0  # from the first block on


@dataclass(frozen=True, slots=True)
class Made:
    """What a round took on this node."""

    version: VersionId
    nbytes: int  # of parity
    fetched_bytes: int
    seconds: float
    fetch_s: float = 0.0  # of those, while it fetched; 0: a rate limit set the speed


class Protector:
    """This node's part in the protection of versions by parity on other nodes.

    Args:
        post: send a message to another node's manager soon.
        address_of: where another node's manager listens; "": unknown.
        on_begun: a round has begun.
        on_made: all of this node's parity of a version is there.
        on_protected: every node's is.
        on_trouble: a message for the user.
        on_short: a round's parity does not fit in memory, and why; None: that is only trouble.
        on_freed: the memory of this slot was given back.
        borrow: get each rank a free slot; the result says whether there was memory for that.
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
        self._on = True  # False: the memory plan has no room for parity
        self._pace = Pace(bytes_per_s_max)
        self._limited = bytes_per_s_max > 0
        self._machine = Protection(identity.node, generation * _ROUNDS_PER_PROCESS)
        self._driver: Driver[None] = Driver(
            self._machine, persist=lambda _: None, send=self._send, perform=self._perform
        )
        self._keeping = Keeping()
        self._pins: dict[RoundId, list[Place]] = {}
        self._group = ParityGroup((), 0)
        self._epoch = 0
        self._job: _Job | None = None
        self._waiting: Begin | None = None  # until what it is of was rebuilt here
        self._rebuilding: VersionId | None = None
        self._told: set[type] = set()
        self._retried: tuple[VersionId | None, int] = None, 0  # of the newest round; how often
        self._closed = False
        self._lanes = Lanes("ftrain-parity", self._lane_limit)
        self._allocating = Lanes("ftrain-allocate", store.cores.beside_training)
        self._loop = asyncio.get_running_loop()
        self._thread = ThreadPoolExecutor(1, "ftrain-parity", run_in_background)
        self._ticking: asyncio.Task[None] | None = None
        self._ticker = Ticker(TICK_S)

    def adopted(self) -> None:
        """What an earlier manager left is in the slots and the store: keep all of it."""
        for held in self._slots.held():
            self._keeping.found(held.round, held.version)
            self._pin(held.round, held.version)

    @property
    def leads(self) -> bool:
        """Whether this node is the one that has to be told of :meth:`held_by_all`."""
        return self._machine.leads

    def held(self) -> tuple[HeldParity, ...]:
        """Every round whose parity is whole here."""
        return self._slots.held()

    def set_group(self, group: SetGroup) -> None:
        """Apply a new or repeated membership."""
        self._drop(self._keeping.new_group(group.epoch, group.kept))
        if group.epoch <= self._epoch:
            return
        self._epoch = group.epoch
        self._on = group.memory > MemoryLevel.NO_PARITY
        self._give_up_job()
        self._group = ParityGroup(group.guards, group.parity)
        self._rebuilding = group.base if group.rebuild is not None else None
        nodes = [self._identity.node, *(peer.node for peer in group.peers)]
        protects = self._on and self._group.parity > 0
        # Without parity of before it is not known whether the base needs any.
        base = group.base if group.kept is not None else None
        self._machine.new_group(group.epoch, nodes if protects else [], base, group.fan_out)
        if protects and self._ticking is None:
            self._ticking = self._loop.create_task(self._tick())
            self._ticking.add_done_callback(self._ticking_ended)
        self._ticker.hurry()
        self._driver.pump()

    def turn_off(self) -> None:
        """Make no more parity in this group, and free what there is.

        The parity of the restored snapshot stays until another commits: a rebuild may read it.
        """
        is_done = not (self._on or self._keeping.rounds or self._slots.memory_bytes)
        if is_done or self._keeping.frozen:
            return
        self._on = False
        self._give_up_job()
        custody = self._store.custody
        restored = custody.base if custody.anchor == custody.base else None
        self._drop(self._keeping.abandon_except(restored))
        self._thread.submit(self._loop.call_soon_threadsafe, self._free)  # behind the last round

    def _free(self) -> None:
        for slot in () if self._on else self._slots.release():
            self._on_freed(slot)

    @property
    def _is_active(self) -> bool:
        return self._on and not self._keeping.frozen

    def rebuilt(self) -> None:
        """Start a waiting round: the rebuild for :class:`SetGroup` has succeeded or failed."""
        self._rebuilding = None
        waiting, self._waiting = self._waiting, None
        if waiting is not None:
            self._start(waiting)

    def held_by_all(self, version: VersionId, every: int = 0) -> None:
        """Every node holds ``version``, which needs parity if none is within ``every`` steps."""
        if self._is_active:
            self._machine.held_by_all(version, every)
            self._driver.pump()

    def withdrawn(self, version: VersionId) -> None:
        """An image of ``version`` here turned out to be wrong: nobody need protect it."""
        job = self._job
        if job is not None and job.version == version:
            self._refuse(job.round.number)

    def freeze(self) -> None:
        """Stop all rounds until the next group, because the final inventory is being taken."""
        self._keeping.freeze()
        self._give_up_job()

    def receive(self, message: object) -> None:
        """Another manager's message."""
        if self._is_active:
            self._driver.receive(message)
            if not self._machine.is_settled:
                self._ticker.hurry()

    def close(self) -> None:
        """Stop."""
        self._closed = True
        if self._ticking is not None:
            self._ticking.cancel()
        self._give_up_job()
        self._thread.shutdown(wait=False, cancel_futures=True)
        self._lanes.close()
        self._allocating.close()

    # ------------------------------------------------------------ the machine's side

    async def _tick(self) -> None:
        while True:
            is_idle = self._machine.is_settled or not self._is_active
            ticks = await self._ticker.wait(_IDLE_TICKS if is_idle else 1)
            if not self._is_active:
                continue
            # The rest of a batch is not time in which a new round has waited.
            for _ in range(ticks if self._machine.is_settled else 1):
                self._machine.tick()
            self._driver.pump()

    def _ticking_ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self._tell(StateError(f"rounds go on no more: {error!r}"))

    def _send(self, address: Address, message: object) -> None:
        if isinstance(address, int):
            self._post(address, message)

    def _perform(self, effect: object) -> None:
        if isinstance(effect, Begin):
            self._begin(effect)
        elif isinstance(effect, Protected):
            self._drop(self._keeping.over(effect.round))
            self._on_protected(effect.version)

    def _begin(self, begin: Begin) -> None:
        self._ticker.hurry()
        self._on_begun()
        self._give_up_job()
        self._drop(self._keeping.begin(begin.round, begin.version, begin.first, begin.over))
        self._free_slots_if_stuck(begin)
        if self._rebuilding == begin.version:
            self._waiting = begin
        else:
            self._start(begin)

    def _free_slots_if_stuck(self, begin: Begin) -> None:
        """In lean mode, a round that never succeeds would stop all snapshots and checkpoints."""
        version, retries = self._retried
        retries = retries + 1 if version == begin.version else 0
        self._retried = begin.version, retries
        store = self._store
        lean = any(len(store.allocated(rank)) == LEAN_SLOTS for rank in store.custody.local_ranks)
        failed = f"parity of step {begin.version.step} failed {retries} times"
        if lean and retries >= _LEAN_RETRIES:
            self._abandon_before(begin, failed)
        elif lean and retries == 1 and begin.version.epoch < self._epoch and self._borrow:
            # A spare that has restored from a donor never holds this snapshot.
            why = f"a new node lacks the snapshot of step {begin.version.step}"
            self._borrow().add_done_callback(partial(self._borrowed, self._epoch, begin, why))

    def _borrowed(self, epoch: int, begin: Begin, why: str, done: asyncio.Future[bool]) -> None:
        is_current = epoch == self._epoch and self._is_active and self._retried[0] == begin.version
        if is_current and not done.cancelled() and not done.result():
            self._abandon_before(begin, why)

    def _abandon_before(self, begin: Begin, why: str) -> None:
        if old := self._keeping.abandon_before(begin.round):
            self._drop(old)
            self._on_trouble(
                f"node {self._identity.node}: {why}, so older parity is given up to free a slot "
                "for new snapshots: until parity works again, losing a node goes back to the last "
                "checkpoint"
            )

    def _start(self, begin: Begin) -> None:
        round_ = RoundId(self._epoch, begin.round)
        if self._keeping.is_whole(round_):
            self._machine.done(begin.round)  # an earlier manager made it
            self._driver.pump()
            return
        if not self._pin(round_, begin.version):
            self._refuse(begin.round)
            return
        try:
            own = node_row(self._store, self._identity.node, begin.version)
            self._slots.take(round_)
        except (StateError, MemoryShortError) as error:  # damaged since it was pinned, say
            self._tell(error)
            self._refuse(begin.round)
            return
        connections = Connections(self._network, self._address_of)
        job = self._job = _Job(round_, begin.version, time.monotonic(), connections)
        self._loop.create_task(self._work(job, own))

    async def _work(self, job: _Job, own: NodeRow) -> None:
        try:
            writer = await self._loop.run_in_executor(self._thread, self._make, job, own)
        except _Overtaken:
            return
        except Exception as error:  # a bug as well costs this round, and no more
            if job is self._job and not self._closed:
                self._refuse(job.round.number)
                if isinstance(error, MemoryShortError) and self._on_short is not None:
                    self._on_short(str(error))
                else:
                    self._tell(error)
            return
        if job is not self._job:
            return
        self._job = None
        self._slots.sealed(writer.seal())
        self._keeping.whole(job.round.number)
        record = writer.record
        nbytes = record.chunk_bytes * len(record.rows)
        took_s = time.monotonic() - job.began_s
        measured = job.sent_bytes and not self._limited
        fetch_s = time.monotonic() - job.fetching_since_s if measured else 0.0
        self._on_made(Made(job.version, nbytes, job.sent_bytes, took_s, fetch_s))
        self._machine.done(job.round.number)
        self._driver.pump()

    def _refuse(self, number: int) -> None:
        self._give_up_job()
        self._machine.unable(number)
        self._driver.pump()

    def _give_up_job(self) -> None:
        job, self._job, self._waiting = self._job, None, None
        if job is not None:
            job.connections.cancel()

    def _pin(self, round_: RoundId, version: VersionId) -> bool:
        """Keep this node's images of a version for a round; False if they are not whole here."""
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
        for round_ in rounds:
            self._slots.drop(round_)
            self._store.custody.unpin(self._pins.pop(round_, []))

    def _tell(self, error: Exception) -> None:
        """Warn the user, once per type of error."""
        kind = type(error)
        if kind not in self._told:
            self._told.add(kind)
            why = str(error) if isinstance(error, FtrainError | OSError) else repr(error)
            self._on_trouble(f"snapshots are not protected as they should be: {why}")

    # ------------------------------------------------------------ the thread's side

    def _make(self, job: _Job, own: NodeRow) -> ParityWriter:
        """Fetch and add up; MemoryShortError, or what the others' nodes refuse for too long."""
        for tries in range(_TRIES):
            try:
                return self._try(job, own)
            except (PeerLostError, StateError, CorruptionError):
                if tries == _TRIES - 1:
                    raise
                self._raise_if_over(job)
            if job.connections.cancelled.wait(_RETRY_S):
                raise _Overtaken
        raise AssertionError("the last try returns or raises")

    def _try(self, job: _Job, own: NodeRow) -> ParityWriter:
        with job.connections.lane() as source_of:
            rows = [
                own if node == own.node else source_of(node).bundle(job.version)
                for node in self._group.nodes
            ]
        data = self._group.data
        record = ParityRecord(
            run_id=self._identity.run_id,
            epoch=job.round.epoch,
            round=job.round.number,
            version=job.version,
            holder=own.node,
            incarnation=self._identity.incarnation,
            parity=self._group.parity,
            chunk_bytes=chunk_bytes([row.nbytes for row in rows], data, PAGE_BYTES),
            nodes=tuple(rows),
        )
        self._raise_if_over(job)
        writer = self._slots.write(record, self._allocating)
        job.sent_bytes = 0

        def before(nbytes: int) -> None:
            self._raise_if_over(job)
            if not job.sent_bytes:
                job.fetching_since_s = time.monotonic()
            self._pace.wait(nbytes)
            job.sent_bytes += nbytes

        choice = engine()
        if choice.slow:
            slow = StateError(f"nothing faster is there than {choice.engine.name}")
            self._loop.call_soon_threadsafe(self._tell, slow)
        summer = Summer(choice.engine, before)
        reusable, check = self._slots.reusable, partial(self._raise_if_over, job)
        encode(writer, reusable, job.connections, summer, check, self._lanes)
        return writer

    def _lane_limit(self) -> int:
        """A slow link gets few lanes: they would starve each other until their senders time out."""
        job = self._job
        if job is None or not job.sent_bytes:
            return 1
        rate = job.sent_bytes / (time.monotonic() - job.fetching_since_s)
        return min(self._store.cores.beside_training(), 1 + int(rate / _LANE_BYTES_PER_S_MIN))

    @staticmethod
    def _raise_if_over(job: _Job) -> None:
        if job.connections.cancelled.is_set():
            raise _Overtaken
