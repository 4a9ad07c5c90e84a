"""The notifications on their way to one receiver: their order, rate limit and retries."""

from __future__ import annotations

import sys
import threading
import time
from contextlib import suppress

from ftrain.launch.common.output.notifications import Notification
from ftrain.launch.notify.receivers import DeliveryError, Receiver, payload

BURST, INTERVAL_S = 5, 60.0  # a token bucket
RETRY_PAUSES_S = (1.0, 2.0, 4.0, 8.0, 16.0, 32.0)
_RETRY_AFTER_S_MAX = 120.0
_DRAIN_S = 3.0  # for earlier notifications to arrive before the last one


class Outbox:
    """Delivers in a thread of its own.  A notification that is over the limit waits until a newer
    one replaces it.  Replaced and undeliverable ones are counted in the next that is sent."""

    def __init__(self, receiver: Receiver) -> None:
        self._receiver = receiver
        self._changed = threading.Condition()
        self._queue: list[Notification] = []
        self._tokens, self._refilled_s = float(BURST), time.monotonic()
        self._unreported = 0  # neither queued nor known to have arrived, even as a count
        self._ending = threading.Event()
        self._last_error = ""
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def add(self, notification: Notification) -> None:
        """Queue a notification; returns at once."""
        with self._changed:
            self._queue.append(notification)
            if len(self._queue) > self._refill() + 1:
                del self._queue[-2]
                self._unreported += 1
            self._changed.notify()

    def end(self, last: Notification | None) -> None:
        """Deliver what the limit allows and then ``last``, whatever became of the others."""
        with self._changed:
            self._ending.set()
            self._changed.notify()
        self._thread.join(_DRAIN_S)
        with self._changed:
            suppressed = self._unreported + len(self._queue)
            self._queue.clear()
        if last is not None:
            self._deliver(last, suppressed, threading.Event())

    def _refill(self) -> int:
        now_s = time.monotonic()
        self._tokens = min(BURST, self._tokens + (now_s - self._refilled_s) / INTERVAL_S)
        self._refilled_s = now_s
        return int(self._tokens)

    def _run(self) -> None:
        while True:
            with self._changed:
                while not (self._queue and self._refill()):
                    if self._ending.is_set():
                        return
                    self._changed.wait((1 - self._tokens) * INTERVAL_S if self._queue else None)
                self._tokens -= 1
                notification, suppressed = self._queue.pop(0), self._unreported
                self._unreported += 1
            if self._deliver(notification, suppressed, self._ending):
                with self._changed:
                    self._unreported -= suppressed + 1

    def _deliver(self, notification: Notification, suppressed: int, stop: threading.Event) -> bool:
        message = payload(notification, suppressed)
        for pause_s in (*RETRY_PAUSES_S, None):
            try:
                self._receiver.deliver(message)
            except DeliveryError as error:
                if str(error) != self._last_error:
                    self._last_error = str(error)
                    warn(f"{self._receiver.name} failed: {error}")
                if pause_s is None or error.retry_s is None:
                    break
                if stop.wait(max(pause_s, min(error.retry_s, _RETRY_AFTER_S_MAX))):
                    break
            else:
                self._last_error = ""
                return True
        return False


def warn(text: str) -> None:
    """Tell the user on the launch's standard error."""
    with suppress(OSError, ValueError):
        sys.stderr.write(f"ftrain: notify: {text}\n")
        sys.stderr.flush()
