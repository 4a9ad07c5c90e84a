"""A mostly frozen model is restored exactly from memory, from parity and from disk."""

import mmap

import pytest
from launching import launched, rows

from ftrain.comms.monitoring.events import read_events

SCRIPT = """
import json, mmap
import torch, torch.distributed as dist
from torch.distributed.fsdp import fully_shard
import ftrain

mmap.PAGESIZE = PAGE_BYTES
dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = torch.nn.Sequential(
    torch.nn.Linear(8, 1200), torch.nn.Linear(1200, 1200), torch.nn.Linear(1200, 8)
)
base = model[1].requires_grad_(False)
fully_shard(model)
optimizer = torch.optim.AdamW(OPTIMIZED, lr=1e-3)
steps = range(STEPS)
if PROTECTED:
    session = ftrain.Session(model=model, optimizer=optimizer, total_steps=STEPS)
    steps = (step for step, _ in session.steps())
for step in steps:
    x = torch.randn(4, 8, generator=torch.Generator().manual_seed(10 * step + rank))
    loss = (model(x) - x).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    if step in (1, 16):  # so that the script's own initial values are wrong after a restart
        base.weight.data.to_local()[[100, -1], 7] += 1
    with open(f"losses-{rank}", "a") as file:
        print(json.dumps({"step": step, "loss": loss.item().hex()}), file=file)
"""


def train(folder, *options, steps, protected=True, page_bytes=mmap.PAGESIZE):
    """The log's events, and every loss that was computed."""
    folder.mkdir(exist_ok=True)
    script = SCRIPT.replace("STEPS", str(steps)).replace("PROTECTED", str(protected))
    script = script.replace("OPTIMIZED", "[p for p in model.parameters() if p.requires_grad]")
    script = script.replace("PAGE_BYTES", str(page_bytes))
    with launched(folder, script, *options, checks="exact") as job:
        assert job.wait() == 0
    losses = {
        (rank, row["step"], row["loss"])
        for rank in range(3)
        for row in rows(folder / f"losses-{rank}")
    }
    return list(read_events(job.run_dir / "events.jsonl")), losses


@pytest.mark.end_to_end
def test_frozen_weights_come_back_from_every_tier(tmp_path):
    _, plain = train(tmp_path / "plain", "--nproc-per-node=3", steps=22, protected=False)
    # The second half of node 1's snapshot is rebuilt from parity that rounds have only kept.
    faults = "{kind:sigkill,rank:2,at_step:5},{kind:node,node:1,at_step:14}"
    options = ("--local-nodes=3", f"faults.schedule=[{faults}]")
    options += ("snapshot.parity_lag_max=1", "snapshot.parity_wait_share_max=1")
    events, _ = train(tmp_path / "job", *options, steps=20, page_bytes=65536)  # as on a GB200
    levels = [event["restore"]["level"] for event in events if event["kind"] == "incident"]
    assert levels == ["memory", "parity"]
    assert any("for frozen parameters" in event.get("text", "") for event in events)
    _, losses = train(tmp_path / "job", "--continue", "--nproc-per-node=3", steps=22)
    assert len(plain) == 3 * 22
    assert losses == plain
    assert len(rows(tmp_path / "job" / "losses-0")) < 35  # no launch began at step 0 again
