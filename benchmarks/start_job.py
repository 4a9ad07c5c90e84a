"""The training that ``start.py`` measures: a Trainer script that knows nothing of ftrain."""

from __future__ import annotations

import json
import os
import time
from pathlib import Path
from typing import Any

import torch
from datasets import Dataset
from peft import LoraConfig, get_peft_model
from transformers import (
    LlamaConfig,
    LlamaForCausalLM,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)


class StepRecords(TrainerCallback):
    """Writes the records that ``common.StepFiles`` reads."""

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Record the step that has just ended."""
        record = {
            "step": state.global_step,
            "t_ns": time.monotonic_ns(),
            "epoch": int(os.environ["TORCHELASTIC_RESTART_COUNT"]),
            "pid": os.getpid(),
        }
        Path("steps").mkdir(exist_ok=True)
        with open(f"steps/rank{args.process_index}.jsonl", "a") as file:
            file.write(json.dumps(record) + "\n")


def main() -> None:
    """Train LoRA on a small LLaMA with random tokens, until the benchmark ends the job."""
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=1024,
        hidden_size=64,
        intermediate_size=128,
        num_attention_heads=4,
        num_hidden_layers=4,
    )
    model = get_peft_model(LlamaForCausalLM(config), LoraConfig(task_type="CAUSAL_LM"))
    tokens = torch.randint(config.vocab_size, (1000, 32)).tolist()
    rows = Dataset.from_dict({"input_ids": tokens, "labels": tokens})
    arguments = TrainingArguments(
        "output",
        max_steps=100_000,
        use_cpu=True,
        ddp_backend="gloo",
        report_to="none",
        disable_tqdm=True,
    )
    Trainer(model, arguments, train_dataset=rows, callbacks=[StepRecords()]).train()


if __name__ == "__main__":
    main()
