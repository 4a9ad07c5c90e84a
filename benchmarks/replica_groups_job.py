"""One rank of what replica_groups.py compares: ftrain's replica groups, plain DDP, torchft.

Writes a line for each step to ``<folder>/steps/rank<group>.jsonl``, and does itself what
``<folder>/fault-<group>`` says: see :class:`Faults`.
"""

from __future__ import annotations

import argparse
import ctypes
import json
import os
import signal
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import xxhash
from torch import nn

_PR_SET_PDEATHSIG = 1
_DIGEST_EVERY = 10  # steps
_BUCKET_MB = 10  # of torchft: a layer of the largest model each, as ours has them
_FUSED = True  # AdamW: else the optimizer takes half of a step
_SIGNALS = {"kill": signal.SIGKILL, "stop": signal.SIGSTOP}


class Faults:
    """Does what a file asks for: ``kill``, ``stop`` or ``hang``, and where: ``boundary``, or the
    number of the layer, counted from the last one, of which backward has just the first gradient.

    When it was done is written to ``<folder>/struck`` before.
    """

    def __init__(self, folder: Path, group: int, model: nn.Sequential) -> None:
        self._order, self._struck = folder / f"fault-{group}", folder / "struck"
        self._kind = self._place = ""
        linear = [layer for layer in model if isinstance(layer, nn.Linear)]
        for number, layer in enumerate(reversed(linear)):
            for parameter in layer.parameters():
                hook = lambda _, at=str(number): self.at(at)  # noqa: E731
                parameter.register_post_accumulate_grad_hook(hook)  # type: ignore[no-untyped-call]

    def at(self, place: str) -> None:
        """This rank is there."""
        if place == "boundary" and not self._kind and self._order.exists():
            self._kind, self._place = self._order.read_text().split()
            self._order.unlink()
        if not self._kind or place != self._place:
            return
        kind, self._kind = self._kind, ""
        self._struck.write_text(str(time.monotonic_ns()))
        if kind == "hang":
            threading.Event().wait()
        os.kill(os.getpid(), _SIGNALS[kind])


class Recorder:
    """Writes down each step that this process made, and now and then what its weights are."""

    def __init__(self, folder: Path, group: int, model: nn.Module) -> None:
        steps = folder / "steps"
        steps.mkdir(parents=True, exist_ok=True)
        self._file = (steps / f"rank{group}.jsonl").open("a", buffering=1)
        self._model, self._born_ns = model, born_ns()

    def __call__(self, step: int, members: int) -> None:
        """``step`` is as far as it has come: a step that was thrown away has the one before's."""
        row: dict[str, Any] = {
            "step": step,
            "t_ns": time.monotonic_ns(),
            "epoch": os.getpid(),
            "members": members,
        }
        row["born_ns"] = self._born_ns
        if step % _DIGEST_EVERY == 0:
            hasher = xxhash.xxh3_128()
            for parameter in self._model.parameters():
                hasher.update(parameter.detach().numpy().data)
            row["weights"] = hasher.hexdigest()
        self._file.write(json.dumps(row) + "\n")


def born_ns() -> int:
    """When this process began, by the monotonic clock."""
    ticks = int(Path("/proc/self/stat").read_text().rpartition(")")[2].split()[19])
    age_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME) - ticks * 10**9 // os.sysconf("SC_CLK_TCK")
    return time.monotonic_ns() - age_ns


class Job:
    """The training that all arms do; they differ in who averages."""

    def __init__(self, options: argparse.Namespace) -> None:
        torch.manual_seed(7)
        layers: list[nn.Module] = []
        for _ in range(options.depth):
            layers += [nn.Linear(options.width, options.width), nn.ReLU()]
        self.model = nn.Sequential(*layers)
        self.steps: int = options.steps
        self._options = options

    def begin(self, group: int) -> None:
        """As this group, with data of its own."""
        torch.manual_seed(group)
        batch = (self._options.batch, self._options.width)
        self._inputs, self._wanted = torch.randn(batch), torch.randn(batch)
        self.record = Recorder(self._options.folder, group, self.model)
        self._faults = Faults(self._options.folder, group, self.model)

    def step(self, run: nn.Module, optimizer: Any) -> None:
        """One step."""
        self._faults.at("boundary")
        optimizer.zero_grad()
        (run(self._inputs) - self._wanted).square().mean().backward()
        optimizer.step()


def by_ftrain(job: Job) -> None:
    """``ftrain launch --replica-groups``."""
    import ftrain

    group = json.loads(os.environ["FTRAIN_CONTEXT"])["config"]["fleet"]["group"]
    job.begin(group)
    optimizer = torch.optim.AdamW(job.model.parameters(), fused=_FUSED)
    session = ftrain.Session(
        model=job.model, optimizer=optimizer, total_steps=job.steps, replicas="sync"
    )
    for number, _ in session.steps():
        job.step(job.model, optimizer)
        job.record(number + 1, len(session.replica_groups))


def by_ddp(job: Job) -> None:
    """``torchrun``, DistributedDataParallel over gloo."""
    import torch.distributed as dist

    dist.init_process_group("gloo")
    job.begin(dist.get_rank())
    optimizer = torch.optim.AdamW(job.model.parameters(), fused=_FUSED)
    wrapped = nn.parallel.DistributedDataParallel(job.model)
    for number in range(job.steps):
        job.step(wrapped, optimizer)
        job.record(number + 1, dist.get_world_size())
    del wrapped  # before its group: see CONTRIBUTING.md
    dist.destroy_process_group()


def by_torchft(job: Job) -> None:
    """``torchrun`` for each group, torchft's manager, DDP and optimizer as its README has them."""
    from torchft import (  # type: ignore[import-not-found]
        DistributedDataParallel,
        Manager,
        Optimizer,
        ProcessGroupGloo,
    )

    group = int(os.environ["REPLICA_GROUP_ID"])
    job.begin(group)
    inner = torch.optim.AdamW(job.model.parameters(), fused=_FUSED)

    def load(state: dict[str, Any]) -> None:
        job.model.load_state_dict(state["model"])
        inner.load_state_dict(state["optimizer"])

    manager = Manager(
        pg=ProcessGroupGloo(),
        min_replica_size=1,
        load_state_dict=load,
        state_dict=lambda: {"model": job.model.state_dict(), "optimizer": inner.state_dict()},
        replica_id=f"group_{group}_",
    )
    wrapped = DistributedDataParallel(manager, job.model, bucket_cap_mb=_BUCKET_MB)
    optimizer = Optimizer(manager, inner)
    while manager.current_step() < job.steps:
        job.step(wrapped, optimizer)
        job.record(manager.current_step(), manager.num_participants())
    manager.shutdown()


ARMS: dict[str, Callable[[Job], None]] = {
    "ftrain": by_ftrain,
    "ddp": by_ddp,
    "torchft": by_torchft,
}


def main() -> None:
    """Train; the arm decides who averages."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--arm", choices=list(ARMS), required=True)
    parser.add_argument("--width", type=int, required=True)
    parser.add_argument("--depth", type=int, required=True)
    parser.add_argument("--batch", type=int, required=True)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--folder", type=Path, required=True)
    options = parser.parse_args()
    if options.arm != "ftrain":  # torchrun that is killed would leave its ranks behind
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    ARMS[options.arm](Job(options))


if __name__ == "__main__":
    main()
