"""Launches whose durable versions are copied to an object store, and that come back from there."""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import signal
import time
from pathlib import Path

import pytest
from launching import Launch, launched, run_launch, wait_for
from s3_server import S3Server

from ftrain.checkpoint.storage.durable import DurableStore
from ftrain.comms.errors import FtrainError
from ftrain.launch.reporting.status import RunStatus, read_status

pytestmark = pytest.mark.slow

KEEP_ALL = "checkpoint.remote_keep_last=100"  # after a deletion, the test server lists nothing
TRAINING = """
import os, time, torch, ftrain

torch.manual_seed(3)
model = torch.nn.Linear(40, 10)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
data = torch.utils.data.DataLoader(torch.randn(1000, 40), batch_size=2, shuffle=True)
session = ftrain.Session(model=model, optimizer=optimizer, data=data, total_steps=120)
first = session.step
for step, batch in session.steps():
    loss = model(batch).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    session.log(loss=loss)
    if os.path.exists("wait"):  # ever more slowly, so that a test has time to act
        time.sleep(0.02 * (step - first))
"""


@pytest.fixture(params=["s3", pytest.param("file", marks=pytest.mark.soak)])
def uri(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """A place that works."""
    if request.param == "file":
        return (tmp_path / "mounted").as_uri()
    s3: S3Server = request.getfixturevalue("s3")
    return s3.uri("bucket/run")


def losses(run_dir: Path) -> dict[int, float]:
    """The loss of each step, as it was computed last."""
    lines = (run_dir / "steps/rank0.jsonl").read_text().splitlines()
    steps = [record for record in map(json.loads, lines) if record["kind"] == "step"]
    return {record["step"]: record["loss"] for record in steps}


@pytest.mark.end_to_end
def test_everything_here_is_lost_and_training_goes_on(uri: str, tmp_path: Path) -> None:
    undisturbed = tmp_path / "undisturbed"
    undisturbed.mkdir()
    with launched(undisturbed, TRAINING) as launch:
        assert launch.wait() == 0, launch.shown
        wanted = losses(launch.run_dir)
    tokens = [f"checkpoint.remote={uri}", KEEP_ALL]
    (tmp_path / "wait").touch()
    more = ["checkpoint.every_steps=2", "checkpoint.remote_every_steps=6"]
    with launched(tmp_path, TRAINING, *tokens, *more) as launch:
        wait_for(lambda: len(launch.events("copied")) > 2)
        intervals = [event["step"] // 6 for event in launch.events("copied")]
        assert intervals == sorted(set(intervals))
        name = uri.partition("?")[0]
        assert launch.events("copied")[0]["place"] == name
        launch.popen.kill()  # and with it all memory
        assert launch.gone_after(10.0)
    run_id = json.loads((launch.run_dir / "run.json").read_text())["run_id"]
    shutil.rmtree(launch.run_dir)
    (tmp_path / "wait").unlink()
    again = run_launch(tmp_path, *tokens)
    came = re.search(r"none is here, step (\d+) comes from (\S+) \(", again.shown)
    assert came, again.shown
    assert came[2] == name
    assert f"resumes at step {came[1]} from the checkpoint" in again.shown
    assert json.loads((again.run_dir / "run.json").read_text())["run_id"] == run_id
    resumed = losses(again.run_dir)
    assert min(resumed) == int(came[1])
    assert resumed == {step: loss for step, loss in wanted.items() if step >= min(resumed)}
    assert f"step 120 was copied to {name}" in again.shown

    shutil.rmtree(again.run_dir)
    third = run_launch(tmp_path, *tokens)
    assert "already complete at step 120" in third.shown
    assert "to train from step 0, launch with --new" in third.shown

    shutil.rmtree(third.run_dir)
    shutil.rmtree(undisturbed)
    for path in tmp_path.rglob("rank0.seg*"):  # only the copies are left
        flip(path)
    damaged = run_launch(tmp_path, *tokens, code=1)
    assert "rank0.seg: chunk 0" in damaged.shown
    assert damaged.shown.splitlines()[-1].startswith(f"ftrain: no checkpoint in {name}")


@pytest.mark.end_to_end
def test_what_nohup_ignores_does_not_end_the_last_copy(s3: S3Server, tmp_path: Path) -> None:
    (tmp_path / "wait").touch()
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with launched(tmp_path, TRAINING, f"checkpoint.remote={s3.uri('bucket/run')}") as launch:
            wait_for(lambda: launch.steps)
            s3.pause()
            (tmp_path / "wait").unlink()
            wait_for(lambda: "copying the last checkpoint to" in launch.shown)
            launch.popen.send_signal(signal.SIGHUP)
            s3.resume()
            assert launch.wait() == 0, launch.shown
            assert "step 120 was copied to s3://bucket/run\n" in launch.shown
    finally:
        signal.signal(signal.SIGHUP, before)
    assert [event["step"] for event in launch.events("copied")] == [120]


def stop(launch: Launch) -> Path:
    """Stop a run, which copies what it saves; returns the file of rank 0."""
    wait_for(lambda: launch.events("running"))  # an earlier stop has nothing new to save
    launch.popen.send_signal(signal.SIGTERM)
    assert launch.wait() == 75, launch.shown
    assert launch.gone_after(0)
    (file,) = launch.run_dir.glob("checkpoints/*/*/rank0.seg")
    assert f"with step {file.parent.name} saved" in launch.shown
    assert f"step {file.parent.name} was copied to s3://bucket/run\n" in launch.shown
    assert "copying the last checkpoint" not in launch.shown.partition("was copied to")[2]
    return file


def flip(file: Path) -> None:
    content = bytearray(file.read_bytes())
    content[5000] ^= 1
    file.write_bytes(content)


@pytest.mark.end_to_end
@pytest.mark.parametrize(
    ("cut", "down"), [(True, False), pytest.param(False, True, marks=pytest.mark.soak)]
)
def test_a_stop_copies_and_the_copy_repairs_what_is_damaged_here(
    s3: S3Server, tmp_path: Path, cut: bool, down: bool
) -> None:
    tokens = [f"checkpoint.remote={s3.uri('bucket/run')}", "checkpoint.keep_last=1", KEEP_ALL]
    (tmp_path / "wait").touch()
    with launched(tmp_path, TRAINING, *tokens) as launch:
        file = stop(launch)

    flip(file)
    with launched(tmp_path, TRAINING, *tokens) as launch:
        damaged, file = file, stop(launch)
    assert f"resumes at step {damaged.parent.name} from the checkpoint" in launch.shown
    assert "repaired from s3://bucket/run/" in launch.shown
    assert str(damaged) in launch.shown

    whole, step = file.read_bytes(), file.parent.name
    file.unlink()
    if cut:
        file.write_bytes(whole[:-100])
    with launched(tmp_path, TRAINING, *tokens) as launch:
        wait_for(lambda: launch.steps)
        assert f"none is here, step {step} comes from s3://bucket/run (" in launch.shown
        assert f"resumes at step {step} from the checkpoint" in launch.shown
        assert file.read_bytes() == whole
        file = stop(launch)

    if down:  # which is retried for longer than a refusal
        s3.kill()
    env = {"AWS_SECRET_ACCESS_KEY": "outdated"}
    (tmp_path / "wait").unlink()
    with launched(tmp_path, TRAINING, *tokens, "checkpoint.remote_end_s=0", env=env) as launch:
        assert launch.wait() == 0, launch.shown
    assert f"resuming from the local checkpoint, step {file.parent.name}" in launch.shown
    assert f"resumes at step {file.parent.name} from the checkpoint" in launch.shown
    assert sorted(losses(launch.run_dir)) == list(range(120))


@pytest.mark.end_to_end
@pytest.mark.waits
def test_a_store_that_hangs_and_goes_away_stops_nobody(s3: S3Server, tmp_path: Path) -> None:
    tokens = [f"checkpoint.remote={s3.uri('bucket/run')}", "checkpoint.remote_end_s=1"]
    tokens += ["checkpoint.every_s=0.3", "checkpoint.remote_every_s=0.3"]
    (tmp_path / "wait").touch()
    with launched(tmp_path, TRAINING, *tokens, lapses=("upload",)) as launch:
        wait_for(lambda: launch.events("copied"))
        s3.pause()
        before = len(launch.events("published"))
        wait_for(lambda: len(launch.events("published")) > before + 2)
        s3.kill()
        wait_for(lambda: any("attempt 1 of" in str(e["text"]) for e in launch.events("warning")))
        (tmp_path / "wait").unlink()
        assert launch.wait() == 0, launch.shown
        assert "the last checkpoint was not copied within 1 s: run again" in launch.shown
        assert launch.gone_after(0)
    assert sorted(losses(launch.run_dir)) == list(range(120))


@pytest.mark.end_to_end
def test_an_unfinished_upload_keeps_no_checkpoint_beyond_the_end(tmp_path):
    tokens = [f"checkpoint.remote={(tmp_path / 'mounted').as_uri()}", "checkpoint.remote_end_s=0"]
    tokens += ["checkpoint.remote_every_steps=1", "checkpoint.remote_bytes_per_s_max=1"]
    tokens += ["checkpoint.every_steps=3", "checkpoint.keep_last=1"]
    (tmp_path / "wait").touch()
    with launched(tmp_path, TRAINING, *tokens, lapses=("upload",)) as launch:
        wait_for(lambda: len(launch.events("published")) > 2)
        (tmp_path / "wait").unlink()
        assert launch.wait() == 0
    assert not launch.events("copied")
    assert not launch.events("copy_failed")
    assert [one.step for one in DurableStore(launch.run_dir / "checkpoints").versions()] == [120]


@pytest.mark.end_to_end
def test_a_store_that_refuses_is_said_before_anything_starts(
    s3: S3Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "guessed")
    with launched(tmp_path, TRAINING, f"checkpoint.remote={s3.uri('bucket/run')}") as launch:
        assert launch.wait() == 2, launch.shown
        (line,) = (line for line in launch.shown.splitlines() if "waiting for" not in line)
        assert line.startswith("ftrain: s3://bucket/run refuses access")
    with launched(tmp_path, TRAINING, "checkpoint.remote=/just/a/path") as launch:
        assert launch.wait() == 2, launch.shown
        assert launch.shown.startswith("ftrain: checkpoint.remote: '/just/a/path' is no place")
    with launched(tmp_path, TRAINING, "checkpoint=off", "checkpoint.remote=file:///x") as launch:
        assert launch.wait() == 2, launch.shown
        assert "leave checkpoint=off out" in launch.shown


LARGE = """
import torch, ftrain

torch.set_num_threads(2)
model = torch.nn.Sequential(*(torch.nn.Linear(3300, 3300) for _ in range(10)))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
data = torch.utils.data.DataLoader(torch.randn(10_000, 3300), batch_size=64)
session = ftrain.Session(model=model, optimizer=optimizer, data=data, total_steps=TOTAL)
for step, batch in session.steps():
    loss = model(batch).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    session.log(loss=loss)
"""


@pytest.mark.soak
@pytest.mark.timeout(600)
def test_a_slow_upload_never_stops_capture(s3: S3Server, tmp_path: Path) -> None:
    """1.3 GB of state at 20 MB/s, while every step is captured and every tenth made durable."""
    rate = 20e6
    tokens = [
        f"checkpoint.remote={s3.uri('bucket/run')}",
        f"checkpoint.remote_bytes_per_s_max={rate}",
    ]
    tokens += [
        "checkpoint.every_steps=10",
        "checkpoint.remote_every_s=1",
        "snapshot.every_steps=1",
    ]
    seen: list[RunStatus] = []
    with launched(
        tmp_path, LARGE.replace("TOTAL", "100000"), *tokens, lapses=("upload",)
    ) as launch:
        deadline = time.monotonic() + 500

        def copied_twice() -> bool:
            assert time.monotonic() < deadline, launch.shown
            with contextlib.suppress(FtrainError):
                seen.append(read_status(launch.run_dir))
            return len(launch.events("copied")) >= 2

        wait_for(copied_twice, timeout_s=500)
        launch.popen.send_signal(signal.SIGTERM)
        assert launch.wait(120) == 75, launch.shown
        assert launch.gone_after(0)
    first, second = launch.events("copied")[:2]
    nbytes, took_s = int(str(second["bytes"])), float(str(second["took_s"]))
    published = [
        event
        for event in launch.events("published")
        if float(str(first["wall_s"])) < float(str(event["wall_s"])) < float(str(second["wall_s"]))
    ]
    ranks = [status.nodes[0].ranks[0] for status in seen if status.nodes and status.nodes[0].ranks]
    during = [s for s in seen if s.saved.copied_step == first["step"]]
    lag_s = max(status.saved.copied_age_s for status in during)
    behind = max(s.saved.durable_step - s.saved.copied_step for s in during)
    skipped, steps = max(rank.captures_skipped for rank in ranks), max(rank.step for rank in ranks)
    print(
        f"\n{nbytes / 1e9:.2f} GB in {took_s:.0f} s ({nbytes / took_s / 1e6:.1f} MB/s);"
        f" {steps} steps, {skipped} captures skipped; {len(published)} versions became durable"
        f" during the second copy; lag at most {lag_s:.0f} s and {behind} steps"
    )
    assert nbytes / took_s < rate * 1.05
    assert took_s > 40
    assert skipped == 0
    saved = [event["version"]["step"] for event in launch.events("published")][:-1]  # type: ignore[index]
    assert saved == list(range(10, 10 * len(saved) + 1, 10))  # each tenth; the last is the stop's
    assert len(published) >= 3  # on a slow machine, of steps of 2 s
    assert lag_s > took_s * 0.9
    assert behind >= 20
