"""Ranks that stand still where no hang rule applies are saved, shown and notified."""

import json
import signal

import pytest
from launching import launched, wait_for

SOURCE = """
import os, sys, time
import torch, torch.distributed as dist, ftrain

def block(name, pause=time.sleep):
    while name in sys.argv and not os.path.exists(name): pause(0.05)

dist.init_process_group("gloo")
block("set-up")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
session = None
if "plain" not in sys.argv:
    session = ftrain.Session(model=model, optimizer=optimizer, total_steps=8)
block("signal")
for step, _ in session.steps() if session else enumerate(range(8)):
    if step == 5 and session:
        with session.phase("evaluate"):
            block("evaluation")
    model(torch.ones(4)).backward()
    optimizer.step()
    optimizer.zero_grad()
    if "signal" in sys.argv:
        open("stepped", "w").close()
        time.sleep(0.3 * (step > 0))
block("upload", pause=lambda seconds: None)
"""
LINE = next(n for n, text in enumerate(SOURCE.splitlines(), 1) if text.startswith("    while name"))
SETTINGS = ("detection.user_stall_s=3", "notify.command=sh -c 'cat >> sent; echo >> sent'")


def sent(folder):
    lines = (folder / "sent").read_text().splitlines() if (folder / "sent").exists() else []
    return [json.loads(line) for line in lines if line.endswith("}")]


def notified(folder, place):
    texts = (one["text"] for one in sent(folder) if one["kind"] == "stall")
    return [text for text in texts if f"stalled {place}" in text]


def saved_steps(launch):
    return [event["version"]["step"] for event in launch.events("published")]


@pytest.mark.end_to_end
@pytest.mark.waits
def test_each_stall_is_saved_shown_and_notified_and_the_last_one_ends_the_job(tmp_path):
    tokens = "--nproc-per-node=1", "snapshot.every_steps=1", "detection.stall_timeout_s=10"
    arguments = ("set-up", "evaluation", "upload")
    with launched(tmp_path, SOURCE, *tokens, *SETTINGS, arguments=arguments) as launch:
        wait_for(lambda: notified(tmp_path, "in the script's set-up"), 120)
        (tmp_path / "set-up").touch()
        wait_for(lambda: notified(tmp_path, "in an evaluation") and saved_steps(launch) == [5], 120)
        (tmp_path / "evaluation").touch()
        wait_for(lambda: saved_steps(launch) == [5, 8], 120)
        assert launch.wait(120) == 75
    assert [one["kind"] for one in sent(tmp_path)] == ["stall", "stall", "stall", "stopped"]
    (last,) = notified(tmp_path, "after the training loop, at step 8")
    assert f"rank 0 is at train.py line {LINE}" in last
    assert last.partition(": ")[2] in launch.shown
    assert len(launch.events("formation")) == 1


@pytest.mark.end_to_end
@pytest.mark.waits
@pytest.mark.parametrize("more", [(), ("detection.diagnosis=false",)])
def test_ranks_without_a_session_that_spin_are_notified_and_go_on(tmp_path, more):
    tokens = "--local-nodes=2", *SETTINGS, *more
    with launched(tmp_path, SOURCE, *tokens, arguments=("plain", "upload")) as launch:
        wait_for(lambda: launch.events("wait") and notified(tmp_path, "in the script"), 120)
        (tmp_path / "upload").touch()
        assert launch.wait(120) == 0
    assert [one["kind"] for one in sent(tmp_path)] == ["stall", "finished"]
    assert len(launch.events("formation")) == 1


@pytest.mark.end_to_end
def test_a_stop_just_after_the_first_step_saves_it(tmp_path):
    with launched(tmp_path, SOURCE, "--local-nodes=2", arguments=("signal",)) as launch:
        # Until the nodes have reported the restore, a stop does not wait for a step.
        wait_for(lambda: len(launch.events("total_steps")) >= 2, 120)
        (tmp_path / "signal").touch()
        wait_for((tmp_path / "stepped").exists, 120)
        launch.popen.send_signal(signal.SIGTERM)
        assert launch.wait(120) == 75
    assert saved_steps(launch)[-1] >= 1
    assert "not saved" not in launch.shown
