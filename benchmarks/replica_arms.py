"""How replica_groups.py starts its arms: ftrain's replica groups, plain DDP, torchft."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from common import FTRAIN, ROOT, TORCHRUN, Launch

JOB = ROOT / "benchmarks" / "replica_groups_job.py"
# width, layers, batch: 1 M parameters in steps of about 20 and 200 ms; 10 M, of which each layer's
# gradients are a bucket
SIZES = {"20 ms": (512, 4, 160), "200 ms": (512, 4, 2000), "10 M": (1826, 3, 16)}
LAYERS = SIZES["10 M"][1]
_PAUSE_S = 0.2  # until a supervisor notices, as long as ftrain's takes


@dataclass(frozen=True, slots=True)
class Arm:
    """One way to train in groups; ``torchft`` is a Python that has it, or empty."""

    name: str
    options: tuple[str, ...] = ()  # of ``ftrain launch``, or of the lighthouse
    torchft: str = ""
    environment: Mapping[str, str] = field(default_factory=dict)
    supervised: bool = False  # a lighthouse that died is started again
    only: str = ""  # row for which its settings matter; "": all

    @property
    def kind(self) -> str:
        """As the job names it."""
        return "torchft" if self.torchft else self.name.partition(",")[0]


def arms(torchft: str) -> list[Arm]:
    """Those that come and go, as they are and as somebody would set them who knows them."""
    impatient = Arm("ftrain, tuned", ("detection.user_stall_s=10",), only="hang")
    if not torchft:
        return [Arm("ftrain"), impatient]
    tuned = Arm(
        "torchft, tuned",
        ("--heartbeat_timeout_ms", "1000", "--join_timeout_ms", "10000"),
        torchft,
        {"TORCHFT_TIMEOUT_SEC": "10", "TORCHFT_QUORUM_RETRIES": "5"},
        supervised=True,
    )
    return [Arm("ftrain"), impatient, Arm("torchft", torchft=torchft), tuned]


class Groups:
    """One arm's processes, all in a folder, where their steps are written to."""

    def __init__(self, arm: Arm, size: str, groups: int, steps: int, folder: Path) -> None:
        self.arm, self.folder, self._groups = arm, folder, groups
        width, depth, batch = SIZES[size]
        sizes = ["--width", str(width), "--depth", str(depth), "--batch", str(batch)]
        self._job = [str(JOB), "--arm", arm.kind, *sizes, "--steps", str(steps)]
        self._job += ["--folder", str(folder)]
        self.launches: list[Launch] = []

    def start(self) -> None:
        """All of it."""
        if self.arm.torchft:
            self._port = free_port()
            self.start_lighthouse()
            for group in range(self._groups):
                self._start_torchft(group)
            return
        if self.arm.kind == "ftrain":
            options = ["--replica-groups", str(self._groups), "--run-dir", str(self.folder / "run")]
            options.append("snapshot.every_steps=1")
            command = [*FTRAIN, "launch", *options, "checkpoint=off", *self.arm.options, *self._job]
        else:
            options = ["--standalone", "--nproc-per-node", str(self._groups)]
            command = [*TORCHRUN, *options, *self._job]
        self._launch(command, "launch", {})

    def start_lighthouse(self) -> None:
        """Where the one before was."""
        program = Path(self.arm.torchft).with_name("torchft_lighthouse")
        place = ["--min_replicas", "1", "--bind", f"127.0.0.1:{self._port}"]
        self._lighthouse = self._launch(
            [program, *place, *self.arm.options], f"lighthouse-{len(self.launches)}", {}
        )

    def kill_coordinator(self) -> None:
        """SIGKILL for whoever keeps the groups together."""
        if self.arm.torchft:
            self._lighthouse.process.kill()
            self._lighthouse.process.wait()
            if self.arm.supervised:
                time.sleep(_PAUSE_S)
                self.start_lighthouse()
            return
        os.kill(find_process("fleet_coordinator", str(self.folder)), signal.SIGKILL)

    def end(self) -> None:
        """Nothing of it is left."""
        for launch in self.launches:
            if self.arm.kind != "ftrain":
                launch.process.kill()  # its ranks end with it
            launch.end()

    def tail(self) -> str:
        """What they said last."""
        return "\n".join(f"--- {one.run_dir.name}\n{one.tail(8)}" for one in self.launches)

    def _start_torchft(self, group: int) -> None:
        place = {
            "REPLICA_GROUP_ID": str(group),
            "NUM_REPLICA_GROUPS": str(self._groups),
            "TORCHFT_LIGHTHOUSE": f"http://127.0.0.1:{self._port}",
            **self.arm.environment,
        }
        runner = [self.arm.torchft, "-m", "torch.distributed.run"]
        options = ["--master-port", str(free_port()), "--nproc-per-node", "1"]
        self._launch(
            [*runner, *options, "--max-restarts", "9", *self._job], f"group-{group}", place
        )

    def _launch(
        self, command: Sequence[str | Path], name: str, environment: dict[str, str]
    ) -> Launch:
        launch = Launch(command, self.folder / name, {"OMP_NUM_THREADS": "1", **environment})
        self.launches.append(launch)
        return launch


@contextlib.contextmanager
def running(arm: Arm, size: str, groups: int, steps: int, folder: Path) -> Iterator[Groups]:
    """An arm for the length of a ``with`` block."""
    found = Groups(arm, size, groups, steps, folder)
    try:
        found.start()
        yield found
    finally:
        found.end()


def find_process(*words: str) -> int:
    """The one whose command line has all words; LookupError."""
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            line = path.read_text(errors="replace")
            if all(word in line for word in words):
                return int(path.parent.name)
    raise LookupError(f"there is no process {' '.join(words)}")


def free_port() -> int:
    """One that nobody listens on now."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])
