"""A rank that is idle outside the steps, while another waits for it, is named and restarted."""

import pytest
from launching import launched, wait_for

SOURCE = '''
import os, subprocess, sys, time
from pathlib import Path
import torch, torch.distributed as dist, ftrain

DOWNLOAD = """
import os, socket, time
server = socket.create_server(("127.0.0.1", 0))
client, (source, _) = socket.create_connection(server.getsockname()), server.accept()
while not os.path.exists("downloaded"):
    source.send(bytes(2000))
    client.recv(2000)
    time.sleep(0.2)
"""

def first_time(name, rank):
    if os.environ["RANK"] != str(rank) or Path(name).exists():
        return False
    Path(name).touch()
    return True

def hang(name, rank):
    if first_time(name, rank):
        time.sleep(3600)

hang("rendezvous", 1)
dist.init_process_group("gloo")
if first_time("download", 0):
    subprocess.run([sys.executable, "-S", "-c", DOWNLOAD], check=True)
dist.barrier()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=8)
for step, _ in session.steps():
    if step == 2 and first_time("declared", 0):
        with ftrain.allow_idle():
            time.sleep(6)
    model(torch.ones(4)).backward()
    optimizer.step()
    optimizer.zero_grad()
    if step == 5:
        with session.phase("evaluate"):
            hang("evaluation", 1)
            dist.all_reduce(torch.ones(1))
hang("export", 0)
dist.barrier()
'''


def is_download(verdict):
    """The wait for rank 0's download has lasted for the time that gets an idle rank restarted."""
    return verdict["text"].startswith("rank 0 (node 0) has kept rank 1") and verdict["notified"]


@pytest.mark.end_to_end
@pytest.mark.waits
def test_hangs_in_each_phase_are_restarted_and_honest_waits_are_not(tmp_path):
    timeouts = "detection.hang_s=2", "detection.user_warn_s=2", "detection.user_stall_s=5"
    tokens = "--local-nodes=2", "--max-restarts=6", "detection.node_failures_max=0"
    with launched(tmp_path, SOURCE, *tokens, *timeouts, "detection.hang_steps=1000") as launch:
        wait_for(lambda: [one for one in launch.events("verdict") if is_download(one)], 180)
        (tmp_path / "downloaded").touch()
        assert launch.wait(240) == 0
    verdicts = launch.events("verdict")
    idle = [one for one in verdicts if "phase" in one["evidence"]]
    restarts = [one for one in idle if one["action"] == "restart"]
    assert [(one["evidence"]["phase"], one["ranks"]) for one in restarts] == [
        ("starting", [1]),
        ("declared", [1]),
        ("finished", [0]),
    ]
    assert {one["ranks"][0] for one in idle if one["evidence"]["phase"] == "starting"} == {1}
    assert not [one for one in verdicts if one["step"] == 2]
    assert "rank 1 (node 1) has been idle in the script's set-up" in launch.shown
    line = SOURCE.splitlines().index("        time.sleep(3600)") + 1
    assert f"is at train.py line {line}" in launch.shown
