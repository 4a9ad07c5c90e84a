"""With ``diloco.own_pace``, the thread that runs a group's exchanges, even if its loop is late.

A collective needs every group, so a slow training loop would hold up the whole fleet.  This thread
therefore answers every *poll* (an all-gather of headers) on the loop's behalf.  If the loop is
late, the thread *stands in*: it takes part in the exchange with zeros, and queues the record for
the loop.  ``protocol/pacing.py`` has the rules.
"""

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
    """Runs the polls and exchanges of one group, as its :class:`Attendance` decides.

    The ``DilocoLink`` of the group's rank 0 owns it.  The public methods are for the training
    thread, and the private ones run in the polling thread.
    """

    def __init__(self, exchanger: Exchanger, attendance: Attendance) -> None:
        self._exchanger = exchanger
        self._attendance = attendance
        self._fleet = exchanger.connection.fleet
        self._thread: Future[None] | None = None

        self._changed = threading.Condition()  # guards the attendance and the fields below
        self._missed: deque[Record] = deque()  # exchanges that the loop has yet to reach
        self._result: Future[Record] = Future()  # of the newest submit()
        self._next_poll_s = 0.0  # the monotonic time at which this group polls, if it is ready
        self._error: Exception | None = None  # what has ended the thread

    def start(self) -> None:
        """Start the thread.  Until then, the other groups' polls wait for this group."""
        self._thread = in_background(self._run, self._exchanger.connection.close)

    def claim(self, stops: Callable[[], bool]) -> Record | bool:
        """Find out whether the loop is in time for the exchange that it has just reached.

        Returns True if it is, and :meth:`submit` then has to follow.  Returns the exchange's record
        if the loop has missed it, and False if ``stops`` returns True before either is known.
        """
        with self._changed:
            # After an answer of LATE, only the poll's outcome tells whether the exchange has run.
            while self._attendance.standing_in and not (self._missed or self._error or stops()):
                self._changed.wait(LOOK_S)
            if self._missed:
                self._attendance.claim()
                return self._missed.popleft()
            if self._attendance.standing_in and stops():
                return False
            # If the thread has failed, the `submit` that follows delivers its error.
            return self._attendance.claim()

    def submit(self, header: Header) -> Future[Record]:
        """Have the thread send ``header`` until its exchange or roll call takes place.

        Returns a future for the record, or for the error that has ended the thread.
        """
        with self._changed:
            # A roll call comes without a claim, so a poll that was answered with LATE may still be
            # running.  Its outcome has to be recorded first.
            self._changed.wait_for(lambda: self._error or not self._attendance.standing_in)
            self._result = Future()
            self._next_poll_s = 0.0  # at once
            if self._error is not None:
                self._result.set_exception(self._error)
            self._attendance.submit(header)
            self._changed.notify_all()
            return self._result

    def must_hurry(self, steps_left: int) -> bool:
        """Return whether to skip the optimizer steps that are left before the next exchange."""
        with self._changed:
            return self._attendance.must_hurry(steps_left)

    def raise_if_failed(self) -> None:
        """Raise the error that has ended the thread, if one has."""
        if self._error is not None:
            raise self._error

    def join(self) -> None:
        """Wait for the thread to end.  Close the exchanger and its connection first."""
        if self._thread is not None:
            wait([self._thread])

    def _run(self) -> None:
        """Take part in one poll after another, until an error or the exchanger's closing."""
        try:
            while True:
                header = self._next_header()
                # Every live group answers at once, so the deadline removes only frozen processes.
                with self._fleet.deadline(self._attendance.deadline_s):
                    self._poll(header)
        except Exception as error:  # the training thread raises it
            with self._changed:
                self._error = error
                if not self._result.done():
                    self._result.set_exception(error)
                self._changed.notify_all()
            # Raising makes in_background() disconnect, which a graceful close does by itself.
            if not self._exchanger.closed:
                raise

    def _next_header(self) -> Header:
        """Wait until this group is to poll or another group has begun to, and return the answer."""
        attendance = self._attendance
        with self._changed:
            while not self._exchanger.closed:
                self._fleet.raise_if_over()
                now_s = time.monotonic()
                own_poll_due = attendance.own is not None and now_s >= self._next_poll_s
                if own_poll_due or self._fleet.is_awaited():
                    header = attendance.answer(now_s)
                    if header is not None:
                        self._next_poll_s = now_s + attendance.poll_s
                        return header
                self._changed.wait(LOOK_S)
        raise FleetLeftError("this replica group has left the fleet")

    def _poll(self, header: Header) -> None:
        """Run one poll, and the exchange if the poll decides it; pass the outcome to the loop."""
        poll = self._exchanger.poll(header)
        record = self._exchanger.complete(poll) if is_decided(poll.headers) else None
        with self._changed:
            # Keep the header as it was sent, so that the next poll need not compute its digest.
            if header.purpose.contributes:
                self._attendance.submit(poll.own)
            if record is None:
                self._attendance.undecided(poll.headers, time.monotonic())
            else:
                self._attendance.concluded(record, time.monotonic())
                if header.purpose is not Purpose.LATE:
                    self._result.set_result(record)
                elif record.purpose is not Purpose.ROLL_CALL:
                    self._missed.append(record)
            self._changed.notify_all()
