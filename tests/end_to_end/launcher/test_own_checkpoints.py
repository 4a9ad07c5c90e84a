"""Scripts that save and load their own checkpoints, under ``ftrain launch``."""

import os
import re
import subprocess
import sys

import pytest
import torch
from launching import PATIENT, Launch, launched, run_launch, wait_for
from own_host import on_host
from s3_server import free_port

from ftrain.launch.reporting.status import read_status, status_text

pytestmark = pytest.mark.end_to_end

HEAD = """
import argparse, os, signal, sys, time, torch, torch.distributed as dist
parser = argparse.ArgumentParser()
parser.add_argument("--from", dest="path")
parser.add_argument("--step", type=int, default=0)
parser.add_argument("--mode", default="")
args = parser.parse_args()
torch.manual_seed(0)
net = model = torch.nn.Linear(4, 4)
rank = int(os.environ.get("RANK", 0))
if "RANK" in os.environ:
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
data = list(torch.randn(7, 3, 4))
def train(step, batch=None):
    optimizer.param_groups[0]["lr"] = 0.01 / (1 + step)
    model(data[step % 7] if batch is None else batch).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.02)
def kill_once(name):
    if not os.path.exists(name):
        open(name, "w").close()
        os.kill(os.getpid(), signal.SIGKILL)
class Killer:
    def __init__(self, kills): self.kills = kills
    def __reduce__(self):
        if self.kills: kill_once("killed in torch.save")
        return set, ()
"""
# Numbered files, one for the model and one for each rank's optimizer.
NUMBERED = """
out = "my {step} $(run)"
if args.path:
    net.load_state_dict(torch.load(args.path)[0])
    optimizer.load_state_dict(loaded := torch.load(f"{out}/optim_{args.step}_{rank}.pt"))
if args.mode == "session":
    import ftrain
    session = ftrain.Session(
        model=model, optimizer=optimizer, data=data, total_steps=50, start_step=args.step
    )
    for step, batch in session.steps():
        train(step, batch)
elif args.mode == "plain":
    for step in range(50):
        train(step)
else:
    for done in range(args.step + 1, 35):
        train(done - 1)
        if done == 14 and rank == 1: kill_once("killed in a step")
        if done in (9, 10, 20, 25, 30):
            if rank == 0: torch.save((net.state_dict(), Killer(done == 20)), f"{out}/{done}.pt")
            dist.barrier()
            if done == 30 and rank == 1: kill_once("killed between files")
            torch.save(optimizer.state_dict(), f"{out}/optim_{done}_{rank}.pt")
    print("idle", flush=True)
    time.sleep(600)
if rank == 0: torch.save(net.weight, args.mode + ".pt")
"""
ONE_FILE = """
first = 0
if args.mode == "resume":
    first, weights, state, _ = torch.load("ckpt.pt")
    net.load_state_dict(weights), optimizer.load_state_dict(state)
for step in range(first, 41):
    if step % 10 == 0 and rank == 0:
        killer = Killer(step == 30 and "KILL_SAVE" in os.environ)
        torch.save((step, net.state_dict(), optimizer.state_dict(), killer), "ckpt.pt")
    train(step)
"""
RESUME = "--resume-from", "ckpt.pt", "--resume-args", "--mode=resume"


def starts(launch):
    keys = "script_start", "own_checkpoint_step", "steps_recomputed"
    return [tuple(event[key] for key in keys) for event in launch.events("incident")]


def test_kills_in_steps_and_saves_then_a_stop_and_a_move_to_a_session(tmp_path):
    (out := tmp_path / "my {step} $(run)").mkdir()
    options = "--nproc-per-node=2", "--max-restarts=1", f"--resume-from={out.name}/[0-9]*.pt"
    options += ("--resume-args=--from {path} --step={step}",)
    with launched(tmp_path, HEAD + NUMBERED, *options, settings=PATIENT) as launch:
        wait_for(lambda: launch.shown.count("idle") == 2 and len(starts(launch)) == 3, 120)
        launch.popen.terminate()
        assert launch.wait() == 75
        assert starts(launch) == [("resumed", 10, 4), ("resumed", 10, 10), ("resumed", 25, 5)]
        assert "the script resumed at step 10, 4 steps lost" in launch.shown
        assert launch.shown.count("matches nothing") == launch.shown.count("the older") == 1
        assert f"failed with {out.name}/30.pt; trying the older {out.name}/25.pt" in launch.shown
        assert launch.events("summary")[0]["data"]["rows"]["steps recomputed"] == 19
        assert len(os.listdir(out)) == 5 * 3
        status = status_text(read_status(launch.run_dir), single_job=True)
        assert "stopped (exit code 75); 34 optimizer steps completed" in status
        assert "resumes from the newest match" in status
    options += "faults=kill_rank", "faults.at_step=41"
    moved = run_launch(tmp_path, *options, arguments=["--mode=session"], checks="exact")
    assert "at step 30, with batch 2 of epoch 4" in moved.shown
    assert "warning" not in moved.shown
    assert re.search(r"summary: 20 steps? in .*, up to step 50;", moved.shown)
    subprocess.run([sys.executable, "train.py", "--mode=plain"], cwd=tmp_path, check=True)
    assert torch.equal(
        torch.load(tmp_path / "session.pt", weights_only=True),
        torch.load(tmp_path / "plain.pt", weights_only=True),
    )


def test_a_long_run_resumes_through_dcp_and_is_stopped_when_it_starts_over(tmp_path):
    """The checkpoint that it begins with is worth over half an hour of these steps."""
    body = """
import ftrain, torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
def state(): return dict(zip("mo", get_state_dict(model, optimizer)))
attempt, saved = ftrain.attempt(), state()
print("attempt", attempt.number, attempt.reason, flush=True)
if args.mode == "prepare":
    train(0)
    for one in optimizer.state.values(): one["step"].fill_(100_000)
    dcp.save(state(), checkpoint_id="out/100000")
    sys.exit()
first = max(map(int, os.listdir("out"))) if attempt.number < 4 else 0
if first:
    dcp.load(saved, checkpoint_id=f"out/{first}")
    set_state_dict(model, optimizer, model_state_dict=saved["m"], optim_state_dict=saved["o"])
try:
    for done in range(first + 1, first + 50):
        train(done - first)
        if done % 5 == 0 or done == 1: dcp.save(state(), checkpoint_id=f"out/{done}")
        if done in (100_022, 100_037, 100_047): kill_once(str(done))
finally:
    open("saved on the way out", "w").close()
"""
    (tmp_path / "train.py").write_text(HEAD + body)
    subprocess.run([sys.executable, "train.py", "--mode=prepare"], cwd=tmp_path, check=True)
    launch = run_launch(tmp_path, "--max-restarts=1", "launch.start_over=stop", code=1)
    assert "the script resumed at step 100000" in launch.shown
    assert starts(launch) == [("resumed", 100_020, 2), ("resumed", 100_035, 2)]
    assert f"attempt 2 {launch.events('incident')[0]['cause']}" in launch.shown
    for text in ("started over: 100047 steps lost", "--resume-from", "ftrain.Session"):
        assert text in launch.messages[-1]
    assert min(map(int, os.listdir(tmp_path / "out"))) == 100_000
    assert not (tmp_path / "saved on the way out").exists()


@pytest.mark.parametrize(
    ("options", "code", "saved"), [((), 1, 30), (("--max-restarts=3",), 0, 40)]
)
def test_a_short_run_overwrites_its_checkpoint_only_if_allowed(tmp_path, options, code, saved):
    (tmp_path / "train.py").write_text(HEAD + ONE_FILE)
    launch = run_launch(tmp_path, *options, "faults=kill_rank", "faults.at_step=35", code=code)
    assert f"the script started over{',:'[code]} 35 steps lost" in launch.shown
    assert torch.load(tmp_path / "ckpt.pt", weights_only=True)[0] == saved


def test_a_single_file_survives_a_kill_in_its_save_and_is_kept_if_damaged(tmp_path):
    (tmp_path / "train.py").write_text(HEAD + ONE_FILE)
    assert starts(run_launch(tmp_path, *RESUME, env={"KILL_SAVE": "1"})) == [("resumed", 20, 10)]
    os.truncate(tmp_path / "ckpt.pt", 100)
    assert "did not start with ckpt.pt" in run_launch(tmp_path, *RESUME, code=1).messages[-1]
    assert (tmp_path / "ckpt.pt").stat().st_size == 100


def test_a_lost_node_and_a_killed_coordinator(tmp_path):
    (tmp_path / "train.py").write_text(HEAD.replace("0.02", "0.2") + ONE_FILE)
    faults = "faults.schedule=[{kind:coordinator,at_step:5},{kind:node,node:1,at_step:33}]"
    launch = run_launch(tmp_path, "--local-nodes=2", "--spares=1", faults, *RESUME)
    assert [one[:2] for one in starts(launch)] == [("resumed", 30)]


@pytest.mark.waits
@pytest.mark.parametrize("shared", [True, False])
def test_two_hosts(tmp_path, shared):
    options = "--nnodes=2", f"--rdzv-endpoint=127.0.0.1:{free_port()}", *RESUME

    def host(node):
        (folder := tmp_path / f"disk{0 if shared else node}").mkdir(exist_ok=True)
        if node == 0 or not shared:
            (folder / "train.py").write_text(HEAD + ONE_FILE)
        where = {"run_dir": tmp_path / "run", "prefix": on_host(f"gpu{node}")}
        return Launch(folder, *options, f"--node-rank={node}", env={"KILL_SAVE": "1"}, **where)

    with host(0) as first, host(1) as second:
        assert first.wait(200) == second.wait() == (0 if shared else 2)
        said = "resumed at step 20" if shared else "ckpt.pt can't be read here"
        assert said in first.shown
        assert "hang in" not in first.shown
        assert said in second.shown
