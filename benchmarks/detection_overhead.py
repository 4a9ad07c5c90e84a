"""What diagnosis costs the training thread: blocks with and without it take turns.

``python benchmarks/detection_overhead.py`` prints the CPU time that it adds to a collective and to
a step, averaged over timed and untimed steps.  Beside it are the time without a Session, that with
``detection.record_collectives=always``, that of a Python kernel that only passes each call on, and
what ftrain itself counts.
"""

from __future__ import annotations

import argparse
import itertools
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from functools import partial
from statistics import mean, median, stdev
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from common import Record, print_table

from ftrain.comms.environment import RankEnvironment, rank_environment
from ftrain.comms.monitoring.telemetry import TelemetryPage
from ftrain.comms.protocol.phases import Phase
from ftrain.runtime.base.collective_kernels import Kernel, Operator, intercepting, keys_below
from ftrain.runtime.extensions.diagnosis.sampling import FIRST_STEPS, SAMPLE_EVERY
from ftrain.runtime.extensions.diagnosis.telemetry import RankTelemetry
from ftrain.runtime.extensions.diagnosis.without_session import ScriptDiagnosis
from ftrain.runtime.step.budget.hook_cost import recording_ns

STEP_S, BLOCK_STEPS, WARM_UP_STEPS = 0.02, SAMPLE_EVERY, FIRST_STEPS + 1  # one sample in a block
LOOP_COLLECTIVES = 20


def block(
    body: Callable[[], None], pause_s: float, telemetry: RankTelemetry | None = None
) -> tuple[float, float]:
    """A step's mean CPU time with the lifecycle's calls, and what ftrain counts of it."""
    times, counted, batch = [], [], torch.ones(8, 192)
    for step in range(WARM_UP_STEPS + BLOCK_STEPS):
        before_ns, began_s = recording_ns(), time.thread_time()
        if telemetry is not None:
            telemetry.begin_step(batch)
            if telemetry.timed:  # otherwise the observer passes on no phase of the loop
                telemetry.set_phase(Phase.STEP)
        body()
        if telemetry is not None:
            for phase in (Phase.OPTIMIZER, Phase.STEP, Phase.BOUNDARY) * telemetry.timed:
                telemetry.set_phase(phase)
            telemetry.end_step(step + 1, replicas_equal=False)
        times.append(time.thread_time() - began_s)
        counted.append((recording_ns() - before_ns) / 1e9)
        time.sleep(pause_s)
    return mean(times[WARM_UP_STEPS:]), mean(counted[WARM_UP_STEPS:])


def block_without_session(
    body: Callable[[], None], pause_s: float, environment: RankEnvironment
) -> float:
    """A step's mean CPU time with the call that the step counter makes after each update."""
    context: Any = SimpleNamespace(formation=SimpleNamespace(places=()), config=environment.config)
    diagnosis = ScriptDiagnosis(TelemetryPage(-1), replace(environment, context=context))
    steps = itertools.count(1)

    def counted_body() -> None:
        body()
        diagnosis.end_step(next(steps))

    with closing(diagnosis):
        dist.destroy_process_group(dist.new_group())  # the creation of a group starts it
        return block(counted_body, pause_s)[0]


def empty_kernel(operator: Operator, below: Kernel) -> Kernel:
    """The least that a layer of collective kernels can do."""
    lower_keys = keys_below()
    return lambda keys, *args, **kwargs: below(keys & lower_keys, *args, **kwargs)


def all_reduces(tensor: torch.Tensor) -> None:
    """Small collectives in a row, so with warm caches."""
    for _ in range(LOOP_COLLECTIVES):
        dist.all_reduce(tensor)


def train(model: torch.nn.Module) -> None:
    """Forward and backward."""
    model(torch.ones(8, 192)).sum().backward()


def rank_main(rank: int, store: str, pairs: int, results: Any) -> None:
    """One of two ranks."""
    from detection_job import build

    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=2)
    environment = replace(rank_environment(), rank=rank, world_size=2)
    detection = replace(environment.config.detection, record_collectives="always")
    recording = replace(
        environment, session_config=replace(environment.config, detection=detection)
    )
    workloads = {  # the body of a step, the pause after it, and the divisor of the results
        "all-reduce in a loop": (partial(all_reduces, torch.zeros(8)), 0.0, LOOP_COLLECTIVES),
        "step without collectives": (lambda: None, STEP_S, 1),
        "DDP step": (partial(train, build("ddp", rank)), STEP_S, 1),
        "FSDP2 step": (partial(train, build("fsdp2", rank)), STEP_S, 1),
    }
    records = []
    for workload, (body, pause_s, count) in workloads.items():
        added, no_session, always, empty, counted = [], [], [], [], []
        for _ in range(pairs):
            with closing(RankTelemetry(TelemetryPage(-1), environment, {})) as telemetry:
                with_s, counted_s = block(body, pause_s, telemetry)
            plain_s, _ = block(body, pause_s)
            no_session.append(block_without_session(body, pause_s, environment) - plain_s)
            with closing(RankTelemetry(TelemetryPage(-1), recording, {})) as telemetry:
                always.append(block(body, pause_s, telemetry)[0] - plain_s)
            with intercepting(empty_kernel):
                empty.append(block(body, pause_s)[0] - plain_s)
            added.append(with_s - plain_s)
            counted.append(counted_s)
        figures = {
            "added_us": median(added),
            "deviation_us": stdev(added) if pairs > 1 else 0.0,
            "without_session_us": median(no_session),
            "always_us": median(always),
            "empty_kernel_us": median(empty),
            "counted_us": median(counted),
        }
        records.append({"workload": workload} | {k: 1e6 * v / count for k, v in figures.items()})
    if rank == 0:
        results.put(records)
    dist.destroy_process_group()


def measure_overhead(pairs: int) -> list[Record]:
    """One record for each workload."""
    results = torch.multiprocessing.get_context("spawn").SimpleQueue()
    with tempfile.TemporaryDirectory() as folder:
        torch.multiprocessing.spawn(rank_main, (f"{folder}/store", pairs, results), nprocs=2)
    records: list[Record] = results.get()
    return records


def main() -> None:
    """Measure and print.  detection.py stores the figures."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pairs", type=int, default=10, help=f"of blocks of {BLOCK_STEPS} steps")
    cost = measure_overhead(parser.parse_args().pairs)
    print_table("Cost of recording", list(cost[0]), [list(line.values()) for line in cost])


if __name__ == "__main__":
    main()
