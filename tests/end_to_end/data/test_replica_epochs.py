"""session.epochs() in two replica groups, one of which is killed."""

from collections import Counter

import pytest
from launching import launched, rows

SCRIPT = """
import json, os, signal, time, torch, ftrain
group = ftrain.replica_group()
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.9)
samples = range(16) if SHARD else range(8 * group, 8 * group + 8)
own = torch.Generator().manual_seed(os.getpid())
data = torch.utils.data.DataLoader(samples, 2, shuffle=True, generator=own)
session = ftrain.Session(
    model=model, optimizer=optimizer, scheduler=scheduler, data=data, replicas="sync",
    shard_data=SHARD,
)
assert session.replica_group == group
log = open(f"group{group}.jsonl", "a", buffering=1)
for epoch in session.epochs(12):
    for step, batch in session.steps():
        model(batch.float()[:, None]).mean().backward()
        optimizer.step(); optimizer.zero_grad()
        if group in session.replica_groups:
            print(json.dumps({"epoch": epoch, "samples": batch.tolist()}), file=log)
        time.sleep(0.01 if len(session.replica_groups) == 2 else 0.5)
    scheduler.step()
    if group == 1 and epoch >= 2 and not os.path.exists("killed"):
        open("killed", "w").close()
        os.kill(os.getpid(), signal.SIGKILL)
print(json.dumps({"weight": model.weight.item(), "epochs": scheduler.last_epoch}), file=log)
"""


@pytest.mark.end_to_end
@pytest.mark.parametrize("shard", [True, False])
def test_groups_share_epochs_but_not_batches(tmp_path, shard):
    options = "--replica-groups=2", "fleet.silence_s=30"  # only the kill loses a group
    with launched(tmp_path, SCRIPT.replace("SHARD", str(shard)), *options) as launch:
        assert launch.wait() == 0, launch.shown
    first, second = (rows(tmp_path / f"group{group}.jsonl") for group in range(2))
    assert (tmp_path / "killed").exists()
    assert first[-1] == second[-1]
    assert first[-1]["epochs"] == 12
    seen = [Counter() for _ in range(12)]
    for row in first[:-1] + second[:-1]:
        seen[row["epoch"]].update(row["samples"])
    assert seen[-1] == Counter(range(16))
    assert all(set(epoch) >= set(range(16 if shard else 8)) for epoch in seen)
