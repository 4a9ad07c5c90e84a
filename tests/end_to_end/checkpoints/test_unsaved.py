"""What could not be saved is said and is no success; what can be saved of a job that fails, is."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from launching import Launch, launched, run_launch
from small_disk import small_disk

pytestmark = pytest.mark.end_to_end

TRAIN = """
import os, sys, time, torch, ftrain
import torch.distributed as dist

RANK = int(os.environ["RANK"])
if int(os.environ["WORLD_SIZE"]) > 1:
    dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Linear(WIDTH, 8)
if int(os.environ["WORLD_SIZE"]) > 1:
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
session = ftrain.Session(model=model, optimizer=optimizer, total_steps=20)
for step, _ in session.steps():
    BODY
    optimizer.zero_grad()
    model(torch.ones(2, WIDTH)).square().mean().backward()
    optimizer.step()
print("trained to step", session.step)
"""
TWO = ("--nproc-per-node", "2")


def script(body: str = "pass", width: int = 4) -> str:
    return TRAIN.replace("BODY", body).replace("WIDTH", str(width))


def saved(launch: Launch) -> list[int]:
    """The steps of the durable versions."""
    found = (launch.run_dir / "checkpoints").glob("*/[0-9]*.json")
    return sorted(int(manifest.stem) for manifest in found)


@pytest.mark.parametrize("snapshot", ["snapshot.slots=3", "snapshot=off"])
def test_an_end_that_no_disk_takes_is_no_success(tmp_path: Path, snapshot: str) -> None:
    with small_disk(tmp_path / "disk", "1m"):
        where = f"checkpoint.dir={tmp_path / 'disk'}"
        with launched(tmp_path, script(width=40_000), *TWO, snapshot, where) as launch:
            assert launch.wait() == 1, launch.shown
            assert launch.gone_after(0)
    assert launch.shown.count("trained to step 20") == 2
    assert "step 20" in launch.shown
    *_, lost, said = launch.messages
    assert "training reached step 20, but there is no checkpoint" in lost
    assert "is not saved" in said
    assert "bytes were needed" in said
    assert "checkpoint.dir" in said
    assert "Traceback" not in launch.shown
    assert saved(launch) == []


def test_an_end_that_found_no_memory_is_no_success(tmp_path: Path) -> None:
    """The limit leaves room for threads, but not for a copy of the state (96 MB).

    Nor does it for a malloc arena (64 MiB), with which one new thread would take the others' room.
    """
    body = """
    def limit_address_space(*_):
        import resource, threading
        threading.stack_size(1 << 20)
        taken = int(open("/proc/self/statm").read().split()[0]) * resource.getpagesize()
        resource.setrlimit(resource.RLIMIT_AS, (taken + (32 << 20), resource.RLIM_INFINITY))
    if step == 19:  # after the last update, so training needs none of that room
        optimizer.register_step_post_hook(limit_address_space)"""
    with launched(tmp_path, script(body, width=1_000_000), "snapshot=off") as launch:
        assert launch.wait() == 1, launch.shown
    assert "trained to step 20" in launch.shown
    because = "step 20, the end of the run, is not saved: no memory for a copy"
    assert because in launch.shown, launch.shown


def test_a_version_that_fails_on_the_way_is_told_once(tmp_path: Path) -> None:
    body = """
    told = "no checkpoint could be written" in open("run/events.jsonl").read()
    time.sleep(0.1 if told or step < 10 else 0.1 * 2 ** (step - 10))  # a busy host is late
    if step >= 15 and told and os.path.exists("disk/filler"):
        os.unlink("disk/filler")"""
    with small_disk(tmp_path / "disk", "1m") as fill:
        fill(True)
        options = (f"checkpoint.dir={tmp_path / 'disk'}", "checkpoint.every_s=0.2")
        with launched(tmp_path, script(body), *options, lapses=("checkpoint",)) as launch:
            assert launch.wait() == 0, launch.shown
        assert (tmp_path / "disk" / "1" / "20.json").exists()
    assert launch.shown.count("no checkpoint could be written") == 1
    told = [e["text"] for e in launch.events("warning") if "no checkpoint could be" in e["text"]]
    assert len(told) == 1
    assert "bytes were needed" in told[0]


@pytest.mark.waits
def test_a_manager_that_hangs_at_the_end_is_replaced_and_the_end_saved(tmp_path: Path) -> None:
    late = (
        script()
        + """
import signal
node = __import__("json").load(open("run/state/node0.json"))
os.kill(node["smp_pid"], signal.SIGSTOP)
"""
    )
    with launched(tmp_path, late) as launch:
        assert launch.wait() == 0, launch.shown
    assert "the snapshot manager does not answer" in launch.shown
    assert saved(launch) == [20]


@pytest.mark.soak
@pytest.mark.waits
def test_a_manager_that_hangs_before_the_end_does_not_cost_the_end(tmp_path: Path) -> None:
    """The steps meanwhile are not captured; the last boundary waits for the next manager."""
    body = """
    if step == 15:
        node = __import__("json").load(open("run/state/node0.json"))
        os.kill(node["smp_pid"], __import__("signal").SIGSTOP)"""
    with launched(tmp_path, script(body)) as launch:
        assert launch.wait() == 0, launch.shown
    assert saved(launch) == [20]


@pytest.mark.parametrize(
    "failure",
    [
        pytest.param("raise ValueError('boom')", marks=pytest.mark.soak),
        pytest.param("sys.exit(3)", marks=pytest.mark.soak),
        "os.kill(os.getpid(), 9)",
    ],
)
def test_what_memory_holds_of_a_job_that_is_given_up_is_saved(tmp_path: Path, failure: str) -> None:
    body = f"""
    if step == 14 and RANK == 1 and not os.path.exists("mended"):
        {failure}"""
    options = "--max-restarts=1", "snapshot.finish_capture_s=10"  # the survivor may get no core
    with launched(tmp_path, script(body), *TWO, *options) as launch:
        assert launch.wait() == 1, launch.shown
        assert launch.gone_after(0)
    assert saved(launch) == [12]
    assert "step 12 is saved: run again once that is fixed" in launch.shown
    (tmp_path / "mended").touch()
    again = run_launch(tmp_path, *TWO)
    assert again.shown.count("trained to step 20") == 2
    assert re.search(r"summary: 8 steps? in .*, up to step 20;", again.shown)


def test_giving_up_on_a_full_disk_says_both(tmp_path: Path) -> None:
    body = """
    if step == 12:
        raise ValueError("boom")"""
    with small_disk(tmp_path / "disk", "1m"):
        where = f"checkpoint.dir={tmp_path / 'disk'}"
        options = ("--max-restarts", "0", where)
        with launched(tmp_path, script(body, width=40_000), *options) as launch:
            assert launch.wait() == 1, launch.shown
    assert "raised ValueError: boom" in launch.shown
    assert "but the last checkpoint could not be saved" in launch.shown
    assert "bytes were needed" in launch.shown


MISTAKES = {
    "no state": "ftrain.Session(model=model, optimizer=optimizer, counter=object())",
    "two sessions": "second = ftrain.Session(model=model, optimizer=optimizer)",
    "two loops": "\nfor a in session.steps():\n    for b in session.steps():\n        pass",
}


@pytest.mark.parametrize(
    "mistake",
    [
        "no state",
        pytest.param("two sessions", marks=pytest.mark.soak),
        pytest.param("two loops", marks=pytest.mark.soak),
    ],
)
def test_a_mistake_with_session_is_one_sentence_and_no_restart(
    tmp_path: Path, mistake: str
) -> None:
    begin = script().split("for step, _")[0]
    if mistake == "no state":
        begin = begin.split("session = ")[0]
    with launched(tmp_path, f"{begin}\n{MISTAKES[mistake]}", *TWO) as launch:
        assert launch.wait() == 2, launch.shown
        assert launch.gone_after(0)
    said = launch.messages
    assert said.pop(0).startswith("ftrain: run directory ")
    assert len(said) == 1
    assert "can't continue: " in said[0]
    assert "rank " in said[0]
    assert f"({tmp_path / 'train.py'}, line " in said[0]
    assert "Traceback" not in launch.shown
    assert "summary: 0 steps in " in launch.shown
    events = (launch.run_dir / "events.jsonl").read_text()
    assert events.count('"kind":"formation"') == 1


def test_a_script_that_never_steps_is_told_once_and_saves_nothing(tmp_path: Path) -> None:
    source = script().replace("optimizer.step()", "pass")
    with launched(tmp_path, source, *TWO) as launch:
        assert launch.wait() == 0, launch.shown
    assert launch.shown.count("no registered optimizer was stepped") == 1
    assert "is checkpointed" not in launch.shown
    assert "session.py" not in launch.shown


def test_accumulated_gradients_end_saved_and_another_model_is_a_mistake(tmp_path: Path) -> None:
    source = script().replace("optimizer.step()", "optimizer.step() if step % 16 == 15 else None")
    source = source.replace("    optimizer.zero_grad()\n", "")
    with launched(tmp_path, source) as launch:
        assert launch.wait() == 0, launch.shown
    assert "no registered optimizer" not in launch.shown
    assert launch.shown.count("is checkpointed") == 1
    assert saved(launch) == [16]
    with launched(tmp_path, script(width=8)) as launch:
        assert launch.wait() == 2
    assert "ftrain: this launch is refused, because the saved state does not fit" in launch.shown
    assert "Traceback" not in launch.shown
    assert "incident" not in launch.shown
    assert saved(launch) == [16]
