"""A training script for several replica groups, which dies where it is told to, once each.

``--die GROUP:STEP:PLACE``: forward, grad0 (before any bucket is sent), gradN (with N buckets on
their way), optimizer, boundary; in step 0 also giving (its state to a newcomer) and getting (the
others' state), resumed (first step after a restart) and end (after the loop).  ``--stop GROUP``
stands still for a moment while it gets their state; ``--dark GROUP`` loses its host's network while
it gives its own.  A group does not start while the file ``<out>-<group>-away`` exists.

Writes a line of JSON for every step to ``<out>-<group>.jsonl``, and before it the samples that it
drew to ``<out>-<group>-drawn.jsonl``.
"""

from __future__ import annotations

import argparse
import copy
import json
import os
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
import xxhash
from pacing import Pace

import ftrain
from ftrain.comms.transport.channel_blocking import BlockingChannel

WIDTH = 1700  # two buckets of gradients
BLOCKS = 9  # of a state's 70 have travelled when something happens to who gives or gets them


def digest(state: Any) -> str:
    hasher = xxhash.xxh3_128()
    for value in state:
        hasher.update(value.detach().contiguous().numpy())
    return hasher.hexdigest()


class Deaths:
    """Kills this process where it is due, and only once.  Group "any": the first to get there."""

    def __init__(self, wanted: list[str], group: int, out: str) -> None:
        self.due, self._out = {}, Path(out)
        for text in wanted:
            number, step, place = text.split(":")
            if number in (str(group), "any"):
                self.due[int(step), place] = Path(f"{out}-died-{text}")

    def at(self, step: int, place: str) -> None:
        if (mark := self.due.get((step, place))) is not None:
            with suppress(FileExistsError):
                mark.touch(exist_ok=False)
                os.kill(os.getpid(), signal.SIGKILL)

    def in_recovery(self) -> bool:
        """False until the first death, if any is due: the fleet's initial transfer comes first."""
        return not self.due or any(self._out.parent.glob(f"{self._out.name}-died-*"))


def watch_transfers(deaths: Deaths, stops: bool, goes_dark: bool) -> None:
    """Let the faults in the middle of a transfer come about."""
    send, receive = BlockingChannel.send_data, BlockingChannel.receive_into
    sent = received = 0

    def sending(channel: BlockingChannel, data: bytes | bytearray | memoryview) -> None:
        nonlocal sent
        sent += deaths.in_recovery()
        if sent == BLOCKS:
            deaths.at(0, "giving")
            if goes_dark:
                subprocess.run(["ip", "link", "set", "eth0", "down"], check=True)
        send(channel, data)

    def receiving(channel: BlockingChannel, buffer: bytearray | memoryview) -> None:
        nonlocal received, stops
        received += deaths.in_recovery()
        if received == BLOCKS:
            deaths.at(0, "getting")
            if stops:
                stops = False
                subprocess.Popen(["sh", "-c", f"sleep 0.3; kill -CONT {os.getpid()}"])
                os.kill(os.getpid(), signal.SIGSTOP)
        receive(channel, buffer)

    BlockingChannel.send_data = sending  # type: ignore[method-assign]
    BlockingChannel.receive_into = receiving  # type: ignore[method-assign]


def asked() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, default=60, help="0: one epoch")
    parser.add_argument("--pause", type=float, default=0.0)
    parser.add_argument("--groups", type=int, default=0, help="slow down while there are fewer")
    parser.add_argument("--samples", type=int, default=4096)
    parser.add_argument("--small", action="store_true")
    parser.add_argument("--in-order", action="store_true", help="sample after sample")
    parser.add_argument("--after", type=float, default=0.0, help="to go on for, behind the loop")
    parser.add_argument("--out", required=True)
    parser.add_argument("--die", action="append", default=[])
    parser.add_argument("--stop", type=int, default=-1)
    parser.add_argument("--dark", type=int, default=-1)
    return parser.parse_args()


def build(width: int) -> torch.nn.Sequential:
    return torch.nn.Sequential(
        torch.nn.Linear(16, width),
        torch.nn.ReLU(),
        torch.nn.Dropout(0.1),
        torch.nn.Linear(width, width),
        torch.nn.ReLU(),
        torch.nn.Linear(width, width),
        torch.nn.ReLU(),
        torch.nn.Linear(width, 4),
    )


def load(options: argparse.Namespace) -> torch.utils.data.DataLoader:
    values = torch.randn(options.samples, 16, generator=torch.Generator().manual_seed(1))
    data = torch.utils.data.TensorDataset(torch.arange(options.samples), values)
    order = torch.Generator().manual_seed(3)
    shuffle = not options.in_order
    return torch.utils.data.DataLoader(data, batch_size=4, shuffle=shuffle, generator=order)


def main() -> None:
    options = asked()
    group = json.loads(os.environ["FTRAIN_CONTEXT"])["config"]["fleet"]["group"]
    while Path(f"{options.out}-{group}-away").exists():
        time.sleep(0.05)
    deaths = Deaths(options.die, group, options.out)
    watch_transfers(deaths, options.stop == group, options.dark == group)
    torch.manual_seed(group)  # they begin with different weights: the fleet has to see to that
    model = build(64 if options.small else WIDTH)
    average, teacher = copy.deepcopy(model[-1]), copy.deepcopy(model[-1]).requires_grad_(False)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, fused=not options.small)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step / 50))
    loader = load(options)
    now, pace = 0, Pace(options.pause, options.groups, options.out)
    parameters = list(model.parameters())
    for number, parameter in enumerate((parameters[-1], parameters[0])):
        at = f"grad{number}"  # of the last layer before a bucket is full, of the first after that
        parameter.register_post_accumulate_grad_hook(lambda _, at=at: deaths.at(now, at))
    session = ftrain.Session(
        model=model,
        optimizer=optimizer,
        scheduler=scheduler,
        data=loader,
        total_steps=options.steps or None,
        replicas="sync",
        seed=5,
        average=average,  # changes outside the optimizer's step
        teacher=teacher,  # never does
    )
    resumed = session.step > 0
    optimizer.register_step_pre_hook(lambda *_: deaths.at(now, "optimizer"))
    with (
        Path(f"{options.out}-{group}.jsonl").open("a", buffering=1) as log,
        Path(f"{options.out}-{group}-drawn.jsonl").open("a", buffering=1) as drawn,
    ):
        for step, (index, inputs) in session.steps():
            now = step
            drawn.write(json.dumps({"step": step, "samples": index.tolist()}) + "\n")
            deaths.at(step, "forward")
            if resumed:
                deaths.at(0, "resumed")
            loss = model(inputs).square().mean()
            loss.backward()
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            with torch.no_grad():
                average.weight.lerp_(model[-1].weight, 0.1)
            session.log(loss=loss)
            moments = [v for s in optimizer.state.values() for v in s.values()]
            weights = [p for part in (model, average, teacher) for p in part.parameters()]
            record = {
                "step": step,
                "at_s": time.monotonic(),
                "pid": os.getpid(),
                "members": session.replica_groups,
                "weights": digest(weights),
                "moments": digest(moments),
                "rate": scheduler.get_last_lr(),
            }
            log.write(json.dumps(record) + "\n")
            deaths.at(step, "boundary")
            pace.pause(session.replica_groups)
    Path(f"{options.out}-{group}-left").touch()
    time.sleep(options.after)
    deaths.at(0, "end")
    saves = group == min(session.replica_groups)  # as docs/guide/across_sites.md has it
    Path(f"{options.out}-{group}-{'saves' if saves else 'end'}").touch()


if __name__ == "__main__":
    main()
