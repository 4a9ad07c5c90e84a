"""The wall time to finish a fixed number of steps, without and with faults.

::

    python benchmarks/time_to_finish.py --nvrx ENV/bin/ft_launcher
    python benchmarks/time_to_finish.py --arms in-place --modes compiled --cases faults drain
    python benchmarks/time_to_finish.py --report

Arms   plain: torchrun without checkpoints, and only without faults.  torchrun and nvrx: with async
       DCP at its best interval.  ftrain: default settings.  in-place: recovery.in_place=true.
Cases  clean: no fault.  faults: rank kills and node losses in turn, at the same steps in all arms.
       drain: one planned move, only for the arm in-place.

Each run replaces its record in the result file and keeps the others. docs/reference/benchmarks.md
has the method.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib.util
import itertools
import math
import random
import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean, median

from common import RESULTS, LaunchError, Record, print_records, stored_results, write_results
from summaries import summary
from time_to_finish_run import CACHE, NODES, RECOVERY_STEPS, Fault, Job, Run, step_ends

from ftrain.launch.reporting.protection import read_samples

NAME = "time_to_finish"
ARMS = {
    "plain": "torchrun, no checkpoints",
    "torchrun": "torchrun + async DCP",
    "nvrx": "NVRx + async DCP",
    "ftrain": "ftrain",
    "in-place": "ftrain, in place",
}
MODES = ("eager", "compiled")
CASES = {"clean": tuple(ARMS), "faults": tuple(ARMS)[1:], "drain": ("in-place",)}
SPACING_MIN = 18  # leaves room for a recovery and a new spare between two faults
TRIAL_SAVES, TRIAL_EVERY = 8, 8  # of the launch that measures the cost of a save


def plan_faults(count: int, spacing: int, seed: int) -> list[Fault]:
    """Rank kills and node losses in turn, each in the third of ``spacing`` after its multiple."""
    chance = random.Random(seed)
    return [
        Fault(kind, number * spacing + chance.randrange(spacing // 3), chance.uniform(0.1, 0.9))
        for number, kind in zip(range(1, count + 1), itertools.cycle(("node", "rank")))
    ]


def best_interval(save_s: float, step_s: float, steps_between_faults: int) -> int:
    """The steps between checkpoints with the least expected loss (Young, 1974)."""
    return max(1, round(math.sqrt(2 * save_s * steps_between_faults * step_s) / step_s))


# ---- figures from step records


def timeline(run: Run) -> list[Record]:
    """The step ends, with ``t_s``: seconds since the launch, without the waits for spares."""
    ends, held_s = step_ends(run.records()), 0.0
    for end in ends:
        held_s += end["held_s"]
        end["t_s"] = (end["t_ns"] - run.began_ns) / 1e9 - held_s
    return ends


def save_cost(ends: Sequence[Record], every: int) -> tuple[float, float]:
    """Seconds that a save costs, slower steps during its write included, and those of a step."""
    seconds = [b["t_s"] - a["t_s"] for a, b in itertools.pairwise(ends)]
    # The first save is left out: it takes longer.
    cycles = [seconds[at : at + every] for at in range(2 * every - 1, len(seconds), every)]
    # Each cycle is compared with its own last steps, because the machine's speed drifts.
    quiet_s = [fmean(cycle[every // 2 :]) for cycle in cycles]
    cost_s = median(sum(one) - every * step_s for one, step_s in zip(cycles, quiet_s, strict=True))
    blocked_s = median(end["save_s"] for end in ends if end["save_s"])
    return max(blocked_s, cost_s), median(quiet_s)


def recovery(ends: Sequence[Record], pid: int) -> tuple[int, int, int, int]:
    """Indexes of four ends around the loss of rank process ``pid``.

    They are the last before the loss, the first after it, that of the interrupted step, and the
    last that counts towards the fault.
    """
    last = max(index for index, end in enumerate(ends) if pid in end["pids"])
    if last == len(ends) - 1:
        raise LaunchError("the run ended before the fault had an effect: raise --spacing")
    later = range(last + 1, len(ends))
    regained = next((i for i in later if ends[i]["step"] > ends[last]["step"]), later[-1])
    return last, last + 1, regained, min(regained + RECOVERY_STEPS - 1, later[-1])


def fault_cost(ends: Sequence[Record], pid: int, step_s: float) -> Record:
    """How much later a step ended than it would have without the fault, and why."""
    last, resumed, regained, done = (ends[index] for index in recovery(ends, pid))
    return {
        "step": last["step"] + 1,
        "cost_s": done["t_s"] - last["t_s"] - (done["step"] - last["step"]) * step_s,
        "pause_s": resumed["t_s"] - last["t_s"] - step_s,
        "recomputed_s": regained["t_s"] - resumed["t_s"],
        "recomputed": regained["step"] - resumed["step"],
    }


def usual_step_s(ends: Sequence[Record], faults: Sequence[Record]) -> float:
    """The mean step, with its snapshots or saves, apart from the start and the faults."""
    unusual = set(range(RECOVERY_STEPS))
    for fault in faults:
        _, resumed, _, done = recovery(ends, fault["pid"])
        unusual.update(range(resumed, done + 1))
    usual = [index for index in range(len(ends)) if index not in unusual]
    return fmean(ends[index]["t_s"] - ends[index - 1]["t_s"] for index in usual)


def ftrain_figures(run: Run) -> Record:
    """ftrain's own account, from its first announced schedule on."""
    schedules = run.events("schedule")
    since_s = schedules[0]["wall_s"] if schedules else math.inf
    # By step, so that a pause or a wait for a spare counts once.
    samples = {one.step: one for one in read_samples(run.folder / "run") if one.wall_s > since_s}
    at_risk = [one.step - one.snapshot_step for one in samples.values() if one.snapshot_step >= 0]
    return {
        "schedules": [event["text"] for event in schedules],
        "steps_at_risk": summary([max(0, steps) for steps in at_risk]),
        "incidents": [event["text"] for event in run.events("incident")],
    }


def figures(run: Run) -> Record:
    """What the result file keeps of a run."""
    ends = timeline(run)
    digests = [record["digest"] for record in run.records() if "digest" in record]
    if len(digests) < NODES or len(set(digests)) > 1:
        raise LaunchError(f"the ranks ended with different weights: {digests}")
    step_s = usual_step_s(ends, run.faults)
    faults = [
        {key: value for key, value in fault.items() if key not in ("pid", "t_ns")}
        | fault_cost(ends, fault["pid"], step_s)
        for fault in run.faults
    ]
    return {
        "finish_s": ends[-1]["t_s"],
        "spare_wait_s": sum(end["held_s"] for end in ends),
        "first_step_s": ends[0]["t_s"],
        "step_s": step_s,
        "recomputed": len(ends) - run.job.steps,
        "restarts": sum(a["pids"] != b["pids"] for a, b in itertools.pairwise(ends)),
        "faults": faults,
        "weights": digests[0][:16],
    } | (ftrain_figures(run) if run.job.uses_ftrain else {})


def different_weights(records: Sequence[Record]) -> list[str]:
    """The modes whose runs did not all end with the same weights."""
    return [mode for mode in MODES if len({r["weights"] for r in records if r["mode"] == mode}) > 1]


# ---- running


def execute(job: Job, top: Path) -> Run:
    """One launch, in a new folder."""
    run = Run(job, Path(tempfile.mkdtemp(prefix=f"{job.arm}-", dir=top)))
    run.finish()
    return run


def kernels() -> int:
    """In the shared Inductor cache."""
    return sum(1 for _ in (CACHE / "inductor").rglob("*.so"))


def prepare(base: Job, arms: set[str], args: argparse.Namespace, top: Path) -> Record:
    """Fill the compile cache for these arms, and choose the interval of DCP."""
    found: Record = {"save_every": args.save_every}
    if arms & {"torchrun", "nvrx"} and not args.save_every:
        trial = replace(base, steps=(TRIAL_SAVES + 2) * TRIAL_EVERY, save_every=TRIAL_EVERY)
        save_s, step_s = save_cost(timeline(execute(trial, top)), TRIAL_EVERY)
        found = {"save_every": best_interval(save_s, step_s, args.spacing), "save_s": save_s}
        print(f"a save costs {save_s:.2f} s and a step {step_s:.2f} s: {found}", flush=True)
    elif base.compiled and arms - {"ftrain", "in-place"}:
        execute(replace(base, steps=3), top)
    if base.compiled and arms & {"ftrain", "in-place"}:
        execute(replace(base, arm="ftrain", steps=3), top)
    return found


def measure(job: Job, case: str, args: argparse.Namespace, top: Path) -> Record:
    """One arm in one case."""
    faults = plan_faults(args.faults, args.spacing, args.seed)
    faults = {"clean": [], "faults": faults, "drain": [replace(faults[0], kind="drain")]}[case]
    spare_step = 0 if job.arm in ("plain", "torchrun") else args.spacing // 3
    before = kernels()
    found = figures(execute(replace(job, faults=faults, spare_step=spare_step), top))
    return found | {"kernels_compiled": kernels() - before}


def nvrx_version(launcher: str) -> str:
    """From the interpreter beside its launcher."""
    code = "from importlib.metadata import version; print(version('nvidia-resiliency-ext'))"
    words = [Path(launcher).with_name("python"), "-c", code]
    return subprocess.run(words, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def measure_all(args: argparse.Namespace, stored: Record, top: Path) -> list[str]:
    """Add each chosen run to ``stored`` as soon as it has ended; returns the runs that failed."""
    failed = []
    runs = [(case, arm) for case in args.cases for arm in CASES[case] if arm in args.arms]
    for mode in args.modes:
        base = Job("torchrun", mode == "compiled", stored["settings"]["steps"], nvrx=args.nvrx)
        base = replace(base, overrides=args.set, patience_s=args.patience_s)
        base = replace(base, spare_timeout_s=args.spare_timeout_s)
        dcp = prepare(base, {arm for _, arm in runs}, args, top)
        for case, arm in runs:
            key = {"mode": mode, "case": case, "arm": arm}
            own = dcp if arm in ("torchrun", "nvrx") else {}
            own = own | ({"version": nvrx_version(args.nvrx)} if arm == "nvrx" else {})
            job = replace(base, arm=arm, save_every=own.get("save_every", 0))
            try:
                record = key | own | measure(job, case, args, top)
            except LaunchError as error:
                failed.append(" ".join(key.values()))
                print(f"{failed[-1]} failed: {error}", flush=True)
                continue
            print(f"\n{record}", flush=True)
            others = [one for one in stored["records"] if not key.items() <= one.items()]
            stored["records"] = [*others, record]
            if not args.no_results:
                write_results(NAME, stored)
    return failed


# ---- reporting


def ordered(records: Sequence[Record]) -> list[Record]:
    """By mode, case and arm."""
    order = [*MODES, *CASES, *ARMS]
    return sorted(records, key=lambda r: [order.index(r[key]) for key in ("mode", "case", "arm")])


def fault_rows(records: Sequence[Record]) -> list[Record]:
    """Each run's faults by kind, with their means."""
    rows = []
    for record, kind in itertools.product(records, ("rank", "node", "drain")):
        if faults := [fault for fault in record["faults"] if fault["kind"] == kind]:
            keys = ("cost_s", "pause_s", "recomputed_s", "recomputed")
            means = {key: fmean(fault[key] for fault in faults) for key in keys}
            rows.append(record | means | {"kind": kind, "faults": faults})
    return rows


def show(records: Sequence[Record]) -> None:
    """Print the table of runs and the table of faults."""
    plain = {r["mode"]: r for r in records if r["arm"] == "plain"}
    rows = fault_rows(records)
    torchrun = {(r["mode"], r["kind"]): r["cost_s"] for r in rows if r["arm"] == "torchrun"}

    def slowdown(r: Record, key: str) -> str:
        return f"{r[key] / plain[r['mode']][key] - 1:+.1%}" if r["mode"] in plain else ""

    def at_risk(r: Record) -> str:
        risk = r.get("steps_at_risk", {})
        return f"{risk['median']:g}, {risk['max']}" if risk.get("n") else ""

    def share(r: Record) -> str:
        theirs_s = torchrun.get((r["mode"], "node" if r["kind"] == "drain" else r["kind"]))
        return f"{r['cost_s'] / theirs_s:.2f}" if theirs_s else ""

    def count(r: Record, key: str) -> str:
        flags = [fault[key] for fault in r["faults"] if key in fault]
        return f"{sum(flags)} of {len(flags)}" if flags else ""

    names = [("mode", lambda r: r["mode"]), ("arm", lambda r: ARMS[r["arm"]])]
    runs = [
        ("case", lambda r: r["case"]),
        ("finish", lambda r: f"{r['finish_s']:.1f}"),
        ("against plain", lambda r: slowdown(r, "finish_s")),
        ("+ wait for spares", lambda r: f"{r['spare_wait_s']:.1f}"),
        ("first step", lambda r: f"{r['first_step_s']:.1f}"),
        ("step", lambda r: f"{r['step_s']:.4f}"),
        ("against plain", lambda r: slowdown(r, "step_s")),
        ("restarts", lambda r: f"{r['restarts']} for {len(r['faults'])} faults"),
        ("DCP every", lambda r: str(r.get("save_every", ""))),
        ("steps at risk: median, most", at_risk),
    ]
    print_records("Time to finish, in s", [*names, *runs], records)
    faults = [
        ("fault", lambda r: r["kind"]),
        ("cost", lambda r: f"{r['cost_s']:.2f}"),
        ("each", lambda r: ", ".join(f"{fault['cost_s']:.1f}" for fault in r["faults"])),
        ("of torchrun's", share),
        ("pause", lambda r: f"{r['pause_s']:.2f}"),
        ("recomputing", lambda r: f"{r['recomputed_s']:.2f}"),
        ("steps", lambda r: f"{r['recomputed']:.1f}"),
        ("schedule settled", lambda r: count(r, "settled")),
        ("spare warm", lambda r: count(r, "spare_warm")),
    ]
    print_records("Mean cost of a fault, in s", [*names, *faults], rows)


def bar_parts(record: Record) -> dict[str, float]:
    """The seconds of a run, by what they were spent on."""
    lost = {
        f"{name}, with recomputed steps": sum(
            fault["cost_s"] for fault in record["faults"] if fault["kind"] == kind
        )
        for kind, name in (("rank", "rank kills"), ("node", "node losses"))
    }
    training_s = record["finish_s"] - record["first_step_s"] - sum(lost.values())
    return {"start": record["first_step_s"], "training": training_s, **lost}


def plot(records: Sequence[Record], steps: int, path: Path) -> None:
    """A bar for each run, in a panel for each mode."""
    from matplotlib.figure import Figure

    records = [record for record in records if record["case"] != "drain"]
    modes = [mode for mode in MODES if any(record["mode"] == mode for record in records)]
    figure = Figure(figsize=(8, 1.4 + 0.27 * len(records)), layout="constrained")
    panels = figure.subplots(len(modes), sharex=True, squeeze=False)[:, 0]
    for axes, mode in zip(panels, modes, strict=True):
        own = [record for record in records if record["mode"] == mode]
        names = [ARMS[r["arm"]] + (", no faults" if r["case"] == "clean" else "") for r in own]
        parts, left = [bar_parts(record) for record in own], [0.0] * len(own)
        for label, color in zip(parts[0], ("silver", "C0", "C1", "C3"), strict=True):
            widths = [one[label] for one in parts]
            axes.barh(names, widths, left=left, color=color, label=label)
            left = [a + b for a, b in zip(left, widths, strict=True)]
        waits = [record["spare_wait_s"] for record in own]
        label = "waiting for spares, which share the cores (not counted)"
        axes.barh(names, waits, left=left, fill=False, ec="silver", ls=":", label=label)
        for name, finish_s in zip(names, left, strict=True):
            axes.text(finish_s, name, f" {finish_s:.0f} s", va="center", fontsize="small")
        axes.invert_yaxis()
        axes.margins(x=0.08)
        axes.set_title(mode, loc="left")
    panels[-1].set_xlabel(f"seconds from the launch to the end of {steps} steps")
    handles, labels = panels[0].get_legend_handles_labels()
    figure.legend(handles, labels, loc="outside lower center", ncols=2, fontsize="small")
    figure.savefig(path, dpi=110)
    print(f"drawn to {path}")


def parse(words: Sequence[str] | None) -> argparse.Namespace:
    """The command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--arms", nargs="+", choices=ARMS, default=list(ARMS))
    add("--modes", nargs="+", choices=MODES, default=list(MODES))
    add("--cases", nargs="+", choices=CASES, default=["clean", "faults"])
    add("--faults", type=int, default=4, help="in a run; the first is a node loss")
    add("--spacing", type=int, default=60, help="mean steps between two faults")
    add("--seed", type=int, default=0)
    add("--nvrx", default="ft_launcher", help="NVRx's launcher, in any environment")
    add("--save-every", type=int, default=0, help="steps between DCP saves; default: the best")
    add("--set", nargs="+", default=[], metavar="KEY=VALUE", help="for ftrain; needs --no-results")
    add("--spare-timeout-s", type=float, default=120, help="for an in-place spare to become warm")
    add("--patience-s", type=float, default=300, help="without a step, until a run has failed")
    add("--keep", type=Path, help="a folder in which the runs' logs and records stay")
    add("--no-results", action="store_true", help="neither read nor write the result file")
    add("--report", action="store_true", help="only print and draw the stored results")
    args = parser.parse_args(words)
    if args.faults < 1 or args.spacing < SPACING_MIN:
        parser.error(f"--faults must be at least 1, and --spacing at least {SPACING_MIN}")
    if args.set and not args.no_results:
        parser.error("the result file is for default settings: add --no-results to --set")
    if found := shutil.which(args.nvrx):
        args.nvrx = str(Path(found).absolute())
    elif args.nvrx != parser.get_default("nvrx"):
        parser.error(f"--nvrx: {args.nvrx} is not an executable file")
    elif "nvrx" in args.arms and not args.report:
        print("NVRx is skipped: ft_launcher is not on PATH, and --nvrx is not given")
        args.arms.remove("nvrx")
    return args


def main(words: Sequence[str] | None = None) -> list[Record]:
    """Measure, print and draw; fails if a run did, or if the weights differ."""
    args = parse(words)
    settings = {"faults": args.faults, "spacing": args.spacing, "seed": args.seed}
    settings["steps"] = args.faults * args.spacing + args.spacing // 3 + RECOVERY_STEPS + 1
    stored = {"settings": settings, "records": []}
    stored |= {} if args.no_results else stored_results(NAME)
    failed = []
    if not args.report:
        if stored["settings"] != settings:
            raise SystemExit(
                f"the stored results are for {stored['settings']}: use those settings, add "
                f"--no-results, or delete the file {NAME}-*.json in {RESULTS}"
            )
        with contextlib.ExitStack() as stack:
            top = Path(args.keep or stack.enter_context(tempfile.TemporaryDirectory())).resolve()
            top.mkdir(parents=True, exist_ok=True)
            failed = measure_all(args, stored, top)
    records = ordered(stored["records"])
    show(records)
    failed += [
        f"the {mode} runs ended with different weights" for mode in different_weights(records)
    ]
    if failed:
        raise SystemExit(f"failed: {'; '.join(failed)}")
    if not args.no_results and any(record["case"] != "drain" for record in records):
        if importlib.util.find_spec("matplotlib"):
            plot(records, stored["settings"]["steps"], RESULTS / f"{NAME}.png")
        else:
            print("no plot: install matplotlib, and run again with --report")
    return records


if __name__ == "__main__":
    main()
