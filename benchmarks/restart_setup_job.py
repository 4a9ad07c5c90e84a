"""The script of ``restart.py --setup``: it tokenizes a text, builds a GPT-2 and trains it with DDP.

With ``--torchrun`` it saves and resumes by itself, and writes step records as ftrain does. After
each step that ``FOLDER/digest-steps`` lists, rank 0 writes a digest of the weights.
"""

from __future__ import annotations

import argparse
import hashlib
import itertools
import json
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.utils.data import DataLoader, DistributedSampler
from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedTokenizerFast

SEQ, BATCH, SAVE_EVERY = 64, 2, 10


def tokenize(path: Path, tokenizer: PreTrainedTokenizerFast) -> Tensor:
    """The text as rows of SEQ tokens."""
    paragraphs = path.read_text(encoding="utf-8").split("\n\n")
    tokens = torch.tensor(list(itertools.chain(*tokenizer(paragraphs)["input_ids"])))
    return tokens[: len(tokens) // SEQ * SEQ].view(-1, SEQ)


def train_step(model: nn.Module, optimizer: Optimizer, batch: Tensor) -> Tensor:
    """One update; returns the loss."""
    loss = model(input_ids=batch, labels=batch).loss
    loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    optimizer.zero_grad()
    return loss


def write_digest(folder: Path, step: int, model: nn.Module) -> None:
    """If the benchmark asks for this step's."""
    if dist.get_rank() == 0 and str(step) in (folder / "digest-steps").read_text().split():
        weights = b"".join(p.detach().numpy().tobytes() for p in model.parameters())
        (folder / "digest.new").write_text(hashlib.sha256(weights).hexdigest())
        (folder / "digest.new").replace(folder / f"digest-{step}")


def train_with_ftrain(
    folder: Path, model: nn.Module, optimizer: Optimizer, loader: DataLoader
) -> None:
    """The loop with a Session."""
    import ftrain

    session = ftrain.Session(model=model, optimizer=optimizer, data=loader, total_steps=10**6)
    for step, batch in session.steps():
        session.log(loss=train_step(model, optimizer, batch))
        write_digest(folder, step, model)


def train_with_torchrun(
    folder: Path, model: nn.Module, optimizer: Optimizer, loader: DataLoader
) -> None:
    """The loop with torch.save."""
    checkpoint, first = folder / "checkpoint.pt", 0
    if checkpoint.exists():
        state = torch.load(checkpoint, weights_only=True)
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
        first = state["step"]
    (folder / "steps").mkdir(exist_ok=True)
    start = {"epoch": int(os.environ["TORCHELASTIC_RESTART_COUNT"]), "pid": os.getpid()}
    with (folder / "steps" / f"rank{dist.get_rank()}.jsonl").open("a", buffering=1) as records:
        for epoch in itertools.count(first // len(loader)):
            loader.sampler.set_epoch(epoch)
            batches = enumerate(loader, epoch * len(loader))
            for step, batch in itertools.islice(batches, max(0, first - epoch * len(loader)), None):
                train_step(model, optimizer, batch)
                write_digest(folder, step, model)
                print(
                    json.dumps({"step": step, "t_ns": time.monotonic_ns(), **start}), file=records
                )
                if (step + 1) % SAVE_EVERY == 0 and dist.get_rank() == 0:
                    state = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
                    torch.save({**state, "step": step + 1}, folder / "checkpoint.new")
                    (folder / "checkpoint.new").replace(checkpoint)


def main() -> None:
    """Set up and train."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("corpus", type=Path, help="holds text.txt and tokenizer.json")
    parser.add_argument("folder", type=Path)
    parser.add_argument("--compile", action="store_true")
    parser.add_argument("--torchrun", action="store_true")
    args = parser.parse_args()

    dist.init_process_group("gloo")
    torch.manual_seed(0)
    tokenizer = PreTrainedTokenizerFast(tokenizer_file=str(args.corpus / "tokenizer.json"))
    rows = tokenize(args.corpus / "text.txt", tokenizer)
    loader = DataLoader(rows, BATCH, sampler=DistributedSampler(rows), drop_last=True)
    size = {"n_layer": 4, "n_embd": 256, "n_head": 4, "n_positions": SEQ}
    no_dropout = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}
    tokens = {"vocab_size": len(tokenizer), "bos_token_id": 0, "eos_token_id": 0}
    config = AutoConfig.for_model("gpt2", use_cache=False, **size, **no_dropout, **tokens)
    model = DistributedDataParallel(AutoModelForCausalLM.from_config(config))
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-4, fused=True)
    if args.compile:
        model = torch.compile(model)
    train = train_with_torchrun if args.torchrun else train_with_ftrain
    train(args.folder, model, optimizer, loader)


if __name__ == "__main__":
    main()
