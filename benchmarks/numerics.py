"""False alarms and cost of the numerics checks, and a real spike with and without a rewind."""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from common import (
    FTRAIN,
    RESULTS,
    Record,
    StepFiles,
    launched,
    print_table,
    stored_results,
    write_results,
)

from ftrain.comms.monitoring.events import read_events

JOB = Path(__file__).with_name("numerics_job.py")
PARTS = ("clean", "cost", "fingerprints", "spike")
ALARMS = ("spike at step", "learning has stopped")
TARGET_STEP_MS = 200
_TIMEOUT_S = 2400


def run_job(folder: Path, start: Sequence[str], part: str, steps: int) -> tuple[Record, str]:
    """The job's result and its output."""
    with launched([*start, JOB, part, str(steps)], folder) as launch:
        launch.finish(_TIMEOUT_S)
    return json.loads((folder / "result.json").read_text()), launch.log.read_text()


def launcher(*settings: str) -> list[str]:
    """The command that launches one rank."""
    return [
        *FTRAIN,
        "launch",
        "snapshot.every_steps=1",
        "--run-dir",
        "run",
        "--nproc-per-node=1",
        *settings,
    ]


def clean(folder: Path, steps: int) -> Record:
    """Without the launcher, which only passes the reports on."""
    result, output = run_job(folder, [sys.executable], "clean", steps)
    return {"steps": steps, "false_alarms": sum(map(output.count, ALARMS)), **result}


def cost(folder: Path, steps: int, part: str = "cost") -> Record:
    """CPU time per step of the numerics checks, or of the restart check's fingerprints."""
    result, _ = run_job(folder, launcher(), part, steps)
    for thread in ("training", "capture"):
        result[f"{thread}_percent_of_200_ms"] = 100 * result[f"{thread}_cpu_ms"] / TARGET_STEP_MS
    return result


def spike(folder: Path, steps: int, plot_path: Path | None) -> Record:
    """The same job under ``numerics=default`` and ``numerics=rewind``."""
    found: Record = {}
    curves: dict[str, list[Record]] = {}
    for arm in ("default", "rewind"):
        run_job(folder / arm, launcher(f"numerics={arm}"), "spike", steps)
        events = list(read_events(folder / arm / "run" / "events.jsonl"))
        skips = [e["data"]["skip"] for e in events if e["kind"] == "numerics"]
        newest = {record["step"]: record for record in StepFiles(folder / arm / "run").read()}
        curves[arm] = [newest[step] for step in range(steps)]
        losses = [one["validation"] for one in curves[arm][steps // 2 :] if "validation" in one]
        found |= {
            f"{arm}_spikes_at": " ".join(
                str(e["data"]["step"]) for e in events if e["kind"] == "spike"
            ),
            f"{arm}_skipped": " ".join(f"{s['step']}:{s['step'] + s['count']}" for s in skips),
            f"{arm}_validation_peak": max(losses),
            f"{arm}_validation_final": sum(losses[-10:]) / 10,
        }
    if plot_path is not None:
        plot(curves, plot_path)
    return found


def plot(curves: dict[str, list[Record]], path: Path) -> None:
    """Training and validation loss; skipped steps are gaps."""
    try:
        from matplotlib.figure import Figure
    except ImportError:
        print("no plot: matplotlib is not installed")
        return
    figure = Figure(figsize=(8, 4.5), layout="tight")
    for axes, name in zip(figure.subplots(2, sharex=True), ("loss", "validation"), strict=True):
        for arm, records in curves.items():
            values = [record.get(name, float("nan")) for record in records]
            axes.plot(values, label=f"numerics={arm}", linewidth=1)
        axes.set(ylabel=f"{'training' if name == 'loss' else name} loss")
    axes.set(xlabel="step")
    axes.legend(fontsize="small")
    figure.savefig(path, dpi=90)


def main() -> None:
    """Run the chosen parts."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--clean-steps", type=int, default=20_000)
    parser.add_argument("--cost-steps", type=int, default=30)
    parser.add_argument("--spike-steps", type=int, default=600)
    parser.add_argument("--no-results", action="store_true", help="write no result file or plot")
    options = parser.parse_args()
    plot_path = None if options.no_results else RESULTS / "numerics.png"
    parts = {
        "clean": lambda folder: clean(folder, options.clean_steps),
        "cost": lambda folder: cost(folder, options.cost_steps),
        "fingerprints": lambda folder: cost(folder, options.cost_steps, "fingerprints"),
        "spike": lambda folder: spike(folder, options.spike_steps, plot_path),
    }
    with tempfile.TemporaryDirectory() as scratch:
        for part in options.parts:
            result = parts[part](Path(scratch, part))  # type: ignore[no-untyped-call]
            print_table(part, ("figure", "value"), list(result.items()))
            if not options.no_results:
                write_results("numerics", stored_results("numerics") | {part: result})


if __name__ == "__main__":
    main()
