"""How often and how quickly diagnosis names an injected fault, and how often it is wrong.

Jobs of three one-rank nodes get one fault after another.  The verdicts in the event log are scored
against the injector's own record, which the rules never see.  Other jobs run uneven workloads
without faults, where every verdict is a false alarm.
"""

from __future__ import annotations

import argparse
import random
import tempfile
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from statistics import median
from typing import Any

from common import (
    FTRAIN,
    ROOT,
    Launch,
    Record,
    launched,
    print_table,
    stored_results,
    write_results,
)
from detection_overhead import measure_overhead
from detection_peers import PEERS

from ftrain.comms.monitoring.events import read_events
from ftrain.configs.schema import FaultConfig
from ftrain.recovery.injection.injector import inject_now

NODES, STEP_S, FAULT_S = 3, 0.1, 5.5
WORKLOADS = ("ddp", "fsdp2", "pipeline")
SYNDROMES = {
    "sigstop": "noncommunication_hang",
    "gil_hang": "noncommunication_hang",
    "hung_loader": "noncommunication_hang",
    "cut_link": "communication_hang",
    "slow_rank": "noncommunication_slow",
    "slow_loader": "noncommunication_slow",
    "slow_link": "communication_slow",
}


def draw_fault(chance: random.Random, workload: str) -> FaultConfig:
    """A fault on a random rank, or on a link that the workload uses."""
    kind = chance.choice(list(SYNDROMES))
    if kind in ("sigstop", "gil_hang"):
        return FaultConfig(kind=kind, rank=chance.randrange(NODES))
    if "link" not in kind:
        more = {} if kind == "hung_loader" else {"factor": chance.choice((1.5, 2.0, 4.0))}
        return FaultConfig(kind=kind, rank=chance.randrange(NODES), duration_s=FAULT_S, **more)
    # gloo's ring sends from each rank to the one before; a pipeline's neighbours talk both ways.
    node = chance.randrange(workload == "pipeline", NODES)
    more = {"bytes_per_s": chance.choice((1e6, 2e6))} if kind == "slow_link" else {}
    return FaultConfig(kind=kind, node=node, peer=(node - 1) % NODES, duration_s=FAULT_S, **more)


def start(folder: Path, workload: str, seed: int, *more: str) -> AbstractContextManager[Launch]:
    """A job that trains until it is stopped."""
    options = [f"--local-nodes={NODES}", f"--run-dir={folder}", "launch.max_restarts=20"]
    options.append("snapshot.every_steps=1")
    script = [ROOT / "benchmarks" / "detection_job.py", workload, f"--step-s={STEP_S}"]
    return launched([*FTRAIN, "launch", *options, *script, f"--seed={seed}", *more], folder)


def wait_until_healthy(launch: Launch, steps: int) -> None:
    """Until one start of the ranks has completed so many more steps."""
    since_ns = time.monotonic_ns()

    def enough(records: list[Record]) -> bool:
        new = [r for r in records[-NODES * steps * 2 :] if r["t_ns"] > since_ns and not r["rank"]]
        return sum(record["epoch"] == new[-1]["epoch"] for record in new) >= steps

    deadline_s = time.monotonic() + 300
    while not enough(launch.records()):
        if launch.process.poll() is not None or time.monotonic() > deadline_s:
            raise RuntimeError(f"the job does not train:\n{launch.tail()}")
        time.sleep(0.25)


def verdicts_of(folder: Path) -> list[Record]:
    """The verdicts that the job logged."""
    return [event for event in read_events(folder / "events.jsonl") if event["kind"] == "verdict"]


def run_faults(folder: Path, workload: str, seed: int, count: int) -> list[Record]:
    """Inject ``count`` faults into one job; returns what each detector made of each."""
    chance, trials = random.Random(f"{seed}/{workload}"), []
    with start(folder, workload, seed) as launch:
        wait_until_healthy(launch, 25)
        for _ in range(count):
            fault = draw_fault(chance, workload)
            done = inject_now(folder, fault)
            wait_until_healthy(launch, 36 if fault.kind == "slow_link" else 22)
            step_s = done.get("normal_step_s", 0) + done.get("added_s", 0)  # of a slowdown
            trials.append((fault, done["struck_ns"] / 1e9, time.monotonic(), step_s))
    verdicts = verdicts_of(folder)
    alarms = {name: list(detector(folder)) for name, detector in PEERS.items()}
    rows = []
    for fault, began_s, ended_s, step_s in trials:
        ours = [v for v in verdicts if began_s <= v["monotonic_ns"] / 1e9 <= ended_s]
        row = {"kind": fault.kind, "workload": workload, "ftrain": score(fault, began_s, ours)}
        row["deadline_s"] = max(3.0, 10 * step_s)
        for name, found in alarms.items():
            inside = [alarm for alarm in found if began_s <= alarm[0] <= ended_s]
            row[name] = score_peer(fault, began_s, inside)
        if not row["ftrain"]["right"] or len(ours) > 1:
            print(workload, fault, [verdict["text"] for verdict in ours], flush=True)
        rows.append(row)
    return rows


def score(fault: FaultConfig, began_s: float, verdicts: list[Record]) -> Record:
    """Whether the first verdict has the fault's class and culprit, and when it came."""
    if not verdicts:
        return {"right": False, "seconds": None, "further": 0}
    first, link = verdicts[0], [fault.node, fault.peer]
    if fault.kind == "cut_link":  # TCP can't tell which direction of a connection is cut
        culprit = link in first["links"] and sorted(first["nodes"]) == sorted(link)
    else:
        culprit = first["links"] == [link] if fault.peer >= 0 else first["ranks"] == [fault.rank]
    right = culprit and first["syndrome"] == SYNDROMES[fault.kind]
    seconds = first["monotonic_ns"] / 1e9 - began_s
    return {"right": right, "seconds": seconds, "further": len(verdicts) - 1}


def score_peer(fault: FaultConfig, began_s: float, alarms: list[Any]) -> Record:
    """The same for a detector that knows only "hang" and "slow", and no links."""
    if not alarms:
        return {"right": False, "seconds": None, "further": 0}
    now_s, what, ranks = alarms[0]
    right = SYNDROMES[fault.kind].endswith(what) and ranks == (fault.rank,)
    return {"right": right, "seconds": now_s - began_s, "further": len(alarms) - 1}


def run_clean(folder: Path, workload: str, seed: int, seconds: float) -> dict[str, int]:
    """Each detector's alarms in an uneven job without faults."""
    with start(folder, workload, seed, "--uneven") as launch:
        wait_until_healthy(launch, 1)
        time.sleep(seconds)
        wait_until_healthy(launch, 1)
    verdicts = verdicts_of(folder)
    for verdict in verdicts:
        print(workload, "false alarm:", verdict["text"], flush=True)
    return {"ftrain": len(verdicts)} | {n: len(list(peer(folder))) for n, peer in PEERS.items()}


def summarize(rows: list[Record]) -> list[Record]:
    """For each kind of fault and for all: how many each detector got right, and how quickly."""
    by_kind: dict[str, list[Record]] = defaultdict(list)
    for row in sorted(rows, key=lambda row: list(SYNDROMES).index(row["kind"])):
        by_kind[row["kind"]].append(row)
    summary = []
    for kind, trials in (*by_kind.items(), ("all", rows)):
        line: Record = {"fault": kind, "trials": len(trials)}
        for name in ("ftrain", *PEERS):
            line[f"{name} right"] = sum(trial[name]["right"] for trial in trials)
            line[f"{name} noticed"] = sum(trial[name]["seconds"] is not None for trial in trials)
        times = sorted(t["ftrain"]["seconds"] for t in trials if t["ftrain"]["right"]) or [-1.0]
        line["median_s"], line["p95_s"] = median(times), times[-(-95 * len(times) // 100) - 1]
        line["right in time"] = sum(
            t["ftrain"]["right"] and t["ftrain"]["seconds"] <= t["deadline_s"] for t in trials
        )
        line["further verdicts"] = sum(trial["ftrain"]["further"] for trial in trials)
        summary.append(line)
    return summary


def main() -> None:
    """Measure, print and store."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--faults", type=int, default=210, help="in all, over three workloads")
    parser.add_argument("--clean-minutes", type=float, default=30, help="in all, likewise")
    parser.add_argument("--overhead-pairs", type=int, default=10, help="of blocks of steps")
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(10**6))
    parser.add_argument("--keep", type=Path, help="keep the run directories here")
    parser.add_argument("--no-store", action="store_true", help="only print the results")
    options = parser.parse_args()
    results = stored_results("detection")  # parts that are not run now stay
    place = nullcontext(options.keep) if options.keep else tempfile.TemporaryDirectory()
    with place as name, ThreadPoolExecutor(len(WORKLOADS)) as pool:
        root, seed = Path(name).absolute(), options.seed
        if count := -(-options.faults // len(WORKLOADS)):
            jobs = pool.map(lambda w: run_faults(root / w, w, seed, count), WORKLOADS)
            results["faults_seed"] = seed
            results["faults"] = lines = summarize([row for job in jobs for row in job])
            print_table("Faults", list(lines[0]), [list(line.values()) for line in lines])
        if seconds := options.clean_minutes * 60 / len(WORKLOADS):
            clean = pool.map(lambda w: run_clean(root / f"clean-{w}", w, seed, seconds), WORKLOADS)
            results["clean_seed"], results["clean_minutes"] = seed, options.clean_minutes
            results["false_alarms"] = alarms = dict(zip(WORKLOADS, clean, strict=True))
            rows = [[workload, *counts.values()] for workload, counts in alarms.items()]
            print_table("False alarms", ["workload", "ftrain", *PEERS], rows)
    if options.overhead_pairs:
        results["overhead"] = cost = measure_overhead(options.overhead_pairs)
        print_table("Cost of recording", list(cost[0]), [list(line.values()) for line in cost])
    if not options.no_store:
        write_results("detection", results)


if __name__ == "__main__":
    main()
