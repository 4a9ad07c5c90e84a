"""A launched rank's stop signals: ftrain's handler, and what follows from the script's own.

A launch exits with code 75 if the script reacts to a stop signal by ending its training.
Such a script leaves its loop before the ranks agree on a step to stop at, and exits with code 0.
The launcher would take that for the end of the run, and the scheduler would not requeue it.
"""

from __future__ import annotations

import os
import signal
import threading
import time
import weakref
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from types import FrameType

from ftrain.comms.host.process import STOP_SIGNALS
from ftrain.comms.monitoring.telemetry import TelemetryPage, Word
from ftrain.comms.protocol.phases import Phase

_Context = Callable[[], AbstractContextManager[None]]


class StopSignals:
    """A process's stop signal state.  It outlives the Session, and is idle without a launcher."""

    def __init__(self) -> None:
        self._rank_pid = 0
        self._fallback = self._on_signal  # one object, so that it can be recognized
        self._orders: TelemetryPage | None = None  # has the agent's order to end the script
        self._has_obeyed = self._was_blocked = False
        self._ours: list[object] = []  # handlers
        self._page: TelemetryPage | None = None  # while steps are left to train
        self._handled_s: float | None = None  # when a handler of the script last ran
        # Makes a context in which those handlers run.
        self.around_handler: weakref.WeakMethod[_Context] | None = None

    def install(self, page: TelemetryPage) -> Callable[[int, FrameType | None], None]:
        """Handle the stop signals until the script does.  Returns the handler."""
        self._orders = page
        for number in STOP_SIGNALS:
            signal.signal(number, self._fallback)
        if ordered := page[Word.STOP_SIGNAL]:  # it came while the signals were ignored
            os._exit(128 + ordered)
        return self._fallback

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        """The agent has the same signal, and stops the whole group at one boundary.

        A script without a Session loop has no boundaries: the agent signals it, as torchrun does.
        """
        # A script's own handler may call this one, and then decides itself when to exit.
        if self._orders is None or not self._is_unhandled(number):
            return
        if number != self._orders[Word.STOP_SIGNAL]:
            if number == signal.SIGUSR2:
                os.kill(os.getppid(), signal.SIGUSR1)
            return
        self._has_obeyed = True
        if not self._is_unhandled(signal.SIGTERM):
            signal.raise_signal(signal.SIGTERM)
        elif number == signal.SIGINT:
            raise KeyboardInterrupt
        else:
            os._exit(128 + number)

    def _is_unhandled(self, number: int) -> bool:
        return signal.getsignal(number) is self._fallback

    def end_if_blocked(self) -> None:
        """For another thread: end a script without a handler whose main thread is in native code.

        Python runs no handler there, and a rendezvous with ranks that have left never returns.
        """
        page = self._orders
        if page is None or self._has_obeyed or not (number := page[Word.STOP_SIGNAL]):
            return
        if not (self._is_unhandled(number) and self._is_unhandled(signal.SIGTERM)):
            return
        # A script that trains may save on KeyboardInterrupt, and one that starts has had a chance.
        if number != signal.SIGINT or (self._was_blocked and not page[Word.COUNTED_STEP]):
            os._exit(128 + number)
        self._was_blocked = True

    def before_script(self) -> None:
        """Record the rank's pid, whose parent is the agent, and ftrain's own handlers."""
        self._rank_pid = os.getpid()
        self._ours = [signal.getsignal(number) for number in STOP_SIGNALS]

    def loop_started(self, page: TelemetryPage) -> None:
        """Wrap the script's handlers, since the signal may reach only the ranks."""
        if os.getpid() != self._rank_pid:
            return
        self._page = page
        for number in STOP_SIGNALS if threading.current_thread() is threading.main_thread() else ():
            if callable(handler := signal.getsignal(number)) and handler not in self._ours:
                self._ours.append(wrapper := partial(self._handle, handler))
                signal.signal(number, wrapper)

    def _handle(self, handler: Callable[..., object], number: int, frame: FrameType | None) -> None:
        self._handled_s = time.monotonic()
        context = self.around_handler() if self.around_handler is not None else None
        with context() if context is not None else nullcontext():
            handler(number, frame)

    @property
    def signalled(self) -> bool:
        """Whether a handler of the script has recently run for a stop signal."""
        return self._handled_s is not None

    def step_began(self, grace_s: float) -> None:
        """Forget a signal after ``grace_s`` of further training: it did not mean a stop."""
        if self._handled_s is not None and time.monotonic() - self._handled_s > grace_s:
            self._handled_s = None

    def forget_loop(self) -> None:
        """Stop watching the loop, because training is complete or its generation has ended."""
        self._page = None

    def forward(self) -> bool:
        """The loop was left: have the job stop if a signal was the cause.  Whether it stops."""
        page = self._page
        if page is None or os.getpid() != self._rank_pid:
            return False
        if (page[Word.PAUSE] or page[Word.STOP_AT]) and not page[Word.PARK]:
            return True
        if self._handled_s is not None:
            os.kill(os.getppid(), signal.SIGUSR1)  # SIGTERM may only drain this node
        return self._handled_s is not None

    def after_script(self) -> None:
        """The script has ended with code 0: tell the agent if it has only stopped."""
        if self._page is not None and self.forward():
            self._page.set_phase(Phase.STOPPED, time.monotonic_ns())


STOPS = StopSignals()
