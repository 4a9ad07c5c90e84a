"""What ftrain costs a job on one GPU, and how long that job's restart takes.

::

    python benchmarks/one_gpu.py
    python benchmarks/one_gpu.py --size tiny --compiler aot_eager --output tiny.json

The job is a LLaMA with 13 GB of state, which is one GPU's share of an 8B model on eight.

Arms   torchrun: first without saves, which is the baseline, and then with async DCP.
       ftrain: default settings.  every-step: ftrain with snapshot.every_steps=1.
Modes  eager, which also runs with an .item() in each layer; compiled, layer by layer.

The arms torchrun and ftrain end with a SIGKILL and a restart. The results are written after each
launch. docs/reference/benchmarks.md has the method.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import math
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from itertools import pairwise
from pathlib import Path
from statistics import fmean, median, stdev

import torch
from common import (
    FTRAIN,
    RESULTS,
    TORCHRUN,
    Launch,
    LaunchError,
    Record,
    machine,
    print_records,
    print_table,
)
from summaries import to_json

from ftrain.comms.monitoring.events import read_events

JOB = Path(__file__).with_name("one_gpu_job.py")
RATES = Path(__file__).with_name("one_gpu_rates.py")
LAUNCHERS = {
    "torchrun": (*TORCHRUN, "--standalone", "--max-restarts=1", "--monitor-interval=0.1"),
    "ftrain": (*FTRAIN, "launch", "--run-dir=run"),
    "every-step": (*FTRAIN, "launch", "--run-dir=run", "snapshot.every_steps=1"),
}
MODES = ("eager", "compiled")
MODELS = {
    "1b": {  # TinyLlama's shape
        "hidden_size": 2048,
        "intermediate_size": 5632,
        "num_hidden_layers": 22,
        "num_attention_heads": 32,
        "num_key_value_heads": 4,
        "vocab_size": 32000,
        "max_position_embeddings": 4096,
    },
    "tiny": {
        "hidden_size": 32,
        "intermediate_size": 64,
        "num_hidden_layers": 2,
        "num_attention_heads": 2,
        "vocab_size": 128,
        "max_position_embeddings": 16,
    },
}
RATE_BYTES = {"1b": 2 << 30, "tiny": 1 << 20}
STATE_BYTES = 12  # of a parameter: its weight and AdamW's two moments, in float32
WARM_UP_STEPS = 8  # in which ftrain also allocates and pins its memory
PARTS = ("imports", "context", "NCCL", "model", "restore", "first step")  # of a restart


# ---- figures from step records


def step_times(ends: Sequence[Record]) -> Record:
    """The steps between these consecutive ends. ``error_s`` is the mean's standard error."""
    seconds = [(after["t_ns"] - before["t_ns"]) / 1e9 for before, after in pairwise(ends)]
    error_s = stdev(seconds) / math.sqrt(len(seconds))
    return {"mean_s": fmean(seconds), "error_s": error_s, "median_s": median(seconds)}


def save_cost(ends: Sequence[Record], saved: Record, step_s: float) -> Record:
    """How much later than without it the first step after a completed DCP save has ended."""
    before = next(end for end in ends if end["step"] == saved["step"] - 1)
    after = next(end for end in ends if end["t_ns"] > saved["t_ns"])
    usual_s = (after["step"] - before["step"]) * step_s
    return {
        "lost_s": (after["t_ns"] - before["t_ns"]) / 1e9 - usual_s,
        "write_s": (saved["t_ns"] - before["t_ns"]) / 1e9,
        "writer": saved["writer"],
    }


def restart_parts(killed_ns: int, marks: Sequence[Record], first: Record) -> dict[str, float]:
    """The seconds of each part, from a kill until the end of the new process's ``first`` step."""
    ends_ns = {mark["mark"]: mark["t_ns"] for mark in marks if mark["pid"] == first["pid"]}
    ends_ns["first step"] = first["t_ns"]
    spans = pairwise([killed_ns, *(ends_ns[part] for part in PARTS)])
    return {part: (end - begin) / 1e9 for part, (begin, end) in zip(PARTS, spans, strict=True)}


# ---- running


class Run:
    """Steers one launch through its measurements."""

    def __init__(self, launch: Launch, args: argparse.Namespace) -> None:
        self._launch = launch
        self._folder = launch.run_dir
        self._steps: int = args.steps
        self._patience_s: float = args.patience_s

    def marks(self, name: str | None = None) -> list[Record]:
        """The job's records of its starts and saves, or those with this name."""
        lines = (self._folder / "marks.jsonl").read_text().split("\n")[:-1]
        return [mark for mark in map(json.loads, lines) if name in (None, mark["mark"])]

    def events(self, kind: str) -> list[str]:
        """The texts of these events in ftrain's log."""
        events = read_events(self._folder / "run" / "events.jsonl")
        return [event["text"] for event in events if event["kind"] == kind]

    def wait_for(self, wanted: Callable[[list[Record]], bool]) -> list[Record]:
        """The ends of all steps, once they are as wanted."""
        return self._launch.wait_for(wanted, self._patience_s)

    def advance(self, steps: int) -> list[Record]:
        """Wait for so many more steps, and return their ends."""
        done = len(self._launch.records())
        return self.wait_for(lambda ends: len(ends) >= done + steps)[done : done + steps]

    def time_steps(self, *, item: bool = False) -> Record:
        """Time a series of steps, after one in which the job may not have seen ``item`` yet."""
        switch = self._folder / "item"
        if item:
            switch.touch()
        ends = self.advance(self._steps + 2)[1:]
        switch.unlink(missing_ok=True)
        if any(end["item"] != item or end["pid"] != ends[0]["pid"] for end in ends[1:]):
            raise LaunchError(f"the timed steps are not all alike:\n{self._launch.tail()}")
        return step_times(ends)

    def save(self, step_s: float) -> Record:
        """Have the job save with DCP, and return the cost."""
        count = len(self.marks("saved"))
        (self._folder / "save").touch()
        self.wait_for(lambda _: len(self.marks("saved")) > count)
        saved = self.marks("saved")[-1]
        if saved["error"]:
            raise LaunchError(f"DCP failed with {saved['error']}:\n{self._launch.tail()}")
        return save_cost(
            self.wait_for(lambda ends: ends[-1]["t_ns"] > saved["t_ns"]), saved, step_s
        )

    def kill(self, step_s: float) -> Record:
        """Kill the rank in the middle of a step, and time its restart."""
        pid = self.advance(1)[-1]["pid"]
        time.sleep(step_s / 2)
        killed_ns = time.monotonic_ns()
        os.kill(pid, signal.SIGKILL)
        ends = self.wait_for(lambda ends: ends[-1]["pid"] != pid)
        last, first = next(pair for pair in pairwise(ends) if pair[1]["pid"] != pid)
        if first["step"] == 0:
            raise LaunchError(f"the job began again at step 0:\n{self._launch.tail()}")
        parts = restart_parts(killed_ns, self.marks(), first)
        repeated = last["step"] + 1 - first["step"]
        return {"total_s": sum(parts.values()), "parts_s": parts, "repeated_steps": repeated}


def measure(run: Run, arm: str, mode: str) -> Record:
    """One launch."""
    run.advance(WARM_UP_STEPS)
    if arm == "ftrain":  # until then, every step gets a snapshot
        run.wait_for(lambda _: bool(run.events("schedule")))
    found = {"steps": run.time_steps(), "gpu_mb": torch.cuda.device_memory_used(0) / 1e6}
    found["state_gb"] = STATE_BYTES * run.marks("model")[0]["parameters"] / 1e9
    step_s = found["steps"]["median_s"]
    if mode == "eager" and arm != "ftrain":
        found["item_steps"] = run.time_steps(item=True)
    if arm == "torchrun":
        found["first_save"] = run.save(step_s)  # it also allocates, pins and starts the writer
        found["save"] = run.save(step_s)
    if arm == "ftrain":
        found["schedule"] = run.events("schedule")[-1]
    if arm != "every-step":
        found["restart"] = run.kill(step_s)
    return found


def launch_and_measure(arm: str, mode: str, args: argparse.Namespace, top: Path) -> Record:
    """Run one launch in a folder of its own, and keep only its logs and records."""
    folder = Path(tempfile.mkdtemp(prefix=f"{mode}-{arm}-", dir=top))
    (folder / "steps").mkdir()
    command = [*LAUNCHERS[arm], JOB, folder, f"--batch={args.batch}"]
    command += [f"--model={json.dumps(MODELS[args.size])}"]
    command += [f"--compiler={args.compiler}"] * (mode == "compiled")
    command += ["--ftrain"] * (arm != "torchrun")
    environment = {"TORCHINDUCTOR_CACHE_DIR": str(top / "inductor"), "HF_HUB_OFFLINE": "1"}
    launch = Launch(command, folder, environment)
    try:
        found = measure(Run(launch, args), arm, mode)
    finally:
        launch.kill()  # a stop would take the time to save
        for saved in (folder / "dcp", folder / "run" / "checkpoints"):
            shutil.rmtree(saved, ignore_errors=True)
    launch_s = (time.monotonic_ns() - launch.began_ns) / 1e9
    return {"mode": mode, "arm": arm, **found, "launch_s": launch_s}


def measure_rates(size: str) -> dict[str, float]:
    """In a process that ends, so that its GPU memory is not counted as a job's."""
    words = [sys.executable, RATES, str(RATE_BYTES[size])]
    return json.loads(subprocess.run(words, check=True, stdout=subprocess.PIPE).stdout)


# ---- reporting


def show(results: Record) -> None:
    """Print the rates, the steps, the saves and the restarts."""
    rates, records = results["rates"], results["records"]
    torchrun = {record["mode"]: record for record in records if record["arm"] == "torchrun"}

    def versus(cell: Callable[[Record, Record], str]) -> Callable[[Record], str]:
        return lambda r: cell(r, torchrun[r["mode"]]) if r["mode"] in torchrun else ""

    def slower(key: str, statistic: str) -> Callable[[Record], str]:
        def cell(ours: Record, theirs: Record) -> str:
            if key not in ours or ours is theirs:
                return ""
            return f"{ours[key][statistic] / theirs[key][statistic] - 1:+.2%}"

        return versus(cell)

    def mean_ms(key: str) -> Callable[[Record], str]:
        text = "{:.1f} ± {:.1f}".format
        return lambda r: text(1e3 * r[key]["mean_s"], 1e3 * r[key]["error_s"]) if key in r else ""

    def part_s(part: str) -> Callable[[Record], str]:
        return lambda r: f"{r['restart']['parts_s'][part]:.2f}"

    print_table("Rates", ["operation", "GB/s"], list(rates.items()))
    names = [("mode", lambda r: r["mode"]), ("arm", lambda r: r["arm"])]
    steps = [
        ("mean", mean_ms("steps")),
        ("slower", slower("steps", "mean_s")),
        ("median slower", slower("steps", "median_s")),
        ("with .item()", mean_ms("item_steps")),
        ("slower", slower("item_steps", "mean_s")),
        ("more GPU memory, MB", versus(lambda r, base: f"{r['gpu_mb'] - base['gpu_mb']:.0f}")),
    ]
    print_records("A step, in ms; torchrun saves nothing", [*names, *steps], records)
    saves = [
        ("lost", lambda r: f"{r['save']['lost_s']:.3f}"),
        ("lost by the first", lambda r: f"{r['first_save']['lost_s']:.3f}"),
        ("until written", lambda r: f"{r['save']['write_s']:.2f}"),
        ("writer", lambda r: r["save"]["writer"]),
    ]
    print_records("An async DCP save, in s", [*names, *saves], list(torchrun.values()))
    restarts = [
        *((part, part_s(part)) for part in PARTS),
        ("total", lambda r: f"{r['restart']['total_s']:.2f}"),
        (
            "of torchrun's",
            versus(lambda r, base: f"{r['restart']['total_s'] / base['restart']['total_s']:.2f}"),
        ),
        ("a copy of the state", lambda r: f"{r['state_gb'] / rates['to the GPU']:.2f}"),
    ]
    killed = [record for record in records if "restart" in record]
    print_records("From a kill to the next step's end, in s", [*names, *restarts], killed)


def parse(words: Sequence[str] | None) -> argparse.Namespace:
    """The command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--size", choices=MODELS, default="1b")
    add("--arms", nargs="+", choices=LAUNCHERS, default=list(LAUNCHERS))
    add("--modes", nargs="+", choices=MODES, default=list(MODES))
    add("--batch", type=int, default=4, help="sequences in a step")
    add("--steps", type=int, default=20, help="in each timed series")
    add("--compiler", default="inductor", help="a backend of torch.compile")
    add("--patience-s", type=float, default=120, help="for each wait, until a launch has failed")
    add("--dir", type=Path, help="a folder for the checkpoints, in which the logs stay")
    add("--output", type=Path, help="needed with the other options; default: results/one_gpu.json")
    args = parser.parse_args(words)
    if args.batch < 1 or args.steps < 2:
        parser.error("--batch must be at least 1, and --steps at least 2")
    settings = ("size", "arms", "modes", "batch", "steps", "compiler")
    if not args.output and any(vars(args)[key] != parser.get_default(key) for key in settings):
        parser.error("results/one_gpu.json is for a whole run with the defaults: add --output FILE")
    if not torch.cuda.device_count():
        parser.error("this benchmark needs a CUDA GPU, and torch finds none")
    return args


def main(words: Sequence[str] | None = None) -> Record:
    """Measure, write and print; fails at the end if a launch did."""
    args = parse(words)
    output = args.output or RESULTS / "one_gpu.json"
    settings = {key: vars(args)[key] for key in ("size", "batch", "steps", "compiler")}
    results = {"machine": machine(), "settings": settings, "rates": measure_rates(args.size)}
    results["records"], failed = [], []
    with contextlib.ExitStack() as stack:
        top = Path(args.dir or stack.enter_context(tempfile.TemporaryDirectory())).resolve()
        for folder in (top, output.parent):
            folder.mkdir(parents=True, exist_ok=True)
        for mode, arm in ((mode, arm) for mode in args.modes for arm in args.arms):
            try:
                results["records"].append(record := launch_and_measure(arm, mode, args, top))
            except LaunchError as error:
                failed.append(f"{mode} {arm}")
                print(f"{failed[-1]} failed: {error}", flush=True)
                continue
            output.write_text(to_json(results))
            print(f"{mode} {arm}: measured in {record['launch_s']:.0f} s", flush=True)
    show(results)
    if failed:
        raise SystemExit(f"failed: {', '.join(failed)}")
    print(f"\nwritten to {output}")
    return results


if __name__ == "__main__":
    main()
