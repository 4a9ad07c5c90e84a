"""Validation loss under repeated stage failures, in one process; run by checkfree.py.

Every arm gets the same batches, failure times and number of iterations.  Stages are rebuilt with
the functions that ftrain's recovery calls.
"""

from __future__ import annotations

import copy
import itertools
import random
import sys
import tempfile
from pathlib import Path
from statistics import mean

import torch
import torch.nn.functional as F
from common import EXAMPLE, Record

from ftrain.runtime.extensions.pipeline.averaging import (
    average_into,
    gradient_norm,
    neighbour_weights,
    swapped_order,
)
from ftrain.runtime.extensions.pipeline.skipping import skip

sys.path.insert(0, str(EXAMPLE.parent))
from train import Llama, LlamaConfig, read_corpus

STAGES = 4
CONFIG = LlamaConfig(width=32, layers=STAGES, heads=2, hidden=88)
BATCH, LENGTH, RATE = 16, 24, 3e-3
POINTS = 50  # validations of a run; the following times count in these
FAILURES = (22, 28, 33, 37, 42)
CHECKPOINT_EVERY = 5
ENDS = "CheckFree+, first or last stage lost"
REBUILDS = ("average", "skip", "initial", "copy")
ARMS = ("exact", "checkpoint rollback", *REBUILDS, "CheckFree+", ENDS)
DISCRIMINATING_NATS = 0.1


def windows(corpus: torch.Tensor, count: int, seed: int) -> torch.Tensor:
    """Random windows of the text."""
    generator = torch.Generator().manual_seed(seed)
    starts = torch.randint(len(corpus) - LENGTH, (count, 1), generator=generator)
    return corpus[starts + torch.arange(LENGTH + 1)].long()


class Run:
    """A model in training, with one block and one parameter group per stage."""

    def __init__(self, seed: int, swap: bool) -> None:
        torch.manual_seed(seed)
        self.model = model = Llama(CONFIG)
        self.initial = copy.deepcopy(model.blocks)
        ends = torch.nn.ModuleList([model.embedding, model.norm, model.head])
        groups = [{"params": list(module.parameters())} for module in (*model.blocks, ends)]
        self.optimizer = torch.optim.AdamW(groups, RATE, weight_decay=0.1, fused=True)
        self.orders = [list(range(STAGES)), swapped_order(STAGES)][: 1 + swap]
        self.norms = [0.0] * STAGES
        self.losses: list[float] = []

    def train(self, batches: torch.Tensor, validation: torch.Tensor) -> None:
        """Train on the batches, then validate."""
        model = self.model
        for batch in batches:
            for order, tokens in zip(self.orders, batch.chunk(len(self.orders)), strict=True):
                blocks = [model.blocks[stage] for stage in order]
                route = torch.nn.Sequential(model.embedding, *blocks, model.norm, model.head)
                loss = F.cross_entropy(route(tokens[:, :-1]).flatten(0, 1), tokens[:, 1:].flatten())
                (loss / len(self.orders)).backward()
            self.norms = [gradient_norm(block.parameters()) for block in model.blocks]
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            self.optimizer.step()
            self.optimizer.zero_grad()
        self.losses.append(self.validate(validation))

    @torch.no_grad()
    def validate(self, validation: torch.Tensor) -> float:
        """The loss with the stages in their usual order."""
        return float(self.model(validation))

    def lose(self, stage: int, arm: str) -> None:
        """Replace a stage."""
        rebuild(arm, self.model.blocks, stage, self.norms, self.initial[stage], self.optimizer)


def rebuild(
    how: str,
    blocks: torch.nn.ModuleList,
    stage: int,
    norms: list[float],
    initial: torch.nn.Module,
    optimizer: torch.optim.Optimizer,
) -> None:
    """Replace a stage of one block; it always gets fresh optimizer state and a higher rate."""
    near = [s for s in (stage - 1, stage + 1) if 0 <= s < len(blocks)]
    sources = [blocks[s] for s in near]
    weights = neighbour_weights([norms[s] for s in near], 2.0)
    if how in ("copy", "initial"):
        sources, weights = [sources[0] if how == "copy" else initial], [1.0]
    for name, target in blocks[stage].named_parameters():
        average_into(target, [source.get_parameter(name) for source in sources], weights)
        del optimizer.state[target]
    if how == "skip":
        skip(blocks[stage])
    optimizer.param_groups[stage]["lr"] = optimizer.defaults["lr"] * 1.1


def rolled_back(exact: list[float]) -> list[float]:
    """A rollback repeats the exact run bit for bit, so its curve is that run's, delayed."""
    losses, done = [], 0
    for point in range(POINTS):
        if point in FAILURES:
            done -= done % CHECKPOINT_EVERY
        losses.append(exact[done])
        done += 1
    return losses


def one_seed(seed: int, steps: int, text: torch.Tensor, validation: torch.Tensor) -> Record:
    """For each arm its loss curve, and the mean rise of the loss at a failure."""
    batches = windows(text, steps * BATCH, seed).view(POINTS, -1, BATCH, LENGTH + 1)
    starts = {swap: Run(seed, swap) for swap in (False, True)}
    for run, point in itertools.product(starts.values(), range(FAILURES[0])):
        run.train(batches[point], validation)
    found: Record = {}
    for arm in ARMS:
        if arm == "checkpoint rollback":
            found[arm] = {"curve": rolled_back(found["exact"]["curve"]), "rise": None}
            continue
        run, draw, rises = copy.deepcopy(starts["+" in arm]), random.Random(seed), []
        for point in range(FAILURES[0], POINTS):
            if point in FAILURES and arm != "exact":
                run.lose(draw.choice((0, STAGES - 1) if arm == ENDS else range(1, STAGES - 1)), arm)
                rises.append(run.validate(validation) - run.losses[-1])
            run.train(batches[point], validation)
        found[arm] = {"curve": run.losses, "rise": mean(rises) if rises else None}
        print(f"seed {seed}, {arm}: {run.losses[-1]:.4f}", flush=True)
    return found


def study(steps: int, seeds: int) -> list[Record]:
    """The results of each seed; ``steps`` is a multiple of ``POINTS``."""
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as cache:
        text = read_corpus("training", Path(cache))
        validation = windows(read_corpus("validation", Path(cache)), min(128, steps // 8), 0)
        return [one_seed(seed, steps, text, validation) for seed in range(seeds)]


def summarise(runs: list[Record], steps: int) -> Record:
    """Final losses, and the orderings on which all seeds agree."""
    final = {arm: [mean(run[arm]["curve"][-3:]) for run in runs] for arm in ARMS}
    rise = {
        arm: mean(run[arm]["rise"] for run in runs)
        for arm in ARMS
        if runs[0][arm]["rise"] is not None
    }
    discriminating = rise["skip"] >= DISCRIMINATING_NATS
    lower = {
        arm: [
            other
            for other in ARMS
            if all(map(float.__lt__, final[arm], final[other], strict=False))
        ]
        for arm in ARMS
    }
    return {
        "parameters": sum(p.numel() for p in Llama(CONFIG).parameters()),
        "steps": steps,
        "verdict": "discriminating" if discriminating else "not discriminating",
        "final": {arm: {f"seed {n}": v for n, v in enumerate(final[arm])} for arm in ARMS},
        "rise_at_failure": rise,
        "lower_in_every_seed_than": lower if discriminating else {},
    }


def plot(runs: list[Record], steps: int, path: Path) -> None:
    """The mean curve of each arm, in the band of its seeds."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8, 4.5), layout="tight")
    axes, first = figure.subplots(), FAILURES[0] * 2 // 3
    at = [(point + 1) * steps // POINTS for point in range(first, POINTS)]
    for arm in ARMS:
        curves = torch.tensor([run[arm]["curve"][first:] for run in runs])
        axes.plot(at, curves.mean(0), label=arm)
        axes.fill_between(at, curves.amin(0), curves.amax(0), alpha=0.1)
    for point in FAILURES:
        axes.axvline(point * steps // POINTS, color="grey", linestyle=":")
    axes.set(xlabel="iterations (dotted: a stage is lost)", ylabel="validation loss, nats per byte")
    axes.legend(fontsize="small")
    figure.savefig(path, dpi=90)
