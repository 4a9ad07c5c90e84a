"""Runs the collectives of DiLoCo's exchanges, and tells joining groups about the newest exchange.

An exchange takes these steps on every rank that is connected to the fleet:

1. A *poll* all-gathers a ``Header`` from each group.  With ``diloco.own_pace``, polls are repeated
   until no group answers that it is still training.
2. Each group checks that it is at the same exchange, with the same outer weights, as the majority.
   A group that is not raises an error, and so drops out before the sum.
3. One operation sums the contributions, and gathers which joining groups ask for admission.
4. Each group derives the ``Record`` from the headers of the groups that are in that sum.

If a group dies in step 1 or 3, the fleet completes the collective or repeats it among the
survivors.  The sum goes into a separate buffer, so a repeat finds the contribution unchanged.

A poll and its sum form one *fleet round* (``Fleet.begin_round``), which is unrelated to a round of
inner steps.  Groups can join only between fleet rounds, so every group in a sum has sent a header.
A fleet round's *number* is that of its first collective.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import astuple, dataclass, fields, replace
from functools import partial

import msgspec
import torch

from ftrain.comms.errors import FleetLeftError, SessionError
from ftrain.comms.fleet.collectives import memory
from ftrain.comms.fleet.fleet import Make
from ftrain.comms.fleet.operations import FleetHandle
from ftrain.comms.fleet.protocol.ring.ring import Kind
from ftrain.comms.fleet.ring.arithmetic import Arithmetic, Reduction
from ftrain.comms.fleet.ring.work import Work
from ftrain.runtime.extensions.replicas.connection import FleetConnection
from ftrain.runtime.extensions.replicas.diloco.outer import OuterState
from ftrain.runtime.extensions.replicas.diloco.protocol.pacing import planned, rescaled
from ftrain.runtime.extensions.replicas.diloco.protocol.rounds import (
    Header,
    Purpose,
    Record,
    Trainer,
    conclude,
    elect,
    is_decided,
)

_HEADER_BYTES = 256  # a header is a JSON array, padded with spaces to this length
_SUM = Arithmetic(Reduction.SUM, torch.float32)
LOOK_S = 0.005  # the time between checks of whether another group has begun a poll
# A joining group polls again after so long even if no other does, since it notices a hung or
# silent member only inside a collective.
_POLL_AGAIN_S = 1.0

Piece = tuple[torch.Tensor, torch.Tensor]
"""The outer weights and the outer momentum of a fragment, or of a slice of it."""


@dataclass(frozen=True, slots=True)
class Poll:
    """The result of one all-gather of headers."""

    number: int  # of its fleet round
    own: Header  # this group's header as it was sent, with all fields filled in
    headers: dict[int, Header]  # by group, including this one


class Exchanger:
    """One rank's side of the exchanges, of which one runs at a time.

    ``DilocoLink`` owns it.  A background thread usually runs the exchange.  The training thread
    later calls :meth:`apply` or :meth:`catch_up`, and the state server's threads call :meth:`copy`.

    Args:
        connection: this rank's connection to the fleet.
        outer: the outer state, with the buffers for the contribution and the sum.
        own: this group's batch size and samples per step, for its headers.
        paced_steps: with ``diloco.own_pace``, the optimizer steps of a round; otherwise 0.
    """

    def __init__(
        self, connection: FleetConnection, outer: OuterState, own: Trainer, paced_steps: int = 0
    ) -> None:
        self.connection = connection
        self.outer = outer
        self._own = own
        self._fleet = connection.fleet
        self._paced_steps = paced_steps
        self.closed = False  # the link sets it, so that no further collective begins

        # The lock keeps the outer state consistent with the next three fields, for copy().
        self._lock = threading.Lock()
        # The newest complete exchange of tensors; before the first, the fleet's first roll call.
        self.record = Record()
        # An exchange whose sum has arrived, but whose outer step awaits the merge.
        self._unapplied: Record | None = None
        # By fragment, the outer state after the exchanges that the training loop was late for.
        # These are copies, because that loop may take a snapshot of the outer state at any time.
        self._ahead: dict[int, Piece] = {}

    def announce(self, *, forming: bool = False) -> None:
        """Offer :attr:`record` to the groups that join with the next fleet round.

        ``forming``: that round is the roll call of a new fleet, which waits for their transfers.
        """
        status = msgspec.json.encode((self.record, forming))
        self.connection.server.offer(self._fleet.next_number(), self.record.count, (), status)

    def run(self, header: Header, ready: Callable[[int], bool] = lambda number: False) -> Record:
        """Run a whole exchange: :meth:`poll` until it is decided, and then :meth:`complete` it."""
        while True:
            poll = self.poll(header)
            if is_decided(poll.headers):
                return self.complete(poll, ready)

            # Wait until another group begins the next poll.
            until_s = time.monotonic() + _POLL_AGAIN_S
            while not (self._fleet.is_awaited() or self.closed) and time.monotonic() < until_s:
                time.sleep(LOOK_S)  # the ring does not notify of operations that have not begun

    def poll(self, header: Header) -> Poll:
        """All-gather the groups' headers; this blocks until every group has sent one.

        If ``is_decided`` holds for the result, the caller must go on with :meth:`complete`.
        """
        number = self._fleet.next_number()
        own = self._own
        header = replace(header, history=self.record.history, batch=own.batch, samples=own.samples)
        # A header that is sent again keeps its digest, which saves hashing the weights again.
        if header.purpose in (Purpose.STEP, Purpose.FINAL):
            header = replace(header, digest=header.digest or self.outer.digest(header.fragment))

        gather = _Gather(memoryview(msgspec.json.encode(astuple(header)).ljust(_HEADER_BYTES)))
        encoded = gather.by_group(self._collective([gather]))
        headers = {group: _decode_header(data) for group, data in encoded.items()}
        if not is_decided(headers):
            self._next_round()
        return Poll(number, header, headers)

    def complete(self, poll: Poll, ready: Callable[[int], bool] = lambda number: False) -> Record:
        """Sum the contributions after a decided ``poll``, and return the exchange's record.

        The sum is then in ``outer.total``, and the outer state is unchanged.  A late group instead
        applies the sum at once, to a copy that :meth:`catch_up` takes over.  A joining group passes
        ``ready``, which gets the fleet round's number and says whether to ask for admission in it.

        Raises FleetLeftError if this group has to restart, and SessionError if the groups are at
        different steps.
        """
        outer = self.outer
        purpose = poll.own.purpose
        headers = poll.headers
        elected = _check_elected(poll.own, elect(headers))
        ready_flags = _Gather(memoryview(bytes([ready(poll.number)])))
        index = elected.fragment
        source = outer.contribution(index)
        total = outer.total(index)

        if elected.purpose is Purpose.ROLL_CALL:
            handle = self._collective([ready_flags])
        else:
            # A late group's training loop may still be using the two buffers.
            if purpose is Purpose.LATE:
                source = torch.zeros_like(source)
                total = torch.zeros_like(source)
            handle = self._sum(index, source, total, ready_flags)

        # A group that has died since the poll counts only if its contribution is in the sum.
        survivors = {group: headers[group] for group in handle.members}
        ready_groups = [group for group, flag in ready_flags.by_group(handle).items() if flag[0]]
        record = conclude(self.record, elected, survivors, ready_groups, handle.lost, poll.number)
        if self._paced_steps:
            record = planned(rescaled(record, survivors), self.record, survivors, self._paced_steps)

        with self._lock:
            if record.purpose is not Purpose.ROLL_CALL:
                self.record = record
                if purpose is Purpose.LATE:
                    piece = self._ahead.get(index) or self._copy(index, slice(None))
                    self._ahead[index] = piece
                    outer.step(record, *piece, total)
                elif purpose.contributes:
                    self._unapplied = record
            elif not self.record.roster:  # a new run gets its first roster from a roll call
                self.record = record
        self._next_round()
        return record

    def apply(self) -> None:
        """At a merge, take the outer step of the exchange that this group has contributed to."""
        outer = self.outer
        record = self._unapplied
        assert record is not None
        index = record.fragment
        with self._lock:
            outer.step(record, outer.weights[index], outer.momentum[index], outer.total(index))
            self._unapplied = None

    def catch_up(self, index: int) -> None:
        """At a merge, take over all outer steps of fragment ``index`` that this group missed."""
        with self._lock:
            piece = self._ahead.pop(index, None)
            if piece is not None:
                self.outer.replace(index, *piece)

    def copy(self, index: int, span: slice) -> tuple[Record, torch.Tensor, torch.Tensor]:
        """Return the newest record, and a slice of a fragment's weights and momentum after it.

        Any thread may call this.  The tensors are copies, and include that exchange's outer step
        even if this group has not merged it yet.
        """
        with self._lock:
            return self.record, *self._copy(index, span)

    def _copy(self, index: int, span: slice) -> Piece:
        """Return the tensors of :meth:`copy`.  The caller holds the lock."""
        outer = self.outer
        unapplied = self._unapplied
        whole = self._ahead.get(index) or (outer.weights[index], outer.momentum[index])
        weights, momentum = (tensor[span].clone() for tensor in whole)
        # A fragment in `_ahead` got the unapplied step when it was first copied.
        if index not in self._ahead and unapplied is not None and unapplied.fragment == index:
            outer.step(unapplied, weights, momentum, outer.total(index)[span])
        return weights, momentum

    def _next_round(self) -> None:
        """Begin the next fleet round, with which waiting groups may join."""
        self._fleet.begin_round()
        self.announce()

    def _sum(self, index: int, own: torch.Tensor, out: torch.Tensor, flags: Make) -> FleetHandle:
        """Sum the groups' contributions to fragment ``index`` into ``out``; ``own`` is this one's.

        ``flags`` is a further part of the same operation, so that it has the same members.
        """
        outer = self.outer
        sections = outer.fragments[index].sections
        sources = torch.split(own, sections)
        totals = torch.split(out, sections)
        if outer.packer is None:
            pairs = zip(sources, totals, strict=True)
            return self._collective([*(partial(self._all_reduce, *pair) for pair in pairs), flags])

        # A ring all-reduce would quantise each partial sum again, an error that no group could feed
        # back.  So with error feedback, every group gathers all contributions and adds them itself.
        gathers = [_Gather(outer.packer.pack(source)) for source in sources]
        handle = self._collective([*gathers, flags])
        for gather, total in zip(gathers, totals, strict=True):
            total.zero_()
            for packed in gather.by_group(handle).values():
                outer.packer.add_unpacked(packed, total)
        return handle

    def _all_reduce(self, source: torch.Tensor, total: torch.Tensor, rank: int, ranks: int) -> Work:
        """Return the all-reduce of one section.  The fleet calls this at each attempt."""
        buffers = memory(source), memory(total)
        quantise = self.outer.quantisation
        return Work(
            Kind.ALL_REDUCE, len(source), source.itemsize, *buffers, _SUM, quantise=quantise
        )

    def _collective(self, parts: Sequence[Make]) -> FleetHandle:
        """Run ``parts`` as one operation, which a failure repeats as a whole, and wait for it."""
        if self.closed:
            raise FleetLeftError("this replica group has left the fleet")
        op = self._fleet.open()
        for part in parts:
            self._fleet.add(op, part, last=part is parts[-1])
        op.handle.wait()
        return op.handle


class _Gather:
    """An all-gather of equally long byte strings, as a part of a fleet operation.

    The fleet calls the instance at each attempt, so the result has room for that attempt's groups.
    """

    def __init__(self, source: memoryview) -> None:
        self._source = source
        self._target = source  # until the first attempt

    def __call__(self, rank: int, ranks: int) -> Work:
        self._target = memoryview(bytearray(ranks * self._source.nbytes))
        return Work(Kind.ALL_GATHER, self._target.nbytes, 1, self._source, self._target)

    def by_group(self, handle: FleetHandle) -> dict[int, memoryview]:
        """Return each group's bytes, in order of group number, once the operation is complete."""
        size = self._source.nbytes
        ranks = sorted((group, rank) for rank, group in enumerate(handle.members))
        return {group: self._target[rank * size : (rank + 1) * size] for group, rank in ranks}


def _decode_header(data: memoryview) -> Header:
    """Decode a header from the JSON array of its fields."""
    names = (field.name for field in fields(Header))
    return msgspec.convert(dict(zip(names, msgspec.json.decode(data), strict=True)), Header)


def _check_elected(own: Header, elected: Header | None) -> Header:
    """Return ``elected`` if the group with the header ``own`` may take part in that exchange.

    Raises SessionError if the group is at another step, and FleetLeftError if its outer state
    differs, so that it restarts and fetches the majority's.
    """
    if elected is None or elected.history != own.history:
        raise FleetLeftError("the replica groups whose outer state this one followed are gone")
    if not own.purpose.contributes or own.subject == elected.subject:
        return elected
    if own.purpose is not elected.purpose or own.step != elected.step:
        raise unequal_steps(own.step, elected.step)
    raise FleetLeftError(
        f"at step {own.step} this replica group's outer weights differ from the others' "
        "(faulty memory?): it restarts and fetches theirs"
    )


def unequal_steps(own: int, theirs: int) -> SessionError:
    """Return the error for a group that has reached another exchange than the others."""
    return SessionError(
        f"this replica group ends or synchronises at step {own}, the others at step {theirs}: all "
        "groups must take the same number of steps, so give Session total_steps and each group "
        "enough data"
    )


def in_background[T](work: Callable[[], T], failed: Callable[[], None]) -> Future[T]:
    """Run ``work`` in a new thread, and return a future for its result.

    If ``work`` raises, that thread also calls ``failed``.  Callers disconnect there, so that the
    other groups need not wait until the training thread looks at the future.  The thread is a
    daemon, because an executor's thread would keep a failed script from exiting.
    """
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except Exception as error:  # the training thread raises it
            future.set_exception(error)
            failed()

    threading.Thread(target=run, name="ftrain-diloco", daemon=True).start()
    return future
