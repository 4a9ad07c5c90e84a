"""An idle rank is found while the host of the rank that waits for it uses CPU time.

A rank whose GPU works is not idle, also inside a step. One that outlasts NCCL's timeout is named.
"""

import pytest
from launching import launched

pytestmark = pytest.mark.gpus(2)

SOURCE = """
import datetime, os, threading, time
from pathlib import Path
import torch, torch.distributed as dist, ftrain

rank = int(os.environ["RANK"])
torch.cuda.set_device(rank % torch.cuda.device_count())
dist.init_process_group("nccl")
set_timeout = getattr(dist, "set_timeout", None) or dist.distributed_c10d._set_pg_timeout

def spin():  # as a real GPU's driver does in the waiting thread, and the emulator does not
    while True:
        sum(range(50_000))
        time.sleep(0.004)

def meet(name):
    if not Path(f"{name}-{rank}").exists():
        Path(f"{name}-{rank}").touch()
        time.sleep(3600) if rank else threading.Thread(target=spin, daemon=True).start()
    total = torch.ones(1, device="cuda")
    dist.all_reduce(total)
    assert total.item() == 2

model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1).cuda())
optimizer = torch.optim.SGD(model.parameters(), 0.1)

def train():
    model(torch.ones(4, device="cuda")).backward()
    optimizer.step()
    optimizer.zero_grad()

for _ in range(3):
    train()
meet("without a Session")
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=4)
for step, _ in session.steps():
    train()
    if step == 1 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "1":
        with session.phase("evaluate"):
            dist.barrier()
            set_timeout(datetime.timedelta(seconds=3))
            while rank:
                sum(range(1000))
            dist.all_reduce(total := torch.ones(1, device="cuda"))
            total.item()
            Path("went on with a wrong sum").touch()
    if step == 2:
        with session.phase("evaluate"):
            meet("evaluation")
    if step == 3:
        end_s = time.monotonic() + 12 * rank
        while time.monotonic() < end_s:  # an evaluation that nobody has declared
            torch.cuda._sleep(200_000_000)
            time.sleep(0.12)
            torch.cuda.synchronize()
        meet("evaluation")
"""


@pytest.mark.end_to_end
def test_idle_ranks_and_one_that_outlasts_the_timeout_of_nccl_are_named(tmp_path):
    tokens = "--nproc-per-node=2", "detection.hang_s=3", "detection.node_failures_max=0"
    timeouts = "detection.user_warn_s=4", "detection.user_stall_s=8", "--max-restarts=5"
    with launched(tmp_path, SOURCE, *tokens, *timeouts) as launch:
        assert launch.wait(280) == 0
    verdicts = launch.events("verdict")
    restarts = [
        one for one in verdicts if one["action"] == "restart" and "phase" in one["evidence"]
    ]
    found = [(one["evidence"]["phase"], one["ranks"]) for one in restarts]
    assert found == [("untracked", [1]), ("declared", [1])]
    cause = launch.events("incident")[-2]["cause"]
    assert cause.startswith("rank 1 (node 0) never entered all_reduce"), launch.shown
    assert "in which rank 0 (node 0) waited until the backend's timeout" in cause
    assert not (tmp_path / "went on with a wrong sum").exists()
    of_session = [one for one in verdicts if one["epoch"] > 1]
    assert not [one for one in of_session if one["step"] == 3 and "phase" not in one["evidence"]]
    assert "no progress in phase step after step 3" in launch.shown
    assert "it is working, which delays the restart" in launch.shown


ONE_RANK = """
import time, torch, ftrain
model = torch.nn.Linear(2, 2).cuda()
optimizer = torch.optim.SGD(model.parameters())
for step, _ in ftrain.Session(model=model, optimizer=optimizer, total_steps=6).steps():
    model(torch.ones(2, device="cuda")).sum().backward()
    optimizer.step()
    end_s = time.monotonic() + 8 * (step == 4)
    while time.monotonic() < end_s:
        torch.cuda._sleep(200_000_000)
        time.sleep(0.12)
        torch.cuda.synchronize()
"""


@pytest.mark.end_to_end
def test_the_gpu_work_of_a_single_rank_is_no_hang(tmp_path):
    timeouts = "detection.user_stall_s=5", "detection.user_warn_s=2", "detection.hang_s=2"
    with launched(tmp_path, ONE_RANK, *timeouts, checks=[]) as launch:
        assert launch.wait() == 0
    assert "it is working, which delays the restart" in launch.shown
