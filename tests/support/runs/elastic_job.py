"""A job that may be resized, the records that it writes, and the plain PyTorch run to compare with.

Every rank records its samples and a digest of the whole state: after each step, and after each
restore.  The job crawls while the file ``slow`` exists, so that a test has time to act.
"""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path

import torch
from launching import rows

from ftrain.comms.monitoring.events import read_events

SAMPLES, BATCH = 1728, 12  # what is left of the epoch always divides by 2, 3 and 4 ranks
MODEL = f"""
import torch
draw = torch.Generator().manual_seed(1)
x, y = torch.randn({SAMPLES}, 10, generator=draw), torch.randn({SAMPLES}, 3, generator=draw)
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(10, 37), torch.nn.Tanh(), torch.nn.Linear(37, 3))
"""
SOURCE = f"""{MODEL}
import hashlib, json, os, time
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler
import ftrain

dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
if os.environ["LAYOUT"] == "fsdp":
    for part in (model[0], model[2], model):
        fully_shard(part)
elif os.environ["LAYOUT"] == "ddp":
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
samples = list(range({SAMPLES}))
loader = DataLoader(samples, batch_size={BATCH}, sampler=DistributedSampler(samples, seed=3))
session = ftrain.Session(model=model, optimizer=optimizer, data=loader)

def whole(tensors):
    return [(t.full_tensor() if hasattr(t, "full_tensor") else t).detach() for t in tensors]

def record(kind, step, **fields):
    state = [v for p in model.parameters() for _, v in sorted(optimizer.state.get(p, {{}}).items())]
    data = b"".join(t.numpy().tobytes() for t in whole([*model.parameters(), *state]))
    fields |= dict(kind=kind, step=step, rank=rank, world=world)
    fields |= dict(start=int(os.environ["TORCHELASTIC_RESTART_COUNT"]))
    with open(f"records-{{rank}}", "a") as out:
        print(json.dumps(fields | dict(digest=hashlib.sha256(data).hexdigest())), file=out)

session.on_membership_change(lambda: record("restored", session.step))
pause_s = 0.03
for step, batch in session.steps():
    (model(x[batch]) - y[batch]).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    record("step", step + 1, samples=batch.tolist())
    pause_s = min(3.0, 1.4 * pause_s)
    time.sleep(pause_s if os.path.exists("slow") else 0.0)
weights = whole(model.parameters())
if rank == 0:
    torch.save(weights, "weights.pt")
"""


def records(folder: Path, kind: str) -> list[dict]:
    """The records of all ranks, oldest start first."""
    found = [row for path in folder.glob("records-*") for row in rows(path) if row["kind"] == kind]
    return sorted(found, key=lambda row: (row["start"], row["step"], row["rank"]))


def steps_at(folder: Path, world: int, start: int = 0) -> int:
    """Steps that rank 0 has done with ``world`` ranks, from restart number ``start`` on."""
    done = records(folder, "step")
    return sum(row["world"] == world and row["start"] >= start and not row["rank"] for row in done)


def events(folder: Path, kind: str) -> list[dict]:
    """The events of one kind."""
    return [event for event in read_events(folder / "run/events.jsonl") if event["kind"] == kind]


def sizes(folder: Path) -> list[tuple[int, int]]:
    """The announced changes of the world size."""
    found = [event["data"] for event in events(folder, "resize")]
    return [(data["world_size_before"], data["world_size"]) for data in found]


def require_exact(folder: Path) -> None:
    """Every restore was bit-equal, every sample counted once, and plain PyTorch agrees."""
    by_step: dict[int, dict[int, list[dict]]] = defaultdict(lambda: defaultdict(list))
    for row in records(folder, "step"):
        by_step[row["step"]][row["start"]].append(row)
    kept = [starts[max(starts)] for _, starts in sorted(by_step.items())]
    for row in records(folder, "restored"):
        if row["step"]:
            before = by_step[row["step"]]
            last = before[max(start for start in before if start < row["start"])]
            assert {one["digest"] for one in last} == {row["digest"]}, row
    assert all([row["rank"] for row in step] == list(range(step[0]["world"])) for step in kept)
    batches = [[sample for row in step for sample in row["samples"]] for step in kept]
    assert sorted(sample for batch in batches for sample in batch) == list(range(SAMPLES))

    plain: dict = {}
    with torch.random.fork_rng():
        exec(MODEL, plain)
    model, x, y = plain["model"], plain["x"], plain["y"]
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    for batch in batches:
        (model(x[batch]) - y[batch]).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    weights = torch.load(folder / "weights.pt", weights_only=True)
    torch.testing.assert_close(weights, [p.detach() for p in model.parameters()], rtol=0, atol=1e-6)
