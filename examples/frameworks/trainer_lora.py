"""Fine-tunes distilgpt2 with LoRA and Hugging Face's Trainer.  Only one line is ftrain's.

    pip install 'ftrain[transformers]' peft
    ftrain launch --nproc-per-node 2 examples/frameworks/trainer_lora.py [--text FILE]

The default text is the language reference that ships with Python.  docs/guide/across_sites.md
runs this script on two sites.
"""

import argparse
from pathlib import Path
from pydoc_data.topics import topics

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments, set_seed

import ftrain

HELD_OUT = 16  # samples

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--model", default="distilbert/distilgpt2")
parser.add_argument("--text", type=Path, help="a UTF-8 text file")
parser.add_argument("--steps", type=int, default=100)
parser.add_argument("--length", type=int, default=64, help="tokens in a sample")
parser.add_argument("--replicas", choices=["sync", "diloco"], help="with replica groups")
parser.add_argument("--output", default="lora-adapter")
args = parser.parse_args()

set_seed(0)
text = args.text.read_text("utf-8") if args.text else "\n".join(topics.values())
tokens = torch.tensor(AutoTokenizer.from_pretrained(args.model)(text, verbose=False)["input_ids"])
if len(tokens) < (needed := 2 * HELD_OUT * args.length):
    parser.error(f"the text has {len(tokens)} tokens; at least {needed} are needed")
samples = [{"input_ids": row, "labels": row} for row in tokens.unfold(0, args.length, args.length)]
model = get_peft_model(
    AutoModelForCausalLM.from_pretrained(args.model), LoraConfig(r=8, task_type="CAUSAL_LM")
)
on_cpu = not torch.cuda.is_available()
trainer = Trainer(
    model,
    TrainingArguments(
        args.output,
        max_steps=args.steps,
        per_device_train_batch_size=2,
        learning_rate=2e-3,
        logging_steps=10,
        eval_strategy="steps",
        eval_steps=50,
        eval_on_start=True,
        save_strategy="no",  # ftrain writes the checkpoints
        use_cpu=on_cpu,
        ddp_find_unused_parameters=False,
        disable_tqdm=True,
        report_to="none",
    ),
    train_dataset=samples[HELD_OUT:],
    eval_dataset=samples[:HELD_OUT],
)
ftrain.attach(trainer, replicas=args.replicas)
trainer.train()
trainer.save_model()
