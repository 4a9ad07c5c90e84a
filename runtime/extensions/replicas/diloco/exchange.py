"""Runs exchanges on the fleet, and tells joining groups about the newest one."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import astuple, dataclass, fields, replace
from functools import partial
from typing import TypeVar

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

_T = TypeVar("_T")
_HEADER_BYTES = 256
_SUM = Arithmetic(Reduction.SUM, torch.float32)
LOOK_S = 0.005  # between looks at whether another group has begun a poll
_POLL_AGAIN_S = 1.0  # of a joining group, which notices failures only in a poll

Piece = tuple[torch.Tensor, torch.Tensor]
"""Outer weights and momentum."""


@dataclass(frozen=True, slots=True)
class Poll:
    """The headers that were gathered in the fleet's round ``number``."""

    number: int
    own: Header
    headers: dict[int, Header]


class Exchanger:
    """One rank's side of the exchanges, of which one runs at a time.

    ``paced_steps``: a round's steps, if each group trains as many of them as it can; else 0.
    """

    def __init__(
        self, connection: FleetConnection, outer: OuterState, own: Trainer, paced_steps: int = 0
    ) -> None:
        self.connection, self.outer, self._own = connection, outer, own
        self._fleet, self._paced_steps = connection.fleet, paced_steps
        self.record = Record()  # of the newest exchange of tensors that is complete
        self.closed = False
        self._unapplied: Record | None = None  # whose sum is not in the outer state yet
        # Fragments after the exchanges that the training loop has missed.  They are copies, because
        # that loop may take a snapshot of the outer state at any time.
        self._ahead: dict[int, Piece] = {}
        self._lock = threading.Lock()  # keeps the outer state and those three consistent

    def announce(self, *, forming: bool = False) -> None:
        """Offer :attr:`record` to groups that enter with the next round.

        ``forming``: that round is the roll call of a new fleet, which waits for their transfers.
        """
        status = msgspec.json.encode((self.record, forming))
        self.connection.server.stand(self._fleet.next_number(), self.record.count, (), status)

    def run(self, header: Header, ready: Callable[[int], bool] = lambda number: False) -> Record:
        """:meth:`poll` until the next exchange begins, and :meth:`complete` it."""
        while not is_decided((poll := self.poll(header)).headers):
            until_s = time.monotonic() + _POLL_AGAIN_S
            while not (self._fleet.is_awaited() or self.closed) and time.monotonic() < until_s:
                time.sleep(LOOK_S)  # the ring does not notify of operations that have not begun
        return self.complete(poll, ready)

    def poll(self, header: Header) -> Poll:
        """Gather the headers.  If they are final, :meth:`complete` has to follow."""
        number, own = self._fleet.next_number(), self._own
        header = replace(header, history=self.record.history, batch=own.batch, samples=own.samples)
        if header.purpose in (Purpose.STEP, Purpose.FINAL):
            header = replace(header, digest=header.digest or self.outer.digest(header.fragment))
        first = _Gather(memoryview(msgspec.json.encode(astuple(header)).ljust(_HEADER_BYTES)))
        found = first.by_group(self._collective([first]))
        poll = Poll(number, header, {group: _decoded(data) for group, data in found.items()})
        if not is_decided(poll.headers):
            self._next_round()
        return poll

    def complete(self, poll: Poll, ready: Callable[[int], bool] = lambda number: False) -> Record:
        """Take part in the exchange; its sum is then in ``outer.total``, unless this group is late.

        ``ready``: whether this joining group asks for admission in the round with that number.
        Raises FleetLeftError if this group has to restart.
        """
        outer, purpose, headers = self.outer, poll.own.purpose, poll.headers
        elected = _checked(poll.own, elect(headers))
        flags, index = _Gather(memoryview(bytes([ready(poll.number)]))), elected.fragment
        source, total = outer.contribution(index), outer.total(index)
        if elected.purpose is Purpose.ROLL_CALL:
            handle = self._collective([flags])
        else:
            if purpose is Purpose.LATE:  # the training loop may still need those two
                source, total = torch.zeros_like(source), torch.zeros_like(source)
            handle = self._sum(index, source, total, flags)
        survivors = {group: headers[group] for group in handle.members}
        asking = [group for group, flag in flags.by_group(handle).items() if flag[0]]
        record = conclude(self.record, elected, survivors, asking, handle.lost, poll.number)
        if self._paced_steps:
            record = planned(rescaled(record, survivors), self.record, survivors, self._paced_steps)
        with self._lock:
            if record.purpose is not Purpose.ROLL_CALL:
                self.record = record
                if purpose is Purpose.LATE:
                    piece = self._ahead.get(index) or self._copy(index, slice(None))
                    outer.step(record, *self._ahead.setdefault(index, piece), total)
                elif purpose.contributes:
                    self._unapplied = record
            elif not self.record.roster:
                self.record = record
        self._next_round()
        return record

    def apply(self) -> None:
        """Take the outer step of the newest exchange that this group has contributed to."""
        outer, record = self.outer, self._unapplied
        assert record is not None
        index = record.fragment
        with self._lock:
            outer.step(record, outer.weights[index], outer.momentum[index], outer.total(index))
            self._unapplied = None

    def catch_up(self, index: int) -> None:
        """Take a fragment's outer steps that this group was late for."""
        with self._lock:
            if (piece := self._ahead.pop(index, None)) is not None:
                self.outer.replace(index, *piece)

    def copy(self, index: int, span: slice) -> tuple[Record, torch.Tensor, torch.Tensor]:
        """A piece of the outer weights and momentum as of the newest exchange; for any thread."""
        with self._lock:
            return self.record, *self._copy(index, span)

    def _copy(self, index: int, span: slice) -> Piece:
        outer, record = self.outer, self._unapplied
        whole = self._ahead.get(index) or (outer.weights[index], outer.momentum[index])
        weights, momentum = (one[span].clone() for one in whole)
        if index not in self._ahead and record is not None and record.fragment == index:
            outer.step(record, weights, momentum, outer.total(index)[span])
        return weights, momentum

    def _next_round(self) -> None:
        self._fleet.begin_round()
        self.announce()

    def _sum(self, index: int, own: torch.Tensor, out: torch.Tensor, flags: Make) -> FleetHandle:
        outer, sections = self.outer, self.outer.fragments[index].sections
        sources, totals = (torch.split(flat, sections) for flat in (own, out))
        if outer.packer is None:
            pairs = zip(sources, totals, strict=True)
            return self._collective([*(partial(self._all_reduce, *pair) for pair in pairs), flags])
        # The ring would quantise each partial sum again, an error that no group could feed back.
        gathers = [_Gather(outer.packer.pack(source)) for source in sources]
        handle = self._collective([*gathers, flags])
        for gather, total in zip(gathers, totals, strict=True):
            total.zero_()
            for packed in gather.by_group(handle).values():
                outer.packer.add_unpacked(packed, total)
        return handle

    def _all_reduce(self, source: torch.Tensor, total: torch.Tensor, rank: int, ranks: int) -> Work:
        buffers, how = (memory(source), memory(total)), self.outer.quantisation
        return Work(Kind.ALL_REDUCE, len(source), source.itemsize, *buffers, _SUM, quantise=how)

    def _collective(self, parts: Sequence[Make]) -> FleetHandle:
        if self.closed:
            raise FleetLeftError("this replica group has left the fleet")
        op = self._fleet.open()
        for part in parts:
            self._fleet.add(op, part, last=part is parts[-1])
        op.handle.wait()
        return op.handle


class _Gather:
    """An all-gather of equally long byte strings, which can be retried among fewer groups."""

    def __init__(self, source: memoryview) -> None:
        self._source = self._target = source

    def __call__(self, rank: int, ranks: int) -> Work:
        self._target = memoryview(bytearray(ranks * self._source.nbytes))
        return Work(Kind.ALL_GATHER, self._target.nbytes, 1, self._source, self._target)

    def by_group(self, handle: FleetHandle) -> dict[int, memoryview]:
        size = self._source.nbytes
        ranks = sorted((group, rank) for rank, group in enumerate(handle.members))
        return {group: self._target[rank * size : (rank + 1) * size] for group, rank in ranks}


def _decoded(data: memoryview) -> Header:
    names = (one.name for one in fields(Header))
    return msgspec.convert(dict(zip(names, msgspec.json.decode(data), strict=True)), Header)


def _checked(own: Header, elected: Header | None) -> Header:
    """``elected``, if this group may take part in that exchange."""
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
    """The error for groups that have not come to the same exchange."""
    return SessionError(
        f"this replica group ends or synchronises at step {own}, the others at step {theirs}: all "
        "groups must take the same number of steps, so give Session total_steps and each group "
        "enough data"
    )


def in_background(work: Callable[[], _T], failed: Callable[[], None]) -> Future[_T]:
    """Run ``work`` in a daemon thread: an executor's would keep a failed script from exiting."""
    future: Future[_T] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except Exception as error:  # the training thread raises it
            future.set_exception(error)
            failed()

    threading.Thread(target=run, name="ftrain-diloco", daemon=True).start()
    return future
