"""CheckFree: step time, recovery pause, and validation loss under repeated failures.

::

    python benchmarks/checkfree.py time [--rounds 2] [--kills 2]
    python benchmarks/checkfree.py loss [--steps 1000] [--seeds 3]
    python benchmarks/checkfree.py pretrained [--seeds 3]

``time`` launches four stages on four local nodes, times steps, and then kills the nodes of middle
stages while spares wait.  ``loss`` and ``pretrained`` run in one process (checkfree_loss.py,
checkfree_pretrained.py); the second needs transformers, and downloads distilgpt2.
"""

from __future__ import annotations

import argparse
import importlib.util
import itertools
import tempfile
from collections import defaultdict
from pathlib import Path
from statistics import mean, median

import checkfree_loss
import checkfree_pretrained
from common import FTRAIN, TORCHRUN, LaunchError, Record, launched, print_table, write_results
from summaries import condensed

from ftrain.comms.monitoring.events import read_events

JOB = Path(__file__).with_name("checkfree_job.py")
RECOVERY = {"checkfree": "checkfree", "parity": "default", "checkfree_plus": "checkfree_plus"}
WARMUP = 6
APART = 30  # steps between kills, in which the killed node returns as the spare


def launch(arm: str, steps: int, length: int, kills: int) -> tuple[list[float], list[Record]]:
    """Seconds of each step before the first kill, and the incidents."""
    quiet = WARMUP + steps
    faults = [f"{{kind:node,rank:{1 + n % 2},at_step:{quiet + n * APART}}}" for n in range(kills)]
    total = quiet + ((kills - 1) * APART + 4 if kills else 0)
    with tempfile.TemporaryDirectory() as folder:
        if arm == "torch":
            command = [*TORCHRUN, "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=4"]
        else:
            command = [
                *FTRAIN,
                "launch",
                "snapshot.every_steps=1",
                "--run-dir",
                folder,
                "--local-nodes=4",
                "checkpoint=off",
            ]
            command += [f"recovery={RECOVERY[arm]}", f"--spares={min(kills, 1)}"]
            command += [f"faults.schedule=[{','.join(faults)}]"]
        script = [JOB, "torch" if arm == "torch" else "ftrain", str(total), str(length)]
        with launched([*command, *script], Path(folder), {"OMP_NUM_THREADS": "1"}) as job:
            job.finish(600)
            times = [r["t_ns"] / 1e9 for r in job.records() if r["rank"] == 0][WARMUP:quiet]
        incidents = [
            e for e in read_events(Path(folder, "events.jsonl")) if e["kind"] == "incident"
        ]
    if [incident["restore"]["level"] for incident in incidents] != [arm] * kills:
        raise LaunchError(f"{arm} did not recover by itself: {incidents}")
    return [after - before for before, after in itertools.pairwise(times)], incidents


def measure_time(options: argparse.Namespace) -> None:
    """The arms take turns."""
    found: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for _, arm in itertools.product(range(options.rounds), ("torch", *RECOVERY)):
        kills = options.kills if arm in ("checkfree", "parity") else 0
        seconds, incidents = launch(arm, options.steps, options.length, kills)
        print(f"{arm}: {median(seconds) * 1e3:.1f} ms a step", flush=True)
        found[arm]["step_s"] += seconds
        found[arm]["round_step_s"].append(median(seconds))
        for incident in incidents:
            found[arm]["restart_s"].append(incident["restart_s"])
            found[arm]["steps_recomputed"].append(incident["steps_recomputed"])
            redone_s = (incident["steps_recomputed"] - 1) * median(seconds)
            found[arm]["pause_s"].append(incident["restart_s"] + redone_s)
    bare_s, keys = median(found["torch"]["step_s"]), ("step_s", "restart_s", "pause_s")
    rows = [
        [arm, median(of["step_s"]) / bare_s, *(median(of[k]) if k in of else "" for k in keys)]
        for arm, of in found.items()
    ]
    print_table("Medians", ["arm", "× torch", *keys], rows)
    if not options.no_results:
        write_results(
            "checkfree-time", condensed({"length": options.length, "arms": found}, "arms")
        )


def report_loss(runs: list[Record], steps: int, write: bool) -> None:
    """The table, the orderings on which all seeds agree, and the plot."""
    found = checkfree_loss.summarise(runs, steps)
    rows = [
        [arm, found["rise_at_failure"].get(arm, ""), *(f"{loss:.3f}" for loss in final.values())]
        for arm, final in found["final"].items()
    ]
    title = f"Final validation loss, {found['parameters']} parameters: {found['verdict']}"
    print_table(title, ["arm", "rise at a failure", *found["final"]["exact"]], rows)
    for arm, others in found["lower_in_every_seed_than"].items():
        if others:
            print(f"in every seed, {arm} ends lower than: {'; '.join(others)}")
    if write:
        path = write_results("checkfree-loss", found)
        if importlib.util.find_spec("matplotlib"):
            checkfree_loss.plot(runs, steps, path.with_suffix(".png"))
        else:
            print("no plot: matplotlib is not installed")


def report_pretrained(records: list[Record], write: bool) -> None:
    """For each lost stage and arm, the mean loss over the seeds, and its range at the end."""
    rows = []
    for stage, arm in dict.fromkeys((one["stage"], one["arm"]) for one in records):
        runs = [one for one in records if (one["stage"], one["arm"]) == (stage, arm)]
        rebuilt, end = ([one[key] for one in runs] for key in ("rebuilt", "retrained"))
        losses = (f"{loss:.3f}" for loss in (mean(rebuilt), mean(end), min(end), max(end)))
        rows.append([stage or "none", arm, *losses])
    columns = ["lost stage", "arm", "rebuilt", "retrained", "lowest", "highest"]
    print_table("Validation loss of distilgpt2", columns, rows)
    if write:
        write_results("checkfree-pretrained", {"records": records})


def main() -> None:
    """Measure, print, write."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--no-results", action="store_true")
    parts = parser.add_subparsers(dest="part", required=True)
    timing, loss = parts.add_parser("time"), parts.add_parser("loss")
    timing.add_argument("--rounds", type=int, default=2)
    timing.add_argument("--kills", type=int, default=2, help="in each round")
    timing.add_argument("--steps", type=int, default=30, help="timed in each round")
    timing.add_argument("--length", type=int, default=48, help="tokens; sets the step time")
    loss.add_argument("--steps", type=int, default=1000)
    loss.add_argument("--seeds", type=int, default=3)
    parts.add_parser("pretrained").add_argument("--seeds", type=int, default=3)
    options = parser.parse_args()
    if options.part == "time":
        measure_time(options)
    elif options.part == "pretrained":
        report_pretrained(checkfree_pretrained.study(options.seeds), not options.no_results)
    elif options.steps < 1 or options.steps % checkfree_loss.POINTS:
        parser.error(f"--steps must be a multiple of {checkfree_loss.POINTS}")
    else:
        runs = checkfree_loss.study(options.steps, options.seeds)
        report_loss(runs, options.steps, not options.no_results)


if __name__ == "__main__":
    main()
