"""What the inventory costs a rank under Trainer: at each snapshot, and before its first step.

The model is tiny, but has the modules and tensors of a LLaMA with 32 layers.  A last run also has a
large code base of its own.  The figures are CPU time in the training thread.
"""

from __future__ import annotations

import importlib
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import transformers
from common import print_table, write_results

import ftrain
from ftrain.runtime.extensions.checks.restart.resume import ResumeObserver

STEPS = 20
MODULES, CLASSES = 100, 10  # of the large code base, and in each of its modules
SOURCE = """
class Block{n}:
    defaults = {{"sizes": [{n}, 64], "name": "block{n}"}}
    def __init__(self, width={n}): ...
def build{n}(config): ...
REGISTRY["block{n}"] = build{n}
"""


def import_code_base(folder: str) -> Any:
    """Write and import modules with classes, functions and registries."""
    sys.path.append(folder)
    source = "REGISTRY = {}" + "".join(SOURCE.format(n=n) for n in range(CLASSES))
    for number in range(MODULES):
        imports = "".join(f"import part{one}\n" for one in range(number * 10 + 1, MODULES)[:10])
        Path(folder, f"part{number}.py").write_text(imports + source)
    return importlib.import_module("part0")


def train(folder: str, steps: int, code_base: Any = None) -> None:
    """With a checkpoint, and so an inventory, after each step.  It finds ``code_base`` here."""
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=259, num_hidden_layers=32, **sizes)
    rows = [{"input_ids": row, "labels": row} for row in torch.randint(259, (1000, 8))]
    arguments = transformers.TrainingArguments(
        folder, max_steps=steps, use_cpu=True, report_to="none", save_strategy="no"
    )
    trainer = transformers.Trainer(
        transformers.LlamaForCausalLM(config), arguments, train_dataset=rows
    )
    settings = {"launch": {"run_dir": f"{folder}/run"}, "checkpoint": {"every_steps": 1}}
    ftrain.attach(trainer, config=settings)
    trainer.train()


def timed(method: Callable[..., Any], spent_ms: list[float]) -> Callable[..., Any]:
    """``method``, which appends the time of each call."""

    def call(*arguments: Any) -> Any:
        began_s = time.thread_time()
        result = method(*arguments)
        spent_ms.append(1e3 * (time.thread_time() - began_s))
        return result

    return call


def main() -> None:
    """Train, resume, and print and store the figures."""
    spent_ms: dict[str, list[float]] = {"_with_inventory": [], "_look_first": []}
    with tempfile.TemporaryDirectory() as folder, ExitStack() as patches:
        for name, times in spent_ms.items():
            method = timed(getattr(ResumeObserver, name), times)
            patches.enter_context(mock.patch.object(ResumeObserver, name, method))
        train(folder, STEPS)
        train(folder, 2 * STEPS)
        small = len(spent_ms["_with_inventory"])
        train(f"{folder}/large", STEPS, import_code_base(folder))
    result = {
        "snapshot_median_ms": statistics.median(spent_ms["_with_inventory"][:small]),
        "new_run_ms": spent_ms["_look_first"][0],
        "resume_ms": spent_ms["_look_first"][1],
        "large_snapshot_median_ms": statistics.median(spent_ms["_with_inventory"][small:]),
        "large_new_run_ms": spent_ms["_look_first"][2],
    }
    print_table("Cost of the inventory", ("figure", "value"), list(result.items()))
    write_results("inventory", result)


if __name__ == "__main__":
    main()
