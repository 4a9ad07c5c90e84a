"""A stage is lost while distilgpt2 is fine-tuned, in one process; run by checkfree.py.

Each of the six blocks is a stage.  The text is Python's language reference, and the vocabulary is
cut down to the tokens that occur in it, which halves the time of a step.
"""

from __future__ import annotations

import copy
from pydoc_data.topics import topics

import torch
import torch.nn.functional as F
from checkfree_loss import REBUILDS, rebuild
from common import Record

from ftrain.runtime.extensions.pipeline.averaging import gradient_norm

MODEL = "distilbert/distilgpt2"
BATCH, LENGTH, RATE = 4, 32, 1e-4
BEFORE, AFTER = 10, 25  # steps before and after the loss
LOST = (1, 3)
VALIDATION = 32  # windows


def load() -> tuple[torch.nn.Module, torch.Tensor]:
    """The model without dropout, and the text as windows."""
    from transformers import AutoModel, AutoTokenizer

    text = " ".join(" ".join(sorted(set(topics.values()))).split())
    ids = AutoTokenizer.from_pretrained(MODEL)(text, verbose=False)["input_ids"]
    used, tokens = torch.tensor(ids).unique(return_inverse=True)
    model = AutoModel.from_pretrained(MODEL, use_cache=False).eval()
    model.wte = torch.nn.Embedding.from_pretrained(model.wte.weight[used], freeze=False)
    return model, tokens.unfold(0, LENGTH + 1, LENGTH + 1)


class Run:
    """A model in training, with one parameter group per stage and one for the rest."""

    def __init__(self, pretrained: torch.nn.Module) -> None:
        self.model = model = copy.deepcopy(pretrained)
        ends = torch.nn.ModuleList([model.wte, model.wpe, model.ln_f])
        groups = [{"params": list(module.parameters())} for module in (*model.h, ends)]
        self.optimizer = torch.optim.AdamW(groups, RATE, fused=True)
        self.norms: list[float] = []

    def loss(self, windows: torch.Tensor) -> torch.Tensor:
        """In nats per token."""
        logits = self.model(windows[:, :-1]).last_hidden_state @ self.model.wte.weight.T
        return F.cross_entropy(logits.flatten(0, 1), windows[:, 1:].flatten())

    def train(self, batches: torch.Tensor) -> None:
        """One step for each batch."""
        for batch in batches:
            self.loss(batch).backward()
            self.norms = [gradient_norm(block.parameters()) for block in self.model.h]
            torch.nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
            self.optimizer.step()
            self.optimizer.zero_grad()


def one_seed(seed: int, pretrained: torch.nn.Module, windows: torch.Tensor) -> list[Record]:
    """The validation loss right after the rebuild and after retraining, for each arm and stage."""
    cut = len(windows) * 9 // 10
    validation = windows[cut :: (len(windows) - cut) // VALIDATION][:VALIDATION]
    order = torch.randperm(cut, generator=torch.Generator().manual_seed(seed))
    batches = windows[order[: (BEFORE + AFTER) * BATCH]].view(-1, BATCH, LENGTH + 1)
    start, found = Run(pretrained), []
    start.train(batches[:BEFORE])
    validate = torch.no_grad()(lambda run: float(run.loss(validation)))
    for arm, stage in [("exact", 0), *((arm, stage) for stage in LOST for arm in REBUILDS)]:
        run = copy.deepcopy(start)
        if arm != "exact":
            rebuild(arm, run.model.h, stage, run.norms, pretrained.h[stage], run.optimizer)
        rebuilt = validate(run)
        run.train(batches[BEFORE:])
        losses = {"rebuilt": rebuilt, "retrained": validate(run)}
        found.append({"arm": arm, "stage": stage, "seed": seed, **losses})
        print(found[-1], flush=True)
    return found


def study(seeds: int) -> list[Record]:
    """The records of all seeds."""
    torch.set_num_threads(1)
    pretrained, windows = load()
    return [record for seed in range(seeds) for record in one_seed(seed, pretrained, windows)]
