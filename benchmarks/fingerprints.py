"""What the fingerprints of a run's weights and data add to the start of a LoRA job.

The job is ``--attach`` with Trainer and peft, on a tiny model with the tensors of a LLaMA with 32
layers, and a million rows.  Its start is the time from ``ftrain launch`` to the first update.
"""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import datasets
import numpy as np
import peft
import transformers
from common import print_table, write_results

from ftrain.runtime.extensions.experiment import observer, ownership, weights
from ftrain.runtime.integrations.driver import StepDriver

REPEATS, ROWS = 3, 1_000_000
TIMED = (
    (StepDriver, "called"),
    (StepDriver, "will_resume"),
    (weights, "_note_loaded"),
    (ownership.Experiment, "__init__"),
    (ownership.Experiment, "admits"),
    (ownership.Experiment, "opened"),
    (observer.ExperimentObserver, "ready"),
)


def job(steps: int) -> None:
    """The rank."""
    spent_s: list[float] = []

    def timed(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any) -> Any:
            began_s = time.perf_counter()
            result = function(*arguments)
            spent_s.append(time.perf_counter() - began_s)
            return result

        return call

    class FirstUpdate(transformers.TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            if not Path("first.json").exists():
                Path("first.json").write_text(json.dumps([time.time(), sum(spent_s)]))

    for owner, name in TIMED:
        setattr(owner, name, timed(getattr(owner, name)))
    base = transformers.LlamaForCausalLM.from_pretrained("base")
    model = peft.get_peft_model(base, peft.LoraConfig(target_modules="all-linear"))
    arguments = transformers.TrainingArguments(
        "out", max_steps=steps, use_cpu=True, report_to="none", save_strategy="no"
    )
    rows = datasets.load_from_disk("rows")
    transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[FirstUpdate()]).train()


def launch(folder: Path, run: str, steps: int) -> tuple[float, float]:
    """The start's duration, and the fingerprints' part of it."""
    (first := folder / "first.json").unlink(missing_ok=True)
    command = [sys.executable, "-m", "ftrain.launch.cli", "launch", "--attach", "--run-dir", run]
    command.append("--continue")  # the second launch has a higher limit
    began_s = time.time()
    subprocess.run([*command, __file__, str(steps)], cwd=folder, check=True, capture_output=True)
    updated_s, spent_s = json.loads(first.read_text())
    return updated_s - began_s, spent_s


def main() -> None:
    """Start and resume the job, and print and store the medians."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        sizes = {"hidden_size": 64, "intermediate_size": 64, "num_attention_heads": 2}
        config = transformers.LlamaConfig(vocab_size=259, num_hidden_layers=32, **sizes)
        transformers.LlamaForCausalLM(config).save_pretrained(folder / "base")
        tokens = np.random.default_rng(0).integers(259, size=(ROWS, 8))
        rows = datasets.Dataset.from_dict({"input_ids": tokens, "labels": tokens})
        rows.save_to_disk(folder / "rows")
        runs = [[launch(folder, f"run{n}", steps) for steps in (2, 4)] for n in range(REPEATS)]
    result = {}
    for kind, found in zip(("new_run", "resume"), zip(*runs, strict=True), strict=True):
        start_s, spent_s = map(statistics.median, zip(*found, strict=True))
        result |= {f"{kind}_start_s": start_s, f"{kind}_fingerprints_ms": 1e3 * spent_s}
        result[f"{kind}_percent"] = 100 * spent_s / start_s
    print_table("Cost of the fingerprints", ("figure", "value"), list(result.items()))
    write_results("fingerprints", result)


if __name__ == "__main__":
    job(int(sys.argv[1])) if sys.argv[1:] else main()
