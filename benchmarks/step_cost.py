"""What a step without a snapshot costs the training thread, by the kind and size of the state.

Each case launches this file on two ranks.  A step is a sleep, which leaves the caches cold, and a
call of AdamW without gradients.  The figure is the CPU time between two steps and in ftrain's
optimizer hooks.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

import torch
import torch.distributed as dist
from common import print_table, write_results

import ftrain

MB = 250_000  # elements of float32
WARMUP_STEPS = 10
# Parameters, each with three tensors of optimizer state; MB in them; MB of buffers.
CASES = ((10, 1, 0), (300, 1, 0), (300, 50, 0), (300, 1, 48))


def train(parameters: int, megabytes: int, buffer_megabytes: int, steps: int, result: str) -> None:
    """One rank.  A frozen parameter and a registered object are as large as the trained model."""
    dist.init_process_group("gloo")
    width = megabytes * MB // parameters
    model = torch.nn.ModuleList(torch.nn.Linear(width, 1, bias=False) for _ in range(parameters))
    optimizer = torch.optim.AdamW(model.parameters())
    for parameter in model.parameters():
        parameter.grad = torch.ones_like(parameter)
    model.frozen = torch.nn.Parameter(torch.ones(megabytes * MB), requires_grad=False)
    for number in range(buffer_megabytes // 4):
        model.register_buffer(f"mask{number}", torch.ones(4 * MB))
    average = Average(megabytes * MB if megabytes > 1 else 1)
    marks: list[float] = []  # where ftrain's work begins and ends, in turn

    def mark(*_: object) -> None:
        marks.append(time.thread_time())

    optimizer.register_step_pre_hook(mark), optimizer.register_step_post_hook(mark)
    session = ftrain.Session(model=model, optimizer=optimizer, average=average, total_steps=steps)
    optimizer.register_step_pre_hook(mark), optimizer.register_step_post_hook(mark)
    mark()
    for _ in session.steps():
        mark()
        time.sleep(0.1)
        optimizer.step()
        optimizer.zero_grad()
        session.log(loss=1.0)
        mark()
    parts_s = [end - begin for begin, end in zip(marks[::2], marks[1::2], strict=False)]
    if dist.get_rank() == 0:
        steps_s = [sum(parts_s[at : at + 3]) for at in range(3 * WARMUP_STEPS, len(parts_s), 3)]
        Path(result).write_text(json.dumps(1e3 * median(steps_s)))


class Average:
    """A registered object with one tensor."""

    def __init__(self, elements: int) -> None:
        self.values = torch.ones(elements)

    def state_dict(self) -> dict[str, torch.Tensor]:
        return {"values": self.values}

    def load_state_dict(self, state: dict[str, torch.Tensor]) -> None:
        self.values = state["values"]


def measure(case: tuple[int, int, int], steps: int) -> dict[str, float]:
    """Launch one case."""
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "ftrain.launch.cli", "launch", "--nproc-per-node=2"]
        command += [f"--run-dir={folder}/run", "snapshot.every_steps=1000", "checkpoint=off"]
        job = json.dumps([*case, WARMUP_STEPS + steps, f"{folder}/result"])
        subprocess.run([*command, __file__, "--job", job], check=True, stdout=subprocess.DEVNULL)
        cost_ms = json.loads(Path(folder, "result").read_text())
    names = "parameters", "parameters_mb", "buffers_mb", "cost_ms"
    return dict(zip(names, (*case, cost_ms), strict=True))


def main() -> None:
    """Measure, print and store."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=60, help="of 0.1 s, in each case")
    parser.add_argument("--no-store", action="store_true", help="only print the results")
    parser.add_argument("--job", type=json.loads, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.job:
        train(*options.job)
        return
    rows = [measure(case, options.steps) for case in CASES]
    print_table("A step without a snapshot", list(rows[0]), [list(row.values()) for row in rows])
    if not options.no_store:
        write_results("step_cost", {"cases": rows})


if __name__ == "__main__":
    main()
