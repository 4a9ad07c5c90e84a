"""What ftrain adds to a healthy step of the training thread, by the kind of loop.

Each case runs step_cost_job.py on two ranks, under ``ftrain launch`` and under torchrun.  The
figure is the difference of the training thread's CPU time, as a mean over all steps after a warm-up
and over the ranks.  The settings are the defaults of a job that has been healthy for a week.
Trainer and Lightning are left out if they are not installed.
"""

from __future__ import annotations

import argparse
import importlib.util
import json
import subprocess
import tempfile
from pathlib import Path
from statistics import fmean

from common import FTRAIN, TORCHRUN, print_table, write_results
from step_cost_job import COLLECTIVES

JOB = Path(__file__).resolve().with_name("step_cost_job.py")
WEEK_S = 604800
WARM_UP_STEPS = 150  # until the budget has measured snapshots, and chosen its intervals
PACKAGES = {"Session": "torch", "Trainer": "transformers", "Lightning": "lightning"}
CASES = (
    *(
        ("Session", one)
        for one in ("plain", "collectives", "accumulation", "stream", "early break")
    ),
    *(("Trainer", one) for one in ("plain", "accumulation", "stream")),
    *(("Lightning", one) for one in ("plain", "accumulation", "stream")),
)


def step_ms(loop: str, variant: str, steps: int, *, protected: bool) -> float:
    """Launch one case."""
    command = [*TORCHRUN, "--standalone", "--nproc-per-node=2", JOB, "--warm-up=10"]
    if protected:
        command = [*FTRAIN, "launch", "--nproc-per-node=2", "--run-dir=run"]
        command += [f"checkpoint.mtbf_s={WEEK_S}", JOB, "--protected", f"--warm-up={WARM_UP_STEPS}"]
    command += [loop, variant, f"--steps={steps}"]
    with tempfile.TemporaryDirectory() as folder:
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True)
        results = [json.loads(path.read_text()) for path in Path(folder).glob("result*")]
    if len(results) < 2:
        raise RuntimeError(f"{loop}, {variant} has failed:\n{done.stdout}{done.stderr}")
    return fmean(results)


def main() -> None:
    """Measure, print and store."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=256, help="measured in each launch")
    parser.add_argument("--only", nargs="+", help="cases, such as Session/plain; stores nothing")
    parser.add_argument("--no-store", action="store_true", help="only print the results")
    options = parser.parse_args()
    rows = []
    for loop, variant in CASES:
        chosen = options.only is None or f"{loop}/{variant}" in options.only
        if not chosen or importlib.util.find_spec(PACKAGES[loop]) is None:
            continue
        plain_ms = step_ms(loop, variant, options.steps, protected=False)
        added_ms = step_ms(loop, variant, options.steps, protected=True) - plain_ms
        rows.append({"loop": loop, "variant": variant, "plain_ms": plain_ms, "added_ms": added_ms})
    print_table("CPU time of a step", list(rows[0]), [list(row.values()) for row in rows])
    if not (options.no_store or options.only):
        write_results("step_cost", {"collectives": COLLECTIVES, "cases": rows})


if __name__ == "__main__":
    main()
