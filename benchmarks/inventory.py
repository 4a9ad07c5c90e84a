"""What the inventory costs a rank under Trainer: at each snapshot, and before its first step.

The model is tiny, but has the modules and tensors of a LLaMA with 32 layers.  The figures are CPU
time in the training thread.
"""

from __future__ import annotations

import statistics
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any
from unittest import mock

import torch
import transformers
from common import print_table, write_results

import ftrain
from ftrain.runtime.check.resume import ResumeObserver

STEPS = 20


def train(folder: str, steps: int) -> None:
    """With a checkpoint, and so an inventory, after each step."""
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
    result = {
        "snapshot_median_ms": statistics.median(spent_ms["_with_inventory"]),
        "new_run_ms": spent_ms["_look_first"][0],
        "resume_ms": spent_ms["_look_first"][1],
    }
    print_table("Cost of the inventory", ("figure", "value"), list(result.items()))
    write_results("inventory", result)


if __name__ == "__main__":
    main()
