"""The sender: a process beside the launch that delivers what the launch's processes post.

It is forked before the supervisor starts and is not its descendant.  So no receiver can block the
job, the supervisor's cleanup spares a command that is running, and the sender can still report a
supervisor that was killed.  It ends at most :data:`EXIT_S` after the launch.
"""

from __future__ import annotations

import itertools
import os
import signal
import socket
import sys
import threading
import time
import traceback
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import NoReturn

import msgspec

from ftrain.comms.environment import notify_descriptor, set_notify_descriptor
from ftrain.comms.host.process import STOP_SIGNALS
from ftrain.launch.common.output.notifications import MESSAGE_BYTES_MAX, Ending, Notification
from ftrain.launch.notify.outbox import Outbox, warn
from ftrain.launch.notify.receivers import Receiver

EXIT_S = 10.0
_CLAIM_TIMEOUT_S = 3.0  # a shared file system may stall
_CLAIM_AGE_S_MAX = 600.0  # an older file is about an earlier failure
_SIGNALS = (*STOP_SIGNALS, signal.SIGHUP)


@contextmanager
def sending(receivers: Sequence[Receiver]) -> Iterator[None]:
    """Run a sender for the block, and wait for it afterwards."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    before = notify_descriptor()
    with ours:
        with theirs:
            sys.stderr.flush()
            if (pid := os.fork()) == 0:
                _become_sender(theirs, receivers)
            os.waitpid(pid, 0)
        set_notify_descriptor(ours.fileno())
        try:
            yield
        finally:
            set_notify_descriptor(before)
            _wait_for_exit(ours)


def _wait_for_exit(link: socket.socket) -> None:
    """The exit code is decided, so a stop signal must not change it; Ctrl-C ends the wait."""
    ignored = [number for number in _SIGNALS if number != signal.SIGINT]
    handlers = {number: signal.signal(number, signal.SIG_IGN) for number in ignored}
    with suppress(OSError, KeyboardInterrupt):
        link.shutdown(socket.SHUT_WR)
        link.settimeout(EXIT_S + 1)
        link.recv(1)
    for number, handler in handlers.items():
        signal.signal(number, handler)


def _become_sender(link: socket.socket, receivers: Sequence[Receiver]) -> NoReturn:
    try:
        os.setsid()
        for number in _SIGNALS:  # schedulers signal every process; exec undoes a handler
            signal.signal(number, lambda *_: None)
        if os.fork() == 0:
            # The socket's other end, and the launch's locks if this sender is a replacement.
            for fd in {*map(int, os.listdir("/proc/self/fd"))} - {0, 1, 2, link.fileno()}:
                with suppress(OSError):
                    os.close(fd)
            _serve(link, receivers)
    except BaseException:  # the root of the process: it must not return into the launch
        traceback.print_exc()
    finally:
        os._exit(0)


def _serve(link: socket.socket, receivers: Sequence[Receiver]) -> None:
    outboxes = [Outbox(receiver) for receiver in receivers]
    threads: list[threading.Thread] = []
    if_killed = Ending(notification=None)
    while data := link.recv(MESSAGE_BYTES_MAX):
        message = msgspec.json.decode(data, type=Notification | Ending)
        if isinstance(message, Notification):
            for outbox in outboxes:
                outbox.add(message)
        elif message.if_killed:
            if_killed = message
        elif not threads:
            threads = _end(message, outboxes)
    deadline_s = time.monotonic() + EXIT_S
    if (last := if_killed.notification) is not None:
        last = msgspec.structs.replace(last, time_s=time.time())
    for thread in threads or _end(msgspec.structs.replace(if_killed, notification=last), outboxes):
        thread.join(deadline_s - time.monotonic())
        if thread.is_alive() and thread.name == "delivery":
            warn(f"the last notification was not delivered within {EXIT_S:g} s")
    for receiver in receivers:
        receiver.abort()


def _end(ending: Ending, outboxes: Sequence[Outbox]) -> list[threading.Thread]:
    """Start to deliver the last notification, unless another host does."""
    first = [ending.fallback]

    def claim() -> None:
        with suppress(OSError):
            if ending.claim:
                first[0] = _claim(ending.claim)

    claiming = threading.Thread(target=claim, daemon=True)
    claiming.start()
    if ending.yields:
        claiming.join(_CLAIM_TIMEOUT_S)
    last = ending.notification if first[0] or not ending.yields else None
    threads = [
        threading.Thread(target=outbox.end, args=(last,), name="delivery", daemon=True)
        for outbox in outboxes
    ]
    for thread in threads:
        thread.start()
    return [*threads, claiming]


def _claim(prefix: str) -> bool:
    """Whether this host is the first to claim the notification.  The job's next coordinator
    removes the files, with the marker files of earlier launches."""
    for number in itertools.count():
        path = f"{prefix}-{number}.launch"
        try:
            os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644))
        except FileExistsError:
            if time.time() - os.stat(path).st_mtime < _CLAIM_AGE_S_MAX:
                break
        else:
            return True
    return False
