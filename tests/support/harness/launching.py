"""The harness through which the tests run ``ftrain launch``.

It adds :data:`SETTINGS` to the command, and checks each launch when it ends (launch_checks.py).
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from launch_checks import Expected, check_launch
from launch_checks import rows as rows
from metadata_tripwire import polls_real_service
from tier_costs import COUNTER, count_launch

MARK = "LAUNCH_UNDER_TEST"  # inherited by every process of a launch
SHARE_GPU = "TEST_SHARE_GPU"  # set by tests/gpu/conftest.py; for torchrun, see one_gpu.py
FTRAIN = (sys.executable, "-m", "ftrain.launch.cli")

# A busy machine is no hang and no lost node.
PATIENT = ("detection.hang_s=40", "detection.node_lease_s=40")
# As in a real job, most steps have no snapshot. The budget would only warn about its cost.
INTERVAL = 3
SETTINGS = (*PATIENT, f"snapshot.every_steps={INTERVAL}", "snapshot.overhead_max=1")

# For the script of a rank. `snapshot.parity_lag_max` holds only once a snapshot that needs parity
# is committed. On a busy machine, short steps reach the loss of a node before that.
WAIT_FOR_PARITY = """
def wait_for_parity():
    "Until every node has computed parity, if there are several."
    import os, pathlib, time
    nodes = int(os.environ["GROUP_WORLD_SIZE"])
    events = pathlib.Path("run/events.jsonl")
    while nodes > 1 and events.read_text().count('"kind":"parity"') < nodes:
        time.sleep(0.02)
"""


def with_settings(tokens: Sequence[str], settings: Sequence[str] = SETTINGS) -> list[str]:
    """``tokens``, after those of ``settings`` whose key or group they don't set themselves."""
    given = {str(token).partition("=")[0] for token in tokens}
    if "snapshot.overhead_max" in given:
        given.add("snapshot.every_steps")  # the budget is to choose it
    kept = [s for s in settings if not given & {s.partition("=")[0], s.partition(".")[0]}]
    return [*kept, *map(str, tokens)]


class Launch:
    """One ``ftrain launch`` in ``folder``. As a context manager, it leaves no process behind.

    Args:
        script: None if it is among the tokens.
        settings: ``()`` for the defaults that users get, ``PATIENT`` for their schedule.
        run_dir: None for the default.
        prefix: a command that runs the launch, such as ``ip netns exec``.
        env: further environment variables.
        popen: further arguments of ``Popen``.
        expected: the fields of :class:`Expected`.
    """

    def __init__(
        self,
        folder: Path,
        *tokens: str,
        script: str | Path | None = "train.py",
        arguments: Sequence[str] = (),
        settings: Sequence[str] = SETTINGS,
        run_dir: str | Path | None = "run",
        prefix: Sequence[str] = (),
        env: dict[str, str] | None = None,
        popen: dict[str, Any] | None = None,
        **expected: Any,
    ) -> None:
        self.folder = folder
        self.run_dir = folder / (run_dir or "ftrain-runs")
        self.expected = Expected(**expected)
        self._began_s, self._checked = time.time(), False
        self._mark = f"{MARK}={uuid.uuid4()}"
        name, value = self._mark.split("=")
        self._log = folder / f"launch-{value}.err"
        command = [*prefix, *FTRAIN, "launch", *(["--run-dir", run_dir] if run_dir else [])]
        command += ["--share-gpu"] * (SHARE_GPU in os.environ)
        command += [*with_settings(tokens, settings), *([script] if script else []), *arguments]
        assert not polls_real_service(command), "take spot.endpoint from metadata_server.py"
        count_launch()  # here, because the test may hide sitecustomize.py, or kill it too early
        with self._log.open("wb") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": subprocess.STDOUT}
            self.popen = subprocess.Popen(
                list(map(str, command)),
                cwd=folder,
                env={**os.environ, **(env or {}), name: value, COUNTER: ""},
                **streams | (popen or {}),
            )

    def __enter__(self) -> Launch:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is not None and not getattr(error, "__notes__", None):
            error.add_note(f"the launch showed:\n{self.shown}")
        self.popen.kill()
        self.popen.wait()
        left = {} if self.gone_after(10.0) else self.processes()
        for pid in left:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        assert not left, f"left behind: {left}"
        if error is None:
            self._check()

    def _check(self) -> None:
        if self._checked:
            return
        self._checked = True
        try:
            check_launch(self.run_dir, self.shown, self.expected, self._began_s)
        except AssertionError as error:
            error.add_note(f"the launch showed:\n{self.shown}")
            raise

    def events(self, kind: str) -> list[dict[str, Any]]:
        """The events of one kind since this launch began."""
        found = rows(self.run_dir / "events.jsonl")
        return [one for one in found if one["kind"] == kind and one["wall_s"] >= self._began_s]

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
        return re.search(r"^step [\d/]+( ·|$)", self.shown, re.MULTILINE) is not None

    def wait(self, timeout_s: float = 120.0) -> int:
        """The exit code; the launch must end by itself."""
        try:
            code = self.popen.wait(timeout_s)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"the launch did not end; it printed:\n{self.shown}") from None
        self._check()
        return code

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


def write_script(path: Path, source: str) -> None:
    """Leaves an equal file alone: a process that is starting would read it while it is empty."""
    if not path.exists() or path.read_text() != source:
        path.write_text(source)


def launched(folder: Path, source: str, *tokens: str, **options: Any) -> Launch:
    """Launch a script with this source; use it in a ``with`` statement."""
    write_script(folder / "train.py", source)
    return Launch(folder, *tokens, **options)


def run_launch(
    folder: Path, *tokens: str, code: int = 0, timeout_s: float = 240.0, **options: Any
) -> Launch:
    """A launch that has ended by itself, with exit code ``code``."""
    with Launch(folder, *tokens, **options) as launch:
        assert (found := launch.wait(timeout_s)) == code, f"exit code {found}, not {code}"
    return launch


def wait_for(question: Callable[[], Any], timeout_s: float = 60.0) -> Any:
    """The first true answer. An expensive question is asked less often, to save CPU time."""
    deadline = time.monotonic() + timeout_s
    while True:
        began_s = time.thread_time()
        if answer := question():
            return answer
        assert time.monotonic() < deadline, f"waited {timeout_s} s in vain"
        time.sleep(min(0.05, 0.005 + 20 * (time.thread_time() - began_s)))
