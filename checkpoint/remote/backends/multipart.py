"""Uploads an object in parallel parts.

obstore's file-like writer can't abort, so its ``put`` runs in a thread and pulls the parts from a
queue.  An exception from that queue aborts the upload.  obstore sends a part without copying it,
and drops it once the request has ended, which is how the pool learns of that.
"""

from __future__ import annotations

import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager

from ftrain.checkpoint.file_io.files import page_buffer
from ftrain.checkpoint.remote.backends.interface import Write
from ftrain.checkpoint.remote.protocol.limits import Limits
from ftrain.checkpoint.scatter import copy_bytes
from ftrain.comms.files.background import in_background

PART_BYTES = 8 << 20
_FIRST_WINDOW = 4

Put = Callable[[memoryview | Iterator[memoryview]], object]


class PartPool:
    """The buffers and connections that the uploads to one place share.

    obstore's timeout includes sending a part, so many parts on a slow link would all time out.
    The number in flight therefore grows with each fast part, and halves with each slow one.
    """

    def __init__(self, limits: Limits) -> None:
        self.changed = threading.Condition()  # also guards the uploads' queues
        self.limits = limits
        self.window = min(_FIRST_WINDOW, limits.threads)
        self.in_flight = 0
        self.timeouts = 0
        self._uploads = 0
        self._free: list[memoryview] = []

    @contextmanager
    def writing(self, put: Put, check_server: Callable[[], object]) -> Iterator[Write]:
        """Upload through ``put``.  ``check_server`` raises if the server does not answer."""
        upload = _Upload(self, put, check_server)
        with self.changed:
            self._uploads += 1
        try:
            yield upload.write
            upload.finish()
        except BaseException:  # whatever it was, the object is incomplete
            upload.abort()
            raise
        finally:
            with self.changed:
                self._uploads -= 1
                if not self._uploads:
                    self._free.clear()

    def buffer(self) -> memoryview:
        """Memory for one part."""
        with self.changed:
            return self._free.pop() if self._free else page_buffer(PART_BYTES)

    def lend(self, buffer: memoryview, nbytes: int) -> memoryview:
        """A part that counts as in flight for as long as anything refers to it."""
        part = buffer[:nbytes]
        self.in_flight += 1
        weakref.finalize(part, self._take_back, buffer, time.monotonic()).atexit = False
        return part

    def adapt(self, part_s: float) -> None:
        """Adjust the window to the time that a part took."""
        timeout_s = self.limits.request_timeout_s
        if part_s >= timeout_s:
            self.timeouts += 1
        if part_s > timeout_s / 2:
            self.window = max(1, self.window // 2)
        elif part_s < timeout_s / 8:
            self.window = min(self.limits.threads, self.window + 1)

    def _take_back(self, buffer: memoryview, lent_s: float) -> None:
        with self.changed:
            self.in_flight -= 1
            self.adapt(time.monotonic() - lent_s)
            if self._uploads:
                self._free.append(buffer)
            self.changed.notify_all()


class _Upload:
    """One object.  Its owner calls ``write``, and obstore's thread iterates over the parts."""

    def __init__(self, pool: PartPool, put: Put, check_server: Callable[[], object]) -> None:
        self._pool = pool
        self._put = put
        self._check_server = check_server
        self._timeouts = pool.timeouts
        self._buffer = pool.buffer()
        self._filled = 0
        self._queue: deque[memoryview] = deque()
        self._sending: Future[object] | None = None
        self._complete = False
        self._aborted = False

    def write(self, data: memoryview | bytes) -> None:
        """Copy ``data`` into parts, waiting while too many are in flight."""
        rest = memoryview(data).cast("B") if len(data) else memoryview(b"")
        while rest:
            if self._filled == PART_BYTES:
                self._send_part()
                self._buffer = self._pool.buffer()
                self._filled = 0
            room = self._buffer[self._filled : self._filled + len(rest)]
            copy_bytes(room, rest[: len(room)])
            self._filled += len(room)
            rest = rest[len(room) :]

    def finish(self) -> None:
        """Publish the object.  A small one takes a single request."""
        pool = self._pool
        if self._sending is None:
            with pool.changed:
                pool.changed.wait_for(lambda: pool.in_flight < pool.window)
                self._queue.append(pool.lend(self._buffer, self._filled))
            # Another view, because a traceback that kept the lent one would keep it in flight.
            self._put(self._buffer[: self._filled])
            self._queue.clear()
            return
        self._send_part()
        with pool.changed:
            self._complete = True
            pool.changed.notify_all()
        self._sending.result()

    def abort(self) -> None:
        """Cancel the requests, and have the server delete the parts."""
        if sys.is_finalizing():  # the sending thread no longer runs, and may hold the lock
            return
        with self._pool.changed:
            self._aborted = True
            self._queue.clear()
            self._pool.changed.notify_all()
        if self._sending is not None:
            wait([self._sending], self._pool.limits.connect_timeout_s)

    def _send_part(self) -> None:
        pool = self._pool
        if self._sending is None:
            self._sending = in_background(lambda: self._put(self))
            self._sending.add_done_callback(self._on_end)
        sending = self._sending
        if self._timeouts != pool.timeouts:
            # obstore reports a failed part only many parts later, and each would time out first.
            self._timeouts = pool.timeouts
            self._check_server()
        with pool.changed:
            pool.changed.wait_for(lambda: pool.in_flight < pool.window or sending.done())
            if sending.done():
                sending.result()  # raises, because only a failure ends it early
            self._queue.append(pool.lend(self._buffer, self._filled))
            pool.changed.notify_all()

    def _on_end(self, sending: Future[object]) -> None:
        with self._pool.changed:
            self._queue.clear()
            self._pool.changed.notify_all()

    def __iter__(self) -> Iterator[memoryview]:
        return self

    def __next__(self) -> memoryview:
        with self._pool.changed:
            self._pool.changed.wait_for(lambda: self._queue or self._complete or self._aborted)
            if self._aborted:
                raise InterruptedError("the upload was aborted")
            if not self._queue:
                raise StopIteration
            return self._queue.popleft()
