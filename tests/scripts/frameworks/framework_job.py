"""What the training scripts of these tests share.  Each runs with or without ftrain."""

import hashlib
import json
import multiprocessing
import os
import re
import signal
import sys
import time
from pathlib import Path

import torch

# The scripts have no main guard, so any other kind of DataLoader worker would run them again.
multiprocessing.set_start_method("fork", force=True)

OPTIONS = json.loads(Path("options.json").read_text())
RANK = int(os.environ["RANK"])
LOADS = []
WITH_FTRAIN = sys.argv[1:] != ["plain"]
LEFT_OUT = () if WITH_FTRAIN else OPTIONS.get("left_out", ())  # what ftrain is expected to skip
if OPTIONS.get("warm"):
    print("process", os.getpid())


def wait_until_running():
    """The coordinator falls back to a restart until it knows that every rank has stepped."""
    while re.findall(r'"phase":"(\w+)"', Path("run/events.jsonl").read_text())[-1] != "running":
        time.sleep(0.005)


def wait_for_a_warm_spare():
    """Each formation but the first has used one."""
    import ftrain
    from ftrain.comms.protocol.phases import Phase
    from ftrain.runtime.session import _current

    with _current().in_phase(Phase.DECLARED), ftrain.allow_idle():
        while (log := Path("run/events.jsonl").read_text()).count(
            '"kind":"spare_warm"'
        ) < log.count('"kind":"formation"'):
            assert "can't warm up" not in log
            time.sleep(0.1)


def drain():
    """Have this node drained, and return once the ranks are told to pause."""
    import ftrain
    from ftrain.comms.protocol.phases import Phase
    from ftrain.runtime.session import _current

    os.kill(os.getppid(), signal.SIGTERM)
    with _current().in_phase(Phase.DECLARED), ftrain.allow_idle():
        while not _current().rollback.pending:
            time.sleep(0.01)


def wait_for_stop():
    from ftrain.runtime.session import _current

    Path("waits").touch()
    while not _current().stopping:
        time.sleep(0.01)


def at(place, number):
    """Rank 1 is killed the first time that it reaches a place in the option ``kills``, and raises
    every time at one in ``raises``."""
    marker = Path(f"reached-{place}-{number}")
    if not WITH_FTRAIN or RANK != 1 or marker.exists():
        return
    if [place, number] == OPTIONS.get("preempted"):
        wait_for_stop()
    if [place, number] in OPTIONS.get("raises", ()):
        raise ValueError("label out of range")
    if [place, number] in OPTIONS.get("kills", ()):
        if OPTIONS.get("in_place"):
            wait_until_running()
        if [place, number] in OPTIONS.get("warm", ()):
            wait_for_a_warm_spare()
        marker.touch()
        if [place, number] == OPTIONS.get("drain"):
            drain()
            return
        if [place, number] in OPTIONS.get("warm", ()):
            os.kill(os.getppid(), signal.SIGKILL)
            time.sleep(300)
        os.kill(os.getpid(), signal.SIGKILL)


def load(index):
    """Raise for a sample in the option ``unloadable``.  The reference leaves its steps out."""
    if WITH_FTRAIN and index in OPTIONS.get("unloadable", ()):
        raise ValueError("the file is truncated")


class Rows(torch.utils.data.Dataset):
    def __init__(self, rows):
        self.rows = rows

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        load(index)
        return self.rows[index]


def require_memory(samples):
    """The option ``long`` names a sample, and the largest batch in which that fits."""
    long = OPTIONS.get("long")
    if long and long["sample"] in samples and len(samples) > long["batch_max"]:
        raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 9.27 GiB.")


def report(model, **values):
    """Write this rank's result."""
    tensors = [getattr(one, "ds_tensor", one) for one in model.state_dict(keep_vars=True).values()]
    tensors = [one.to_local() if hasattr(one, "to_local") else one for one in tensors]
    raw = b"".join(one.detach().double().numpy().tobytes() for one in tensors)
    values["weights"] = hashlib.sha256(raw).hexdigest()
    values["random"] = torch.rand(()).item()
    Path(f"result{RANK}.json").write_text(json.dumps(values))


def note_samples(step, samples):
    """Log which samples a step trains on, and how many were loaded since the previous batch."""
    require_memory(samples)
    with open(f"samples{RANK}.jsonl", "a") as file:
        file.write(json.dumps({"step": step, "samples": samples, "loads": len(LOADS)}) + "\n")
    LOADS.clear()


class Stream(torch.utils.data.IterableDataset):
    """The rows in an order that depends on the epoch."""

    def __init__(self, rows):
        self.rows, self.epoch = rows, 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        order = torch.randperm(len(self.rows), generator=torch.Generator().manual_seed(self.epoch))
        return (self.rows[index] for index in order.tolist())


class Cursor(torch.utils.data.IterableDataset):
    """The rows in order, from where it stands."""

    def __init__(self, rows):
        self.rows, self.at = rows, 0

    def __iter__(self):
        while self.at < len(self.rows):
            self.at += 1
            yield self.rows[self.at - 1]
        self.at = 0

    def state_dict(self):
        return {"at": self.at}

    def load_state_dict(self, state):
        self.at = state["at"]
