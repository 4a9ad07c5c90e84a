"""What a step without a snapshot costs the training thread, by the loop and the size of the state.

Each case launches this file on two ranks.  A step is a sleep, which leaves the caches cold, and a
call of AdamW without gradients.  The figure is the CPU time of ftrain's work between two steps and
in its optimizer hooks.  The settings are the defaults, but for a budget of 0.3 %, so that few
steps have a snapshot.  The case ``trainer`` needs transformers, and also counts what Trainer does
between two steps; ``plain trainer`` is that alone.
"""

from __future__ import annotations

import argparse
import importlib.util
import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
from common import print_table, write_results

import ftrain

MB = 250_000  # elements of float32
WARMUP_STEPS = 25  # until the budget has chosen an interval
# The loop; parameters, each with three tensors of optimizer state; MB in them; MB of buffers.
CASES = (
    ("steps", 10, 1, 0),
    ("steps", 750, 1, 0),
    ("steps", 750, 50, 48),
    ("steps, early break", 750, 1, 0),
    ("trainer", 750, 1, 0),
    ("plain trainer", 750, 1, 0),
)


class Marks(list[float]):
    """Where ftrain's work begins and ends, in turn: three parts in each step."""

    def mark(self, *_: object) -> None:
        """Also an optimizer hook."""
        self.append(time.thread_time())

    def hook(self, optimizer: torch.optim.Optimizer) -> None:
        """To be called before ftrain adds its hooks, and after."""
        optimizer.register_step_pre_hook(self.mark)
        optimizer.register_step_post_hook(self.mark)

    def step_ms(self) -> float:
        """The median."""
        parts_s = [end - begin for begin, end in zip(self[::2], self[1::2], strict=False)]
        return 1e3 * median(
            sum(parts_s[at : at + 3]) for at in range(3 * WARMUP_STEPS, len(parts_s) - 3, 3)
        )


class Model(torch.nn.Module):
    """A frozen parameter is as large as the trained ones."""

    def __init__(self, parameters: int, megabytes: int, buffer_megabytes: int) -> None:
        super().__init__()
        width = megabytes * MB // parameters
        layers = (torch.nn.Linear(width, 1, bias=False) for _ in range(parameters))
        self.layers = torch.nn.ModuleList(layers)
        for parameter in self.parameters():  # the first update makes the optimizer's state
            parameter.grad = torch.ones_like(parameter)
        self.frozen = torch.nn.Parameter(torch.ones(megabytes * MB), requires_grad=False)
        for number in range(buffer_megabytes // 4):
            self.register_buffer(f"mask{number}", torch.ones(4 * MB))


def session_loop(model: Model, optimizer: Any, steps: int, marks: Marks, *, breaks: bool) -> None:
    """A loop that may break before its update has every boundary described."""
    data = list(torch.randint(50_000, (16, 4, 512)))
    session = ftrain.Session(model=model, optimizer=optimizer, data=data, total_steps=steps)
    marks.hook(optimizer)

    def step() -> None:
        marks.mark()
        time.sleep(0.1)
        optimizer.step()
        optimizer.zero_grad()
        session.log(loss=1.0)
        marks.mark()

    marks.mark()
    if not breaks:
        for _ in session.steps():
            step()
        return
    for number, _ in session.steps():
        if number < 0:
            break
        step()


def trainer_loop(model: Model, optimizer: Any, steps: int, marks: Marks, *, attach: bool) -> None:
    """From the end of the optimizer's step to the next forward pass, Trainer runs too."""
    import transformers

    class Timed(transformers.TrainerCallback):
        def on_train_begin(self, *_: Any, **__: Any) -> None:
            marks.hook(optimizer)
            marks.mark()

        def on_step_end(self, *_: Any, **__: Any) -> None:
            marks.mark()

    class Sleeping(transformers.Trainer):
        def training_step(self, *_: Any, **__: Any) -> torch.Tensor:
            marks.mark()
            time.sleep(0.1)
            return torch.ones(())

    arguments = transformers.TrainingArguments(
        "output",
        max_steps=steps,
        per_device_train_batch_size=4,
        max_grad_norm=0,
        use_cpu=True,
        remove_unused_columns=False,
        logging_strategy="no",
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
    )
    data = [{"input_ids": row} for row in torch.randint(50_000, (16 * steps, 512))]
    trainer = Sleeping(
        model, arguments, train_dataset=data, optimizers=(optimizer, None), callbacks=[Timed()]
    )
    if attach:
        ftrain.attach(trainer)
    trainer.train()


def train(loop: str, *sizes: int, steps: int) -> None:
    """One rank."""
    dist.init_process_group("gloo")
    model, marks = Model(*sizes), Marks()
    optimizer = torch.optim.AdamW(model.layers.parameters())
    optimizer.step()
    optimizer.zero_grad()
    marks.hook(optimizer)
    if "trainer" in loop:
        trainer_loop(model, optimizer, steps, marks, attach=loop == "trainer")
    else:
        session_loop(model, optimizer, steps, marks, breaks=loop != "steps")
    if dist.get_rank() == 0:
        Path("result").write_text(json.dumps(marks.step_ms()))


def measure(case: tuple[str, int, int, int], steps: int) -> dict[str, object]:
    """Launch one case."""
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "ftrain.launch.cli", "launch", "--nproc-per-node=2"]
        command += ["--run-dir=run", "snapshot.overhead_max=0.003", str(Path(__file__).resolve())]
        command += ["--job", json.dumps(case), f"--steps={WARMUP_STEPS + steps}"]
        subprocess.run(command, check=True, cwd=folder, stdout=subprocess.DEVNULL)
        cost_ms = json.loads(Path(folder, "result").read_text())
    names = "loop", "parameters", "parameters_mb", "buffers_mb", "cost_ms"
    return dict(zip(names, (*case, cost_ms), strict=True))


def main() -> None:
    """Measure, print and store."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=60, help="of 0.1 s, in each case")
    parser.add_argument("--no-store", action="store_true", help="only print the results")
    parser.add_argument("--job", type=json.loads, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.job:
        train(*options.job, steps=options.steps)
        return
    has_trainer = importlib.util.find_spec("transformers") is not None
    cases = [case for case in CASES if has_trainer or "trainer" not in case[0]]
    rows = [measure(case, options.steps) for case in cases]
    print_table("A step without a snapshot", list(rows[0]), [list(row.values()) for row in rows])
    if not options.no_store:
        write_results("step_cost", {"cases": rows})


if __name__ == "__main__":
    main()
