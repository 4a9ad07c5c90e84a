"""How often and how quickly diagnosis names an injected fault, and how often it is wrong.

Jobs of three one-rank nodes get one fault after another.  The verdicts in the event log are scored
against the injector's own record, which the rules never see.  Other jobs run uneven workloads
without faults, where every verdict is a false alarm.

Each runs with a Session and without one.  Where ftrain names a hung rank but does not restart it
at once, the benchmark then kills it, as a user would.
"""

from __future__ import annotations

import argparse
import random
import tempfile
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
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
NAMED_WITHIN_S = 15.0  # after which a hang that ftrain does not end is ended anyway
# The suffix of each arm's results, and whether its jobs have a Session.
ARMS = {"": True, "_without_session": False}
# A hang is named after this time without a Session; by default that is 30 s.
WARN_S = 3.0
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


def run_dir_of(folder: Path, session: bool) -> Path:
    """A job without a Session writes step records of its own, which ftrain must not read."""
    return folder if session else folder / "run"


def start(
    folder: Path, workload: str, seed: int, *, session: bool, uneven: bool = False
) -> AbstractContextManager[Launch]:
    """A job that trains until it is stopped."""
    options = [f"--local-nodes={NODES}", f"--run-dir={run_dir_of(folder, session)}"]
    script = [ROOT / "benchmarks" / "detection_job.py", workload, f"--step-s={STEP_S}"]
    script += [f"--seed={seed}", *["--uneven"] * uneven]
    if session:
        options += ["launch.max_restarts=20", "snapshot.every_steps=1"]
    else:
        options += ["launch.max_restarts=1000", "launch.start_over=continue"]
        options += [] if uneven else [f"detection.user_warn_s={WARN_S}"]
        script.append("--no-session")
    return launched([*FTRAIN, "launch", *options, *script], folder)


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


def inject_and_end(run_dir: Path, fault: FaultConfig) -> Record:
    """Hang a rank until it is named.  A wait that ends by itself would pass for intended."""
    before = len(verdicts_of(run_dir))
    deadline_s = time.monotonic() + NAMED_WITHIN_S
    with ThreadPoolExecutor(1) as pool:
        hang = pool.submit(inject_now, run_dir, replace(fault, duration_s=-1.0))
        while len(verdicts_of(run_dir)) == before and time.monotonic() < deadline_s:
            time.sleep(0.1)
        inject_now(run_dir, FaultConfig(kind="sigkill", rank=fault.rank))
        return hang.result()


def run_faults(folder: Path, workload: str, seed: int, count: int, session: bool) -> list[Record]:
    """Inject ``count`` faults into one job; returns what each detector made of each."""
    chance, trials = random.Random(f"{seed}/{workload}"), []
    run_dir = run_dir_of(folder, session)
    with start(folder, workload, seed, session=session) as launch:
        wait_until_healthy(launch, 25)
        for _ in range(count):
            fault = draw_fault(chance, workload)
            stays_hung = fault.kind == "hung_loader" or (fault.kind == "gil_hang" and not session)
            done = (inject_and_end if stays_hung else inject_now)(run_dir, fault)
            wait_until_healthy(launch, 36 if fault.kind == "slow_link" else 22)
            step_s = done.get("normal_step_s", 0) + done.get("added_s", 0)  # of a slowdown
            trials.append((fault, done["struck_ns"] / 1e9, time.monotonic(), step_s))
    verdicts = verdicts_of(run_dir)
    alarms = {name: list(detector(run_dir)) for name, detector in PEERS.items()}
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


def run_clean(folder: Path, workload: str, seed: int, seconds: float, session: bool) -> Record:
    """Each detector's alarms in an uneven job without faults."""
    run_dir = run_dir_of(folder, session)
    with start(folder, workload, seed, session=session, uneven=True) as launch:
        wait_until_healthy(launch, 1)
        time.sleep(seconds)
        wait_until_healthy(launch, 1)
    verdicts = verdicts_of(run_dir)
    for verdict in verdicts:
        print(workload, "false alarm:", verdict["text"], flush=True)
    return {"ftrain": len(verdicts)} | {n: len(list(peer(run_dir))) for n, peer in PEERS.items()}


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


def measure_arm(root: Path, options: argparse.Namespace, arm: str) -> Record:
    """The faults and the false alarms, with the three workloads side by side."""
    results: Record = {}
    seed = options.seed
    session = ARMS[arm]
    title = "with a Session" if session else "without a Session"
    with ThreadPoolExecutor(len(WORKLOADS)) as pool:
        if count := -(-options.faults // len(WORKLOADS)):
            jobs = pool.map(lambda w: run_faults(root / w, w, seed, count, session), WORKLOADS)
            results["faults_seed"] = seed
            results["faults"] = lines = summarize([row for job in jobs for row in job])
            print_table(f"Faults {title}", list(lines[0]), [list(one.values()) for one in lines])
        if seconds := options.clean_minutes * 60 / len(WORKLOADS):
            clean = pool.map(
                lambda w: run_clean(root / f"clean-{w}", w, seed, seconds, session), WORKLOADS
            )
            results["clean_seed"], results["clean_minutes"] = seed, options.clean_minutes
            results["false_alarms"] = alarms = dict(zip(WORKLOADS, clean, strict=True))
            rows = [[workload, *counts.values()] for workload, counts in alarms.items()]
            print_table(f"False alarms {title}", ["workload", "ftrain", *PEERS], rows)
    return {f"{name}{arm}": value for name, value in results.items()}


def main() -> None:
    """Measure, print and store."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--faults", type=int, default=210, help="in each arm, over three workloads")
    parser.add_argument("--clean-minutes", type=float, default=30, help="likewise")
    parser.add_argument("--overhead-pairs", type=int, default=10, help="of blocks of steps")
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(10**6))
    parser.add_argument("--session", choices=("yes", "no", "both"), default="both")
    parser.add_argument("--keep", type=Path, help="keep the run directories here")
    parser.add_argument("--no-store", action="store_true", help="only print the results")
    options = parser.parse_args()
    results = stored_results("detection")  # parts that are not run now stay
    place = nullcontext(options.keep) if options.keep else tempfile.TemporaryDirectory()
    with place as name:
        for arm, session in ARMS.items():
            if options.session in ("both", "yes" if session else "no"):
                results |= measure_arm(Path(name, f"jobs{arm}").absolute(), options, arm)
    if options.overhead_pairs:
        results["overhead"] = cost = measure_overhead(options.overhead_pairs)
        print_table("Cost of recording", list(cost[0]), [list(line.values()) for line in cost])
    if not options.no_store:
        write_results("detection", results)


if __name__ == "__main__":
    main()
