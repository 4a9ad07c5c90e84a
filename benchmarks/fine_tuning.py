"""What a snapshot after every step costs when most weights are frozen: LoRA on distilgpt2.

::

    python benchmarks/fine_tuning.py [--seconds 70] [--no-write-tracking]

One DDP job alternates steps with and without a snapshot. *Slowdown* compares the wall time of
neighbouring steps: it is the median over pairs, with its quartiles. *Snapshot work* is less noisy:
the CPU time of the boundary, the capture thread and the snapshot manager, plus the optimizer's wait
for the copy, as a share of a step. Needs transformers and peft, and downloads the model.
"""

from __future__ import annotations

import argparse
import json
import os
import tempfile
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean, median, quantiles

from common import FTRAIN, ROOT, Record, launched, print_table, write_results

JOB = ROOT / "benchmarks" / "fine_tuning_job.py"


def summary(ranks: Sequence[Record]) -> Record:
    """The figures of one launch, from each rank's steps."""
    steps = ranks[0]["steps"]
    pairs = [
        sorted(steps[index : index + 2], key=lambda step: step["snapshot"])
        for index in range(0, len(steps) - 1, 2)
    ]
    step_s = median(without["wall_s"] for without, _ in pairs)
    slowdown = quantiles(100 * (b["wall_s"] / a["wall_s"] - 1) for a, b in pairs)
    taken = [step for rank in ranks for step in rank["steps"] if step["snapshot"]]
    work_s = fmean(
        step["boundary_s"] + step["capture_s"] + step["barrier_s"] + step["manager_s"] / len(ranks)
        for step in taken
    )
    return {
        "pairs of steps": len(pairs),
        "step s": step_s,
        "slowdown %": slowdown[1],
        "slowdown %, lower quartile": slowdown[0],
        "slowdown %, upper quartile": slowdown[2],
        "snapshot work ms": 1e3 * work_s,
        "snapshot work %": 100 * work_s / step_s,
        "copied MB per rank and step": fmean(step["bytes_copied"] for step in taken) / 1e6,
        "snapshots skipped": round(sum(step["skipped"] for step in taken)),
        "model MiB": ranks[0]["model_bytes"] / 2**20,
        "snapshot memory MiB": ranks[0]["snapshot_bytes"] / 2**20,
        "snapshot memory / model": ranks[0]["snapshot_bytes"] / ranks[0]["model_bytes"],
    }


def main() -> None:
    """Launch the job and print its figures."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--seconds", type=float, default=70.0, help="of measured steps")
    parser.add_argument("--batch-size", type=int, default=2, help="sequences of 64 tokens per rank")
    parser.add_argument(
        "--no-write-tracking", action="store_true", help="hash the frozen weights in every step"
    )
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="ftrain-fine-tuning-") as folder:
        own = ("launch", "--nproc-per-node", str(args.ranks), "--run-dir", folder, "checkpoint=off")
        own += ("snapshot.every_steps=1",)
        settings = json.dumps({**vars(args), "out": folder})
        threads = {"OMP_NUM_THREADS": str(max(1, (os.cpu_count() or 1) // args.ranks))}
        with launched((*FTRAIN, *own, JOB, settings), Path(folder), threads) as launch:
            launch.finish(args.seconds + 600)
        ranks = [json.loads(path.read_text()) for path in sorted(Path(folder).glob("rank*.json"))]
    figures = summary(ranks)
    rows = [(name, round(value) if value >= 100 else value) for name, value in figures.items()]
    print_table("LoRA on distilgpt2", ("figure", "value"), rows)
    name = "fine_tuning_hashed" if args.no_write_tracking else "fine_tuning"
    write_results(name, {"settings": vars(args), **figures})


if __name__ == "__main__":
    main()
