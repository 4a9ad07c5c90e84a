"""Calculate the share of GPU time that a job loses with ftrain, and with torchrun and async DCP.

Nothing is launched, and of ftrain's dependencies only msgspec is needed.  The defaults are
published, measured on CPUs or assumed: docs/reference/when_it_pays.md has their sources, and the
limits of the calculation.  --measured takes the costs on a GPU from the results of one_gpu.py.
"""

from __future__ import annotations

import argparse
import json
import math
import sys
from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from functools import cache, partial
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1]))  # ftrain need not be installed

from loss_model import Job, expected_share, periodic_loss_share
from one_gpu_inputs import measured_inputs

from ftrain.checkpoint.interval import Interval, best_interval_s
from ftrain.comms.protocol.messages import MemoryLevel
from ftrain.configs.schema import FtrainConfig
from ftrain.recovery.protocol.failure_history import published_mtbf_s
from ftrain.runtime.extensions.diagnosis.sampling import SAMPLE_EVERY
from ftrain.snapshot.protocol.memory_plan import Room, SlotRules, StateSize, plan_memory

CONFIG = FtrainConfig()
HOUR = 3600.0
COLUMNS = (8, 64, 256, 1024, 16384)  # GPUs
RUNS_S = {"month": 30 * 24 * HOUR, "day": 24 * HOUR}  # of training
# The next four have figures by the number of GPUs.
RESTART_S = {8: 100, 64: math.sqrt(80 * 190), 128: 190, 256: 230, 512: 260, 1024: 300}
QUEUE_S = {1024: 120, 16384: 768 - RESTART_S[1024]}  # the published time includes the restart
SLOW_SAVE_S = {64: 6.3, 1024: 16.5}
LOAD_SHARE = {8: 0.03, 64: 0.35}  # of a restart
NODES_PER_SPARE = 128
NCCL_TIMEOUT_S = 600.0  # torch's default
NCCL_STALL_S = 33.0  # ftrain's timeout for a collective between hosts, which covers NCCL's retries
GPU_COPY_GB_PER_S = 55.2  # "On a GPU" in docs/reference/benchmarks.md
LINK_SHARE = 0.9  # of the line rate that TCP delivers
FREE_PARITY_S = 1e-4  # to the model, a cost of 0 would mean no parity
CAVEAT = "These are calculated. ftrain has never run with NCCL on real GPUs."


def stored(name: str) -> dict[str, Any]:
    """The results that the manual reports, whatever this machine is."""
    return json.loads((Path(__file__).parent / "results" / f"{name}-2cores.json").read_text())


STAGES = stored("data_path")["stages"]  # for each GB of a node's state
QUIET = stored("total_loss")["costs"]["quiet"]["300"]  # a job with 300 collectives in a step
LAUNCHER_CORES = QUIET["ftrain"]["launcher_cores"] / 2  # on each of that job's two nodes
RANK_CORES = QUIET["ftrain"]["rank_cores"]  # for the heartbeat and ftrain's other threads in a rank
RECORDING_S = 300 * 87e-6  # for its collectives; "Diagnosis" in docs/reference/benchmarks.md
SAMPLING_S = RECORDING_S / SAMPLE_EVERY
STEP_COST_S = QUIET["ftrain"]["step_s"] - QUIET["dcp"]["step_s"] + SAMPLING_S
# The presets were measured together, but not in the run above, and the machine's speed changes.
# So only their ratio is used.  It applies to a step with one collective: both record the others.
PRESETS_S = {name: median(one["added_s"]) for name, one in stored("total_loss")["core"].items()}
ONE_COLLECTIVE = stored("total_loss")["costs"]["quiet"]["1"]
CORE_SAVING_S = (ONE_COLLECTIVE["ftrain"]["step_s"] - ONE_COLLECTIVE["dcp"]["step_s"]) * (
    1 - PRESETS_S["core"] / PRESETS_S["default"]
)
# The lowest pair with 300 collectives is negative, which is noise.  Such a step costs no less than
# one with a single collective, so the lowest of those is taken, which is from the faster machine.
LOW_STEP_COST_S = min(stored("total_loss")["core"]["default"]["added_s"]) + SAMPLING_S
HIGH_STEP_COST_S = SAMPLING_S + max(
    pair["ftrain"]["300"]["cpu_s"] - pair["dcp"]["300"]["cpu_s"]
    for pair in stored("total_loss")["quiet"]
)
# A GPU fails about that much less often in the source for 16,384 GPUs than in the one for 1,024.
RATE_SPREAD = round(16 * published_mtbf_s(16384) / published_mtbf_s(1024))
MTBF_FACTORS = {
    f"{RATE_SPREAD} times as often": 1 / RATE_SPREAD,
    "As published": 1.0,
    f"{RATE_SPREAD} times less often": RATE_SPREAD,
}


def by_size(figures: Mapping[int, float], gpus: int) -> float:
    """Interpolate between the sizes on logarithmic scales.  Beyond them, the nearest applies."""
    gpus = min(max(gpus, min(figures)), max(figures))
    low, high = next(pair for pair in pairwise(figures) if gpus <= pair[1])
    part = math.log(gpus / low) / math.log(high / low)
    return figures[low] ** (1 - part) * figures[high] ** part


def figure(
    default: float | Callable[[Figures], float],
    origin: str,
    text: str,
    least: float = 0.001,
    most: float = 1e6,
) -> Any:
    """A field that is also a flag.  A function as its default may use the fields before it."""
    metadata = {"default": default, "origin": origin, "text": text, "range": (least, most)}
    return field(default=None, metadata=metadata)


@dataclass
class Figures:
    """The inputs for one job.  Those that are not given get their defaults.

    Like a default, an input may be a function of the fields before it.
    """

    gpus: int
    gpus_per_node: int = figure(8, "assumed", "GPUs of a node", 1)
    state_gb: float = figure(100, "assumed", "sharded training state of each node")
    memory_gb: float = figure(2000, "assumed", "host memory of a node")
    cores: int = figure(64, "assumed", "CPU cores of a node", 1)
    network_gbit: float = figure(100, "assumed", "rate of a node's link for parity, in Gbit/s")
    step_s: float = figure(2.5, "assumed", "time of a step", most=600)
    spares: int = figure(lambda f: f.nodes // NODES_PER_SPARE, "assumed", "idle nodes", 0)
    mtbf_h: float = figure(
        lambda f: published_mtbf_s(f.gpus) / HOUR,
        "published",
        "hours of training between the job's failures",
        least=0.01,
        most=10_000,
    )
    node_share: float = figure(0.78, "assumed", "share of failures that lose a node", 0, 1)
    beyond_parity_share: float = figure(
        0.02, "assumed", "share of node losses that parity does not cover", 0, 1
    )
    hang_share: float = figure(0.5, "assumed", "share of failures that need a timeout", 0, 1)
    timeout_s: float = figure(60, "assumed", "collective timeout of the tuned torchrun job", 0)
    queue_s: float = figure(
        lambda f: by_size(QUEUE_S, f.gpus), "published", "time that a requeue adds to a restart", 0
    )
    restart_s: float = figure(
        lambda f: by_size(RESTART_S, f.gpus), "published", "torchrun's start until it trains", 0
    )
    load_s: float = figure(
        lambda f: by_size(LOAD_SHARE, f.gpus) * f.restart_s,
        "assumed",
        "part of that which loads the checkpoint",
        0,
    )
    setup_s: float = figure(
        lambda f: f.restart_s - f.load_s, "assumed", "ftrain's restart without the restore", 0
    )
    restore_s: float = figure(
        lambda f: f.duration_s("Restore from memory"), "measured", "ftrain's restore from memory", 0
    )
    save_s: float = figure(0.78, "published", "training time that a cheap DCP save takes")
    slow_save_s: float = figure(
        lambda f: max(f.save_s, by_size(SLOW_SAVE_S, f.gpus)),
        "published",
        "training time that a costly DCP save takes",
    )
    write_s: float = figure(67, "published", "time to write a checkpoint, in both systems", 0)
    snapshot_s: float = figure(
        lambda f: f.gpu_state_gb / GPU_COPY_GB_PER_S,
        "assumed",
        "time for which a snapshot blocks training",
    )
    step_cost_s: float = figure(STEP_COST_S, "measured", "time that ftrain adds to a step", 0)
    recording_s: float = figure(
        RECORDING_S, "measured", "time that it adds besides if it records every collective", 0
    )
    checkpoint_every_s: float = figure(
        0, "ftrain's default", "ftrain's checkpoint.every_s; 0: ftrain chooses it", 0
    )

    def __post_init__(self) -> None:
        for one in INPUTS:
            if (value := getattr(self, one.name)) is None:
                value = one.metadata["default"]
            setattr(self, one.name, value(self) if callable(value) else value)
        if self.load_s > self.restart_s:
            raise ValueError(f"--load-s is a part of --restart-s, which is {self.restart_s:.0f}")
        if self.slow_save_s < self.save_s:
            raise ValueError(f"--slow-save-s must be at least --save-s, which is {self.save_s:g}")
        if 0 < self.checkpoint_every_s < self.write_s:
            raise ValueError(
                f"--checkpoint-every-s must be at least --write-s, which is {self.write_s:g}"
            )
        if self.memory_level() == MemoryLevel.CHECKPOINTS:
            raise ValueError(
                f"two snapshots of --state-gb {self.state_gb:g} don't fit into ftrain's share of "
                f"--memory-gb {self.memory_gb:g}. ftrain would then pause for each checkpoint, "
                "and lose more than async DCP"
            )

    @property
    def nodes(self) -> int:
        """The nodes that train."""
        return math.ceil(self.gpus / self.gpus_per_node)

    @property
    def gpu_state_gb(self) -> float:
        """The state of one GPU."""
        return self.state_gb / min(self.gpus, self.gpus_per_node)

    @property
    def mtbf_s(self) -> float:
        """The time between failures in seconds."""
        return self.mtbf_h * HOUR

    @property
    def background_share(self) -> float:
        """The share of a node's cores that ftrain's processes and threads use in any case."""
        return (LAUNCHER_CORES + min(self.gpus, self.gpus_per_node) * RANK_CORES) / self.cores

    @property
    def has_parity(self) -> bool:
        """Whether the other nodes can rebuild a lost node's state."""
        return self.nodes > 1 and self.memory_level() >= MemoryLevel.LEAN

    def memory_level(self) -> MemoryLevel:
        """The level that ftrain's memory plan chooses on an otherwise empty host."""
        config = CONFIG.snapshot
        group = min(self.nodes, config.group)
        parity = min(config.parity, group - 1)
        state = StateSize(int(self.state_gb * 1e9), 0, parity / (group - parity))
        nbytes = int(self.memory_gb * 1e9)
        room = Room(nbytes, nbytes, int(config.memory_share_max * nbytes))
        return plan_memory(state, room, SlotRules(config.slots + parity)).level

    def cpu_s(self, stage: str) -> float:
        """The training time that a stage takes if training needs all of the node's cores."""
        return self.state_gb * STAGES[stage]["cpu_s"] / self.cores

    def duration_s(self, stage: str) -> float:
        """A stage takes as long as the slowest of its link, busiest thread, GIL and all cores."""
        cost = STAGES[stage]
        link_s = cost["link_bytes"] * 8 / self.network_gbit / LINK_SHARE
        return max(self.state_gb * max(link_s, cost["thread_s"], cost["gil_s"]), self.cpu_s(stage))


INPUTS = fields(Figures)[1:]


def default_interval_s(write_s: float) -> float:
    """The shortest checkpoint interval that ftrain chooses for this write time."""
    config = CONFIG.checkpoint
    return max(write_s, Interval(config.every_s).after_write(config, write_s, pauses=False).every_s)


def paid_share(job: Figures, training_share: float, pause_s: float, spares: int) -> float:
    """The lost share of all GPU time, from the loss while training and a failure's mean pause."""
    useful = max(0.0, 1 - training_share) * job.mtbf_s / (job.mtbf_s + pause_s)
    return 1 - useful * job.nodes / (job.nodes + spares)


def hourly_share(job: Figures, save_s: float) -> float:
    """The loss with torchrun's defaults, under which each failure requeues the job."""
    training_share = periodic_loss_share(save_s, max(HOUR, job.write_s), job.write_s, job.mtbf_s)
    pause_s = job.hang_share * NCCL_TIMEOUT_S + job.queue_s + job.restart_s
    return paid_share(job, training_share, pause_s, 0)


def tuned_share(job: Figures, save_s: float) -> float:
    """The loss with the best interval, ``--max-restarts``, and the spares if they pay."""
    every_s = max(best_interval_s(save_s, job.mtbf_s), job.write_s, job.step_s)
    training_share = periodic_loss_share(save_s, every_s, job.write_s, job.mtbf_s)
    pause_s = job.hang_share * job.timeout_s + job.restart_s
    requeued = paid_share(job, training_share, pause_s + job.node_share * job.queue_s, 0)
    if not job.spares:
        return requeued
    return min(requeued, paid_share(job, training_share, pause_s, job.spares))


def ftrain_pause_s(job: Figures) -> float:
    """The mean time from a failure until training goes on."""
    detection = CONFIG.detection
    stall_s = NCCL_STALL_S if job.nodes > 1 else detection.hang_s
    hang_s = max(stall_s, detection.hang_steps * job.step_s)
    rank_s = job.setup_s + job.restore_s
    if not job.spares:  # the survivors write a checkpoint, and the job is requeued
        save_s = max(job.write_s, job.duration_s("Save without 1 of 8")) if job.has_parity else 0.0
        node_s = save_s + job.queue_s + job.restart_s
    elif job.has_parity:
        node_s = rank_s + job.duration_s("Rebuild 1 of 8")
    else:
        node_s = job.setup_s + job.load_s
    return job.hang_share * hang_s + job.node_share * node_s + (1 - job.node_share) * rank_s


def ftrain_costs(job: Figures, *, costly: bool) -> Job:
    """The model's job, without pauses.  ``costly``: training needs all of the CPU cores."""
    two_slots = job.memory_level() <= MemoryLevel.LEAN
    lean = job.has_parity and two_slots
    checkpoint_every_s = job.checkpoint_every_s or default_interval_s(job.write_s)
    round_s = job.duration_s("Parity, 1 of 8") if job.has_parity else 0.0
    parity_s = job.cpu_s("Parity, 1 of 8") if costly else FREE_PARITY_S
    return Job(
        step_s=job.step_s,
        snapshot_s=job.snapshot_s + costly * job.cpu_s("Snapshot"),
        parity_s=parity_s if job.has_parity else 0.0,
        bookkeeping_s=job.step_cost_s,
        checkpoint_s=costly * job.cpu_s("Write a checkpoint"),
        # A lean node takes no snapshot during a round, not even for a checkpoint.
        checkpoint_every_s=max(checkpoint_every_s, job.step_s, lean * round_s),
        launcher_share=costly * job.background_share,
        parity_lag_s=round_s,
        checkpoint_lag_s=job.write_s,
        lean=lean,
        node_loss_needs_checkpoint=not job.has_parity,
        two_slots=two_slots,
        beyond_parity_share=job.beyond_parity_share,
        scrub_s=costly * job.has_parity * job.cpu_s("Scrub"),
        checkpoints_follow_rate=not job.checkpoint_every_s,
        published_mtbf_s=published_mtbf_s(job.gpus),
    )


# Recording does not change the intervals.
_expected_share = cache(expected_share)


def ftrain_share(
    job: Figures, *, costly: bool, run_s: float = RUNS_S["month"], recording: bool = False
) -> float:
    """The loss of a new run, with the intervals that ftrain's own rules choose.

    It is the same with both NCCL backends, unless ftrain is ``recording`` every collective.
    """
    costs = ftrain_costs(job, costly=costly)
    training_share = _expected_share(costs, job.mtbf_s, job.node_share, run_s)
    training_share += recording * job.recording_s / job.step_s
    return paid_share(job, training_share, ftrain_pause_s(job), job.spares)


def core_share(job: Figures, *, costly: bool) -> float:
    """The loss in a month with ``preset=core``, whose restarts are assumed to be as fast."""
    step_cost_s = max(0.0, job.step_cost_s - CORE_SAVING_S)
    return ftrain_share(replace(job, step_cost_s=step_cost_s), costly=costly)


def result_rows(*, costly: bool) -> dict[str, Callable[[Figures], float]]:
    """The function for each row.  torchrun's loss does not depend on the length of the run."""

    def save_s(job: Figures) -> float:
        return job.slow_save_s if costly else job.save_s

    found: dict[str, Callable[[Figures], float]] = {
        "torchrun, hourly": lambda job: hourly_share(job, save_s(job)),
        "torchrun, tuned": lambda job: tuned_share(job, save_s(job)),
    }
    for run, run_s in RUNS_S.items():
        found[f"ftrain, a {run}"] = partial(ftrain_share, costly=costly, run_s=run_s)
    found["ftrain, a month, core"] = partial(core_share, costly=costly)
    found["ftrain, a month, recording all"] = partial(ftrain_share, costly=costly, recording=True)
    return found


def pays(job: Figures, *, costly: bool) -> bool:
    """Whether ftrain loses less in a month than tuned torchrun.  Both may do without spares."""
    shares = (ftrain_share(replace(job, spares=n), costly=costly) for n in {0, job.spares})
    return min(shares) < tuned_share(job, job.slow_save_s if costly else job.save_s)


def break_even_gpus(given: Mapping[str, Any], mtbf_factor: float, *, costly: bool) -> int | None:
    """The size in whole nodes at which ftrain begins to pay; None if it does not in ``COLUMNS``.

    The true time between failures is ``mtbf_factor`` times the published one.  ftrain still starts
    from the published one, whereas torchrun's interval is tuned to the true one.
    """
    per_node = Figures(COLUMNS[-1], **given).gpus_per_node

    def pays_on(nodes: int) -> bool:
        gpus = nodes * per_node
        mtbf_h = mtbf_factor * published_mtbf_s(gpus) / HOUR
        return pays(Figures(gpus, mtbf_h=mtbf_h, **given), costly=costly)

    most = math.ceil(COLUMNS[-1] / per_node)
    low = 0
    high = 1
    while not pays_on(high):
        if high == most:
            return None
        low = high
        high = min(2 * high, most)
    return per_node * bisect_left(range(high), True, low + 1, key=pays_on)


def break_even_report(given: Mapping[str, Any]) -> str:
    """The break-even for each kind of save, true failure rate and step cost."""
    costs_s = [LOW_STEP_COST_S, STEP_COST_S, HIGH_STEP_COST_S]
    if "step_cost_s" in given:
        costs_s = [Figures(COLUMNS[-1], **given).step_cost_s]
    rows = []
    for saves in ("Cheap", "Costly"):
        for name, factor in MTBF_FACTORS.items():
            inputs = ({**given, "step_cost_s": cost_s} for cost_s in costs_s)
            sizes = (break_even_gpus(one, factor, costly=saves == "Costly") for one in inputs)
            cells = [f"{gpus:,}" if gpus else f"over {COLUMNS[-1]:,}" for gpus in sizes]
            rows.append([saves, name, *cells])
    head = ["Saves", "The job fails", *(f"GPUs, at {1e3 * s:.2f} ms a step" for s in costs_s)]
    return f"{table(head, rows)}\n\n{CAVEAT}"


def table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """A Markdown table, whose columns are aligned for a terminal."""
    widths = [max(map(len, column)) for column in zip(head, *rows, strict=True)]
    lines = [head, ["-" * width for width in widths], *rows]
    return "\n".join(
        f"| {' | '.join(map(str.ljust, line, widths, strict=False))} |" for line in lines
    )


def flag(name: str) -> str:
    """The flag of a field."""
    return "--" + name.replace("_", "-")


def report(jobs: Sequence[Figures], origins: Mapping[str, str]) -> str:
    """The inputs and the results.  ``origins`` are those of the inputs that are no defaults."""
    sizes = [f"{job.gpus:,} GPUs" for job in jobs]
    inputs = []
    for one in INPUTS:
        origin = origins.get(one.name, one.metadata["origin"])
        if origin == "published" and callable(one.metadata["default"]):
            origin = "from published figures"
        values = [getattr(job, one.name) for job in jobs]
        cells = [f"{value:.3g}" if value < 1000 else f"{value:.0f}" for value in values]
        inputs.append([flag(one.name), *cells, origin])
    results = [
        [saves, name, *(f"{100 * row(job):.2f}" for job in jobs)]
        for saves in ("Cheap", "Costly")
        for name, row in result_rows(costly=saves == "Costly").items()
    ]
    parts = [table(["Input", *sizes, "Origin"], inputs)]
    parts.append(table(["Saves", "GPU time lost, %", *sizes], results))
    if any(job.nodes > 1 and not job.has_parity for job in jobs):
        parts.append("Parity does not fit into the memory, so a node loss needs a checkpoint.")
    parts.append(CAVEAT)
    return "\n\n".join(parts)


def number(whole: bool, least: float, most: float) -> Callable[[str], float]:
    """The type of a flag."""

    def parse(text: str) -> float:
        try:
            value = int(text) if whole else float(text)
        except ValueError:
            value = math.nan
        if not least <= value <= most:
            kind = "a whole number" if whole else "a number"
            raise argparse.ArgumentTypeError(f"{text!r} is not {kind} from {least:g} to {most:.0f}")
        return value

    return parse


def main(arguments: Sequence[str] | None = None) -> None:
    """Print the tables for the given figures."""
    parser = argparse.ArgumentParser(description=__doc__)
    sizes = number(True, 1, 1e6)
    question = parser.add_mutually_exclusive_group()
    question.add_argument("--gpus", type=sizes, nargs="+", default=COLUMNS, help="a column each")
    question.add_argument(
        "--break-even",
        action="store_true",
        help="find the sizes at which ftrain begins to lose less than tuned torchrun",
    )
    parser.add_argument(
        "--measured", type=Path, metavar="FILE", help="results of one_gpu.py; flags override them"
    )
    for one in INPUTS:
        about = one.metadata
        default = "calculated" if callable(about["default"]) else f"{about['default']:.4g}"
        parser.add_argument(
            flag(one.name),
            type=number(one.type == "int", *about["range"]),
            metavar="N",
            help=f"{about['text']} (default: {default})",
        )
    options = vars(parser.parse_args(arguments))
    gpus = options.pop("gpus")
    break_even = options.pop("break_even")
    results = options.pop("measured")
    given = {name: value for name, value in options.items() if value is not None}
    origins = dict.fromkeys(given, "yours")
    if break_even and "mtbf_h" in given:
        parser.error("--mtbf-h holds for one size, so give it with --gpus, not with --break-even")
    try:
        if results is not None:
            gpu, measured = measured_inputs(results)
            given = measured | given
            origins = dict.fromkeys(measured, f"measured on one {gpu}") | origins
        if break_even:
            print(break_even_report(given))
            return
        jobs = [Figures(count, **given) for count in gpus]
    except ValueError as error:
        parser.error(str(error))
    print(report(jobs, origins))


if __name__ == "__main__":
    main()
