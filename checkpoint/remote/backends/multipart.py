"""Uploads an object in parallel parts.

obstore's file-like writer can't abort, so its ``put`` runs in a thread and pulls the parts from a
queue.  An exception from that queue aborts the upload.  obstore sends a part without copying it,
and drops it once the request has ended, which is how the pool learns of that.

obstore also resends a part that the store has refused, and reports neither.  It pauses first, so
the pool knows such a part by its time.
"""

from __future__ import annotations

import math
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager
from functools import partial
from typing import TypeVar

from ftrain.checkpoint.file_io.files import page_buffer
from ftrain.checkpoint.remote.backends.interface import Write
from ftrain.checkpoint.remote.backends.responses import RequestError
from ftrain.checkpoint.remote.protocol.limits import Limits
from ftrain.checkpoint.remote.trouble import backoff_s
from ftrain.checkpoint.scatter import copy_bytes
from ftrain.comms.files.background import in_background

PART_BYTES = 8 << 20
_FIRST_WINDOW = 4
_RECENT_PARTS = 32
_PARTS_PER_STEP = 8  # fast parts that widen the window by one, soon after a refusal
_PAUSE_S_MIN = 0.01

_T = TypeVar("_T")
Put = Callable[[memoryview | Iterator[memoryview]], object]


class PartPool:
    """The buffers and connections that the uploads to one place share.

    obstore's timeout includes sending a part, so many parts on a slow link would all time out.
    The number in flight therefore grows with each fast part, and halves with each slow one.
    A refused part takes one off, and growth is slow after it.  So a store that throttles refuses
    about one part in nine, and a few parts that are merely late cost nothing.
    """

    def __init__(self, limits: Limits) -> None:
        self.changed = threading.Condition()  # also guards the uploads' queues
        self.limits = limits
        self.window = min(_FIRST_WINDOW, limits.threads)
        self.in_flight = 0
        self.resend_pause_s = max(_PAUSE_S_MIN, 2 * limits.pause_s)  # at first; then up to 4 times
        self.resend_s_max = 1.5 * limits.request_timeout_s  # allows one resend after a timeout
        self.quiet_s = limits.request_timeout_s / 6  # so long without a part, the store may be down
        self.timeouts = 0
        self._recent_s: deque[float] = deque(maxlen=_RECENT_PARTS)
        self._since_refusal = _RECENT_PARTS  # fast parts
        self._active_s = -math.inf  # when an upload last began, or a part ended
        self._uploads = 0
        self._free: list[memoryview] = []

    @contextmanager
    def writing(self, put: Put, check_server: Callable[[], object]) -> Iterator[Write]:
        """Upload through ``put``.  ``check_server`` raises if the server does not answer."""
        upload = _Upload(self, put, check_server)
        with self.changed:
            self._uploads += 1
            self._active_s = time.monotonic()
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

    def lend(self, buffer: memoryview, nbytes: int, on_overdue: Callable[[], None]) -> memoryview:
        """A part that counts as in flight for as long as anything refers to it.

        ``on_overdue`` is called if it ends so late that obstore has probably given it up.
        """
        part = buffer[:nbytes]
        self.in_flight += 1
        take_back = partial(self._take_back, buffer, nbytes, time.monotonic(), on_overdue)
        weakref.finalize(part, take_back).atexit = False
        return part

    def adapt(self, part_s: float, *, is_full: bool = True) -> None:
        """Adjust the window to the time that a part took."""
        timeout_s = self.limits.request_timeout_s
        self.timeouts += part_s >= timeout_s
        if part_s > timeout_s / 2:
            self.window = max(1, self.window // 2)
        elif self._was_refused(part_s):
            self.window = max(1, self.window - 1)
            self._since_refusal = 0
        elif part_s < timeout_s / 8:
            self._since_refusal += 1
            if self._since_refusal > _RECENT_PARTS or not self._since_refusal % _PARTS_PER_STEP:
                self.window = min(self.limits.threads, self.window + 1)
        if is_full:
            self._recent_s.append(part_s)

    def despite_throttling(self, request: Callable[[], _T]) -> _T:
        """Repeat a request that is throttled, while uploads advance.  Its failure would end one."""
        attempt = 0
        while True:
            try:
                return request()
            except RequestError as error:
                if not error.throttled or time.monotonic() > self._active_s + self.quiet_s:
                    raise
            attempt += 1
            # The store has asked for a pause.
            time.sleep(backoff_s(attempt, self.resend_pause_s / 2, self.resend_pause_s))

    def _was_refused(self, part_s: float) -> bool:
        if not self._recent_s:
            return False
        usual_s = sorted(self._recent_s)[len(self._recent_s) // 4]
        return part_s > max(2 * usual_s, usual_s + 0.8 * self.resend_pause_s)

    def _take_back(
        self, buffer: memoryview, nbytes: int, lent_s: float, on_overdue: Callable[[], None]
    ) -> None:
        with self.changed:
            self.in_flight -= 1
            self._active_s = time.monotonic()
            self.adapt(self._active_s - lent_s, is_full=nbytes == PART_BYTES)
            if self._active_s - lent_s >= self.resend_s_max:
                on_overdue()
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
        self._urgent_parts = 0
        self._is_unreachable = False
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
            self._queue_part()
            # Another view, because a traceback that kept the lent one would keep it in flight.
            self._put(self._buffer[: self._filled])
            self._queue.clear()
            return
        self._queue_part()
        with pool.changed:
            self._complete = True
            pool.changed.notify_all()
        while not wait([self._sending], pool.quiet_s).done:
            self._require_answers()
        self._sending.result()

    def abort(self) -> None:
        """Cancel the requests, and have the server delete the parts."""
        if sys.is_finalizing():  # the sending thread no longer runs, and may hold the lock
            return
        with self._pool.changed:
            self._aborted = True
            self._queue.clear()
            self._pool.changed.notify_all()
        if self._sending is not None and not self._is_unreachable:
            wait([self._sending], self._pool.limits.connect_timeout_s)

    def _send_part(self) -> None:
        if self._sending is None:
            self._check_server()  # obstore would wait for a server that is down
            self._sending = in_background(lambda: self._put(self))
            self._sending.add_done_callback(self._on_end)
        self._queue_part()

    def _queue_part(self) -> None:
        pool = self._pool
        while True:
            if self._timeouts != pool.timeouts:
                self._timeouts = pool.timeouts
                self._require_answers()
            with pool.changed:
                is_ready = pool.changed.wait_for(self._is_ready, pool.quiet_s)
                if self._sending is not None and self._sending.done():
                    self._sending.result()  # raises, because only a failure ends it early
                if is_ready and self._timeouts == pool.timeouts:
                    self._queue.append(pool.lend(self._buffer, self._filled, self._hurry))
                    self._urgent_parts = max(0, self._urgent_parts - 1)
                    pool.changed.notify_all()
                    return
            if not is_ready:
                self._require_answers()

    def _is_ready(self) -> bool:
        pool = self._pool
        if self._sending is not None and self._sending.done():
            return True
        return pool.in_flight < (pool.limits.threads if self._urgent_parts else pool.window)

    def _hurry(self) -> None:
        """obstore reports a failed part only so many parts later, and each could take as long."""
        self._urgent_parts = self._pool.limits.threads + 1

    def _require_answers(self) -> None:
        """Raise if the server is gone.  One that only throttles may still take the parts."""
        try:
            self._check_server()
        except RequestError as error:
            if not error.throttled:
                self._is_unreachable = not error.status
                raise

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
