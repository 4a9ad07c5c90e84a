"""The script of ``time_to_finish.py``: it tokenizes a text, builds a GPT-2 and trains it with DDP.

It runs with an ftrain Session, or saves and resumes by itself with torch's asynchronous DCP. In
``FOLDER``, each rank writes a record of every step and a digest of its final weights, and waits
before step N while the file ``hold-N`` exists.
"""

from __future__ import annotations

import argparse
import hashlib
import itertools
import json
import os
import shutil
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.utils.data import DataLoader, DistributedSampler
from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedTokenizerFast

SEQ, BATCH = 64, 2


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


def hold(folder: Path, step: int, idle: Callable[[], AbstractContextManager[None]]) -> float:
    """Leave the cores to a spare if the benchmark asks for it; returns the seconds waited."""
    path, began_s = folder / f"hold-{step}", time.monotonic()
    if not path.exists():
        return 0.0
    with idle():
        while path.exists():
            time.sleep(0.02)
    return time.monotonic() - began_s


def record(args: argparse.Namespace, step: int, model: nn.Module, **seconds: float) -> None:
    """Log a completed step; with the last one, a digest of the weights."""
    fields = {"step": step, "t_ns": time.monotonic_ns(), "pid": os.getpid(), **seconds}
    if step == args.steps - 1:
        weights = b"".join(p.detach().numpy().tobytes() for p in model.parameters())
        fields["digest"] = hashlib.sha256(weights).hexdigest()
    with (args.folder / "steps" / f"rank{dist.get_rank()}.jsonl").open("a") as file:
        file.write(json.dumps(fields) + "\n")


def train_with_ftrain(
    args: argparse.Namespace, model: nn.Module, optimizer: Optimizer, loader: DataLoader
) -> None:
    """The loop with a Session."""
    import ftrain

    session = ftrain.Session(model=model, optimizer=optimizer, data=loader, total_steps=args.steps)
    for step, batch in session.steps():
        held_s = hold(args.folder, step, ftrain.allow_idle)
        session.log(loss=train_step(model, optimizer, batch))
        if not session.discarding:
            record(args, step, model, held_s=held_s)


class Checkpoints:
    """Asynchronous DCP, with one save at a time. A save is complete once it has its metadata."""

    def __init__(self, folder: Path, model: nn.Module, optimizer: Optimizer) -> None:
        self._folder, self._model, self._optimizer = folder, model, optimizer
        self._group = dist.new_group(backend="gloo")  # the writer thread's collectives
        self._saving = None

    def _complete(self) -> list[int]:
        return sorted(int(path.parent.name) for path in self._folder.glob("*/.metadata"))

    def load(self) -> int:
        """Restore the newest checkpoint; returns the step to continue with."""
        import torch.distributed.checkpoint as dcp
        from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

        step = max(self._complete(), default=0)
        if step:
            model, optimizer = get_state_dict(self._model, self._optimizer)
            state = {"model_state_dict": model, "optim_state_dict": optimizer}
            dcp.load(state, checkpoint_id=self._folder / str(step))
            set_state_dict(self._model, self._optimizer, **state)
        return step

    def save(self, step: int) -> float:
        """Begin to save the state before ``step``; returns the seconds that training waited."""
        import torch.distributed.checkpoint as dcp
        from torch.distributed.checkpoint.state_dict import get_state_dict

        began_s = time.monotonic()
        if self._saving is not None:
            self._saving.result()
        for old in self._complete()[:-1] if dist.get_rank() == 0 else ():
            shutil.rmtree(self._folder / str(old))
        model, optimizer = get_state_dict(self._model, self._optimizer)
        state = {"model_state_dict": model, "optim_state_dict": optimizer}
        place = self._folder / str(step)
        self._saving = dcp.async_save(state, checkpoint_id=place, process_group=self._group)
        return time.monotonic() - began_s


def train_without_ftrain(
    args: argparse.Namespace, model: nn.Module, optimizer: Optimizer, loader: DataLoader
) -> None:
    """The loop for torchrun and NVRx's launcher."""
    every = args.save_every
    checkpoints = Checkpoints(args.folder / "dcp", model, optimizer) if every else None
    first = checkpoints.load() if checkpoints else 0
    for epoch in itertools.count(first // len(loader)):
        loader.sampler.set_epoch(epoch)
        batches = enumerate(loader, epoch * len(loader))
        for step, batch in itertools.islice(batches, max(0, first - epoch * len(loader)), None):
            if step == args.steps:
                return
            held_s = hold(args.folder, step, nullcontext)
            save_s = checkpoints.save(step) if every and step > first and not step % every else 0.0
            train_step(model, optimizer, batch)
            record(args, step, model, held_s=held_s, save_s=save_s)


def main() -> None:
    """Set up and train."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("corpus", type=Path, help="holds text.txt and tokenizer.json")
    parser.add_argument("folder", type=Path)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--compile", action="store_true")
    parser.add_argument("--ftrain", action="store_true")
    parser.add_argument("--save-every", type=int, default=0, help="steps; without --ftrain")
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
    train = train_with_ftrain if args.ftrain else train_without_ftrain
    train(args, model, optimizer, loader)


if __name__ == "__main__":
    main()
