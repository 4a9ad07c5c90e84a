"""What it costs in each step to save the attributes of TRL's GRPOTrainer.

The reference model is tiny, but has as many tensors as a LLaMA with 32 layers.  The buffer holds 32
completions of 1,024 tokens.
"""

from __future__ import annotations

import os
import tempfile
import time

import torch
import transformers
from datasets import Dataset
from trl import GRPOConfig, GRPOTrainer

from ftrain.checkpoint.formats.codec import encode_tree
from ftrain.runtime.extensions.checks.unsaved.attributes import TrainerAttributes
from ftrain.runtime.integrations.trl import subclass_of
from ftrain.runtime.state.models.nested import Extraction, Root

STEPS = 30
os.environ["CI"] = "1"  # TRL then sends no telemetry


def llama() -> torch.nn.Module:
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=259, num_hidden_layers=32, **sizes)
    return transformers.LlamaForCausalLM(config)


def milliseconds(trainer: GRPOTrainer) -> float:
    """CPU time per step."""
    attributes, taken = TrainerAttributes(subclass_of(trainer), [trainer.model], print), None
    ids, logps = torch.zeros(8, 1024, dtype=torch.long), torch.zeros(8, 1024)
    batch = {"prompt_ids": ids, "completion_ids": ids, "old_per_token_logps": logps}
    began = time.thread_time()
    for step in range(1, STEPS + 1):
        trainer._step, trainer._buffered_inputs = step, [dict(batch) for _ in range(4)]
        state, taken = attributes.save(step, replicas_equal=True), Extraction(0, 1, None, taken)
        encode_tree(taken.take([Root("trainer", state)]))
    return 1000 * (time.thread_time() - began) / STEPS


with tempfile.TemporaryDirectory() as folder:
    grpo = GRPOTrainer(
        llama(),
        lambda completions, **_: [0.0] * len(completions),
        args=GRPOConfig(folder, use_cpu=True, bf16=False, report_to="none"),
        train_dataset=Dataset.from_dict({"prompt": ["a"] * 8}),
        processing_class=transformers.ByT5Tokenizer(extra_ids=0),
    )
    print(f"no reference model        {milliseconds(grpo):5.1f} ms")
    grpo.ref_model = llama()
    print(f"constant reference model  {milliseconds(grpo):5.1f} ms")
    grpo.args.sync_ref_model = True
    print(f"sync_ref_model            {milliseconds(grpo):5.1f} ms")
