"""One run of ``time_to_finish.py``: a launch for each host, a spare host, and the faults.

On a cluster a spare has its own cores. Here it would slow the ranks down while it prepares, so the
ranks wait for it a few steps after the start and after each fault, and record how long they did.

torchrun has no idle spare, because an agent too many makes the others restart again and again after
a failure. Its replacement is launched at the moment of the loss.
"""

from __future__ import annotations

import itertools
import os
import signal
import socket
import sys
import sysconfig
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from common import FTRAIN, TORCHRUN, Launch, LaunchError, Record, StepFiles

from ftrain.comms.monitoring.events import read_events
from ftrain.launch.reporting.local_nodes import read_nodes
from ftrain.recovery.process_usage import usage_of

JOB = Path(__file__).with_name("time_to_finish_job.py")
CACHE = Path(tempfile.gettempdir()) / f"time-to-finish-{os.getuid()}"
NODES = 2  # with one rank each
TEXT_BYTES = 1_000_000
RECOVERY_STEPS = 6  # from a fault's step on, which count towards its cost
QUIET_S, QUIET_CORES = 2.0, 0.08  # a spare is ready when it has used less than this for so long
ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "HF_HUB_OFFLINE": "1",
    "PYTHON_EXEC": sys.executable,  # NVRx's launcher may be in another environment than the ranks
}


@dataclass(frozen=True)
class Fault:
    """It strikes at ``fraction`` of the step after ``step``."""

    kind: str  # rank | node | drain
    step: int
    fraction: float


@dataclass(frozen=True)
class Job:
    """What is run, and how."""

    arm: str
    compiled: bool
    steps: int
    faults: Sequence[Fault] = ()
    spare_step: int = 0  # before which the first spare joins; 0: no spares
    save_every: int = 0
    overrides: Sequence[str] = ()  # for ftrain
    nvrx: str = "ft_launcher"
    spare_timeout_s: float = 0.0
    patience_s: float = 300.0

    @property
    def uses_ftrain(self) -> bool:
        """Whether ``ftrain launch`` runs it."""
        return self.arm in ("ftrain", "in-place")


def prepare_corpus() -> Path:
    """A folder with some of the standard library's source, and a BPE tokenizer trained on it."""
    folder = CACHE / "corpus"
    if not (folder / "tokenizer.json").exists():
        from tokenizers import ByteLevelBPETokenizer

        folder.mkdir(parents=True, exist_ok=True)
        sources = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
        text = b"".join(path.read_bytes() for path in sources)[:TEXT_BYTES]
        (folder / "text.txt").write_text(text.decode(errors="ignore"), encoding="utf-8")
        tokenizer = ByteLevelBPETokenizer()
        tokenizer.train([str(folder / "text.txt")], vocab_size=4096, show_progress=False)
        tokenizer.save(str(folder / "tokenizer.json"))
    return folder


def command(job: Job, folder: Path, host: int, port: int) -> list[str | Path]:
    """The launch on one host. Host 0 has the rendezvous, and is never lost."""
    script = [JOB, prepare_corpus(), folder, f"--steps={job.steps}", *["--compile"] * job.compiled]
    options = ["--nproc-per-node=1", f"--rdzv-endpoint=127.0.0.1:{port}", "--rdzv-id=benchmark"]
    if job.uses_ftrain:
        options += [f"--nnodes={NODES}", "--spares=1", f"--node-rank={host}"]
        options += [f"--run-dir={folder / 'run'}"]
        options += ["recovery.in_place=true"] * (job.arm == "in-place")
        if any(fault.kind == "drain" for fault in job.faults):
            options += ["launch.drain=true", "launch.stop_grace_s=240"]
        return [*FTRAIN, "launch", *options, *job.overrides, *script, "--ftrain"]
    options += ["--rdzv-backend=c10d", "--max-restarts=100", "--monitor-interval=0.1"]
    options += [f"--local-addr=127.0.0.{host + 1}"]  # NVRx tells nodes apart by their addresses
    script += [f"--save-every={job.save_every}"]
    store = f"--rdzv-conf=is_host={int(host == 0)}"
    if job.arm == "nvrx":  # nodes above the minimum are its hot spares
        return [job.nvrx, f"--nnodes={NODES}:{NODES + 1}", store, *options, *script]
    # With the default heartbeat, torchrun waits 15 s for a lost node instead of 3 s.
    return [*TORCHRUN, f"--nnodes={NODES}", f"{store},keep_alive_interval=1", *options, *script]


def step_ends(records: Sequence[Record]) -> list[Record]:
    """One record for each time that all ranks completed a step, with their ``pids`` by rank."""
    ends: list[Record] = []
    newest: dict[int, Record] = {}
    for record in records:
        newest[record["rank"]] = record
        ranks = [one for _, one in sorted(newest.items()) if one["step"] == record["step"]]
        if len(ranks) == NODES:
            waits = {key: max(one.get(key, 0.0) for one in ranks) for key in ("held_s", "save_s")}
            ends.append(record | waits | {"pids": [one["pid"] for one in ranks]})
            newest.clear()
    return ends


class Run:
    """The hosts of one job."""

    def __init__(self, job: Job, folder: Path) -> None:
        self.job, self.folder = job, folder
        self.records = StepFiles(folder).read
        self.began_ns = 0
        self.faults: list[Record] = []
        self._hosts: dict[int, Launch] = {}
        self._started: list[Launch] = []
        self._spare, self._spare_since_ns = NODES, 0
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self._port = probe.getsockname()[1]

    def finish(self) -> None:
        """Run the job to its last step, and leave no process behind."""
        (self.folder / "steps").mkdir(parents=True)
        prepare_corpus()
        try:
            self._train()
        finally:
            for launch in self._started:
                launch.kill()

    def events(self, kind: str) -> list[Record]:
        """From ftrain's log."""
        return [e for e in read_events(self.folder / "run" / "events.jsonl") if e["kind"] == kind]

    def _train(self) -> None:
        job = self.job
        if job.spare_step:
            self._hold(job.spare_step).touch()
        self.began_ns = time.monotonic_ns()
        for host in range(NODES):
            self._start(host)
        if job.spare_step:
            self._prepare_spare(job.spare_step)
        for fault in job.faults:
            # In place, a killed rank can move to the spare, and its node then becomes the spare.
            new_spare = fault.kind == "node" or (fault.kind, job.arm) == ("rank", "in-place")
            hold_step = fault.step + RECOVERY_STEPS + 1
            if holds := job.spare_step and new_spare and fault is not job.faults[-1]:
                self._hold(hold_step).touch()
            self._inject(fault)
            if holds:
                self._prepare_spare(hold_step)
        self._reach(job.steps - 1)

    def _hold(self, step: int) -> Path:
        return self.folder / f"hold-{step}"

    def _start(self, host: int, *, spare: bool = False) -> None:
        place = self.folder / f"launch{len(self._started)}"
        # ftrain brings compiled code to a new host. The others get a cache on a shared disk.
        cache = (place if spare and self.job.uses_ftrain else CACHE) / "inductor"
        environment = ENVIRONMENT | {"TORCHINDUCTOR_CACHE_DIR": str(cache)}
        if self.job.arm == "torchrun":  # with one store for all starts, many restarts fail
            environment["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
        words = command(self.job, self.folder, host, self._port)
        self._hosts[host] = Launch(words, place, environment)
        self._started.append(self._hosts[host])

    def _reach(self, step: int) -> list[Record]:
        """Wait for the end of ``step``. Polls seldom before that, as the job needs the cores."""
        count, changed_s = 0, time.monotonic()
        while True:
            ended = [one for one in self._hosts.values() if one.process.poll() is not None]
            ends = step_ends(self.records())
            left = step - (ends[-1]["step"] if ends else -1)
            if left <= 0:
                return ends
            if len(ends) > count:
                count, changed_s = len(ends), time.monotonic()
            if ended:
                raise LaunchError(f"a host ended before step {step}:\n{ended[0].tail()}")
            if time.monotonic() > changed_s + self.job.patience_s:
                tails = "\n\n".join(launch.tail() for launch in self._hosts.values())
                raise LaunchError(f"no step for {self.job.patience_s:g} s:\n{tails}")
            time.sleep(min(1.0, 0.02 + 0.05 * (left - 1)))

    def _host_of(self, pid: int) -> int:
        for host, launch in self._hosts.items():
            if pid in usage_of(launch.process.pid).processes:
                return host
        raise LaunchError(f"rank process {pid} has ended by itself:\n{self._hosts[0].tail()}")

    def _prepare_spare(self, step: int) -> None:
        """Replace a missing host, and let the ranks go on to ``step`` when the spare is ready."""
        working = {self._host_of(pid) for pid in self._reach(step - 1)[-1]["pids"]}
        (spare,) = set(range(NODES + 1)) - working
        if spare not in self._hosts:
            self._spare_since_ns = time.monotonic_ns()
            self._start(spare, spare=True)
        elif spare != self._spare:
            self._spare_since_ns = self.faults[-1]["t_ns"]
        self._spare = spare
        launch, began_s = self._hosts[spare], time.monotonic()
        timeout_s = self.job.spare_timeout_s if self.job.arm == "in-place" else 0.0
        while (waited_s := time.monotonic() - began_s) < self.job.patience_s:
            before_ns = usage_of(launch.process.pid).cpu_ns
            time.sleep(QUIET_S)
            cores = (usage_of(launch.process.pid).cpu_ns - before_ns) / 1e9 / QUIET_S
            if launch.process.poll() is not None:
                raise LaunchError(f"the spare ended:\n{launch.tail()}")
            if cores < QUIET_CORES and (waited_s >= timeout_s or self._spare_is_warm()):
                break
        self._hold(step).unlink()

    def _spare_is_warm(self) -> bool:
        return any(e["monotonic_ns"] > self._spare_since_ns for e in self.events("spare_warm"))

    def _inject(self, fault: Fault) -> None:
        """Strike the last rank that is not on host 0."""
        ends = self._reach(fault.step - 2)  # so that looking at the job doesn't delay the fault
        host, pid = [(h, pid) for pid in ends[-1]["pids"] if (h := self._host_of(pid))][-1]
        facts: Record = {"kind": fault.kind, "pid": pid}
        if self.job.uses_ftrain:
            ranks = [r for n in read_nodes(self.folder / "run") for r in n.ranks]
            for rank in (one for one in ranks if one.pid == pid):
                facts["settled"] = rank.overhead > 0  # it is 0 until the interval is chosen
                facts["snapshot_every"] = rank.snapshot_every_steps
        if self.job.arm == "in-place":
            facts["spare_warm"] = self._spare_is_warm()
        times_ns = [end["t_ns"] for end in self._reach(fault.step)[-RECOVERY_STEPS:]]
        step_ns = median(after - before for before, after in itertools.pairwise(times_ns))
        time.sleep(max(0.0, times_ns[-1] + fault.fraction * step_ns - time.monotonic_ns()) / 1e9)
        self.faults.append(facts | {"t_ns": time.monotonic_ns()})
        if fault.kind == "rank":
            os.kill(pid, signal.SIGKILL)
        elif fault.kind == "node":
            self._hosts.pop(host).kill()
            if not self.job.spare_step:
                self._start(host)
        else:
            self._hosts.pop(host).process.terminate()
