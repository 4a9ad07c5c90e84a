"""Writes a tiny model and the data sets for TRL's scripts into the current directory."""

import json
import random
from pathlib import Path

import torch
import transformers

torch.manual_seed(0)
sizes = {"vocab_size": 259, "n_embd": 16, "n_layer": 1, "n_head": 2, "n_positions": 64}
config = transformers.GPT2Config(**sizes, bos_token_id=1, eos_token_id=1, pad_token_id=0)
transformers.GPT2LMHeadModel(config).save_pretrained("model")
transformers.ByT5Tokenizer(extra_ids=0).save_pretrained("model")
generator = random.Random(0)


def words():
    return "".join(generator.choices("abcdefgh", k=generator.randint(2, 9)))


ROWS = {
    "sft": lambda _: {"text": words() + words()},
    "dpo": lambda _: {"prompt": words(), "chosen": words(), "rejected": words()},
    "kto": lambda number: {"prompt": words(), "completion": words(), "label": number % 2 == 0},
    "grpo": lambda _: {"prompt": words()},
    "rloo": lambda _: {"prompt": words()},
}
for name, row in ROWS.items():
    Path(name).mkdir()
    for split, count in ("train", 16 if name in ("grpo", "rloo") else 40), ("test", 4):
        lines = [json.dumps(row(number)) for number in range(count)]
        Path(name, f"{split}.jsonl").write_text("\n".join(lines))
