"""Replica groups that draw from streams of their own, and skip most steps of the optimizer.

``--die GROUP:STEP`` kills a group behind its average in that step, once.  Writes a line of JSON for
every step, and one at the end, to ``<out>-<group>.jsonl``.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import torch

import ftrain


class Stream(torch.utils.data.IterableDataset[int]):
    def __iter__(self) -> Iterator[int]:
        return itertools.count()


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--out", required=True)
    parser.add_argument("--die", action="append", default=[])
    options = parser.parse_args()
    group = json.loads(os.environ["FTRAIN_CONTEXT"])["config"]["fleet"]["group"]
    torch.manual_seed(group)
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    session = ftrain.Session(
        model=model,
        optimizer=optimizer,
        data=torch.utils.data.DataLoader(Stream(), batch_size=1),
        total_steps=options.steps,
        replicas="sync",
    )
    with Path(f"{options.out}-{group}.jsonl").open("a", buffering=1) as log:

        def write(step: int, sample: int) -> None:
            weights = [float(parameter) for parameter in model.parameters()]
            log.write(json.dumps({"step": step, "sample": sample, "weights": weights}) + "\n")

        for step, sample in session.steps():
            model(torch.ones(1, 1) / (1 + group)).sum().backward()
            mark = Path(f"{options.out}-died-{group}:{step}")
            if f"{group}:{step}" in options.die and not mark.exists():
                mark.touch()
                os.kill(os.getpid(), signal.SIGKILL)
            if step % 3 == 0:
                optimizer.step()
            optimizer.zero_grad()
            write(step, int(sample))
            time.sleep(0.02)
        write(session.step, -1)


if __name__ == "__main__":
    main()
