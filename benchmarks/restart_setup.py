"""``restart.py --setup``: the pause of a script with a real set-up, beside torchrun's.

The pause after a kill lasts until both ranks have completed a step of a new generation. That of a
planned move is the longest gap between two steps, minus a median step. torchrun runs last, on the
compile caches that ftrain's launches have filled, and passes each step at which one of them ended,
so that the weights can be compared.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import random
import secrets
import signal
import socket
import sysconfig
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median

from common import (
    FTRAIN,
    TORCHRUN,
    Launch,
    LaunchError,
    Record,
    StepFiles,
    launched,
    median_step_s,
    print_table,
    stored_results,
    write_results,
)
from summaries import summary

from ftrain.comms.environment import SECRET_VARIABLE
from ftrain.comms.events import read_events
from ftrain.recovery.node_file import NodeFile, read_node_files

JOB = Path(__file__).with_name("restart_setup_job.py")
RANKS = 2
TEXT_BYTES = 1_000_000
STEPS_BETWEEN = 12  # at least, from a start to the next fault
PATIENCE_S = 600  # a cold compilation included
ENVIRONMENT = {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}


@dataclass(frozen=True)
class Case:
    """What is trained, and what happens to it."""

    fault: str  # "rank" or "node" is killed, or "drain"; the last two in place, with a spare
    compiled: bool
    target: int  # the pause should be at most torchrun's divided by this


CASES = {
    "eager": Case("rank", False, 5),
    "compiled": Case("rank", True, 3),
    "failure": Case("node", False, 10),
    "move": Case("drain", False, 20),
    "failure-compiled": Case("node", True, 10),
    "move-compiled": Case("drain", True, 20),
}
DEFAULT_CASES = ("eager", "compiled", "failure", "move")


@dataclass
class Outcome:
    """Of one launch."""

    pauses_s: list[float] = field(default_factory=list)
    step_s: float = 0.0
    digests: dict[int, str] = field(default_factory=dict)  # of the weights, by step
    incidents: list[Record] = field(default_factory=list)


def prepare_corpus() -> Path:
    """A folder with some of the standard library's source, and a BPE tokenizer trained on it."""
    folder = Path(tempfile.gettempdir()) / f"restart-corpus-{os.getuid()}"
    if not (folder / "tokenizer.json").exists():
        from tokenizers import ByteLevelBPETokenizer

        folder.mkdir(exist_ok=True)
        sources = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
        text = b"".join(path.read_bytes() for path in sources)[:TEXT_BYTES]
        (folder / "text.txt").write_text(text.decode(errors="ignore"), encoding="utf-8")
        tokenizer = ByteLevelBPETokenizer()
        tokenizer.train([str(folder / "text.txt")], vocab_size=4096, show_progress=False)
        tokenizer.save(str(folder / "tokenizer.json"))
    return folder


def step_ends(records: Sequence[Record]) -> list[Record]:
    """The last rank's record of each step that all ranks completed in one generation."""
    ranks: dict[tuple[int, int], set[int]] = {}
    ends = []
    for record in records:
        done = ranks.setdefault((record["epoch"], record["step"]), set())
        done.add(record["rank"])
        if len(done) == RANKS:
            ends.append(record)
    return ends


def pause_s(ends: Sequence[Record], epoch: int, fault_ns: int, step_s: float | None) -> float:
    """The pause after a fault in generation ``epoch``; with ``step_s``, of a planned move."""
    resumed = next(index for index, end in enumerate(ends) if end["epoch"] > epoch)
    if step_s is None:
        return float(ends[resumed]["t_ns"] - fault_ns) / 1e9
    pairs = itertools.pairwise(end["t_ns"] for end in ends[: resumed + STEPS_BETWEEN])
    return float(max(after - before for before, after in pairs if after > fault_ns)) / 1e9 - step_s


class Job:
    """A running job, whose first launch outlives every fault."""

    def __init__(self, launch: Launch, folder: Path) -> None:
        self.launch, self.folder = launch, folder
        self.records = StepFiles(folder).read
        self.outcome = Outcome()

    def wait(self, condition: Callable[[], object]) -> None:
        """Looks seldom, because the job needs the cores."""
        deadline = time.monotonic() + PATIENCE_S
        while not condition():
            if self.launch.process.poll() is not None or time.monotonic() > deadline:
                raise LaunchError(f"the job ended or stands still:\n{self.launch.tail()}")
            time.sleep(0.2)

    def train(self, after_epoch: int) -> list[Record]:
        """Wait for some steps of a later generation."""

        def trained() -> bool:
            epochs = [end["epoch"] for end in step_ends(self.records())]
            return epochs.count(max([after_epoch + 1, *epochs])) >= STEPS_BETWEEN

        self.wait(trained)
        return step_ends(self.records())

    def measure(
        self, fault: Callable[[], None], trials: int, settle_s: float, *, planned: bool = False
    ) -> None:
        """Cause the fault ``trials`` times, each at a random moment of a step."""
        ends, chance = self.train(-1), random.Random(0)
        for _ in range(trials):
            time.sleep(settle_s)
            step_s = self.outcome.step_s = median_step_s(self.records())
            time.sleep(chance.random() * step_s)
            epoch, fault_ns = ends[-1]["epoch"], time.monotonic_ns()
            fault()
            ends = self.train(epoch)
            self.outcome.pauses_s.append(
                pause_s(ends, epoch, fault_ns, step_s if planned else None)
            )

    def collect_digests(self, steps: Sequence[int]) -> None:
        """Wait until the script has passed these steps."""
        for step in steps:
            self.wait((self.folder / f"digest-{step}").exists)
            self.outcome.digests[step] = (self.folder / f"digest-{step}").read_text()


def script(folder: Path, compiled: bool, digest_steps: Sequence[int] = ()) -> list[str | Path]:
    """The script and its arguments."""
    folder.mkdir()
    (folder / "digest-steps").write_text(" ".join(map(str, digest_steps)))
    return [JOB, prepare_corpus(), folder, *["--compile"] * compiled]


def run_torchrun(
    folder: Path, compiled: bool, digest_steps: Sequence[int], args: argparse.Namespace
) -> Outcome:
    """With a new store for each start, without which it often does not come back."""
    options = (f"--nproc-per-node={RANKS}", "--max-restarts=100", "--standalone")
    command = [*TORCHRUN, *options, *script(folder, compiled, digest_steps), "--torchrun"]
    environment = ENVIRONMENT | {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
    with launched(command, folder, environment) as launch:
        job = Job(launch, folder)
        job.measure(lambda: os.kill(job.records()[-1]["pid"], signal.SIGKILL), args.trials, 0)
        job.collect_digests(digest_steps)
    return job.outcome


def run_ftrain(folder: Path, case: Case, args: argparse.Namespace) -> Outcome:
    """One node with both ranks, or a launch for each of two nodes and a spare."""
    program = [*args.set, *script(folder, case.compiled)]
    command = [*FTRAIN, "launch", f"--run-dir={folder}", "snapshot.every_steps=1"]
    if case.fault == "rank":
        command += [f"--nproc-per-node={RANKS}"]
    else:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            command += [f"--rdzv-endpoint=127.0.0.1:{probe.getsockname()[1]}", "--run-id=restart"]
        command += [f"--nnodes={RANKS}", "--nproc-per-node=1", "--spares=1"]
        command += ["recovery.in_place=true", "launch.drain=true", "launch.stop_grace_s=240"]
    environment = ENVIRONMENT | {SECRET_VARIABLE: secrets.token_hex(32)}
    hosts: dict[int, Launch] = {}

    def start_host(node: int) -> None:
        own = [f"--node-rank={node}"] * (case.fault != "rank")
        place = Path(tempfile.mkdtemp(prefix=f"host{node}-", dir=folder))
        hosts[node] = stack.enter_context(launched([*command, *own, *program], place, environment))

    def last_ranks_node() -> NodeFile:
        nodes = [n for n in read_node_files(folder) if any(r.rank == RANKS - 1 for r in n.ranks)]
        return max(nodes, key=lambda node: node.epoch)

    def fault() -> None:
        node = last_ranks_node()
        if case.fault == "drain":
            hosts[node.node].process.terminate()
            job.wait(lambda: hosts[node.node].process.poll() is not None)
            job.train(node.epoch)
            start_host(node.node)  # the next spare
            return
        for pid in node.pids if case.fault == "node" else [node.ranks[-1].pid]:
            with contextlib.suppress(ProcessLookupError):  # it died with its agent
                os.kill(pid, signal.SIGKILL)

    with contextlib.ExitStack() as stack:
        for node in range(1 if case.fault == "rank" else RANKS + 1):
            start_host(node)
        job = Job(hosts[0], folder)
        settle_s = args.settle_s * (1 if case.fault == "rank" else 3)
        job.measure(fault, args.trials, settle_s, planned=case.fault == "drain")
        last = job.records()[-1]["step"] + STEPS_BETWEEN
        (folder / "digest-steps").write_text(str(last))
        job.collect_digests([last])
        events = read_events(folder / "events.jsonl")
        job.outcome.incidents = [event for event in events if event["kind"] == "incident"]
    return job.outcome


def compare(ours: Outcome, theirs: Outcome) -> Record:
    """What the result file keeps of a case."""
    return {
        "pause_s": summary(ours.pauses_s),
        "torchrun_pause_s": summary(theirs.pauses_s),
        "share": median(ours.pauses_s) / median(theirs.pauses_s),
        "step_s": ours.step_s,
        "in_place": sum(bool(incident.get("in_place")) for incident in ours.incidents),
        "incidents": len(ours.incidents),
        "same_weights": ours.digests.items() <= theirs.digests.items(),
    }


def show(name: str, outcome: Outcome) -> None:
    """Each pause, and the incidents' own account."""
    pauses = ", ".join(f"{seconds:.2f}" for seconds in outcome.pauses_s)
    print(f"{name}: pauses of {pauses} s; a step takes {outcome.step_s:.2f} s", flush=True)
    for incident in outcome.incidents:
        phases = {phase: round(seconds, 2) for phase, seconds in incident["phases_s"].items()}
        path = "in place" if incident.get("in_place") else "restart"
        print(f"  {path}: {incident['text']} {json.dumps(phases)}", flush=True)


def main(args: argparse.Namespace) -> None:
    """Run the chosen cases, then torchrun for them; print the table and write the result file."""
    cases = {name: CASES[name] for name in args.setup or DEFAULT_CASES}
    ours: dict[str, Outcome] = {}
    theirs: dict[bool, Outcome] = {}
    with tempfile.TemporaryDirectory(prefix="ftrain-restart-", dir=args.dir) as top:
        for name, case in cases.items():
            ours[name] = run_ftrain(Path(top, name).resolve(), case, args)
            show(name, ours[name])
        kinds = {case.compiled for case in cases.values()}
        for compiled in sorted(kinds) if args.arms is None or "torchrun" in args.arms else ():
            same = [ours[name] for name, case in cases.items() if case.compiled == compiled]
            steps = [step for outcome in same for step in outcome.digests]
            name = "torchrun-compiled" if compiled else "torchrun"
            theirs[compiled] = run_torchrun(Path(top, name).resolve(), compiled, steps, args)
            show(name, theirs[compiled])
    if not theirs:
        return
    results = {name: compare(ours[name], theirs[case.compiled]) for name, case in cases.items()}
    rows = [
        (
            name,
            median(ours[name].pauses_s),
            median(theirs[case.compiled].pauses_s),
            f"1/{1 / results[name]['share']:.1f}",
            f"1/{case.target}",
            f"{results[name]['in_place']} of {results[name]['incidents']}",
            "equal" if results[name]["same_weights"] else "DIFFERENT",
        )
        for name, case in cases.items()
    ]
    head = ("", "ftrain", "torchrun", "share", "target", "in place", "weights")
    print_table("restart of a script with a real set-up: median pause in s", head, rows)
    if not all(result["same_weights"] for result in results.values()):
        raise SystemExit("the final weights differ from torchrun's")
    write_results("restart_setup", stored_results("restart_setup") | results)
