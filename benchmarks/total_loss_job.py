"""The training that total_loss.py measures.  It runs until it is ended, and resumes after a kill.

The last rank records the end of each step.  With ``--turn``, every rank records its time awake.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import shutil
import sys
import threading
import time
from argparse import ArgumentParser, Namespace
from collections import Counter
from collections.abc import Iterable, Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import Any, TextIO

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from overhead_job import Training

FLAG = torch.zeros(1)
BLOCK_STEPS = 10


def with_dcp(training: Training, folder: Path, every: int) -> Iterator[int]:
    """The steps from the newest complete checkpoint on; ``every`` 0: none is saved."""

    def complete() -> list[int]:
        return sorted(int(path.parent.name) for path in folder.glob("*/.metadata"))

    group, first = dist.new_group(backend="gloo"), max(complete(), default=0)
    if first:
        dcp.load(training.state(), checkpoint_id=folder / str(first))
    saving: Future[Any] | None = None
    for step in itertools.count(first):
        if every and step > first and step % every == 0:
            if saving is not None:
                saving.result()
            path = folder / str(step)
            saving = dcp.async_save(training.state(), checkpoint_id=path, process_group=group)
            if dist.get_rank() == 0:  # in the thread that has written it
                saving.add_done_callback(
                    lambda _: [shutil.rmtree(folder / str(old)) for old in complete()[:-2]]
                )
        yield step


def train(training: Training, step: int, records: TextIO) -> None:
    """One step, which has an all-reduce."""
    training.step(done=False)
    if dist.get_rank() == dist.get_world_size() - 1:
        ids = {"pid": os.getpid(), "parent": os.getppid()}
        records.write(json.dumps({"step": step, "t_ns": time.monotonic_ns(), **ids}) + "\n")


def python_threads_cpu_s() -> Counter[int]:
    """The CPU time of each thread that can hold the GIL, and so can delay the training thread."""
    found = Counter({0: time.thread_time()})
    # `threading` does not list all of ftrain's threads.
    for ident in sys._current_frames().keys() - {threading.get_ident()}:
        with contextlib.suppress(OSError):  # it has ended
            found[ident] = time.clock_gettime(time.pthread_getcpuclockid(ident))
    return found


def in_turns(training: Training, steps: Iterable[int], records: TextIO, args: Namespace) -> None:
    """Wake at the same point of each period of ``step_s``, so that two jobs can take turns.

    Blocks of steps with one collective and with many alternate.  A record covers all that the rank
    does from the time at which it should wake until it sleeps again.

    The further collectives are in a group of one rank.  They take the same path through the
    training thread, without the waits for peers, which vary by more than what is to be measured.
    """
    alone, _ = dist.new_subgroups(1)
    woke_s = 0.0
    woke_cpu_s: Counter[int] = Counter()
    collectives = 0
    events: list[str] = []
    for step in steps:
        sys.setprofile(None)
        if collectives:
            threads_s = python_threads_cpu_s()
            awake = {"wall_s": time.monotonic() - woke_s, "cpu_s": (threads_s - woke_cpu_s).total()}
            awake["other_threads_s"] = threads_s.total() - threads_s[0]
            awake["calls"] = events.count("call") + events.count("c_call")
            record = {"step": step, "t_ns": time.monotonic_ns(), "collectives": collectives}
            records.write(json.dumps(record | awake) + "\n")
        now_s = time.monotonic()
        woke_s = now_s + (args.turn * args.step_s - now_s) % args.step_s
        time.sleep(woke_s - now_s)  # stands for the GPU's work
        woke_cpu_s = python_threads_cpu_s()
        collectives = args.collectives if step // BLOCK_STEPS % 2 else 1
        if args.count_calls:
            events.clear()
            sys.setprofile(lambda frame, event, argument: events.append(event))
        for _ in range(collectives - 1):
            dist.all_reduce(FLAG, group=alone)
        training.step(done=False)


def main() -> None:
    """Train."""
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("--state-bytes", type=int, required=True)
    parser.add_argument("--step-s", type=float, required=True)
    parser.add_argument("--dcp-every", type=int, help="default: protected by ftrain")
    parser.add_argument("--collectives", type=int, default=1, help="with --turn")
    parser.add_argument("--turn", type=float, help="step at this share of each period of --step-s")
    parser.add_argument("--count-calls", action="store_true", help="with --turn; spoils the times")
    args = parser.parse_args(namespace=Namespace(host="sleeping"))
    dist.init_process_group("gloo")
    takes_turns = args.turn is not None
    training = Training(Namespace(**vars(args) | {"step_s": 0.0}) if takes_turns else args)
    records = Path("steps", f"rank{dist.get_rank() if takes_turns else 0}.jsonl")
    records.parent.mkdir(exist_ok=True)
    Path(f"rank{dist.get_rank()}.pid").write_text(str(os.getpid()))
    if args.dcp_every is not None:
        steps = with_dcp(training, Path("dcp"), args.dcp_every)
    else:
        import ftrain

        model, optimizer = training.model, training.optimizer
        session = ftrain.Session(model=model, optimizer=optimizer, total_steps=10**9)
        steps = (step for step, _ in session.steps())
    with records.open("a", buffering=1) as file:
        if takes_turns:
            in_turns(training, steps, file, args)
        else:
            for step in steps:
                train(training, step, file)


if __name__ == "__main__":
    main()
