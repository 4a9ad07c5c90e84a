"""What protection costs at its budget, beside no protection and beside torch's async DCP.

::

    python benchmarks/overhead.py [--rates 0.1 2 10] [--hosts sleeping computing] [--nodes 1 3]

A rate is GB of state, on all ranks together, per second of step.  One node has two ranks; three
nodes have one rank each, and parity.  The other two arms run under torchrun, DCP at the interval
that ftrain chose.  *At risk* is the most training that a failure would have repeated.
It ends within ``--minutes``, and leaves out a row whose intervals are too long for that.
"""

from __future__ import annotations

import argparse
import importlib.util
import itertools
import json
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median

from common import (
    FTRAIN,
    RESULTS,
    ROOT,
    TORCHRUN,
    Record,
    launched,
    merged,
    print_records,
    write_results,
)

JOB = ROOT / "benchmarks" / "overhead_job.py"
BUDGET_PERCENT = 3.0
_ENDING_S = 25.0  # for a launch to save and exit, or for the next one to start
COLUMNS = (
    ("host", lambda r: r["host"]),
    ("nodes", lambda r: str(r["nodes"])),
    ("GB/s", lambda r: f"{r['rate']:g}"),
    ("slowdown %", lambda r: f"{r['slowdown_percent']:.1f}"),
    ("reported %", lambda r: f"{r['reported_percent']:.1f}"),
    ("DCP %", lambda r: f"{r['dcp_percent']:.0f}"),
    ("every", lambda r: str(r["every"])),
    ("parity every", lambda r: str(r["parity_every"] or "")),
    ("at risk s: rank", lambda r: f"{r['rank_risk_s']:.1f}"),
    ("node", lambda r: f"{r['node_risk_s']:.1f}" if r["parity_every"] else ""),
    ("blocking ms", lambda r: f"{r['blocking_ms']:.0f}"),
    ("of a plain copy", lambda r: f"{r['blocking_ratio']:.2f}"),
)


def run(args: argparse.Namespace, host: str, nodes: int, rate: float, *arm: str) -> list[Record]:
    """One launch; returns each rank's result."""
    with tempfile.TemporaryDirectory(prefix="ftrain-overhead-", dir=args.dir) as folder:
        launcher = (*TORCHRUN, "--standalone", f"--nproc-per-node={2 if nodes == 1 else nodes}")
        if "--protected" in arm:
            shape = "--nproc-per-node=2" if nodes == 1 else f"--local-nodes={nodes}"
            budget = f"snapshot.overhead_max={BUDGET_PERCENT / 100}"  # the most that defaults spend
            launcher = (*FTRAIN, "launch", shape, "--run-dir", folder, budget, *args.overrides)
        size = f"--state-bytes={int(rate * args.step_s * 1e9)}", f"--step-s={args.step_s}"
        command = (*launcher, JOB, *size, f"--host={host}", f"--out={folder}", *arm)
        with launched(command, Path(folder)) as launch:
            launch.finish(args.timeout_s)
            if args.verbose:
                print(launch.tail(60))
        return [json.loads(path.read_text()) for path in sorted(Path(folder).glob("rank*.json"))]


def summary(ranks: list[Record], plain_s: float) -> Record:
    """The figures of a protected launch; ``plain_s`` is a step without protection."""
    start = max(rank["rows"][0]["step"] for rank in ranks)
    every_row = [[row for row in rank["rows"] if row["step"] >= start] for rank in ranks]
    rows = every_row[0]
    seconds, steps = rows[-1]["left_s"] - rows[0]["left_s"], rows[-1]["step"] - start
    # Each row already has the cost of the updates before its boundary.
    lost_s = max(own[-1]["protection_ns"] - own[0]["protection_ns"] for own in every_row) / 1e9
    boundaries = [[row["boundary_s"] for row in same] for same in zip(*every_row, strict=True)]
    kept = [row["kept_step"] == row["step"] for row in rows]
    usual = [max(times) for times, snapshot in zip(boundaries, kept, strict=True) if not snapshot]
    blocking_s = median(max(times) for times in itertools.compress(boundaries, kept))
    blocking_s -= median(usual or [0.0])
    return {
        "slowdown_percent": 100 * (seconds / steps / plain_s - 1),
        "reported_percent": 100 * lost_s / (seconds - lost_s),
        "announced_percent": max(rank["ppm"] for rank in ranks) / 1e4,
        "every": ranks[0]["every"],
        "parity_every": ranks[0]["parity_every"],
        "rank_risk_s": plain_s * max(row["step"] + 1 - row["committed_step"] for row in rows),
        "node_risk_s": plain_s * max(row["step"] + 1 - row["parity_step"] for row in rows),
        "blocking_ms": 1e3 * blocking_s,
        "blocking_ratio": blocking_s / max(rank["copy_s"] for rank in ranks),
    }


def measure(args: argparse.Namespace) -> Iterator[Record]:
    """The small states first.  A row may take twice its share of the time that is left."""
    end_s, seconds = time.monotonic() + 60 * args.minutes, f"--seconds={args.seconds}"
    jobs = list(itertools.product(args.hosts, args.nodes))
    # Without protection, the size of the state does not matter.
    plain_s = {job: run(args, *job, min(args.rates), seconds)[0]["step_s"] for job in jobs}
    rows = list(itertools.product(sorted(args.rates), jobs))
    for number, (rate, job) in enumerate(rows):
        left_s = end_s - (now_s := time.monotonic())
        until_s = now_s + 2 * left_s / (len(rows) - number + 1)
        limit = f"--until-s={until_s - _ENDING_S}"
        ranks = run(args, *job, rate, seconds, "--protected", limit)
        if not any(rank["done"] for rank in ranks):
            print(f"left out: {job[0]} host, {job[1]} nodes, rate {rate:g} needs more --minutes")
            continue
        record, dcp_s = summary(ranks, plain_s[job]), float("nan")
        if args.dcp and time.monotonic() + _ENDING_S + 2 * record["every"] * args.step_s < end_s:
            arm = f"--seconds={args.seconds / 3}", f"--dcp-every={record['every']}"
            dcp_s = run(args, *job, rate, *arm)[0]["step_s"]
        record |= {"host": job[0], "nodes": job[1], "rate": rate, "plain_step_s": plain_s[job]}
        record["dcp_percent"] = 100 * (dcp_s / plain_s[job] - 1)
        print_records("measured", COLUMNS, [record])
        yield record


def plot(records: list[Record], path: Path) -> None:
    """The slowdown against the rate, for ftrain and DCP."""
    import matplotlib as mpl

    mpl.use("Agg")
    from matplotlib import pyplot

    figure, axes = pyplot.subplots(figsize=(7, 4.2), layout="constrained")
    jobs = sorted({(record["host"], record["nodes"]) for record in records})
    for number, (host, nodes) in enumerate(jobs):
        own = [r for r in records if (r["host"], r["nodes"]) == (host, nodes)]
        own.sort(key=lambda record: record["rate"])
        rates, label = [r["rate"] for r in own], f"{host} host, {nodes} node{'s' * (nodes > 1)}"
        axes.plot(rates, [r["slowdown_percent"] for r in own], "o-", c=f"C{number}", label=label)
        axes.plot(rates, [r["dcp_percent"] for r in own], "x--", c=f"C{number}")
    axes.axhline(BUDGET_PERCENT, color="grey", linewidth=1, label="default budget")
    axes.set(xscale="log", yscale="log", xlabel="GB of state per second of step")
    axes.set(ylabel="slowdown, %", title="ftrain (solid) and async DCP at its interval (dashed)")
    axes.legend(fontsize="small", ncols=2)
    figure.savefig(path, dpi=110)


def main() -> None:
    """Measure.  A part of the table is merged with the stored figures."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rates", nargs="+", type=float, default=[0.1, 2, 10])
    parser.add_argument("--hosts", nargs="+", default=["sleeping", "computing"])
    parser.add_argument("--nodes", nargs="+", type=int, default=[1, 3])
    parser.add_argument("--step-s", type=float, default=0.1)
    parser.add_argument("--seconds", type=float, default=9, help="measured in a launch, at least")
    parser.add_argument("--minutes", type=float, default=20, help="for the whole table, at most")
    parser.add_argument("--overrides", nargs="+", default=[], help="for ftrain launch")
    parser.add_argument("--no-dcp", dest="dcp", action="store_false")
    parser.add_argument("--verbose", action="store_true", help="show the launches' output")
    parser.add_argument("--timeout-s", type=float, default=600, help="for one launch")
    parser.add_argument("--dir", help="for run directories; default: the temporary folder")
    args = parser.parse_args()
    records = sorted(measure(args), key=lambda r: (args.hosts.index(r["host"]), r["nodes"]))
    if args.dcp and not args.overrides:
        if any(getattr(args, n) != parser.get_default(n) for n in ("rates", "hosts", "nodes")):
            records = merged("overhead", records, "host", "nodes", "rate")
        write_results("overhead", {"records": records})
        if importlib.util.find_spec("matplotlib"):
            plot(records, RESULTS / "overhead.png")
    print_records("overhead at the budget", COLUMNS, records)


if __name__ == "__main__":
    main()
