"""A job whose nodes have nothing in common (FSDP2), and launches of it that lose nodes.

Every rank writes its losses, bit by bit; each rank's own samples come from the step alone.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from launching import Launch

SOURCE = """
import os, sys, time
import torch, torch.distributed as dist
from torch.distributed.fsdp import fully_shard
import ftrain

steps, width, pause_s = int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3])
dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = torch.nn.Sequential(
    torch.nn.Linear(32, width), torch.nn.Tanh(), torch.nn.Linear(width, width), torch.nn.Tanh(),
    torch.nn.Linear(width, 8),
)
fully_shard(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=steps)
with open(f"losses-{rank}", "a") as out:
    for step, _ in session.steps():
        draw = torch.Generator().manual_seed(1000 * step + rank)
        x = torch.randn(16, 32, generator=draw)
        y = model(x)
        loss = y.square().mean() + (y[:, 0] - x[:, 0]).square().mean()
        loss.backward()
        time.sleep(pause_s)
        optimizer.step()
        optimizer.zero_grad()
        session.log(loss=loss)
        print(step, loss.item().hex(), file=out, flush=True)
"""


class ShardedRun:
    """One launch in a folder of its own, to its end."""

    def __init__(
        self,
        folder: Path,
        *options: str,
        nodes: int = 4,
        steps: int = 60,
        width: int = 64,
        pause_s: float = 0.0,
        timeout_s: float = 120,
        plain: bool = False,
        **harness: Any,
    ) -> None:
        """``plain``: the cheapest run with the same losses, on one node and without saving.

        ``harness``: further arguments of ``Launch``, such as ``checks``.
        """
        folder.mkdir()
        (folder / "train.py").write_text(SOURCE)
        self.folder, self.nodes, self.steps = folder, nodes, steps
        place = [f"--local-nodes={nodes}", "--nproc-per-node=1"]
        if plain:
            place = [f"--nproc-per-node={nodes}", "snapshot=off", "checkpoint=off"]
        harness |= {"arguments": (steps, width, pause_s), "env": {"OMP_NUM_THREADS": "1"}}
        with Launch(folder, *place, *options, **harness) as launch:
            self.code = launch.wait(timeout_s)
        self.shown, self.events = launch.shown, launch.events

    def losses(self) -> dict[int, list[str]]:
        """The last word of each rank about each step."""
        return read_losses([self.folder], self.nodes, self.steps)

    def require_equal(self, undisturbed: ShardedRun) -> None:
        """Ended well, with every loss as in a run that nothing happened to."""
        assert self.code == 0, self.shown
        assert undisturbed.code == 0, undisturbed.shown
        assert self.losses() == undisturbed.losses()


def read_losses(folders: Sequence[Path], ranks: int, steps: int) -> dict[int, list[str]]:
    """The last word of each rank about each step, wherever it was said; later folders win."""
    found = {}
    for rank in range(ranks):
        files = [folder / f"losses-{rank}" for folder in folders]
        lines = [line for file in files if file.exists() for line in file.read_text().splitlines()]
        words = dict(line.split() for line in lines)
        found[rank] = [words[str(step)] for step in range(steps)]
    return found


def recomputed(incidents: Sequence[dict[str, Any]]) -> list[int]:
    """Steps that each incident cost, without those for its check."""
    return [one["steps_recomputed"] - one["restore"]["check_steps"] for one in incidents]
