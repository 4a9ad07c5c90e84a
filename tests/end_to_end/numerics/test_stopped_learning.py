"""A job whose loss scaler skips every update is reported, and can go back."""

import pytest
from launch_checks import ANY_CHECKS
from launching import launched
from webhook import receiving

from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.launch.cli import main

pytestmark = pytest.mark.end_to_end

SCRIPT = """
import glob, time, torch, ftrain

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.Adam(model.parameters())
scaler = torch.amp.GradScaler("cpu", 1024.0)
session = ftrain.Session(model=model, optimizer=optimizer, scaler=scaler, total_steps=80)
for step, _ in session.steps():
    if step == 25:
        session.state["gain"] = 1e9
    hidden = model(torch.ones(2, 4)) * session.state.get("gain", 1.0)
    scaler.scale(hidden.half().float().square().mean() + 1).backward()
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad()
    while (pattern := AWAITED.get(step)) and not glob.glob(pattern):
        time.sleep(0.02)
    if not glob.glob("run/checkpoints/*/[0-9]*.json"):
        time.sleep(step / 20)  # a checkpoint needs further steps, so this can't wait for it
print("updates:", int(optimizer.state[model.module.bias]["step"]))
"""


def running(folder, *tokens, awaited=None, **expected):
    source = SCRIPT.replace("AWAITED", repr(awaited or {}))
    return launched(folder, source, "--nproc-per-node=2", *tokens, **expected)


def steps_in(folder):
    return sorted(int(path.stem) for path in folder.glob("*/[0-9]*.json"))


def test_a_collapse_is_reported_and_both_stores_keep_a_checkpoint_despite_a_kill(tmp_path, capsys):
    remote = f"checkpoint.remote=file://{tmp_path}/remote", "checkpoint.remote_every_steps=10"
    options = *remote, "checkpoint.every_steps=10", "faults=kill_rank", "faults.at_step=44"
    awaited = {step: f"remote/*/{step}.json" for step in range(10, 80, 10)}
    with (
        receiving() as hook,
        running(
            tmp_path, *options, f"notify.url={hook.url}", awaited=awaited, checks=ANY_CHECKS
        ) as launch,
    ):
        assert launch.wait(300) == 1
        assert hook.wait_for("learning_stopped")["data"] == {"step": 25}
        assert "nothing was learned since step 25" in hook.wait_for("failed")["text"]
    # A sample says nothing of a skipped update, so it is compared only if it has got a snapshot.
    assert launch.events("incident")[0]["check"] in ("exact", "restored")
    text = "learning has stopped at step 25: 36 of the 36 updates since were skipped"
    assert launch.shown.count(text) == len(launch.events("incident")) == 1
    assert steps_in(launch.run_dir / "checkpoints") == steps_in(tmp_path / "remote") == [20, 70, 80]
    for command in ("status", "report"):
        main([command, str(launch.run_dir)])
        assert text in capsys.readouterr().out
    main(["checkpoints", "list", str(launch.run_dir)])
    assert capsys.readouterr().out.count("updates skipped since step 25") == 2


def test_a_collapse_in_the_first_interval_leaves_a_checkpoint(tmp_path):
    with running(tmp_path) as launch:
        assert launch.wait(300) == 1
    with running(tmp_path) as launch:  # a scheduler's retry must not turn that into a success
        assert launch.wait(300) == 1
    assert "nothing was learned since step 25" in launch.shown
    last, first = DurableStore(launch.run_dir / "checkpoints").versions()
    assert first.step < last.overflows_since == 25


def test_a_rewind_leaves_out_the_batches_around_the_onset(tmp_path):
    with running(tmp_path, "numerics=rewind", "checkpoint.every_steps=10") as launch:
        assert launch.wait(300) == 0
    assert (
        "step 25 begins a lasting overflow: rewinding to leave out steps 15 to 44" in launch.shown
    )
    assert "updates: 50" in launch.shown
