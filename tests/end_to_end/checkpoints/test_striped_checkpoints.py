"""DDP on several nodes writes its state once, however slowly, and resumes from it."""

import pytest
import torch
from launching import launched

from ftrain.checkpoint.storage.durable import DurableStore

TRAIN = """
import os, torch, ftrain
import torch.distributed as dist

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1000, 256))
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
if os.path.exists("unequal") and dist.get_rank() == 1:  # state that the other node lacks
    state = optimizer.state[model.module.bias]
    state.update(step=torch.zeros(()), exp_avg=torch.zeros(256), exp_avg_sq=torch.zeros(256))
    state["mine"] = torch.ones(9)
model.state_is_replicated = True  # or ftrain would compare the replicas, and save each by itself
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=int(open("steps").read()))
for step, _ in session.steps():
    optimizer.zero_grad()
    model(torch.rand(1, 1000)).square().mean().backward()
    optimizer.step()
torch.save(model.module.state_dict(), f"weights{dist.get_rank()}.pt")
"""
STATE_BYTES = 3 * 4 * 1001 * 256
TWO_NODES = ("--local-nodes=2",)


def train(folder, steps, *options):
    (folder / "steps").write_text(str(steps))
    with launched(folder, TRAIN, *TWO_NODES, "launch.threads_per_rank=1", *options) as launch:
        assert launch.wait() == 0, launch.shown
    version = DurableStore(folder / "run/checkpoints").find()
    assert version.step == steps
    return [record.nbytes / STATE_BYTES for record in version.manifest.files], launch.shown


@pytest.mark.end_to_end
def test_each_node_writes_half_beyond_the_stall_timeout_and_the_run_resumes_exactly(tmp_path):
    """1.5 MB a node at 0.3 MB/s. A retry would warn, and the third would fail the job.

    The second launch moves the run to ``preset=core``, and loses a rank.
    """
    slow = ("checkpoint.bytes_per_s_max=3e5", "snapshot.chunk_bytes=65536")
    sizes, shown = train(tmp_path, 3, *slow, "checkpoint.stall_timeout_s=3.5")
    assert "no checkpoint could be written" not in shown
    assert sizes == pytest.approx([0.5, 0.5], abs=0.02)
    core = "preset=core", "snapshot.every_steps=2", "faults=kill_rank", "faults.at_step=5"
    sizes, shown = train(tmp_path, 6, "checkpoint.deduplicate=false", *core)
    assert sizes == pytest.approx([1, 1], abs=0.02)
    assert "found the checkpoint of step 3; edits and unsaved values are not checked\n" in shown
    assert "died: SIGKILL. Restarted from" in shown
    torch.manual_seed(0)
    model = torch.nn.Linear(1000, 256)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    for _ in range(6):  # both ranks draw the same batches
        optimizer.zero_grad()
        model(torch.rand(1, 1000)).square().mean().backward()
        optimizer.step()
    weights = torch.load(tmp_path / "weights1.pt", weights_only=True)
    assert all(torch.equal(weights[name], value) for name, value in model.state_dict().items())


@pytest.mark.end_to_end
def test_nodes_with_different_tensors_write_full_copies(tmp_path):
    (tmp_path / "unequal").touch()
    sizes, shown = train(tmp_path, 2)
    assert sizes == pytest.approx([1, 1], abs=0.02)
    assert "every node writes a full copy from now on" in shown
