"""The goodput of one Hugging Face Trainer job under kills: ftrain, torchrun and NVRx's launcher.

::

    python benchmarks/goodput.py                          # about 8 minutes on 2 cores
    python benchmarks/goodput.py --kills 12 --mtbf-s 40 --pairs 40

overhead   Without faults or checkpoints, a job under ftrain and one under torchrun take turns, two
           steps at a time.  The figure is the median ratio of neighbouring turns, less 1.
kills      In every arm the same rank is killed at the same point of the same steps.  torchrun and
           NVRx resume from Trainer's checkpoints, at the interval sqrt(2 x save time x MTBF).
pause      From the SIGKILL to the end of the next step, less one step.
lost       From the SIGKILL until the step that it interrupted is complete, less one step.
goodput    Steps x torchrun's fault-free step time / the time that they took.

If DeepSpeed is installed, Accelerate imports it at every start, and ftrain is told to preload it.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib.util
import math
import os
import random
import shutil
import signal
import socket
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median, quantiles
from typing import Any, NamedTuple

from common import FTRAIN, RESULTS, TORCHRUN, Launch, Record, launched, print_records, write_results

JOB = Path(__file__).with_name("goodput_job.py")
NVRX = "nvidia_resiliency_ext"
LABELS = {"ftrain": "ftrain", "torchrun": "torchrun", "nvrx": "NVRx ft_launcher"}
BLOCK = 2  # steps in a turn
WARM_UP = 2  # turns
SAVES = 3  # that are timed
TIMEOUT_S = 300
ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "TOKENIZERS_PARALLELISM": "false",
    "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",  # else many of torchrun's restarts fail
}


class Kill(NamedTuple):
    """``rank`` is killed when it is ``fraction`` into the step after ``step``."""

    step: int
    fraction: float
    rank: int


def command(arm: str, ranks: int, job: Sequence[str]) -> list[str | Path]:
    """The launch of the job in one arm."""
    shared = [f"--nproc-per-node={ranks}", "--max-restarts=1000"]
    if arm == "ftrain":
        if importlib.util.find_spec("deepspeed") and not shutil.which("nvidia-smi"):
            shared.append("launch.preload=[deepspeed]")  # Accelerate imports it in a function
        return [
            *FTRAIN,
            "launch",
            "snapshot.every_steps=1",
            *shared,
            "--run-dir=ftrain",
            JOB,
            *job,
            "--attach",
        ]
    with socket.create_server(("127.0.0.1", 0)) as free:
        endpoint = f"127.0.0.1:{free.getsockname()[1]}"
    shared += ["--rdzv-backend=c10d", f"--rdzv-endpoint={endpoint}", "--local-addr=127.0.0.1"]
    shared += ["--monitor-interval=0.1"]
    if arm == "torchrun":
        return [*TORCHRUN, *shared, JOB, *job]
    launcher = f"from {NVRX}.fault_tolerance.launcher import main; main()"
    return [sys.executable, "-c", launcher, *shared, "--ft-log-level=WARNING", JOB, *job]


def reach(launch: Launch, step: int, ranks: int) -> list[Record]:
    """All records, once every rank has completed ``step``."""
    return launch.wait_for(
        lambda records: len({one["rank"] for one in records if one["step"] == step}) == ranks,
        TIMEOUT_S,
    )


# ---- without faults


def take_turn(launch: Launch, turn: int, ranks: int) -> float:
    """Let a waiting job do its next block; the seconds per step of its slowest rank."""
    (launch.run_dir / f"go-{turn * BLOCK}").touch()
    records = reach(launch, (turn + 1) * BLOCK, ranks)
    block = [one for one in records if one["step"] > turn * BLOCK]
    each = [sum(one["seconds"] for one in block if one["rank"] == rank) for rank in range(ranks)]
    return float(max(each)) / BLOCK


def descendants(pid: int) -> Iterator[int]:
    """The process and all below it."""
    yield pid
    for task in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(OSError):  # the thread has ended
            for child in task.read_text().split():
                yield from descendants(int(child))


def snapshot_bytes(launch: Launch) -> int:
    """The pages of all memory files that ftrain's processes hold."""
    sizes = {}
    for pid in descendants(launch.process.pid):
        for link in Path(f"/proc/{pid}/fd").glob("*"):
            with contextlib.suppress(OSError):  # it was closed
                if os.readlink(link).startswith("/memfd:ftrain"):
                    sizes[link.stat().st_ino] = link.stat().st_blocks * 512
    return sum(sizes.values())


def measure_overhead(name: str, job: list[str], folder: Path, args: argparse.Namespace) -> Record:
    """Step times with and without ftrain, its memory, and what a checkpoint of Trainer's costs."""
    seconds: dict[str, list[float]] = {"ftrain": [], "torchrun": []}
    with contextlib.ExitStack() as stack:
        launches = {}
        for arm in seconds:
            words = command(arm, args.ranks, [*job, f"--block={BLOCK}"])
            launches[arm] = stack.enter_context(launched(words, folder / arm, ENVIRONMENT))
            reach(launches[arm], BLOCK, args.ranks)
        last = WARM_UP + args.pairs
        for turn in range(1, last + 1):
            for arm in sorted(seconds, reverse=bool(turn % 2)):
                seconds[arm].append(take_turn(launches[arm], turn, args.ranks))
        memory = snapshot_bytes(launches["ftrain"])
        model_bytes = launches["ftrain"].records()[0]["model_bytes"]
        save_s = None
        if name == "full":
            (folder / "torchrun" / "save").touch()
            for turn in range(last + 1, last + 1 + SAVES):
                take_turn(launches["torchrun"], turn, args.ranks)
            save_s = median(map(float, (folder / "torchrun" / "saves").read_text().split()))
    ours, theirs = seconds["ftrain"][WARM_UP:], seconds["torchrun"][WARM_UP:]
    low, middle, high = quantiles([a / b - 1 for a, b in zip(ours, theirs, strict=True)], n=4)
    return {
        "job": name,
        "step_s": median(theirs),
        "overhead": middle,
        "overhead_low_quartile": low,
        "overhead_high_quartile": high,
        "model_mb": model_bytes / 1e6,
        "snapshot_mb": memory / 1e6,
        "save_s": save_s,
    }


# ---- with kills


def plan_kills(args: argparse.Namespace, step_s: float) -> tuple[list[Kill], int]:
    """One kill in the middle half of each MTBF of training, and the last step."""
    chance, between = random.Random(args.seed), max(8, round(args.mtbf_s / step_s))
    kills = [
        Kill(
            round((number + chance.uniform(0.25, 0.75)) * between),
            chance.uniform(0, 0.8),
            chance.randrange(args.ranks),
        )
        for number in range(args.kills)
    ]
    return kills, args.kills * between + 1


def best_interval(save_s: float, mtbf_s: float, step_s: float) -> int:
    """Steps between checkpoints that minimise the expected loss (Young, 1974)."""
    return max(1, round(math.sqrt(2 * save_s * mtbf_s) / step_s))


def run_kills(
    launch: Launch, kills: Sequence[Kill], last: int, step_s: float, ranks: int
) -> tuple[list[Record], list[int]]:
    """Rank 0's records up to step ``last``, and the times of the kills."""
    times_ns = []
    for kill in kills:
        records = reach(launch, kill.step, ranks)
        pid = [one["pid"] for one in records if one["rank"] == kill.rank][-1]
        time.sleep(kill.fraction * step_s)
        times_ns.append(time.monotonic_ns())
        os.kill(pid, signal.SIGKILL)
    records = reach(launch, last, ranks)
    return [one for one in records if one["rank"] == 0 and one["step"] <= last], times_ns


def figures(records: Sequence[Record], kills_ns: Sequence[int], step_s: float) -> Record:
    """What one rank's step records say about a run with kills at these times."""
    pauses, losses = [], []
    for killed_ns in kills_ns:
        before = [one for one in records if one["t_ns"] <= killed_ns]
        after = [one for one in records[len(before) :] if one["pid"] != before[-1]["pid"]]
        regained = next(one for one in after if one["step"] > before[-1]["step"])
        pauses.append((after[0]["t_ns"] - killed_ns) / 1e9 - step_s)
        losses.append((regained["t_ns"] - killed_ns) / 1e9 - step_s)
    seconds = (records[-1]["t_ns"] - records[0]["t_ns"]) / 1e9
    return {
        "pause_s": median(pauses),
        "pause_max_s": max(pauses),
        "lost_s": median(losses),
        "steps_recomputed": len(records) - len({one["step"] for one in records}),
        "seconds": seconds,
        "goodput": (records[-1]["step"] - records[0]["step"]) * step_s / seconds,
    }


def draw(curves: dict[str, Any], arms: Sequence[Record], step_s: float, path: Path) -> None:
    """Steps over time for each arm, if matplotlib is installed."""
    if importlib.util.find_spec("matplotlib") is None:
        print("no picture: matplotlib is not installed")
        return
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8, 4), layout="constrained")
    axes = figure.subplots()
    for arm in arms:
        records, kills_ns = curves[arm["arm"]]
        seconds = [(one["t_ns"] - records[0]["t_ns"]) / 1e9 for one in records]
        steps = [one["step"] for one in records]
        how = ".attach(trainer)" if arm["arm"] == "ftrain" else " + Trainer checkpoints"
        label = f"{arm['goodput']:.0%} goodput, {arm['pause_s']:.1f} s pause"
        axes.step(seconds, steps, where="post", label=f"{LABELS[arm['arm']]}{how}: {label}")
        at_s = [(one - records[0]["t_ns"]) / 1e9 for one in kills_ns]
        reached = [steps[sum(t <= at for t in seconds) - 1] for at in at_s]
        (crosses,) = axes.plot(at_s, reached, "kx")
    crosses.set_label("SIGKILL")
    axes.plot([0, (steps[-1] - 1) * step_s], [1, steps[-1]], ":", color="grey", label="no faults")
    axes.set(xlabel="seconds since the first step", ylabel="training step")
    axes.set_title("One Hugging Face Trainer job under the same kills")
    axes.legend(loc="lower right", fontsize=8)
    figure.savefig(path, dpi=110)
    print(f"drawn to {path}")


def show(overheads: Sequence[Record], arms: Sequence[Record]) -> None:
    """Print both tables."""
    quartiles = "{overhead_low_quartile:+.1%} to {overhead_high_quartile:+.1%}"
    print_records(
        "Without faults (targets: 3 %; LoRA 1 %, and 1.2 x the model)",
        [
            ("job", lambda r: r["job"]),
            ("step, s", lambda r: f"{r['step_s']:.3f}"),
            ("overhead", lambda r: f"{r['overhead']:+.1%}"),
            ("quartiles", lambda r: quartiles.format(**r)),
            ("model, MB", lambda r: f"{r['model_mb']:.0f}"),
            ("snapshots / model", lambda r: f"{r['snapshot_mb'] / r['model_mb']:.2f}"),
        ],
        overheads,
    )
    ours_s = next((arm["pause_s"] for arm in arms if arm["arm"] == "ftrain"), math.nan)
    print_records(
        "With kills (target: a pause of at most 1/8 of torchrun's)",
        [
            ("arm", lambda r: LABELS[r["arm"]]),
            ("saves every", lambda r: f"{r['save_steps']} steps" if r["save_steps"] else "-"),
            ("pause, s", lambda r: f"{r['pause_s']:.2f}"),
            ("of ftrain's", lambda r: f"{r['pause_s'] / ours_s:.1f} x"),
            ("lost, s", lambda r: f"{r['lost_s']:.2f}"),
            ("recomputed", lambda r: str(r["steps_recomputed"])),
            ("goodput", lambda r: f"{r['goodput']:.1%}"),
        ],
        arms,
    )


def parse(words: Sequence[str] | None) -> argparse.Namespace:
    """The command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--arms", nargs="+", choices=list(LABELS), default=list(LABELS))
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--kills", type=int, default=3)
    parser.add_argument("--mtbf-s", type=float, default=20, help="of training between kills")
    parser.add_argument("--pairs", type=int, default=10, help="of turns, for the overhead")
    parser.add_argument("--width", type=int, default=384)
    parser.add_argument("--layers", type=int, default=4)
    parser.add_argument("--batch-size", type=int, default=8, help="LoRA takes a quarter")
    parser.add_argument("--seq", type=int, default=128)
    parser.add_argument("--lora", default="distilbert/distilgpt2", help="a GPT-2; '': no LoRA job")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--picture", type=Path, default=RESULTS / "goodput.png")
    parser.add_argument("--no-results", action="store_true", help="write no result file")
    args = parser.parse_args(words)
    if args.kills < 1 or args.pairs < 2:
        parser.error("at least 1 kill and 2 pairs are needed")
    if "nvrx" in args.arms and importlib.util.find_spec(NVRX) is None:
        print("NVRx is skipped: nvidia-resiliency-ext is not installed")
        args.arms.remove("nvrx")
    return args


def main(words: Sequence[str] | None = None) -> Record:
    """Measure, print and draw."""
    args = parse(words)
    job = [f"--width={args.width}", f"--layers={args.layers}", f"--seq={args.seq}"]
    jobs = {"full": [*job, f"--batch-size={args.batch_size}"]}
    if args.lora:
        from huggingface_hub import snapshot_download

        files = ["*.json", "merges.txt", "model.safetensors"]
        path = args.lora
        if not os.path.isdir(path):
            path = snapshot_download(path, allow_patterns=files, ignore_patterns="*/*")
        size = max(1, args.batch_size // 4)
        jobs["LoRA"] = [*job, f"--batch-size={size}", f"--lora={os.path.abspath(path)}"]
    arms, curves = [], {}
    with tempfile.TemporaryDirectory() as folder:
        overheads = [measure_overhead(n, job, Path(folder, n), args) for n, job in jobs.items()]
        step_s = overheads[0]["step_s"]
        kills, last = plan_kills(args, step_s)
        for arm in args.arms:
            every = best_interval(overheads[0]["save_s"], args.mtbf_s, step_s) * (arm != "ftrain")
            launch_words = command(arm, args.ranks, [*jobs["full"], f"--save-steps={every}"])
            with launched(launch_words, Path(folder, arm), ENVIRONMENT) as launch:
                curves[arm] = run_kills(launch, kills, last, step_s, args.ranks)
            arms.append({"arm": arm, "save_steps": every, **figures(*curves[arm], step_s)})
    show(overheads, arms)
    settings = {k: v for k, v in vars(args).items() if k not in ("picture", "no_results")}
    results = {"settings": settings, "overhead": overheads, "arms": arms}
    if not args.no_results:
        write_results("goodput", results)
    if arms:
        draw(curves, arms, step_s, args.picture)
    return results


if __name__ == "__main__":
    main()
