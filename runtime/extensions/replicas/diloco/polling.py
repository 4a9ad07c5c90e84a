"""The thread that answers polls, and takes part in the exchanges that its group is late for."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, wait

from ftrain.comms.errors import FleetLeftError
from ftrain.runtime.extensions.replicas.diloco.exchange import LOOK_S, Exchanger, in_background
from ftrain.runtime.extensions.replicas.diloco.protocol.pacing import Attendance
from ftrain.runtime.extensions.replicas.diloco.protocol.rounds import (
    Header,
    Purpose,
    Record,
    is_decided,
)


class Poller:
    """Runs an :class:`Attendance`.  The methods are for the training thread."""

    def __init__(self, exchanger: Exchanger, attendance: Attendance) -> None:
        self._exchanger, self._attendance = exchanger, attendance
        self._fleet = exchanger.connection.fleet
        self._changed = threading.Condition()  # guards the attendance, and what follows
        self._missed: deque[Record] = deque()
        self._result: Future[Record] = Future()
        self._poll_s = 0.0  # when this group polls next, if it is ready
        self._thread: Future[None] | None = None
        self._error: Exception | None = None

    def start(self) -> None:
        """Start answering polls.  Until now the other groups have waited for this one."""
        self._thread = in_background(self._run, self._exchanger.connection.close)

    def claim(self, stops: Callable[[], bool]) -> Record | bool:
        """The loop has reached an exchange.  Returns its record if it has missed it; True if
        :meth:`submit` has to follow; False if it ``stops`` before that is known."""
        with self._changed:
            while self._attendance.standing_in and not (self._missed or self._error or stops()):
                self._changed.wait(LOOK_S)
            if self._missed:
                self._attendance.claim()
                return self._missed.popleft()
            if self._attendance.standing_in and stops():
                return False
            return self._attendance.claim()

    def submit(self, header: Header) -> Future[Record]:
        """Take part in the next exchange or roll call."""
        with self._changed:
            self._changed.wait_for(lambda: self._error or not self._attendance.standing_in)
            self._result, self._poll_s = Future(), 0.0
            if self._error is not None:
                self._result.set_exception(self._error)
            self._attendance.submit(header)
            self._changed.notify_all()
            return self._result

    def must_hurry(self, steps_left: int) -> bool:
        """See :meth:`Attendance.must_hurry`."""
        with self._changed:
            return self._attendance.must_hurry(steps_left)

    def raise_if_failed(self) -> None:
        """Raise the error that has ended the thread, if one has."""
        if self._error is not None:
            raise self._error

    def join(self) -> None:
        """Wait for the thread, once the connection is closed."""
        if self._thread is not None:
            wait([self._thread])

    def _run(self) -> None:
        try:
            while True:
                header = self._next_header()
                with self._fleet.deadline(self._attendance.deadline_s):
                    self._poll(header)
        except Exception as error:  # the training thread raises it
            with self._changed:
                self._error = error
                if not self._result.done():
                    self._result.set_exception(error)
                self._changed.notify_all()
            if not self._exchanger.closed:
                raise

    def _next_header(self) -> Header:
        attendance = self._attendance
        with self._changed:
            while not self._exchanger.closed:
                self._fleet.raise_if_over()
                now_s = time.monotonic()
                due = (attendance.own and now_s >= self._poll_s) or self._fleet.is_awaited()
                if due and (header := attendance.answer(now_s)) is not None:
                    self._poll_s = now_s + attendance.poll_s
                    return header
                self._changed.wait(LOOK_S)
        raise FleetLeftError("this replica group has left the fleet")

    def _poll(self, header: Header) -> None:
        poll = self._exchanger.poll(header)
        record = self._exchanger.complete(poll) if is_decided(poll.headers) else None
        with self._changed:
            if header.purpose.contributes:
                self._attendance.submit(poll.own)  # which has the digest, for the next poll
            if record is None:
                self._attendance.undecided(poll.headers, time.monotonic())
            else:
                self._attendance.concluded(record, time.monotonic())
                if header.purpose is not Purpose.LATE:
                    self._result.set_result(record)
                elif record.purpose is not Purpose.ROLL_CALL:
                    self._missed.append(record)
            self._changed.notify_all()
