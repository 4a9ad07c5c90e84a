"""The time lost to protection and failures together, against the time between failures.

::

    python benchmarks/total_loss.py [--parts quiet costs healthy points core]
    python benchmarks/total_loss.py --parts        # only print and draw the stored results

quiet    Pairs of launches measure what a step without a save and the idle launcher cost.
costs    Short launches measure what a save and a restart cost.
healthy  The slowdown with default settings after ten minutes without a failure, and after an hour.
points   Runs with real kills check two points of the curve.
core     Pairs as in `quiet`, with each preset in turn, and each one's calls.

Each part replaces its figures in the result file.  docs/reference/benchmarks.md has the method.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib.util
import itertools
import json
import math
import os
import random
import signal
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean, median

import msgspec
from common import (
    FTRAIN,
    RESULTS,
    TORCHRUN,
    Launch,
    Record,
    launched,
    print_table,
    stored_results,
    write_results,
)
from loss_model import Failure, Job, adaptive_loss_s, best_fixed_loss_s, random_failures
from total_loss_job import BLOCK_STEPS

from ftrain.configs.schema import CheckpointConfig
from ftrain.launch.common.output.formatting import age_text
from ftrain.launch.coordinator.state import FAILURE_HISTORY
from ftrain.launch.reporting.schedule import schedule_text
from ftrain.launch.reporting.status import read_status
from ftrain.recovery.protocol.failure_history import FailureHistory, published_mtbf_s

NAME = "total_loss"
JOB = Path(__file__).with_name("total_loss_job.py")
NODES, STATE_BYTES, STEP_S = 2, 200_000_000, 0.5
MINUTE, HOUR, DAY = 60.0, 3600.0, 86400.0
POINTS = {MINUTE: 5, 4 * MINUTE: 3}  # the time between failures, and their number
TABLE = MINUTE, 10 * MINUTE, HOUR, 8 * HOUR, DAY, 7 * DAY, 50 * DAY
EVERY = 4  # steps between the saves whose cost is measured
SETTLING_STEPS, MEASURED_STEPS = 32, 80
NO_SNAPSHOTS = "snapshot.every_steps=1000000"
PRESETS = "default", "core", "watch"
PAIRS = 5  # of launches without saves
PAIR_SETTLING_S = 6.0  # a generation's first ten steps are timed
# Without a Session, the first 100 steps also look for the script's own resume.
WATCH_SETTLING_STEPS = 110
PAIR_STEPS = 40
# This is no multiple of the launcher's periods, so that its work hits any part of a step.  A step
# that overran its half would delay the other job's, and ftrain would time the steps as slow ones.
PAIR_STEP_S = 0.53
COLLECTIVES = 300  # in half of those steps; the others have one
NODE_CORES = 64  # of the node to which the launcher's CPU time is charged, as if all were busy
RUN_S, FAILURES = 30 * DAY, 400  # a calculated run's length; for each point, in all runs
KILLS_APART_S = 15.0


@contextlib.contextmanager
def running(
    *overrides: str,
    dcp_every: int | None = None,
    history: FailureHistory | None = None,
    turn: float | None = None,
    count_calls: bool = False,
) -> Iterator[Launch]:
    """The job after its first step: under ftrain, or with ``dcp_every`` under torchrun.

    Under ``preset=watch`` it is torchrun's script, which has no Session.
    """
    command = [*FTRAIN, "launch", f"--local-nodes={NODES}", "--spares=1", "--run-dir=run"]
    script = [JOB, f"--state-bytes={STATE_BYTES}", f"--step-s={STEP_S}"]
    if turn is not None:
        script += [f"--turn={turn}", f"--step-s={PAIR_STEP_S}", f"--collectives={COLLECTIVES}"]
    if count_calls:
        script.append("--count-calls")
    if "preset=watch" in overrides:
        command.remove("--spares=1")
        script.append("--dcp-every=0")
    if dcp_every is not None:
        command = [*TORCHRUN, "--standalone", f"--nproc-per-node={NODES}", "--max-restarts=100"]
        script.append(f"--dcp-every={dcp_every}")
    environment = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1", "OMP_NUM_THREADS": "1"}
    with tempfile.TemporaryDirectory(prefix="ftrain-total-loss-") as folder:
        if history is not None:
            (state := Path(folder, "run", "state")).mkdir(parents=True)
            (state / FAILURE_HISTORY.name).write_bytes(msgspec.json.encode(history))
        with launched([*command, *overrides, *script], Path(folder), environment) as launch:
            launch.wait_for(bool, 300)
            if "preset=watch" in overrides:
                time.sleep(WATCH_SETTLING_STEPS * PAIR_STEP_S)
            yield launch


def next_steps(launch: Launch, count: int) -> list[Record]:
    """The newest record, and those of ``count`` more steps.  Sleeps, to leave the cores alone."""
    first = len(launch.records()) - 1
    time.sleep((count - 1) * STEP_S)
    return launch.wait_for(lambda found: len(found) > first + count, 300)[first:][: count + 1]


def mean_step_s(launch: Launch, after_steps: int, count: int) -> float:
    """Of ``count`` steps."""
    next_steps(launch, after_steps)
    first, *_, last = next_steps(launch, count)
    return (last["t_ns"] - first["t_ns"]) / 1e9 / count


def launcher_cpu_s(launch: Launch) -> Counter[str]:
    """The CPU time so far of all processes of the launch except the ranks, by their module."""
    ranks = {int(path.read_text()) for path in launch.run_dir.glob("rank*.pid")}
    found: Counter[str] = Counter()
    processes = [launch.process.pid]
    while processes:
        if (process := processes.pop()) in ranks:
            continue
        with contextlib.suppress(OSError):  # it has ended
            words = Path(f"/proc/{process}/cmdline").read_text().split("\0")
            module = words[words.index("-m") + 1] if "-m" in words else words[0]
            # This is clock_getcpuclockid(3).  Unlike /proc, it includes threads that have ended.
            found[module] += time.clock_gettime(~process << 3 | 2)
            for thread in Path(f"/proc/{process}/task").iterdir():
                with contextlib.suppress(OSError):
                    processes += map(int, (thread / "children").read_text().split())
    return found


def measure_pair(turn: float, *overrides: str) -> Record:
    """Both systems run at once and take turns, so that the machine's changing speed hits both.

    Returns each one's mean time awake in a step, by collectives, and its launcher's cores.
    """
    with (
        running(NO_SNAPSHOTS, *overrides, turn=turn) as ours,
        running(dcp_every=0, turn=0.5 - turn) as plain,
    ):
        launches = {"ftrain": ours, "dcp": plain}
        time.sleep(PAIR_SETTLING_S)
        began_ns = time.monotonic_ns()
        before = {arm: launcher_cpu_s(launch) for arm, launch in launches.items()}
        time.sleep(PAIR_STEPS * PAIR_STEP_S)
        used = {arm: launcher_cpu_s(launch) - before[arm] for arm, launch in launches.items()}
        seconds = (time.monotonic_ns() - began_ns) / 1e9
        found: Record = {}
        for arm, launch in launches.items():
            found[arm] = {"cores": {name: cpu_s / seconds for name, cpu_s in used[arm].items()}}
            records = [one for one in launch.records() if one["t_ns"] > began_ns]
            found[arm]["rank_cores"] = other_threads_cores(launch, began_ns)
            for count in (1, COLLECTIVES):
                steps = [one for one in records if one["collectives"] == count]
                means = {key: fmean(one[key] for one in steps) for key in ("wall_s", "cpu_s")}
                found[arm][str(count)] = means
    return found


def step_calls(*overrides: str, dcp_every: int | None = None) -> float:
    """The training thread's calls of Python and C functions in a step with one collective."""
    with running(*overrides, dcp_every=dcp_every, turn=0.0, count_calls=True) as launch:
        first = launch.records()[-1]["step"] + 2 * BLOCK_STEPS  # a launch's first block is timed
        records = launch.wait_for(
            lambda found: any(one["step"] > first + 2 * BLOCK_STEPS for one in found), 300
        )
    steps = [one for one in records if one["step"] > first]
    return median(one["calls"] for one in steps if one["collectives"] == 1)


def measure_presets() -> Record:
    """What each preset adds to a step.  They alternate, so that the machine's speed hits both."""
    pairs: dict[str, list[Record]] = {preset: [] for preset in PRESETS}
    for n, preset in itertools.product(range(PAIRS), PRESETS):
        pairs[preset].append(measure_pair(n % 2 / 2, f"preset={preset}"))
    plain_calls = step_calls(dcp_every=0)
    return {
        preset: {
            "added_s": added_s(pairs[preset], 1, "cpu_s"),
            "added_calls": step_calls(NO_SNAPSHOTS, f"preset={preset}") - plain_calls,
        }
        for preset in PRESETS
    }


def report_presets(presets: Record) -> None:
    """Print what each preset adds to a step with one collective."""
    rows = []
    for preset, found in presets.items():
        each_ms = [1e3 * one for one in found["added_s"]]
        rows.append((preset, found["added_calls"], median(each_ms), min(each_ms), max(each_ms)))
    print_table("Added to a step", ("preset", "calls", "median ms", "least", "most"), rows)


def other_threads_cores(launch: Launch, began_ns: int) -> float:
    """The cores that rank 0's Python threads have used since then, besides the training thread."""
    lines = (launch.run_dir / "steps" / "rank0.jsonl").read_text().splitlines()
    first, *_, last = (one for one in map(json.loads, lines) if one["t_ns"] > began_ns)
    used_s = last["other_threads_s"] - first["other_threads_s"]
    return used_s * 1e9 / (last["t_ns"] - first["t_ns"])


def added_s(pairs: Sequence[Record], collectives: int, key: str) -> list[float]:
    """What ftrain adds to a step in each pair."""
    count = str(collectives)
    return [pair["ftrain"][count][key] - pair["dcp"][count][key] for pair in pairs]


def quiet_costs(pairs: Sequence[Record]) -> Record:
    """Each system's step and launcher, by collectives, as medians of the pairs.

    What ftrain adds is taken from the CPU time.  With few cores, the wall time also has the ranks'
    waits for a core, and varies by more than that.
    """
    cores = {arm: median(sum(one[arm]["cores"].values()) for one in pairs) for arm in pairs[0]}
    rank_cores = {arm: median(pair[arm]["rank_cores"] for pair in pairs) for arm in cores}
    found = {}
    for count in (1, COLLECTIVES):
        cost_s = median(added_s(pairs, count, "cpu_s"))
        plain_s = STEP_S + median(pair["dcp"][str(count)]["wall_s"] for pair in pairs)
        found[str(count)] = {
            "dcp": {"step_s": plain_s, "launcher_cores": cores["dcp"]},
            "ftrain": {"step_s": plain_s + cost_s, "launcher_cores": cores["ftrain"]},
        }
        for arm, figures in found[str(count)].items():
            figures["rank_cores"] = rank_cores[arm]
    return found


def report_pairs(pairs: Sequence[Record]) -> None:
    """Print each pair's figures, and their median."""
    rows = [
        (
            f"added ms, {key[:-2]}, {count} collectives",
            [1e3 * s for s in added_s(pairs, count, key)],
        )
        for count in (1, COLLECTIVES)
        for key in ("wall_s", "cpu_s")
    ]
    for arm in pairs[0]:
        cores = [pair[arm]["cores"] for pair in pairs]
        names = sorted({name for one in cores for name in one})
        rows += [(f"cores, {name}", [one.get(name, 0.0) for one in cores]) for name in names]
        rows.append((f"cores, {arm} in all", [sum(one.values()) for one in cores]))
        rows.append((f"cores, a rank's threads, {arm}", [one[arm]["rank_cores"] for one in pairs]))
    head = ("", "median", *(f"pair {n + 1}" for n in range(len(pairs))))
    print_table("Without saves", head, [(name, median(each), *each) for name, each in rows])


def kill(launch: Launch, node_lost: bool) -> float:
    """Kill the last rank, or its node's agent and all below it.  Returns the pause."""
    victim, killed_ns = launch.records()[-1], time.monotonic_ns()
    os.kill(victim["parent" if node_lost else "pid"], signal.SIGKILL)
    time.sleep(STEP_S)
    while (newest := launch.records()[-1])["pid"] == victim["pid"]:
        assert time.monotonic_ns() < killed_ns + 300e9, launch.tail()
        time.sleep(0.1)
    resumed = next(one for one in launch.records() if one["pid"] == newest["pid"])
    return (resumed["t_ns"] - killed_ns) / 1e9 - STEP_S


def mean_pause_s(launch: Launch, node_lost: bool) -> float:
    """Of three kills."""
    return fmean(next_steps(launch, 16) and kill(launch, node_lost) for _ in range(3))


def measure_costs(quiet: Record) -> Record:
    """Each cost is the difference between the mean steps of two launches."""

    def step_s(*overrides: str, dcp_every: int | None = None) -> float:
        with running(*overrides, dcp_every=dcp_every) as launch:
            return mean_step_s(launch, SETTLING_STEPS, MEASURED_STEPS)

    plain_s, quiet_s = (quiet["1"][arm]["step_s"] for arm in ("dcp", "ftrain"))
    often = f"snapshot.every_steps={EVERY}"
    with running(dcp_every=2 * EVERY) as launch:
        dcp_s = 2 * EVERY * (mean_step_s(launch, SETTLING_STEPS, MEASURED_STEPS) - plain_s)
        pause_s = mean_pause_s(launch, False)
    dcp = {"snapshot_s": dcp_s, "rank_pause_s": pause_s, "node_pause_s": pause_s}
    snapshots_s = step_s(often, "snapshot.parity=0")
    checkpoints_s = step_s(often, f"checkpoint.every_steps={2 * EVERY}")
    with running(often) as launch:
        parity_s = mean_step_s(launch, SETTLING_STEPS, MEASURED_STEPS)
        pauses_s = [mean_pause_s(launch, node_lost) for node_lost in (False, True)]
    ours = {
        "snapshot_s": EVERY * (snapshots_s - quiet_s),
        "parity_s": max(1e-4, EVERY * (parity_s - snapshots_s)),  # 0 would mean no parity
        "checkpoint_s": max(0.0, 2 * EVERY * (checkpoints_s - parity_s)),
        "checkpoint_every_s": CheckpointConfig().every_s,
        "rank_pause_s": pauses_s[0],
        "node_pause_s": pauses_s[1],
    }
    return {"ftrain": ours, "dcp": dcp, "quiet": quiet}


def background_cores(quiet: Record) -> float:
    """What a node's part of the launcher and the other threads of its one rank use."""
    return quiet["launcher_cores"] / NODES + quiet["rank_cores"]


def jobs(costs: Record, collectives: int = 1, node_cores: float = NODE_CORES) -> tuple[Job, Job]:
    """The job under ftrain and with DCP.  Saves and restarts cost the same in both jobs."""
    quiet = costs["quiet"][str(collectives)]
    plain_s = quiet["dcp"]["step_s"]
    ours, dcp = (
        Job(
            step_s=plain_s,
            bookkeeping_s=max(0.0, quiet[arm]["step_s"] - plain_s),
            launcher_share=background_cores(quiet[arm]) / node_cores,
            **costs[arm],
        )
        for arm in ("ftrain", "dcp")
    )
    return replace(
        ours, checkpoints_follow_rate=True, published_mtbf_s=published_mtbf_s(NODES)
    ), dcp


def measure_healthy(ours: Job) -> Record:
    """The hour is not waited for: the run begins with the history of one."""
    found = {}
    for name, history, after_s in (
        ("ten minutes", None, 10 * MINUTE),
        ("an hour", FailureHistory().after_training(HOUR, NODES), MINUTE),
    ):
        with running(history=history) as launch:
            step_s = mean_step_s(launch, round(after_s / STEP_S), round(2 * MINUTE / STEP_S))
            schedule = read_status(launch.run_dir / "run").protection.schedule
            assert schedule is not None, launch.tail()
            found[name] = {"lost": 1 - ours.step_s / step_s, "schedule": schedule_text(schedule)}
    return found


def planned_failures(mtbf_s: float, count: int) -> list[Failure]:
    """At random times that leave room for each recovery; every second one is a node loss."""
    chance, free_s = random.Random(0), count * mtbf_s - (count + 1) * KILLS_APART_S
    times = sorted(chance.uniform(0, free_s) for _ in range(count))
    return [(at_s + (n + 1) * KILLS_APART_S, n % 2 == 1) for n, at_s in enumerate(times)]


def measured_loss(failures: Sequence[Failure], end_s: float, step_s: float, dcp: int) -> float:
    """The share of ``end_s`` that did not advance training.  torchrun loses only ranks."""
    with running(dcp_every=dcp or None) as launch:
        first = launch.records()[0]
        for at_s, node_lost in (*failures, (end_s, None)):
            time.sleep(max(0.0, at_s - (time.monotonic_ns() - first["t_ns"]) / 1e9))
            if node_lost is not None:
                kill(launch, node_lost and not dcp)
        last = launch.records()[-1]
    return 1 - (last["step"] - first["step"]) * step_s * 1e9 / (last["t_ns"] - first["t_ns"])


def pauses_s(job: Job, failures: Sequence[Failure]) -> float:
    """The model's clock stands still for so long."""
    return sum(job.node_pause_s if node_lost else job.rank_pause_s for _, node_lost in failures)


def measure_point(ours: Job, dcp: Job, mtbf_s: float, count: int) -> Record:
    """Both systems with the same failures, and what the model says of those."""
    failures, end_s = planned_failures(mtbf_s, count), count * mtbf_s
    every = round(math.sqrt(2 * dcp.snapshot_s * mtbf_s) / dcp.step_s)
    return {
        "mtbf_s": mtbf_s,
        "failures": count,
        "dcp_every": every,
        "ftrain": measured_loss(failures, end_s, ours.step_s, 0),
        "ftrain_model": adaptive_loss_s(ours, failures, end_s) / end_s,
        "dcp": measured_loss(failures, end_s, dcp.step_s, every),
        "dcp_model": best_fixed_loss_s(dcp, failures, end_s - pauses_s(dcp, failures)) / end_s,
    }


def calculated(ours: Job, dcp: Job, mtbf_s: float) -> tuple[float, float]:
    """Each system's lost share of the wall time, in runs that begin with no history."""
    run_s = min(RUN_S, FAILURES * mtbf_s)
    runs = round(FAILURES * mtbf_s / run_s)
    for seed in itertools.count(step=runs):  # until a draw has the stated rate within 1 %
        each = [random_failures(mtbf_s, run_s, 0.5, seed + n) for n in range(runs)]
        if abs(sum(map(len, each)) * mtbf_s / (runs * run_s) - 1) < 0.01:
            break
    failures, seconds = list(itertools.chain(*each)), runs * run_s
    ours_s = sum(adaptive_loss_s(ours, one, run_s) for one in each)
    # A failure's time is on the wall clock, which the pauses are part of.
    dcp_s = best_fixed_loss_s(dcp, failures, seconds - pauses_s(dcp, failures))
    return ours_s / seconds, dcp_s / seconds


def plot(curve: dict[float, tuple[float, float]], points: Sequence[Record], path: Path) -> None:
    """Both curves, with the range in which ftrain loses more."""
    from matplotlib.figure import Figure

    axes = (figure := Figure(figsize=(7.5, 4.4), layout="constrained")).subplots()
    times = sorted(curve)
    for n, (key, label) in enumerate(
        (("ftrain", "ftrain, default settings"), ("dcp", "torchrun + async DCP, best interval"))
    ):
        axes.plot(times, [100 * curve[at][n] for at in times], c=f"C{n}", label=label)
        real = [point["mtbf_s"] for point in points], [100 * point[key] for point in points]
        axes.plot(*real, "o", c=f"C{n}", label="measured in real runs" if n and points else None)
    even_s = max((at for at in times if curve[at][0] <= curve[at][1]), default=times[0])
    if even_s < times[-1]:
        axes.axvspan(even_s, times[-1], color="0.92", label="ftrain loses more")
    axes.set(xscale="log", yscale="log", xlim=(0.8 * times[0], times[-1]))
    axes.set_xticks(TABLE, [age_text(at).replace(".0", "") for at in TABLE])
    axes.minorticks_off()
    axes.set_yticks(ticks := [0.03, 0.1, 0.3, 1, 3, 10, 30], [f"{tick:g}" for tick in ticks])
    axes.set(xlabel="time between failures", ylabel="time lost in all, %")
    axes.set_title(f"{STATE_BYTES / 1e6:.0f} MB of state on {NODES} nodes, steps of {STEP_S} s")
    axes.legend(fontsize="small")
    figure.savefig(path, dpi=110)


def report(stored: Record) -> None:
    """Print all figures, and draw the curve."""
    if "quiet" in stored:
        report_pairs(stored["quiet"])
    if "core" in stored:
        report_presets(stored["core"])
    ours, dcp = jobs(stored["costs"])
    print(f"ftrain: {ours}\nDCP: {dcp}")
    for name, one in stored.get("healthy", {}).items():
        print(f"after {name}: {one['lost']:.2%} lost; {one['schedule']}")
    times = {*TABLE, *POINTS, *(MINUTE * (TABLE[-1] / MINUTE) ** (n / 30) for n in range(30))}
    curve = {at: calculated(ours, dcp, at) for at in sorted(times)}
    rows = [(age_text(at), *(100 * one for one in curve[at])) for at in curve]
    print_table("Calculated loss, %", ("between failures", "ftrain", "DCP"), rows)
    for title, pair in (
        ("Without the launchers' CPU time", jobs(stored["costs"], node_cores=math.inf)),
        (f"With {COLLECTIVES} collectives a step", jobs(stored["costs"], COLLECTIVES)),
    ):
        rows = [(age_text(at), *(100 * one for one in calculated(*pair, at))) for at in TABLE]
        print_table(f"{title}, %", ("between failures", "ftrain", "DCP"), rows)
    keys, points = ("ftrain", "ftrain_model", "dcp", "dcp_model"), stored.get("points", [])
    rows = [(age_text(one["mtbf_s"]), *(100 * one[key] for key in keys)) for one in points]
    print_table("Real runs, %", ("between failures", *keys), rows)
    if importlib.util.find_spec("matplotlib"):
        plot(curve, points, RESULTS / f"{NAME}.png")


def main() -> None:
    """Measure the chosen parts, and report."""
    parser = argparse.ArgumentParser(description=__doc__)
    parts = "quiet", "costs", "healthy", "points", "core"
    parser.add_argument("--parts", nargs="*", default=parts, help=" ".join(parts))
    chosen, stored = {*parser.parse_args().parts}, stored_results(NAME)
    if not chosen.issubset(parts) or not (stored or chosen >= {"quiet", "costs"}):
        parser.error(f"--parts takes {', '.join(parts)}, and a first run needs the first two")
    for part in (one for one in parts if one in chosen):
        if part == "quiet":
            stored[part] = [measure_pair(n % 2 / 2) for n in range(PAIRS)]
            stored.setdefault("costs", {})["quiet"] = quiet_costs(stored[part])
            if "costs" in chosen:
                continue
        elif part == "costs":
            stored[part] = measure_costs(stored["costs"]["quiet"])
        ours, dcp = jobs(stored["costs"], node_cores=math.inf)  # here the ranks sleep
        if part == "healthy":
            stored[part] = measure_healthy(ours)
        elif part == "points":
            stored[part] = [measure_point(ours, dcp, *point) for point in POINTS.items()]
        elif part == "core":
            stored[part] = measure_presets()
        write_results(NAME, stored)
    report(stored)


if __name__ == "__main__":
    main()
