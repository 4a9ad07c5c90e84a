"""Launches of small scripts as users make them, for the tests of the front."""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

MARK = "LAUNCH_UNDER_TEST"  # inherited by every process of a launch


class Launch:
    """One ``ftrain launch`` as a process of its own."""

    def __init__(
        self, folder: Path, *tokens: str, script: str = "train.py", arguments: Sequence[str] = ()
    ) -> None:
        self.folder = folder
        self.run_dir = folder / "run"
        self._mark = f"{MARK}={uuid.uuid4()}"
        name, value = self._mark.split("=")
        self._log = folder / f"launch-{value}.err"
        with self._log.open("wb") as log:
            program = [sys.executable, "-m", "ftrain.launch.cli", "launch", "--run-dir", "run"]
            self.popen = subprocess.Popen(
                [*program, *tokens, script, *arguments],
                cwd=folder,
                env={**os.environ, name: value},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
            )

    @property
    def shown(self) -> str:
        """All that was printed so far."""
        return self._log.read_text(errors="replace")

    @property
    def messages(self) -> list[str]:
        """ftrain's own lines, without the reports of waits that a busy machine adds."""
        return re.findall(r"^ftrain: (?!waiting for ).*", self.shown, re.MULTILINE)

    @property
    def steps(self) -> bool:
        """Whether progress was shown."""
        return re.search(r"^step \d", self.shown, re.MULTILINE) is not None

    def wait(self, timeout_s: float = 120.0) -> int:
        """The exit code; the launch must end by itself."""
        try:
            return self.popen.wait(timeout_s)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"the launch did not end; it printed:\n{self.shown}") from None

    def processes(self) -> dict[int, str]:
        """Live processes of this launch besides the front: pid -> command line."""
        found = {}
        for entry in os.listdir("/proc"):
            if not entry.isdigit() or int(entry) in (os.getpid(), self.popen.pid):
                continue
            with contextlib.suppress(OSError):
                environment = Path("/proc", entry, "environ").read_bytes().split(b"\0")
                if self._mark.encode() in environment:
                    command = Path("/proc", entry, "cmdline").read_bytes().replace(b"\0", b" ")
                    found[int(entry)] = command.decode(errors="replace")
        return found

    def pid_of(self, module: str) -> int:
        """The process that runs ``module`` and is a child of the front."""
        return wait_for(lambda: self._find(module))

    def kill(self, module: str) -> int:
        """SIGKILL the process that runs ``module``; returns its pid."""
        pid = self.pid_of(module)
        os.kill(pid, signal.SIGKILL)
        return pid

    def _find(self, module: str) -> int:
        for pid, command in self.processes().items():
            if f"-m {module} " in command:
                return pid
        return 0

    def gone_after(self, limit_s: float) -> bool:
        """Whether every process is gone within the limit."""
        deadline = time.monotonic() + limit_s
        while self.processes():
            if time.monotonic() > deadline:
                return False
            time.sleep(0.01)
        return True


@contextlib.contextmanager
def launched(
    folder: Path, source: str, *tokens: str, arguments: Sequence[str] = ()
) -> Iterator[Launch]:
    """Launch a script with this source; whatever is left at the end is killed and is a failure."""
    (folder / "train.py").write_text(source)
    launch = Launch(folder, *tokens, arguments=arguments)
    try:
        yield launch
    except BaseException as error:
        error.add_note(f"the launch showed:\n{launch.shown}")
        raise
    finally:
        launch.popen.kill()
        launch.popen.wait()
        left = {} if launch.gone_after(10.0) else launch.processes()
        for pid in left:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        assert not left, f"left behind: {left}"


def wait_for(question: Callable[[], Any], timeout_s: float = 60.0) -> Any:
    """The first true answer. An expensive question is asked less often, to save CPU time."""
    deadline = time.monotonic() + timeout_s
    while True:
        began_s = time.thread_time()
        if answer := question():
            return answer
        assert time.monotonic() < deadline, f"waited {timeout_s} s in vain"
        time.sleep(min(0.05, 0.005 + 20 * (time.thread_time() - began_s)))


def rows(path: Path) -> list[dict[str, Any]]:
    """The lines of JSON that a script has written whole; none if the file is not there yet."""
    lines = path.read_text().splitlines() if path.exists() else []
    return [json.loads(line) for line in lines if line.endswith("}")]
