"""Runs a command as on another host: with a host name and process ids of its own.

This process stands for the command. It passes signals on, takes the command with it if it is
killed, and exits as the command does. What the command leaves behind runs on, as on a real host.
"""

import contextlib
import ctypes
import functools
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time

NAMESPACES = "unshare", "--uts", "--mount", "--pid"
PASSED_ON = signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2
PR_SET_PDEATHSIG, MS_BIND = 1, 4096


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


def be_init(over):
    """Process 1 reaps orphans, and stays until the last one has ended."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    os.read(over, 1)
    with contextlib.suppress(ChildProcessError):
        time.sleep(0.05)  # for the children of a killed command to become orphans
        os.wait()
    os._exit(0)


def main(name, address, *command):
    socket.sethostname(name)
    with open("/etc/hosts") as known, tempfile.NamedTemporaryFile("w") as hosts:
        print(known.read(), f"{address} {name}", sep="\n", file=hosts, flush=True)
        mount(hosts.name, "/etc/hosts", flags=MS_BIND)
        signal.pthread_sigmask(signal.SIG_BLOCK, PASSED_ON)
        over, running = os.pipe()
        if (init := os.fork()) == 0:
            os.close(running)
            be_init(over)
        if (pid := os.fork()) == 0:
            ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
            mount("proc", "/proc", b"proc")
            signal.pthread_sigmask(signal.SIG_UNBLOCK, PASSED_ON)
            os.execvp(command[0], command)
        while (received := signal.sigtimedwait(PASSED_ON, 0.02)) or not has_ended(pid):
            if received:
                os.kill(pid, received.si_signo)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    os.close(running)
    deadline_s = time.monotonic() + 1
    while not os.waitpid(init, os.WNOHANG)[0] and time.monotonic() < deadline_s:
        time.sleep(0.01)
    return code if code >= 0 else 128 - code


def has_ended(pid):
    return os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
