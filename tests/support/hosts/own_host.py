"""Runs a command as on another host: with a host name and process ids of its own.

This process stands for the command. It passes signals on, takes the command with it if it is
killed, and exits as the command does. What the command leaves behind runs on, as on a real host.
"""

import contextlib
import ctypes
import functools
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
import time

NAMESPACES = "unshare", "--uts", "--mount", "--pid"
PASSED_ON = signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2
MS_BIND = 4096


@functools.cache
def permitted():
    trial = subprocess.run([*NAMESPACES, "--fork", "--mount-proc", "true"], capture_output=True)
    return trial.returncode == 0


def on_host(name, address="127.0.0.1"):
    """The prefix of a command; empty for a user who can't make namespaces."""
    return (*NAMESPACES, sys.executable, "-IS", __file__, name, address) if permitted() else ()


def mount(source, target, kind=None, flags=0):
    libc = ctypes.CDLL(None, use_errno=True)
    assert libc.mount(source.encode(), target.encode(), kind, flags, None) == 0, ctypes.get_errno()


def be_init(link, command):
    """Process 1 runs the command, takes its signals from ``link``, and returns its exit code."""
    mount("proc", "/proc", b"proc")
    pid = os.posix_spawnp(command[0], command, os.environ, setsigmask=())
    with contextlib.suppress(ChildProcessError):  # the last orphan has ended
        while True:
            ended, status = os.waitpid(-1, os.WNOHANG if pid else 0)
            if pid and ended == pid:
                pid, code = 0, os.waitstatus_to_exitcode(status)
                with contextlib.suppress(OSError):
                    link.send(bytes([code if code >= 0 else 128 - code]))
            elif not ended and select.select([link], [], [], 0.05)[0]:
                os.kill(pid, (link.recv(1) or [signal.SIGKILL])[0])
    os._exit(0)


def main(name, address, *command):
    socket.sethostname(name)
    with open("/etc/hosts") as known, tempfile.NamedTemporaryFile("w", delete=False) as hosts:
        print(known.read(), f"{address} {name}", sep="\n", file=hosts, flush=True)
        mount(hosts.name, "/etc/hosts", flags=MS_BIND)
        signal.pthread_sigmask(signal.SIG_BLOCK, PASSED_ON)
        link, theirs = socket.socketpair()
        if (init := os.fork()) == 0:
            link.close()
            be_init(theirs, command)
        theirs.close()
        while not select.select([link], [], [], 0)[0]:
            if received := signal.sigtimedwait(PASSED_ON, 0.05):
                link.send(bytes([received.si_signo]))
    with contextlib.suppress(OSError):  # the command may have mounted another file on it
        os.unlink(hosts.name)
    deadline_s = time.monotonic() + 5
    while not os.waitpid(init, os.WNOHANG)[0] and time.monotonic() < deadline_s:
        time.sleep(0.01)
    return (link.recv(1) or [128 + signal.SIGKILL])[0]


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
