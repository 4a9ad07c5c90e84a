"""Runs the command behind ``ftrain launch --attach`` until it starts a job, and takes that over.

The command runs once, in a session of its own, so that only ftrain acts on Ctrl-C.  Its Python
processes load ``launch/command/``, which reports the job instead of starting it.
"""

from __future__ import annotations

import json
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

from ftrain.comms.environment import command_environment
from ftrain.comms.errors import FtrainError, UsageError
from ftrain.comms.host.process import (
    LAUNCHER_SIGNALS,
    describe_returncode,
    die_with_parent,
    stat_fields,
)
from ftrain.launch.common.processes.command_channel import FINISHED, MARKER, FoundJob, with_hooks
from ftrain.launch.common.validation.arguments import command_text

_POLL_S = 0.2  # less than any import of torch takes
_REMINDER_S = 60.0
_END_S = 2.0  # for the command to clean up
_REMOTE_LAUNCHERS = ("srun", "mpirun", "mpiexec", "mpiexec.hydra", "prterun", "pdsh")


class Command(ExitStack):
    """A running command.  Leaving its ``with`` block ends it, unless it has finished."""

    def __init__(self, words: Sequence[str]) -> None:
        super().__init__()
        self._words = list(words)
        self.name = command_text(
            [os.path.basename(words[0]), *(word for word in words[1:2] if word[:1] != "-")]
        )
        self._listener = self.enter_context(socket.socket(socket.AF_UNIX))
        self._has_finished = False

    def find_job(self) -> FoundJob | None:
        """Start the command.  None: it has succeeded without a job.  Raises FtrainError."""
        self._start()
        reminder_s = time.monotonic() + _REMINDER_S
        while not select.select([self._listener], [], [], _POLL_S)[0]:
            if (code := self._process.poll()) is not None:
                self._check(code, "before it started to train")
                _say(f"`{self.name}` has started no launcher or trainer, so nothing was protected")
                self._has_finished = True
                return None
            self._refuse_unhooked()
            if time.monotonic() > reminder_s:
                reminder_s += _REMINDER_S
                _say(f"waiting for `{self.name}` to start a launcher or a trainer")
        self._channel = self.enter_context(self._listener.accept()[0])
        self._listener.close()  # later jobs run as they would without ftrain
        try:
            self._outputs = socket.recv_fds(self._channel, 1, 2, socket.MSG_CMSG_CLOEXEC)[1]
            with self._channel.makefile("rb") as stream:
                job = FoundJob(**json.loads(stream.readline()))
            self._channel.sendall(b"+")
        except OSError, ValueError:
            raise FtrainError(f"`{self.name}` has ended while it started its job") from None
        return job

    @contextmanager
    def redirected(self) -> Iterator[None]:
        """Print where the job's own launcher would have, such as into the command's ``tee``."""
        with ExitStack() as stack:
            for number, theirs in enumerate(self._outputs, 1):
                stack.callback(os.close, ours := os.dup(number))
                stack.callback(os.dup2, ours, number)
                os.dup2(theirs, number)
                os.close(theirs)
            yield

    def finish(self) -> None:
        """The job has succeeded: let the command continue, and wait for its end."""
        _interrupt_on_stop()
        with suppress(OSError):
            self._channel.sendall(FINISHED)
        self._check(self._process.wait(), "after its job had finished")
        self._has_finished = True

    def _start(self) -> None:
        folder = tempfile.TemporaryDirectory(prefix="ftrain-", dir=_short_temporary_directory())
        path = os.path.join(self.enter_context(folder), "command")
        self._listener.bind(path)
        self._listener.listen()
        _interrupt_on_stop()
        environment = with_hooks(command_environment(), path)
        own = os.path.dirname(sys.executable)  # this environment need not be activated
        if own not in (folders := environment.get("PATH", os.defpath)).split(os.pathsep):
            environment["PATH"] = os.pathsep.join((own, folders))
        try:
            self._process = subprocess.Popen(
                self._words,
                env=environment,
                start_new_session=True,
                preexec_fn=partial(die_with_parent, os.getpid()),
            )
        except OSError as error:
            raise UsageError(
                f"{self._words[0]} can't be executed ({error.strerror}): check its mode and its "
                "#! line"
            ) from None
        self.callback(self._end)

    def _check(self, code: int, when: str) -> None:
        if code:
            kind = UsageError if code == UsageError.exit_code else FtrainError
            raise kind(f"`{self.name}` ended with {describe_returncode(code)} {when}")

    def _end(self) -> None:
        if self._has_finished:
            return
        for number in (signal.SIGTERM, signal.SIGKILL):
            for pid in self._members():
                with suppress(ProcessLookupError, PermissionError):
                    os.kill(pid, number)
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(_END_S)

    def _members(self) -> Iterator[int]:
        for name in filter(str.isdigit, os.listdir("/proc")):
            with suppress(OSError):
                if int(stat_fields(name)[3]) == self._process.pid:
                    yield int(name)

    def _refuse_unhooked(self) -> None:
        """A process that could train where ftrain does not see it."""
        for pid in self._members():
            try:
                maps = Path(f"/proc/{pid}/maps").read_bytes()
                words = os.fsdecode(Path(f"/proc/{pid}/cmdline").read_bytes()).split("\0")
            except OSError:
                continue
            if (name := os.path.basename(words[0])) in _REMOTE_LAUNCHERS:
                raise UsageError(
                    f"`{self.name}` starts {name}, whose workers ftrain can't protect: have {name} "
                    "start `ftrain launch --attach ...` once on each host"
                )
            is_whole = b"[stack]" in maps  # the list ends early if the process exits or executes
            if (
                is_whole
                and b"/libtorch" in maps
                and os.fsencode(os.path.realpath(MARKER)) not in maps
            ):
                raise UsageError(
                    f"`{self.name}` runs torch in a process that ftrain can't follow, "
                    f"`{command_text(words[:3])}`. It must use the Python environment of ftrain, "
                    f"{sys.prefix}, without -E, -I or -S, and keep PYTHONPATH: write "
                    "PYTHONPATH=$PYTHONPATH:DIR to add to it"
                )


def _say(text: str) -> None:
    print(f"ftrain: {text}", file=sys.stderr, flush=True)


def _interrupt_on_stop() -> None:
    for number in LAUNCHER_SIGNALS:
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler)


def _short_temporary_directory() -> str:
    """A socket's path has at most 107 bytes."""
    return folder if len(os.fsencode(folder := tempfile.gettempdir())) < 80 else "/tmp"
